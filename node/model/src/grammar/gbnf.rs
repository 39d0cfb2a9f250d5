//! GBNF, the notation of llama.cpp and xgrammar, in Lark's.
//!
//! Lark's lexer takes the longest literal and never goes back, so each character becomes a literal of its own.

use super::GrammarError;
use std::fmt::Write;
use std::iter::Peekable;
use std::str::Chars;

type Source<'a> = Peekable<Chars<'a>>;

fn refused(why: &str) -> GrammarError {
    GrammarError::Refused(format!("is not valid GBNF: {why}"))
}

pub(super) fn to_lark(gbnf: &str) -> Result<String, GrammarError> {
    let (mut source, mut parts) = (gbnf.chars().peekable(), vec!["start: r_root".to_owned()]);
    let is_name = |letter: &char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_');
    while let Some(first) = source.next() {
        let part = match first {
            _ if first.is_whitespace() => continue,
            '#' => {
                source.find(|letter| *letter == '\n');
                continue;
            }
            ':' if source.next() == Some(':') && source.next() == Some('=') => {
                format!("\n{}:", parts.pop().unwrap_or_default())
            }
            '"' => format!(
                "(\"\" {})",
                letters(&mut source, '"', |it, _| format!(" /{}/", escaped(it)))?
            ),
            '[' => {
                let not = source.next_if_eq(&'^').map(String::from).unwrap_or_default();
                let range = |it, is_escaped: bool| {
                    if it == '-' && !is_escaped { "-".into() } else { escaped(it) }
                };
                format!("/[{not}{}]/", letters(&mut source, ']', range)?)
            }
            '{' => format!(
                "{{{}}}",
                source
                    .by_ref()
                    .take_while(|it| *it != '}')
                    .filter(|it| matches!(it, '0'..='9' | ','))
                    .collect::<String>()
            ),
            '.' => "/(?s:.)/".into(),
            '(' | ')' | '|' | '*' | '+' | '?' => first.into(),
            _ if is_name(&first) => {
                let name =
                    [first].into_iter().chain(std::iter::from_fn(|| source.next_if(is_name)));
                // Lark's rules are in lower case.
                name.fold("r_".to_owned(), |mut name, letter| {
                    let _ = match letter {
                        'a'..='z' | '0'..='9' => write!(name, "{letter}"),
                        _ => write!(name, "_{:x}", u32::from(letter)),
                    };
                    name
                })
            }
            _ => return Err(refused(&format!("unexpected {first:?}"))),
        };
        parts.push(part);
    }
    Ok(parts.join(" "))
}

fn escaped(letter: char) -> String {
    format!("\\x{{{:x}}}", u32::from(letter))
}

/// What `write` makes of each character up to `end`, and of whether it was escaped.
fn letters(
    source: &mut Source<'_>,
    end: char,
    write: impl Fn(char, bool) -> String,
) -> Result<String, GrammarError> {
    let mut out = String::new();
    loop {
        match source.next().ok_or_else(|| refused(&format!("a closing {end} is missing")))? {
            letter if letter == end => return Ok(out),
            '\\' => {
                let letter = unescaped(source).ok_or_else(|| refused("an escape is invalid"))?;
                out += &write(letter, true);
            }
            letter => out += &write(letter, false),
        }
    }
}

fn unescaped(source: &mut Source<'_>) -> Option<char> {
    let digits = match source.next()? {
        'n' => return Some('\n'),
        'r' => return Some('\r'),
        't' => return Some('\t'),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        other => return Some(other),
    };
    char::from_u32(u32::from_str_radix(&source.take(digits).collect::<String>(), 16).ok()?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn fuzz_gbnf() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let lark = super::to_lark(&String::from_utf8_lossy(bytes));
            assert!(lark.ok().is_none_or(|lark| lark.contains("start: r_root")));
        });
    }
}
