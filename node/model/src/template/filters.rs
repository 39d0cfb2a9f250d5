//! The filters and tests of Jinja that minijinja lacks or defines differently.

use super::json::{self, Scientific, Style, is_scientific};
use super::methods::{bind, invalid, is_space, lines};
use minijinja::value::{Rest, Value, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, State, filters, tests};
use minijinja_contrib::globals;
use std::borrow::Cow;

type Arguments = Rest<ValueOrKwargs>;

/// Widest indentation, in spaces.
const INDENT_MAX: usize = 80;

pub(super) fn add(environment: &mut Environment<'_>) {
    let iterable = |value: &Value| !value.is_none() && tests::is_iterable(value);
    environment.add_test("iterable", iterable);
    // In Jinja also strings and dictionaries.
    environment.add_test("sequence", iterable);
    environment.add_test("number", |value: &Value| tests::is_number(value) || is_scientific(value));
    environment.add_test("float", |value: &Value| tests::is_float(value) || is_scientific(value));
    environment.add_test("callable", |value: &Value| {
        value.kind() == ValueKind::Plain && !is_scientific(value)
    });
    environment.add_filter("tojson", tojson);
    environment.add_filter("trim", |text: Cow<'_, str>, letters: Option<&str>| {
        Value::from(
            text.trim_matches(|c| letters.map_or_else(|| is_space(c), |all| all.contains(c))),
        )
    });
    environment.add_filter("default", default);
    environment.add_filter("d", default);
    environment.add_filter("escape", escape);
    environment.add_filter("e", escape);
    environment.add_filter("indent", indent);
    environment.add_filter("truncate", truncate);
    environment.add_filter("int", int);
    environment.add_filter("float", float);
    environment.add_function("joiner", globals::joiner);
    environment.add_function("cycler", |items: Rest<Value>| globals::cycler(items.0));
}

/// A number of spaces, or the text itself.
fn indentation(width: Value) -> Result<String, Error> {
    match width.as_str() {
        Some(text) => Ok(text.chars().take(INDENT_MAX).collect()),
        None => Ok(" ".repeat(usize::try_from(width)?.min(INDENT_MAX))),
    }
}

/// `json.dumps` with the arguments that transformers' filter takes.
fn tojson(value: &Value, args: Arguments) -> Result<Value, Error> {
    if args.is_empty() {
        return json::dumps_plainly(value).map_err(invalid);
    }
    let names = ["ensure_ascii", "indent", "separators", "sort_keys"];
    let [ascii, indent, separators, sort_keys] = bind(&args.into_values(), names)?;
    let mut style =
        Style { ascii: ascii.is_true(), sort_keys: sort_keys.is_true(), ..Style::default() };
    if !indent.is_undefined() && !indent.is_none() {
        style.item_separator = ",".into(); // as json.dumps does with an indent
        style.indent = Some(indentation(indent)?);
    }
    if separators.is_true() {
        style.item_separator = separators.get_item_by_index(0)?.to_string();
        style.key_separator = separators.get_item_by_index(1)?.to_string();
    }
    json::dumps(value, &style).map(Value::from).map_err(invalid)
}

fn or(value: Value, default: impl Into<Value>) -> Value {
    if value.is_undefined() { default.into() } else { value }
}

fn default(value: Value, args: Arguments) -> Result<Value, Error> {
    let other_is_given = !args.is_empty();
    let [other, boolean] = bind(&args.into_values(), ["default_value", "boolean"])?;
    let other = if other_is_given { other } else { "".into() };
    Ok(if boolean.is_true() && !value.is_true() { other } else { or(value, other) })
}

fn escape(value: Value) -> Value {
    if value.is_safe() {
        return value;
    }
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
    let text =
        entities.iter().fold(value.to_string(), |text, (c, entity)| text.replace(*c, entity));
    Value::from_safe_string(text)
}

fn indent(text: Cow<'_, str>, args: Arguments) -> Result<String, Error> {
    let [width, first, blank] = bind(&args.into_values(), ["width", "first", "blank"])?;
    let (prefix, text) = (indentation(or(width, 4))?, format!("{text}\n"));
    let indented = lines(&text, false).enumerate().map(|(nth, line)| {
        let wanted = if nth == 0 { first.is_true() } else { blank.is_true() || !line.is_empty() };
        [if wanted { &prefix } else { "" }, line].concat()
    });
    Ok(indented.collect::<Vec<_>>().join("\n"))
}

fn truncate(state: &mut State, value: &Value, args: Arguments) -> Result<Value, Error> {
    let names = ["length", "killwords", "end", "leeway"];
    let named = names.into_iter().zip(bind(&args.into_values(), names)?);
    minijinja_contrib::filters::truncate(state, value, named.collect())
}

/// What is no number gives the default, 0 unless another is given.
fn int(state: &State, value: &Value, args: Arguments) -> Result<Value, Error> {
    let [default, base] = bind(&args.into_values(), ["default", "base"])?;
    let named = [("default", or(default, 0)), ("base", base)].into_iter().collect();
    filters::int(state, &numeric(value), None, None, named)
}

fn float(state: &State, value: &Value, args: Arguments) -> Result<Value, Error> {
    let [default] = bind(&args.into_values(), ["default"])?;
    filters::float(
        state,
        &numeric(value),
        None,
        [("default", or(default, 0.0))].into_iter().collect(),
    )
}

fn numeric(value: &Value) -> Value {
    match (value.downcast_object_ref::<Scientific>(), value.as_str()) {
        (Some(number), _) => number.0.into(),
        (_, Some(text)) => text.trim().into(),
        _ => value.clone(),
    }
}
