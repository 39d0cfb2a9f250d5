//! The files of a model that other members may have.

use super::cache::{Cache, is_etag};
use super::{Hub, INDEX, Name, SMALL, parts, plain, weights};
use protocol::wire::models::File;
use std::path::{Path, PathBuf};

/// Stands for the organisation in the name of a model that is not from a hub.
pub(super) const LOCAL: &str = "dynamo-node.local";
/// Files that only vLLM and SGLang read. A folder may hold other things, so files go by name. Code and pickles
/// never do.
const FOR_SERVERS: [&str; 18] = [
    "added_tokens.json",
    "config_sentence_transformers.json",
    "hf_quant_config.json",
    "merges.txt",
    "params.json",
    "preprocessor_config.json",
    "processor_config.json",
    "quantize_config.json",
    "sentence_bert_config.json",
    "sentencepiece.bpe.model",
    "tekken.json",
    "tokenizer.model",
    "video_preprocessor_config.json",
    "vocab.json",
    "vocab.txt",
    "1_Pooling/config.json",
    "2_Dense/config.json",
    "2_Dense/model.safetensors",
];

fn side_files() -> impl Iterator<Item = &'static str> {
    SMALL.into_iter().chain(FOR_SERVERS).chain([INDEX])
}

pub(super) fn is_weights(path: &str) -> bool {
    plain(path)
        && (path.ends_with(".gguf") || path.ends_with(".safetensors") && !path.contains('/'))
}

pub(super) fn is_shared(path: &str) -> bool {
    is_weights(path) || side_files().any(|it| it == path)
}

/// A whole model on this machine.
#[derive(Clone, Debug)]
pub struct Listing {
    /// With its commit.
    pub name: Name,
    /// Where the paths of its files begin.
    pub folder: PathBuf,
    /// The weights come last.
    pub files: Vec<File>,
}

/// Has the form of a commit.
fn digest(of: impl std::fmt::Debug) -> String {
    blake3::hash(format!("{of:?}").as_bytes()).to_hex()[..40].to_owned()
}

/// The paths of a folder's model, or of one GGUF model in it.
fn paths(folder: &Path, gguf: Option<&str>) -> Option<Vec<String>> {
    let Some(gguf) = gguf else {
        let entries = std::fs::read_dir(folder).ok()?.flatten();
        let mut names: Vec<_> =
            entries.filter_map(|it| it.file_name().into_string().ok()).collect();
        names.retain(|name| !name.starts_with("._"));
        names.sort();
        let weights = weights(folder, &names).ok().filter(|it| !it.is_empty())?;
        let side = side_files().filter(|it| folder.join(it).is_file()).map(String::from);
        return Some(side.chain(weights).collect());
    };
    Some(parts(gguf))
}

impl Listing {
    fn new(name: Name, folder: PathBuf, paths: Vec<String>) -> Option<Self> {
        let file = |path: String| {
            let link = folder.join(&path).read_link().ok().filter(|_| !name.is_local());
            let blob =
                link.as_deref().and_then(|it| it.file_name()?.to_str()).filter(|it| is_etag(it));
            let etag = blob.map_or_else(|| digest((&name.revision, &path)), String::from);
            let size = folder.join(&path).metadata().ok()?.len();
            is_shared(&path).then_some(File { path, etag, size })
        };
        let files = paths.into_iter().map(file).collect::<Option<_>>()?;
        Some(Self { name, folder, files })
    }

    /// A folder or a GGUF file, under a name that changes with its files.
    pub fn of(path: &Path) -> Option<Self> {
        let gguf = crate::text::gguf_at(path).ok()?;
        let file = gguf.as_ref().and_then(|it| it.file_name()?.to_str());
        let folder = gguf.as_ref().map_or(Some(path), |it| it.parent())?.to_owned();
        let paths = paths(&folder, file)?;
        let stamp =
            |path| folder.join(path).metadata().ok().map(|it| (path, it.len(), it.modified().ok()));
        let revision = digest(paths.iter().map(stamp).collect::<Vec<_>>());
        let title =
            crate::ModelText::name_of(path).replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let repo = format!("{LOCAL}/{title:.96}");
        Self::new(
            Name { repo, revision, file: file.map(String::from), weights: true },
            folder,
            paths,
        )
    }

    /// Of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }
}

impl Hub {
    /// A model of the cache, if its weights are there too.
    pub fn listing(&self, name: &Name) -> Option<Listing> {
        let cache = Cache::new(&self.cache, &name.repo);
        let name = Name { weights: true, ..name.at(&cache.commit(&name.revision)?) };
        let (path, folder) = (self.cached(&name)?, cache.snapshot(&name.revision));
        let gguf = path.strip_prefix(&folder).ok()?.to_str().filter(|it| !it.is_empty());
        let paths = paths(&folder, gguf)?;
        Listing::new(name, folder, paths)
    }
}
