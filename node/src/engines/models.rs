//! From what the user names to a model that is read.

mod environment;

pub(crate) use environment::hub;

use crate::clock::Clock;
use crate::config::{EngineConfig, LogConfig};
use common::CliError;
use common::files::expand;
use frontend::Format;
use model::{Date, Model, ModelError, ModelText, OpenOptions, SplitName, hub};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const BUG: &str = "this is a bug; please report it";

/// The cache folder of the environment.
fn cache_home() -> PathBuf {
    expand(&cache_home_of(std::env::var_os("XDG_CACHE_HOME"), std::env::var_os("HOME")))
}

/// An empty variable is none.
fn cache_home_of(xdg: Option<OsString>, home: Option<OsString>) -> PathBuf {
    let set = |path: Option<OsString>| path.filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = || set(home).unwrap_or_else(|| PathBuf::from("/var/lib")).join(".cache");
    set(xdg).unwrap_or_else(home)
}

/// Folder of the models that can be named without a path.
fn cache_dir() -> PathBuf {
    cache_home().join("dynamo-node/models")
}

/// The default model on the hub, and its other names. Release 7366b15 served it from a Q4_1 file in
/// [`cache_dir`]; where that file exists it is still used, so that its KV blocks stay valid.
const DEFAULT_REPO: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const DEFAULT: &str = "SmolLM2-135M-Instruct";
const DEFAULT_Q4_1: &str = "SmolLM2-135M-Instruct.Q4_1";

fn is_default(name: &str) -> bool {
    [DEFAULT, DEFAULT_Q4_1].iter().any(|known| known.eq_ignore_ascii_case(name))
}

pub(crate) fn default_name() -> hub::Name {
    hub::Name::main(DEFAULT_REPO)
}

/// Where a model is to be found.
#[derive(Clone)]
pub(crate) enum Source {
    Path(PathBuf),
    Hub(hub::Name),
    Default,
}

/// Needs no network.
pub(crate) fn source(name: &str) -> Result<Source, CliError> {
    let path = expand(Path::new(name));
    if path.exists() {
        return Ok(Source::Path(path));
    }
    if let Some(name) = hub::Name::parse(name) {
        return Ok(Source::Hub(name));
    }
    if name.contains('/') {
        return Err(unknown(format!("there is no model at {name}")));
    }
    Ok(find(&cache_dir(), name)?.map_or(Source::Default, Source::Path))
}

/// The file or folder behind a name or path, downloaded if need be, and its name on the hub.
fn locate(name: &str, weights: bool) -> Result<(PathBuf, Option<hub::Name>), CliError> {
    let (mut name, is_default) = match source(name)? {
        Source::Path(path) => return Ok((path, None)),
        Source::Hub(name) => (name, false),
        Source::Default => (default_name(), true),
    };
    name.weights = weights;
    // Once it is cached, the default model needs no network and does not change unasked. Nor does a commit.
    let hub = hub();
    let cached = (is_default || name.is_pinned()).then(|| hub.cached(&name)).flatten();
    Ok((cached.map_or_else(|| hub.get(&name), Ok)?, Some(name)))
}

fn unknown(message: String) -> CliError {
    let help =
        "the model (--model) must be a folder, a GGUF file or a name on the Hugging Face hub";
    CliError::new(message, format!("{help} ({})", hub::SYNTAX))
}

/// A file name in lower case, without `.gguf` and the number of a part.
fn stem(file: &str) -> String {
    let file = file.to_ascii_lowercase();
    let split = SplitName::parse(&file).map(|name| name.model);
    split.or(file.strip_suffix(".gguf")).unwrap_or(&file).to_owned()
}

/// The model of this name in a folder of models. Only the default model may be absent.
fn find(folder: &Path, name: &str) -> Result<Option<PathBuf>, CliError> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut known: Vec<(String, PathBuf)> = entries
        .filter(|entry| !SplitName::is_later_part(&entry.file_name().to_string_lossy()))
        .map(|entry| (stem(&entry.file_name().to_string_lossy()), entry.path()))
        .collect();
    known.sort();
    let wanted = &stem(name);
    let mut fits: Vec<&(String, PathBuf)> =
        known.iter().filter(|(stem, _)| stem == wanted).collect();
    if fits.is_empty() {
        // `smollm2-135m-instruct` names `SmolLM2-135M-Instruct.Q4_1.gguf` too.
        let short = |stem: &str| stem.rsplit_once('.').is_some_and(|(short, _)| short == wanted);
        fits = known.iter().filter(|(stem, _)| short(stem)).collect();
    }
    let list = |models: &[&(String, PathBuf)]| -> String {
        let stems: Vec<&str> = models.iter().map(|(stem, _)| stem.as_str()).collect();
        stems.join(", ")
    };
    match fits.as_slice() {
        [(_, path)] => Ok(Some(path.clone())),
        [] if is_default(name) => Ok(None),
        [] => {
            let all = list(&known.iter().collect::<Vec<_>>());
            let there =
                if all.is_empty() { "it is empty".into() } else { format!("it holds {all}") };
            let cache = folder.display();
            Err(unknown(format!(
                "there is no model at {name}, and {name:?} is not in {cache} ({there})"
            )))
        }
        several => Err(CliError::new(
            format!("{name:?} may be any of {} in {}", list(several), folder.display()),
            "give --model one of these names, or the path of one",
        )),
    }
}

/// Name or path of the configured model.
pub(crate) fn wanted(config: &EngineConfig) -> &str {
    match config.model.as_str() {
        "" if config.is_mock() => Model::BUILTIN,
        "" => DEFAULT,
        model => model,
    }
}

