//! The file of tenants and their API keys.

use common::CliError;
use common::files::{check_owner_only, lookalike_hint, read_text};
use frontend::{Keys, TenantSpec};
use serde::Deserialize;
use std::num::NonZeroU32;
use std::path::Path;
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

fn read(path: &Path) -> Result<Zeroizing<String>, CliError> {
    check_owner_only(path, "the API keys")?;
    read_text(path).map(Zeroizing::new).map_err(|error| {
        let message = format!("cannot read the API keys in {}: {error}", path.display());
        CliError::new(message, "set http.keys to a readable file")
    })
}

fn parse(path: &Path, text: &str) -> Result<Vec<TenantSpec>, CliError> {
    let at = path.display();
    let wrong = |error: &toml::de::Error, why: &str| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        CliError::new(format!("{at}, line {line}: {why}{}", lookalike_hint(text, line)), HELP)
    };
    let document =
        toml::Deserializer::parse(text).map_err(|error| wrong(&error, error.message()))?;
    let file: File = serde_path_to_error::deserialize(document)
        .map_err(|error| wrong(error.inner(), describe(&error)))?;
    if file.tenant.is_empty() {
        tracing::warn!(
            "{at} has no [[tenant]], so every request is refused that has no key of `dynamo-node keys add`"
        );
    }
    let tenants = file.tenant.into_iter().map(|entry| TenantSpec {
        name: entry.name,
        keys: entry.keys.iter().map(|key| key.trim().to_owned()).collect(),
        priority: entry.priority,
        prompt_tokens_per_minute: NonZeroU32::new(entry.prompt_tokens_per_minute),
    });
    Ok(tenants.collect())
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

/// Puts the keys of a file into force.
#[derive(Default)]
pub(super) struct KeyFile {
    /// Hash of the text that was last parsed, and what was wrong with it.
    seen: Option<(blake3::Hash, Result<(), CliError>)>,
}

impl KeyFile {
    /// Reads the file, and returns the number of its tenants if it has changed. After an error the earlier keys
    /// stay valid.
    pub(super) fn refresh(&mut self, path: &Path, keys: &Keys) -> Result<Option<usize>, CliError> {
        let text = read(path)?;
        let hash = blake3::hash(text.as_bytes());
        if let Some((_, outcome)) = self.seen.as_ref().filter(|(seen, _)| *seen == hash) {
            return outcome.clone().map(|()| None);
        }
        let replaced = parse(path, &text).and_then(|tenants| {
            let wrong = |error| CliError::new(format!("{}: {error}", path.display()), HELP);
            keys.replace(&tenants).map(|()| Some(tenants.len())).map_err(wrong)
        });
        self.seen = Some((hash, replaced.clone().map(drop)));
        replaced
    }
}
