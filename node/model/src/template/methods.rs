//! The methods of Python's strings, lists and dictionaries that minijinja-contrib lacks or defines
//! differently.

use minijinja::value::{Kwargs, Tuple, Value, ValueKind, from_args};
use minijinja::{Error, ErrorKind, State, filters};
use minijinja_contrib::pycompat::unknown_method_callback;

pub(super) fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidOperation, why.into())
}

/// Arguments that may be given by position or by name; absent ones are undefined.
pub(super) fn bind<const N: usize>(args: &[Value], names: [&str; N]) -> Result<[Value; N], Error> {
    let (positional, named): (&[Value], Kwargs) = from_args(args)?;
    let mut positional = positional.iter().cloned();
    let bound =
        names.map(|name| positional.next().or_else(|| named.get(name).ok()).unwrap_or_default());
    named.assert_all_used()?;
    positional.next().map_or(Ok(bound), |_| Err(ErrorKind::TooManyArguments.into()))
}

/// Python's `str.isspace`.
pub(super) fn is_space(c: char) -> bool {
    c.is_whitespace() || ('\x1c'..='\x1f').contains(&c)
}

/// Python's `str.splitlines`.
pub(super) fn lines(mut rest: &str, keep_ends: bool) -> impl Iterator<Item = &str> {
    let is_end =
        |c| matches!(c, '\n'..='\r' | '\x1c'..='\x1e' | '\u{85}' | '\u{2028}' | '\u{2029}');
    std::iter::from_fn(move || {
        let line = rest.split_inclusive(is_end).next()?;
        let crlf = line.ends_with('\r') && rest.as_bytes().get(line.len()) == Some(&b'\n');
        let (line, after) = rest.split_at(line.len() + usize::from(crlf));
        rest = after;
        Some(if keep_ends { line } else { line.trim_end_matches(is_end) })
    })
}

pub(super) fn call(
    state: &mut State,
    value: &Value,
    method: &str,
    args: &[Value],
) -> Result<Value, Error> {
    let Some(text) = value.as_str() else {
        return match (value.kind(), method, args) {
            (ValueKind::Map | ValueKind::Seq | ValueKind::Iterable, "copy", []) => {
                Ok(value.clone())
            }
            (ValueKind::Seq | ValueKind::Iterable, "index", [item]) => {
                let at = value.try_iter()?.position(|one| one == *item);
                at.map(Value::from).ok_or_else(|| invalid("the item is not in the list"))
            }
            _ => unknown_method_callback(state, value, method, args),
        };
    };
    let tuple = |parts: [&str; 3]| Value::from(Tuple::from(parts.map(Value::from)));
    Ok(match (method, args.first().and_then(Value::as_str)) {
        ("strip", None) => text.trim_matches(is_space).into(),
        ("lstrip", None) => text.trim_start_matches(is_space).into(),
        ("rstrip", None) => text.trim_end_matches(is_space).into(),
        ("removeprefix", Some(part)) => text.strip_prefix(part).unwrap_or(text).into(),
        ("removesuffix", Some(part)) => text.strip_suffix(part).unwrap_or(text).into(),
        ("partition", Some(at)) => {
            tuple(text.split_once(at).map_or([text, "", ""], |(a, b)| [a, at, b]))
        }
        ("rpartition", Some(at)) => {
            tuple(text.rsplit_once(at).map_or(["", "", text], |(a, b)| [a, at, b]))
        }
        ("index", Some(part)) if !text.contains(part) => {
            return Err(invalid("substring not found"));
        }
        ("index", _) => unknown_method_callback(state, value, "find", args)?,
        ("split", _) => {
            let [at, most] = bind(args, ["sep", "maxsplit"])?;
            filters::split(value, at.to_str(), most.as_i64())?.try_iter()?.collect()
        }
        ("rsplit", _) => rsplit(text, args)?,
        ("splitlines", _) => {
            let [keep_ends] = bind(args, ["keepends"])?;
            lines(text, keep_ends.is_true()).collect()
        }
        ("title", _) => {
            let words = text.split_inclusive(|c: char| !c.is_lowercase() && !c.is_uppercase());
            words.map(|word| filters::title(word.into())).collect::<String>().into()
        }
        ("zfill", _) => {
            let (width,): (u8,) = from_args(args)?;
            let (sign, digits) = text.split_at(usize::from(text.starts_with(['+', '-'])));
            let width = usize::from(width).saturating_sub(sign.len());
            format!("{sign}{digits:0>width$}").into()
        }
        _ => unknown_method_callback(state, value, method, args)?,
    })
}

/// `split` in a mirror.
fn rsplit(text: &str, args: &[Value]) -> Result<Value, Error> {
    let [at, most] = bind(args, ["sep", "maxsplit"])?;
    let mirror = |text: &str| text.chars().rev().collect::<String>();
    let parts = filters::split(
        &mirror(text).into(),
        at.as_str().map(|at| mirror(at).into()),
        most.as_i64(),
    )?;
    Ok(parts.reverse()?.try_iter()?.map(|part| mirror(&part.to_string())).collect())
}
