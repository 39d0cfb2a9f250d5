//! Models by their names on the Hugging Face hub, kept in the cache that its own tools use.
//!
//! Only files that a node reads are fetched, weights last, so that whoever finds the weights finds
//! everything. A file is in its place when it is whole: its length is right and, where the hub tells
//! it, its SHA-256.

// Does I/O and reads the clock.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)]

mod cache;
// The `hf-hub` crate (1.0) is not used: it adds 55 packages instead of 4, restarts interrupted
// downloads, checks no digest and ignores `HF_HUB_OFFLINE`.
mod fetch;
mod import;
mod listing;
mod progress;
#[cfg(test)]
mod tests;

use crate::SplitName;
use cache::Cache;
use fetch::{Client, Trouble};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

pub use fetch::tls;
pub use import::{Draft, Import};
pub use listing::Listing;

/// How a name is written, for messages.
pub const SYNTAX: &str = "org/name, org/name@revision or org/name:FILE.gguf";
/// Small files of a folder that are read when they are there.
const SMALL: [&str; 10] = [
    "config.json",
    "tokenizer.json",
    "tiktoken.model",
    "generation_config.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "modules.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/tool_use.jinja",
];
const SINGLE: &str = "model.safetensors";
const INDEX: &str = "model.safetensors.index.json";

/// Why the hub and its cache do not give a model.
#[derive(Debug, thiserror::Error)]
#[error("{message}; {help}")]
pub struct HubError {
    /// The cause.
    pub message: String,
    /// The remedy.
    pub help: String,
    /// A setting is wrong, so trying again is of no use.
    pub usage: bool,
}

impl HubError {
    fn new(message: impl std::fmt::Display, help: impl Into<String>) -> Self {
        Self { message: message.to_string(), help: help.into(), usage: false }
    }

    fn usage(message: impl std::fmt::Display, help: &str) -> Self {
        Self { usage: true, ..Self::new(message, help) }
    }
}

/// A hub and its cache. Messages name the settings by the variables of the hub's own tools.
pub struct Hub {
    /// The folder of all cached repositories (`HF_HUB_CACHE`).
    pub cache: PathBuf,
    /// Its address, unless it is the public one (`HF_ENDPOINT`).
    pub endpoint: Option<String>,
    /// `HF_TOKEN`.
    pub token: Option<Zeroizing<String>>,
    /// Use only the cache (`HF_HUB_OFFLINE`).
    pub offline: bool,
}

/// A repository of the hub, at a revision, and perhaps one file of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// `org/name`.
    pub repo: String,
    /// Branch, tag or commit.
    pub revision: String,
    /// A GGUF file in it.
    file: Option<String>,
    /// Whether safetensors files are wanted.
    pub weights: bool,
}

impl Name {
    /// The main branch of a repository.
    pub fn main(repo: &str) -> Self {
        Self { repo: repo.to_owned(), revision: "main".to_owned(), file: None, weights: true }
    }

    /// Reads `org/name`, `org/name@revision`, `org/name:FILE.gguf` or both together; none for a
    /// text that cannot be a name of the hub.
    pub fn parse(text: &str) -> Option<Self> {
        let (rest, file) = match text.split_once(':') {
            Some((rest, file)) => (rest, Some(file)),
            None => (text, None),
        };
        let (repo, revision) = rest.split_once('@').unwrap_or((rest, "main"));
        let (org, name) = repo.split_once('/')?;
        let part = |part: &str| {
            let known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
            let odd = part.starts_with(['.', '-']) || part.contains("..") || part.contains("--");
            (1..=96).contains(&part.len()) && part.chars().all(known) && !odd
        };
        // A file that was forgotten to be copied is no repository.
        let path = file.is_none() && (name.ends_with(".gguf") || name.ends_with(".safetensors"));
        let file_is_good = file.is_none_or(|file| plain(file) && file.ends_with(".gguf"));
        if !part(org) || !part(name) || path || !plain(revision) || !file_is_good {
            return None;
        }
        let (repo, revision) = (repo.to_owned(), revision.to_owned());
        Some(Self { repo, revision, file: file.map(str::to_owned), weights: true })
    }
}

impl Name {
    /// Whether its revision is a commit, and so never changes.
    pub fn is_pinned(&self) -> bool {
        cache::is_commit(&self.revision)
    }

    /// The same at another revision.
    pub fn at(&self, revision: &str) -> Self {
        Self { revision: revision.to_owned(), ..self.clone() }
    }

