//! Files that the user names: their paths, their encodings and the secrets in them.

use crate::CliError;
use clap::builder::{PathBufValueParser, StringValueParser, TypedValueParser};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// Largest configuration, scenario, key or token file.
pub const TEXT_MAX: u64 = 4 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Does what a shell would have done: drops quotes and spaces around a path, and expands a leading
/// `~` and each `$VARIABLE`. A path that exists as written is kept, because release 7366b15 expanded
/// nothing and may have put a node's identity there.
pub fn expand(path: &Path) -> PathBuf {
    let Some(text) = path.to_str().filter(|_| !path.exists()).map(unquote) else {
        return path.to_owned();
    };
    let mut path = PathBuf::new();
    for part in Path::new(text) {
        let value = match part.to_str().and_then(|part| part.strip_prefix('$')) {
            Some(name) => std::env::var_os(name.trim_matches(['{', '}'])),
            None if part == "~" && path.as_os_str().is_empty() => {
                std::env::home_dir().map(Into::into)
            }
            None => None,
        };
        let value = value.or_else(|| {
            let (before, rest) = part.to_str()?.split_once("${")?;
            let (name, after) = rest.split_once('}')?;
            let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
            Some([before, &value, after].concat().into())
        });
        path.push(value.as_deref().filter(|value| !value.is_empty()).unwrap_or(part));
    }
    // Paths compare by component, so this keeps the spelling of one with nothing to expand.
    if path == Path::new(text) { text.into() } else { path }
}

/// [`expand`] for a model, which is a name or a path.
pub fn expand_model(model: &str) -> String {
    expand(Path::new(model)).to_string_lossy().into_owned()
}

/// Reads an argument with [`expand`].
pub fn path_argument() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| expand(&path))
}

/// Reads an argument with [`expand_model`].
pub fn model_argument() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(|model| expand_model(&model))
}

/// A value without the spaces and quotes that copying, `echo` or an environment file left around it.
pub fn unquote(text: &str) -> &str {
    let blank = |c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}');
    let text = text.trim_matches(blank);
    let quotes = [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’')];
    let inner =
        quotes.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close));
    inner.unwrap_or(text).trim_matches(blank)
}

/// A text file of at most `most` bytes, unpacked if it is gzipped and passed through [`to_utf8`].
pub fn read(path: &Path, most: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    // Secrets are not left behind in buffers that grew.
    let length = file.metadata().map_or(0, |meta| meta.len()).min(most) + 1;
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
    file.take(most + 1).read_to_end(&mut bytes)?;
    if bytes.starts_with(&[0x1f, 0x8b]) && bytes.len() as u64 <= most {
        let packed = std::mem::take(&mut bytes);
        flate2::read::MultiGzDecoder::new(packed.as_slice())
            .take(most + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| invalid(format!("the gzip file is damaged ({error})")))?;
    }
    if bytes.len() as u64 > most {
        let why = format!("it is larger than {} MiB", most >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    to_utf8(bytes)
}

/// Converts UTF-16, which PowerShell writes, and drops byte order marks at the start of every line,
/// where joined files have them.
pub fn to_utf8(bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut bytes = model::without_bom(bytes);
    if bytes.contains(&0) {
        return Err(invalid("it is neither UTF-8 nor UTF-16 text; save it as UTF-8".into()));
    }
    let (mut from, mut to) = (0, 0);
    while from < bytes.len() {
        if bytes[from..].starts_with(BYTE_ORDER_MARK) {
            from += BYTE_ORDER_MARK.len();
            continue;
        }
        let line = memchr::memchr(b'\n', &bytes[from..]).map_or(bytes.len() - from, |at| at + 1);
        bytes.copy_within(from..from + line, to);
        (from, to) = (from + line, to + line);
    }
    bytes.truncate(to);
    Ok(bytes)
}

fn invalid(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

/// [`read`] for a small file that must be valid text.
pub fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path, TEXT_MAX)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        invalid(format!("line {line} is not UTF-8 text; save the file as UTF-8"))
    })
}

/// What to add to a parser's message about `line` (from 1), if it has a character that only looks
/// right, as text copied from a web page does.
pub fn lookalike_hint(text: &str, line: usize) -> &'static str {
    match text.lines().nth(line - 1).unwrap_or_default() {
        line if line.contains(['\u{a0}', '\u{200b}']) => {
            " (the line has a no-break or zero-width space; retype it)"
        }
        line if line.contains(['“', '”', '‘', '’']) => {
            " (the line has curly quotes; use \")"
        }
        _ => "",
    }
}

/// A path for a message, unless it is a secret that was given in place of its file.
pub fn shown(path: &Path) -> String {
    let text = path.to_string_lossy();
    let secret = text.starts_with("dn1-")
        || text.starts_with("sk-")
        || text.contains("PRIVATE KEY")
        || text.len() >= 24 && !text.contains(['/', '.']);
    if secret {
        "(not shown: it looks like the secret itself, not its file)".into()
    } else {
        text.into()
    }
}

/// The one key or token in a file.
pub fn read_secret(path: &Path) -> io::Result<Zeroizing<String>> {
    Ok(Zeroizing::new(unquote(&Zeroizing::new(read_text(path)?)).to_owned()))
}

/// Writes a secret as one line into a file of mode 0600. Without `replace` the file must not exist.
pub fn write_secret(path: &Path, secret: &str, replace: bool) -> Result<(), CliError> {
    let fault = |error: std::io::Error| {
        CliError::new(
            format!("cannot write {}: {error}", path.display()),
            "choose a new file name in a writable folder",
        )
    };
    if replace && path.exists() {
        std::fs::remove_file(path).map_err(fault)?;
    }
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(fault)?;
    file.write_all(secret.as_bytes()).and_then(|()| file.write_all(b"\n")).map_err(fault)
}

/// Refuses a file of secrets that others than its owner may read; `what` says what it holds.
pub fn check_owner_only(path: &Path, what: &str) -> Result<(), CliError> {
    let at = path.display();
    let found = std::fs::metadata(path).map(|data| (data.is_file(), data.permissions().mode()));
    match found {
        // A pipe would be waited for.
        Ok((false, _)) => Err(CliError::new(
            format!("{at} is not a regular file"),
            format!("keep {what} in a file"),
        )),
        Ok((true, mode)) if mode & 0o077 == 0 => Ok(()),
        Ok(_) => Err(CliError::new(
            format!("other users can read {what} in {at}"),
            format!("chmod 600 {at}"),
        )),
        Err(error) => Err(CliError::new(
            format!("cannot read {what} in {}: {error}", shown(path)),
            "check that the file exists and is readable",
        )),
    }
}

#[cfg(test)]
mod tests;
