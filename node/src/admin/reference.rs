//! Writes the reference of the admin routes, as OpenAPI and as a page, from their types.

use super::types::view::{Snapshot, SnapshotQuery};
use super::types::{self, Changed, KeyRequest, Named, Pinned, TenantRequest, TokenRequest, Which};
use common::generated::{cell, check};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const INTRO: &str = "These routes are for programs on the node's machine, and for callers with an admin key as `Authorization: Bearer KEY`. \
                     An error is JSON with `error.message`. Later releases may add fields.";

struct Routes {
    schemas: SchemaGenerator,
    /// Method, path, purpose, input and output.
    all: Vec<(&'static str, String, &'static str, Value, Value)>,
}

impl Routes {
    /// `In` is the query of a GET, and else the body.
    fn add<In: JsonSchema, Out: JsonSchema>(
        &mut self,
        method: &'static str,
        path: &str,
        about: &'static str,
    ) {
        let (input, output) =
            (self.schemas.subschema_for::<In>(), self.schemas.subschema_for::<Out>());
        self.all.push((method, format!("/admin/v1/{path}"), about, input.into(), output.into()));
    }
}

#[rustfmt::skip]
fn routes() -> Routes {
    type Object = Map<String, Value>;
    let settings = SchemaSettings::draft2020_12().with(|it| it.definitions_path = "/components/schemas".into());
    let mut it = Routes { schemas: settings.into_generator(), all: Vec::new() };
    it.add::<(), types::Status>("get", "status", "The members as this node sees them, and its own engines, stores and warnings");
    it.add::<SnapshotQuery, Snapshot>("get", "snapshot", "The whole cluster, as `top` and the console show it");
    it.add::<(), Object>("get", "openapi.json", "These routes in OpenAPI");
    it.add::<(), types::Diagnosis>("post", "doctor", "Check the machine, and measure a transfer from each peer");
    it.add::<Object, Object>("post", "route/explain", "Where the body of a request would go, and the cost on each engine. The header `x-api-key` names the tenant");
    it.add::<(), Object>("post", "drain", "Move this node's work to the others");
    it.add::<(), Object>("delete", "drain", "Take work again");
    it.add::<(), Object>("post", "leave", "Drain, leave the cluster for good and stop");
    it.add::<(), types::Reloaded>("post", "reload", "Read the configuration file again");
    it.add::<(), types::Ticket>("get", "ticket", "The cluster's id and this node's addresses");
    it.add::<(), types::NodeList>("get", "nodes", "All members, also removed ones");
    it.add::<Named, Changed>("post", "nodes/remove", "Remove a member");
    it.add::<TokenRequest, types::Token>("post", "token", "Make a join token");
    it.add::<(), types::TokenList>("get", "tokens", "The join tokens");
    it.add::<Named, Changed>("post", "tokens/revoke", "Revoke one");
    it.add::<(), Changed>("post", "rotate", "Replace the cluster's keys");
    it.add::<(), types::KeyList>("get", "keys", "The API keys");
    it.add::<KeyRequest, Changed>("post", "keys", "Make one");
    it.add::<Named, Changed>("post", "keys/revoke", "Revoke one");
    it.add::<(), types::TenantList>("get", "tenants", "The tenants' settings");
    it.add::<TenantRequest, Changed>("post", "tenants", "Change them; the further fields are the flags of `tenants set`, with `_`");
    it.add::<super::usage::Wanted, types::UsageReport>("get", "usage", "Tokens by day, tenant and key");
    it.add::<Which, types::BlockList>("get", "blocks", "The cached blocks of all nodes");
    it.add::<Which, Pinned>("post", "blocks/pin", "Pin blocks for `ttl_s` seconds");
    it.add::<Which, Pinned>("post", "blocks/unpin", "End their pins");
    it.add::<Which, types::Receipt>("post", "blocks/purge", "Delete blocks everywhere");
    it.add::<(), types::Receipts>("get", "purges", "The purges, and who has confirmed them");
    it.add::<(), types::RetentionReport>("get", "retention", "Whether blocks have outlived their tenant's maximum age");
    it.add::<super::routes::AuditFile, Object>("get", "audit", "One file of this node's audit log");
    it
}