    /// Whether it stands for a member's own folder or file, which no hub has.
    pub fn is_local(&self) -> bool {
        self.repo.split('/').next() == Some(listing::LOCAL)
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.repo, self.revision)?;
        self.file.iter().try_for_each(|file| write!(f, ":{file}"))
    }
}

/// True for a relative path without any way out of its folder.
fn plain(path: &str) -> bool {
    let good = |part: &str| {
        let known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '+' | ' ');
        !part.is_empty() && part != "." && part != ".." && part.chars().all(known)
    };
    path.len() <= 255 && path.split('/').all(good)
}

impl Hub {
    /// The folder or file of a model, fetched where it is not in the cache. Slow: call it on a
    /// blocking thread of a tokio runtime.
    ///
    /// # Errors
    /// Neither the hub nor the cache has it.
    pub fn get(&self, name: &Name) -> Result<PathBuf, HubError> {
        let cache = Cache::new(&self.cache, &name.repo);
        let cached = || self.cached(name);
        if self.offline {
            let why = format!(
                "HF_HUB_OFFLINE is set, and {} is missing or incomplete in {cache}",
                name.repo
            );
            let help = "start once without HF_HUB_OFFLINE, or give --model a folder or GGUF file";
            return cached().ok_or_else(|| HubError::new(why, help));
        }
        let client = Client::new(self, cached().is_some())?;
        match tokio::runtime::Handle::current().block_on(fetched(&client, &cache, name)) {
            Ok(path) => Ok(path),
            Err(Trouble::Final(failure)) => Err(failure),
            Err(Trouble::Passing(why)) => in_its_place(cached(), &why, || client.unreachable(&why)),
            Err(Trouble::Busy { why, help, .. }) => {
                in_its_place(cached(), &why, || HubError::new(&why, help))
            }
            Err(Trouble::Damaged(why)) => {
                let help = "a proxy changes files, or the hub's copy is damaged: try again later, or \
                            set HF_ENDPOINT to another hub";
                in_its_place(cached(), &why, || HubError::new(&why, help))
            }
        }
    }

    /// The model in the cache, if it is complete there.
    pub fn cached(&self, name: &Name) -> Option<PathBuf> {
        let cache = Cache::new(&self.cache, &name.repo);
        let commit = cache.commit(&name.revision)?;
        let folder = cache.snapshot(&commit);
        let files = cache.files(&commit);
        let choice = choose(name, &files).ok()?;
        let whole = match &choice {
            Choice::File(file) => parts(file).iter().all(|part| folder.join(part).is_file()),
            Choice::Folder if !name.weights => true,
            Choice::Folder => weights(&folder, &files)
                .is_ok_and(|weights| weights.iter().all(|file| folder.join(file).is_file())),
        };
        whole.then(|| choice.path(&folder))
    }

    /// The repository's folder in the cache.
    pub fn folder(&self, name: &Name) -> PathBuf {
        Cache::new(&self.cache, &name.repo).repo()
    }

    /// Downloads again those files of the model at `path` that no longer have their SHA-256.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn repair(&self, name: &Name, path: PathBuf) -> Result<PathBuf, HubError> {
        let files: Vec<PathBuf> = match std::fs::read_dir(&path) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
            Err(_) => {
                let file = path.file_name().unwrap_or_default().to_string_lossy();
                parts(&file).iter().map(|part| path.with_file_name(part)).collect()
            }
        };
        let mut removed = false;
        for file in files {
            removed |= cache::remove_if_damaged(&file).map_err(|e| cache::disk_error(&file, &e))?;
        }
        if removed { self.get(name) } else { Ok(path) }
    }
}

/// What is in the cache instead of what the hub did not give.
fn in_its_place(
    kept: Option<PathBuf>,
    why: &str,
    failure: impl FnOnce() -> HubError,
) -> Result<PathBuf, HubError> {
    let path = kept.ok_or_else(failure)?;
    tracing::warn!("{why}; using the cached copy");
    Ok(path)
}

