//! The fields in which vLLM, SGLang and llama.cpp take the form of an answer.

use super::{Skipped, list, typed, unread};
use crate::ask::Ask;
use crate::error::ApiError;
use crate::limits;
use crate::text_format::TextFormat;
use protocol::constraint::{Schema, TextForm};
use serde_json::Value;

/// The fields of `structured_outputs` that name a form.
const KINDS: [&str; 6] = ["json", "json_object", "regex", "choice", "grammar", "structural_tag"];

/// `None` if the field is not about the form.
pub(super) fn apply(ask: &mut Ask, name: &str, value: &Value) -> Option<Result<(), Skipped>> {
    let kind = match name {
        "structured_outputs" => {
            unread(ask, name, value.as_object(), &KINDS);
            let mut given =
                KINDS.iter().filter(|kind| !value[kind].is_null() && value[kind] != false);
            return Some(
                given.try_for_each(|kind| set(ask, &format!("{name}.{kind}"), kind, &value[kind])),
            );
        }
        "guided_json" | "json_schema" => "json",
        "guided_regex" | "regex" => "regex",
        "guided_choice" => "choice",
        "guided_grammar" | "grammar" | "ebnf" => "grammar",
        _ => return None,
    };
    Some(set(ask, name, kind, value))
}

/// A choice as a grammar, which more engines take than a regular expression.
fn choice(texts: &[String]) -> String {
    let literals: Vec<String> = texts.iter().map(|text| Value::from(&**text).to_string()).collect();
    format!("root ::= {}", literals.join(" | "))
}

fn set(ask: &mut Ask, at: &str, kind: &str, value: &Value) -> Result<(), Skipped> {
    // Some are sent as JSON text.
    let object = || match value.as_str().map_or_else(|| Ok(value.clone()), serde_json::from_str) {
        Ok(object @ Value::Object(_)) => {
            limits::schema(at, Some(&object)).map(|()| object.to_string())
        }
        _ => Err(ApiError::field(at, "expected a JSON object, or its text")),
    };
    let form = match kind {
        "json" => TextForm::JsonSchema(Schema { text: object()?, exact: false }),
        "json_object" => TextForm::JsonObject,
        "regex" => TextForm::Regex(typed(value)?),
        "choice" => TextForm::Grammar(choice(&list(value)?)),
        "grammar" => TextForm::Grammar(typed(value)?),
        _ => TextForm::Tag(object()?),
    };
    if let Some(other) = &ask.format {
        return Err(Skipped::Because(format!("{} already sets the form of the answer", other.at)));
    }
    ask.format = Some(TextFormat { form, at: at.into() });
    Ok(())
}
