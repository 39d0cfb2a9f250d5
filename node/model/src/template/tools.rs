//! Tool definitions for templates that fail where an optional field is absent.

use serde_json::{Value, json};

/// The tool with a description and parameters, and with a description and at most one type for each of these.
pub(super) fn completed(tool: &Value) -> Value {
    let mut tool = tool.clone();
    if let Some(function) = tool.get_mut("function").and_then(Value::as_object_mut) {
        function.retain(|_, value| !value.is_null());
        function.entry("description").or_insert("".into());
        complete(function.entry("parameters").or_insert(json!({})), Some("object"));
    }
    tool
}

fn complete(schema: &mut Value, default: Option<&str>) {
    let Some(kind) = first_type(schema).or(default).map(str::to_owned) else { return };
    let Some(schema) = schema.as_object_mut() else { return };
    schema.insert("type".into(), kind.as_str().into());
    if kind == "array" {
        complete(schema.entry("items").or_insert(json!({})), None);
    } else if kind == "object" {
        let properties = schema.entry("properties").or_insert(json!({})).as_object_mut();
        for (_, property) in properties.into_iter().flatten() {
            complete(property, None);
            if let Some(property) = property.as_object_mut() {
                property.entry("description").or_insert("".into());
            }
        }
    }
}

/// The first type other than null that a schema, a type or a list of either names.
fn first_type(value: &Value) -> Option<&str> {
    match value {
        Value::String(kind) => (kind != "null").then_some(kind),
        Value::Array(choices) => choices.iter().find_map(first_type),
        _ => ["type", "anyOf", "oneOf"].iter().find_map(|key| first_type(value.get(key)?)),
    }
}