async fn fetched(hub: &Client, cache: &Cache, name: &Name) -> Result<PathBuf, Trouble> {
    let (commit, files) = hub.files(&name.repo, &name.revision).await?;
    let folder = cache.snapshot(&commit);
    let choice = choose(name, &files).map_err(Trouble::Final)?;
    let get = async |files: &[String]| -> Result<(), Trouble> {
        let mut wanted = Vec::new();
        for file in files.iter().filter(|file| !folder.join(file).is_file()) {
            wanted.push(hub.look(&name.repo, &commit, file).await?);
        }
        let sizes = wanted.iter().filter_map(|file| file.size);
        let bytes = sizes.fold(0, u64::saturating_add);
        cache.has_room(wanted.iter().map(|file| cache.missing(file))).map_err(Trouble::Final)?;
        if bytes > 1 << 20 {
            tracing::info!(model = name.repo, mb = bytes / 1_000_000, into = %cache, "downloading");
        }
        for file in &wanted {
            cache.keep(hub, &commit, file).await?;
        }
        Ok(())
    };
    match &choice {
        Choice::File(file) => get(&parts(file)).await?,
        Choice::Folder => {
            let small = |file: &&String| SMALL.contains(&file.as_str()) || *file == INDEX;
            let small: Vec<String> = files.iter().filter(small).cloned().collect();
            get(&small).await?;
            if name.weights {
                get(&weights(&folder, &files).map_err(Trouble::Final)?).await?;
            }
        }
    }
    cache.refer(&name.revision, &commit).map_err(Trouble::Final)?;
    Ok(choice.path(&folder))
}

/// What of a repository is the model.
#[derive(Debug, PartialEq, Eq)]
enum Choice {
    File(String),
    Folder,
}

impl Choice {
    fn path(&self, snapshot: &Path) -> PathBuf {
        match self {
            Self::File(file) => snapshot.join(file),
            Self::Folder => snapshot.to_owned(),
        }
    }
}

/// All files of the GGUF model that `file` belongs to.
fn parts(file: &str) -> Vec<String> {
    SplitName::parse(file).map_or_else(|| vec![file.to_owned()], |name| name.parts().collect())
}

fn choose(name: &Name, files: &[String]) -> Result<Choice, HubError> {
    let repo = &name.repo;
    let is_model = |file: &&String| file.ends_with(".gguf") && !SplitName::is_later_part(file);
    let ggufs: Vec<&String> = files.iter().filter(is_model).collect();
    let list = || {
        let names: Vec<&str> = ggufs.iter().take(24).map(|file| file.as_str()).collect();
        names.join(", ")
    };
    if let Some(file) = &name.file {
        if files.contains(file) {
            return Ok(Choice::File(file.clone()));
        }
        return Err(match ggufs.is_empty() {
            true => HubError::new(
                format!("{repo} has no file {file}, nor any other GGUF file"),
                format!("name the repository without a file: --model {repo}"),
            ),
            false => {
                HubError::new(format!("{repo} has no file {file}"), format!("it has {}", list()))
            }
        });
    }
    let has = |file: &str| files.iter().any(|have| have == file);
    let weights = files.iter().any(|file| file.ends_with(".safetensors") && !file.contains('/'));
    let tokenizer = has("tokenizer.json") || has("tiktoken.model");
    if (weights || !name.weights) && has("config.json") && tokenizer {
        return Ok(Choice::Folder);
    }
    match ggufs.as_slice() {
        [] => Err(HubError::new(
            format!(
                "{repo} has no usable model files: neither config.json, tokenizer.json and \
                 *.safetensors, nor a GGUF file"
            ),
            "choose a repository with safetensors or GGUF files; .bin, .pt and ONNX are not read",
        )),
        [one] => Ok(Choice::File((*one).clone())),
        _ => Err(HubError::new(
            format!("{repo} has several GGUF files: {}", list()),
            format!("name one: --model {repo}:FILE.gguf"),
        )),
    }
}

/// The files of weights of a folder, the same that are read when it is opened.
fn weights(folder: &Path, files: &[String]) -> Result<Vec<String>, HubError> {
    if files.iter().any(|file| file == SINGLE) {
        return Ok(vec![SINGLE.to_owned()]);
    }
    if !files.iter().any(|file| file == INDEX) {
        let top = |file: &&String| file.ends_with(".safetensors") && !file.contains('/');
        return Ok(files.iter().filter(top).cloned().collect());
    }
    let path = folder.join(INDEX);
    let failure = |why: &dyn std::fmt::Display| {
        HubError::new(
            format!("{}: {why}", path.display()),
            "the repository is damaged; try another",
        )
    };
    let text = std::fs::read(&path).map(crate::without_bom).map_err(|error| failure(&error))?;
    let index: serde_json::Value =
        serde_json::from_slice(&text).map_err(|error| failure(&error))?;
    let map = index["weight_map"].as_object().ok_or_else(|| failure(&"it has no weight_map"))?;
    let names: BTreeSet<&str> = map.values().filter_map(serde_json::Value::as_str).collect();
    match names.iter().find(|name| !plain(name) || name.contains('/')) {
        Some(odd) => Err(failure(&format_args!("{odd:?} is not the name of a file beside it"))),
        None => Ok(names.into_iter().map(str::to_owned).collect()),
    }
}