/// A model and the names that clients ask for it by.
pub(crate) struct Opened {
    pub(crate) model: Arc<Model>,
    pub(crate) name: String,
    pub(crate) aliases: Vec<String>,
}

/// Reads the configured model. Slow: call it off the async threads.
pub(crate) fn open(config: &EngineConfig) -> Result<Opened, CliError> {
    let wanted = wanted(config);
    let (model, repo) = if wanted == Model::BUILTIN {
        (Model::builtin().map_err(|error| CliError::new(error, BUG))?, None)
    } else {
        let (path, on_hub) = locate(wanted, true)?;
        (read(&path, on_hub.as_ref())?, on_hub.map(|name| name.repo))
    };
    let name = match config.served_name.as_str() {
        "" => repo.unwrap_or_else(|| model.name().to_owned()),
        name => name.to_owned(),
    };
    let mut aliases = config.aliases.clone();
    if name == DEFAULT_REPO || is_default(&name) {
        let others = [DEFAULT_REPO, DEFAULT, DEFAULT_Q4_1].into_iter().filter(|n| *n != name);
        aliases.extend(others.map(String::from));
    }
    Ok(Opened { model: Arc::new(model), name, aliases })
}

/// Reads the tokenizer and template of a model that a server runs. Slow, like [`open`].
pub(crate) fn open_text(wanted: &str, served_name: &str) -> Result<ModelText, CliError> {
    let (path, on_hub) = locate(wanted, false)?;
    read_text(&path, on_hub.as_ref(), served_name)
}

fn read_text(
    path: &Path,
    on_hub: Option<&hub::Name>,
    served_name: &str,
) -> Result<ModelText, CliError> {
    let text = ModelText::open(path, served_name, &options());
    let text = text.map_err(|error| unreadable(path, on_hub, &error))?;
    text.warnings().iter().for_each(|warning| tracing::warn!("{}: {warning}", path.display()));
    Ok(text)
}

/// The configured model as an engine that the node starts is to load it.
pub(crate) struct ForChild {
    /// A path, or a repository whose weights the engine downloads itself.
    pub(crate) model: String,
    pub(crate) revision: Option<String>,
    pub(crate) name: String,
    /// `None` for a model that looks like one for embeddings or reranking.
    pub(crate) text: Option<ModelText>,
}

/// Slow, like [`open`].
pub(crate) fn for_child(config: &EngineConfig) -> Result<ForChild, CliError> {
    let (path, on_hub) = locate(wanted(config), false)?;
    let name = match (config.served_name.as_str(), &on_hub) {
        ("", Some(on_hub)) => on_hub.repo.clone(),
        ("", None) => ModelText::name_of(&path),
        (name, _) => name.to_owned(),
    };
    let text = (!model::looks_like_pooling(&path))
        .then(|| read_text(&path, on_hub.as_ref(), &name))
        .transpose()?;
    // Given a folder, the engine does not look for the hub. But members pass no code on.
    let has_code =
        config.server.args.iter().any(|it| it.replace('_', "-") == "--trust-remote-code");
    let is_whole = |it: &hub::Name| {
        it.is_local() || it.is_pinned() && !has_code && hub().listing(it).is_some()
    };
    let (model, revision) = match on_hub.filter(|it| path.is_dir() && !is_whole(it)) {
        Some(on_hub) => (on_hub.repo, Some(on_hub.revision).filter(|it| it != "main")),
        None => (std::path::absolute(&path).unwrap_or(path).display().to_string(), None),
    };
    Ok(ForChild { model, revision, name, text })
}

/// Whether [`open_text`] knows where to look for this.
pub(crate) fn is_findable(name: &str) -> bool {
    let path = Path::new(name);
    (path.is_absolute() || path.is_file()) && path.exists() || hub::Name::parse(name).is_some()
}

fn read(path: &Path, on_hub: Option<&hub::Name>) -> Result<Model, CliError> {
    let model = Model::open_with(path, &options());
    let model = model.map_err(|error| unreadable(path, on_hub, &error))?;
    model.warnings().iter().for_each(|warning| tracing::warn!("{}: {warning}", path.display()));
    Ok(model)
}

pub(super) fn options() -> OpenOptions {
    OpenOptions { today: Some(Date::of_unix(Clock::unix().0)) }
}

fn unreadable(path: &Path, on_hub: Option<&hub::Name>, error: &ModelError) -> CliError {
    let help = on_hub.map_or("check --model".to_owned(), |name| {
        let folder = hub().folder(name);
        format!("delete {} to download it again, or choose another --model", folder.display())
    });
    CliError::new(format!("{}: {error}", path.display()), help)
}

/// `dynamo-node pull`: downloads a model, checks it and prints its path.
pub(crate) async fn pull(name: Option<String>) -> Result<(), CliError> {
    crate::logging::start(&LogConfig::default())?;
    let pulled = tokio::task::spawn_blocking(move || {
        let name = name.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT);
        let (mut path, on_hub) = locate(name, true)?;
        if let Some(name) = &on_hub {
            path = hub().repair(name, path)?;
        }
        read(&path, on_hub.as_ref()).map(|_| common::print::print(path.display()))
    });
    pulled.await.map_err(|error| CliError::new(error, BUG))?
}

/// How it writes reasoning and calls: as configured (and checked), else as its files tell.
pub(crate) fn format(config: &EngineConfig, model: &ModelText) -> Format {
    let configured = config.format.parse().ok().filter(|_| !model.processor().is_stand_in());
    configured.unwrap_or_else(|| Format::of(model.processor()))
}

#[cfg(test)]
mod tests;
