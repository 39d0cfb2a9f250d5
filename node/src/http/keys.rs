//! The file of tenants and their API keys.

use crate::http::reread::{self, check_owner_only};
use common::CliError;
use common::files::{lookalike_hint, read_text};
use frontend::{KeyError, Keys, TenantSpec};
use serde::Deserialize;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use zeroize::Zeroizing;

const HELP: &str = "each [[tenant]] has name, keys (a list of strings of 16 or more characters), and \
     optionally priority and prompt_tokens_per_minute (integers)";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    tenant: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    keys: Vec<String>,
    #[serde(default)]
    priority: i32,
    #[serde(default)]
    prompt_tokens_per_minute: u32,
}

/// Reads the file.
///
/// # Errors
/// It cannot be read, others may read it, or it says what cannot be.
fn read(path: &Path) -> Result<(blake3::Hash, Vec<TenantSpec>), CliError> {
    let at = path.display();
    let unreadable = |error: std::io::Error| {
        CliError::new(
            format!("cannot read the API keys in {at}: {error}"),
            "set http.keys to a readable file",
        )
    };
    check_owner_only(path, "the API keys")?;
    let text = Zeroizing::new(read_text(path).map_err(unreadable)?);
    let wrong = |error: &toml::de::Error, why: &str| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        CliError::new(format!("{at}, line {line}: {why}{}", lookalike_hint(&text, line)), HELP)
    };
    let document =
        toml::Deserializer::parse(&text).map_err(|error| wrong(&error, error.message()))?;
    let file: File = serde_path_to_error::deserialize(document)
        .map_err(|error| wrong(error.inner(), describe(&error)))?;
    if file.tenant.is_empty() {
        tracing::warn!("{at} has no [[tenant]], so every request is refused");
    }
    let tenants = file.tenant.into_iter().map(|entry| TenantSpec {
        name: entry.name,
        keys: entry.keys.iter().map(|key| key.trim().to_owned()).collect(),
        priority: entry.priority,
        prompt_tokens_per_minute: NonZeroU32::new(entry.prompt_tokens_per_minute),
    });
    Ok((blake3::hash(text.as_bytes()), tenants.collect()))
}

/// Names the field and the form it needs. Most of serde's messages would repeat a secret.
fn describe(error: &serde_path_to_error::Error<toml::de::Error>) -> &str {
    let message = error.inner().message();
    let field = error.path().iter().rev().find_map(|segment| match segment {
        serde_path_to_error::Segment::Map { key } => Some(key.as_str()),
        _ => None,
    });
    let unknown = message.starts_with("unknown field");
    match field.unwrap_or_default() {
        name if unknown && name.len() >= frontend::KEY_MIN => "unknown field",
        _ if unknown || message.starts_with("missing field") => message,
        "name" => "`name` must be a string in quotes",
        "keys" => "`keys` must be a list of strings, as in keys = [\"…\"]",
        "priority" => "`priority` must be an integer without quotes, as in priority = 2",
        "prompt_tokens_per_minute" => {
            "`prompt_tokens_per_minute` must be an integer from 0 to 4294967295, without quotes"
        }
        _ => "each tenant must begin with [[tenant]], in double brackets",
    }
}

/// A file of keys that is in use.
pub(crate) struct KeyFile {
    path: PathBuf,
    seen: blake3::Hash,
    keys: Arc<Keys>,
}

impl KeyFile {
    /// Reads the file for the first time.
    ///
    /// # Errors
    /// It cannot be read, others may read it, or it says what cannot be.
    pub(crate) fn open(path: &Path) -> Result<Self, CliError> {
        let (seen, tenants) = read(path)?;
        let keys = Arc::new(Keys::open());
        keys.replace(&tenants).map_err(|error| wrong(path, &error))?;
        Ok(Self { path: path.to_owned(), seen, keys })
    }

    /// The keys that are good now.
    pub(crate) fn keys(&self) -> Arc<Keys> {
        self.keys.clone()
    }

    /// Keeps the keys up to date. When the file has become wrong this is told, and the keys that
    /// were good stay so.
    pub(crate) async fn watch(mut self) {
        let meaning = "the API keys could not be reloaded; the previous keys remain valid";
        reread::watch(meaning, || self.look()).await;
    }

    fn look(&mut self) -> Result<(), CliError> {
        let (hash, tenants) = read(&self.path)?;
        if hash != self.seen {
            self.keys.replace(&tenants).map_err(|error| wrong(&self.path, &error))?;
            self.seen = hash;
            tracing::info!(tenants = tenants.len(), "API keys reloaded");
        }
        Ok(())
    }
}

fn wrong(path: &Path, error: &KeyError) -> CliError {
    CliError::new(format!("{}: {error}", path.display()), HELP)
}