/// The name of the schema that this one refers to.
fn name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// A type in a few words.
fn kind(schema: &Value) -> String {
    let list = |it: &Value, each: &dyn Fn(&Value) -> String| {
        Some(it.as_array()?.iter().map(each).collect::<Vec<_>>().join(" or "))
    };
    let word = |it: &Value| it.as_str().unwrap_or("any").to_owned();
    match (name(schema), &schema["additionalProperties"]) {
        (Some(name), _) => format!("[{name}](#{})", name.to_lowercase()),
        _ if schema["items"].is_object() => format!("list of {}", kind(&schema["items"])),
        (_, values @ Value::Object(_)) => format!("map of {}", kind(values)),
        _ if schema["const"].is_string() => format!("`{}`", word(&schema["const"])),
        _ => list(&schema["anyOf"], &kind)
            .or(list(&schema["oneOf"], &kind))
            .or(list(&schema["type"], &word))
            .unwrap_or(word(&schema["type"])),
    }
}

fn page(routes: &Routes) -> String {
    let mut page = format!(
        "# The admin API\n\nWritten from the code by a test, as is [the OpenAPI description](admin-openapi.json).\n{INTRO}\n\n"
    );
    page += "| Route | Purpose | Query or body | Answer |\n|---|---|---|---|\n";
    for (method, path, about, input, output) in &routes.all {
        page += &format!(
            "| `{} {path}` | {about} | {} | {} |\n",
            method.to_uppercase(),
            kind(input).replace("null", ""),
            kind(output)
        );
    }
    let mut schemas = Vec::from_iter(routes.schemas.definitions());
    schemas.sort_by_key(|it| it.0);
    let about = |it: &Value| cell(it["description"].as_str().unwrap_or_default());
    for (name, schema) in schemas {
        let row = |(field, it): (&String, &Value)| {
            format!("| `{field}` | {} | {} |\n", kind(it), about(it))
        };
        let rows =
            schema["properties"].as_object().map(|it| it.iter().map(row).collect::<String>());
        let body = rows.map_or(format!("{}\n", kind(schema)), |rows| {
            format!("| Field | Type | Note |\n|---|---|---|\n{rows}")
        });
        page += &format!("\n## {name}\n\n{}", format!("{}\n\n{body}", about(schema)).trim_start());
    }
    page
}

fn openapi(routes: &Routes) -> Value {
    let (mut paths, schemas) = (json!({}), routes.schemas.definitions());
    let content = |schema: &Value| json!({"application/json": {"schema": schema}});
    for (method, path, about, input, output) in &routes.all {
        let responses = json!({"200": {"description": "Done", "content": content(output)}, "default": {"description": "An error, with `error.message`"}});
        let mut operation = json!({"summary": about, "responses": responses});
        if let Some(query) = name(input).filter(|_| *method == "get") {
            let parameter = |(name, schema)| json!({"name": name, "in": "query", "schema": schema});
            operation["parameters"] =
                schemas[query]["properties"].as_object().unwrap().iter().map(parameter).collect();
        } else if input["type"] != "null" {
            operation["requestBody"] = json!({"required": true, "content": content(input)});
        }
        paths[path][method] = operation;
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "dynamo-node's admin API", "version": "1", "description": INTRO},
        "security": [{}, {"key": []}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"key": {"type": "http", "scheme": "bearer"}}},
    })
}

#[test]
fn the_reference_is_current() {
    let routes = routes();
    let written = [
        check("admin-api.md", &page(&routes)),
        check("admin-openapi.json", &format!("{}\n", openapi(&routes))),
    ];
    assert_eq!(written, [Ok(()), Ok(())]);
}

/// The framework cannot list its routes, so they are read from the sources.
#[test]
fn it_has_every_route() {
    let mut served = BTreeSet::new();
    for file in
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/admin")).unwrap().flatten()
    {
        let source: String =
            std::fs::read_to_string(file.path()).unwrap_or_default().split_whitespace().collect();
        for route in source.split(".route(\"/admin/v1/").skip(1) {
            let (path, rest) = route.split_once('"').unwrap();
            let handlers = rest.split(".route").next().unwrap().split([';', '}']).next().unwrap();
            let methods = ["get", "post", "delete"]
                .into_iter()
                .filter(|it| handlers.contains(&format!("{it}(")));
            served.extend(methods.map(|method| (method, format!("/admin/v1/{path}"))));
        }
    }
    assert_eq!(served, routes().all.into_iter().map(|it| (it.0, it.1)).collect());
}
