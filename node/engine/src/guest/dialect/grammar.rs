//! A constraint as servers take it: a JSON schema, or a structural tag of xgrammar, which vLLM,
//! SGLang and TensorRT-LLM use.

use super::unsupported;
use crate::api::Job;
use protocol::constraint::{Callable, Calls, Constraint, Form, Lead, Schema, TextForm};
use protocol::prompt::Refusal;
use serde_json::{Value, json};

pub(super) enum Grammar {
    /// The whole answer is JSON.
    Schema(Value),
    Regex(String),
    /// In GBNF, or in Lark's notation.
    Rules(String),
    Tag(Value),
}

impl Grammar {
    fn new(form: &TextForm) -> Result<Self, Refusal> {
        Ok(match form {
            TextForm::JsonObject => Self::Schema(schema(None)?),
            TextForm::JsonSchema(text) => Self::Schema(schema(Some(text))?),
            TextForm::Regex(regex) => Self::Regex(regex.clone()),
            TextForm::Grammar(rules) => Self::Rules(rules.clone()),
            TextForm::Tag(tag) => {
                Self::Tag(serde_json::from_str(tag).or_else(|_| unsupported("this tag"))?)
            }
        })
    }

    /// As a part of a structural tag.
    fn part(self) -> Value {
        match self {
            Self::Schema(schema) => json!({"type": "json_schema", "json_schema": schema}),
            Self::Regex(regex) => json!({"type": "regex", "pattern": regex}),
            Self::Rules(rules) => json!({"type": "grammar", "grammar": rules}),
            Self::Tag(tag) => tag["format"].clone(),
        }
    }
}

/// A server applies a grammar from its first token, so it cannot continue an answer.
pub(super) fn of(constraint: &Constraint, resumed: u32) -> Result<Grammar, Refusal> {
    if resumed > 0 {
        return unsupported("the rest of a JSON answer or a forced call");
    }
    let form = match (&constraint.lead, &constraint.form) {
        // A client's tag describes the reasoning too.
        (Lead::None, Form::Text(form)) | (_, Form::Text(form @ TextForm::Tag(_))) => {
            return Grammar::new(form);
        }
        (_, Form::Text(form)) => Grammar::new(form)?.part(),
        (_, Form::Calls(wanted)) => calls(wanted)?,
        (_, Form::TextOrCalls(form, wanted)) => {
            either(vec![Grammar::new(form)?.part(), calls(wanted)?])
        }
    };
    let format = match &constraint.lead {
        Lead::None => form,
        Lead::Through(closes) => sequence(vec![reasoning("", closes), form]),
        Lead::Maybe { opens, closes } => {
            sequence(vec![json!({"type": "optional", "content": reasoning(opens, closes)}), form])
        }
    };
    Ok(Grammar::Tag(json!({"type": "structural_tag", "format": format})))
}

/// For a server without structural tags.
pub(super) fn alone(job: &Job) -> Result<Option<Grammar>, Refusal> {
    let Job { constraint: Some(constraint), resumed, .. } = job else { return Ok(None) };
    match (&constraint.lead, &constraint.form) {
        _ if *resumed > 0 => unsupported("the rest of a JSON answer"),
        (Lead::Through(_), _) => unsupported("JSON answers after reasoning"),
        (_, Form::Calls(_)) => unsupported("a tool_choice that forces a call"),
        (_, Form::TextOrCalls(..)) => unsupported("JSON answers together with tools"),
        (_, Form::Text(form)) => Grammar::new(form).map(Some),
    }
}

/// For a server that takes only a schema.
pub(super) fn schema_only(job: &Job) -> Result<Option<Value>, Refusal> {
    match alone(job)? {
        Some(Grammar::Schema(schema)) => Ok(Some(schema)),
        Some(_) => unsupported("other forms than JSON"),
        None => Ok(None),
    }
}

pub(super) fn schema(schema: Option<&Schema>) -> Result<Value, Refusal> {
    let Some(schema) = schema else { return Ok(json!({"type": "object"})) };
    serde_json::from_str(&schema.text).or_else(|_| unsupported("this schema"))
}

fn sequence(elements: Vec<Value>) -> Value {
    json!({"type": "sequence", "elements": elements})
}

fn either(elements: Vec<Value>) -> Value {
    json!({"type": "or", "elements": elements})
}

fn reasoning(opens: &str, closes: &str) -> Value {
    let tag =
        json!({"type": "tag", "begin": opens, "content": {"type": "any_text"}, "end": closes});
    sequence(vec![tag, json!({"type": "regex", "pattern": r"[\r\n]{0,4}"})])
}

fn calls(Calls { shape, begun, tools, parallel }: &Calls) -> Result<Value, Refusal> {
    let (mut first, mut more) = (Vec::new(), Vec::new());
    for Callable { name, parameters } in tools {
        let arguments = Grammar::Schema(schema(parameters.as_ref())?).part();
        let call = |head: &str| json!({"type": "tag", "begin": head, "content": arguments, "end": shape.close});
        let head = format!("{}{}{}", shape.open, Value::from(&**name), shape.arguments);
        first.extend(head.strip_prefix(begun).map(call));
        more.push(call(&format!("{}{head}", shape.between)));
    }
    let more = parallel.then(|| json!({"type": "star", "content": either(more)}));
    Ok(sequence([either(first)].into_iter().chain(more).collect()))
}
