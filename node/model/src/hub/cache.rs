//! The cache of the hub's own tools: blobs by their digest, a folder of links per commit.

use super::HubError;
use super::fetch::{Client, Remote, Trouble, hash_rest, hex};
use super::plain;
use ring::digest::{Context, SHA256};
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Files beyond these many of one snapshot are not looked at.
const FILES_MAX: usize = 4096;

/// Where one repository is kept.
pub(super) struct Cache {
    /// Folder of all repositories.
    root: PathBuf,
    /// Name of this one's folder.
    folder: String,
}

impl fmt::Display for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.display().fmt(f)
    }
}

impl Cache {
    pub(super) fn new(root: &Path, repo: &str) -> Self {
        Self { root: root.to_owned(), folder: format!("models--{}", repo.replace('/', "--")) }
    }

    pub(super) fn repo(&self) -> PathBuf {
        self.root.join(&self.folder)
    }

    /// The folder of a commit's files.
    pub(super) fn snapshot(&self, commit: &str) -> PathBuf {
        self.repo().join("snapshots").join(commit)
    }

    /// The commit that a revision was when it was last asked for.
    pub(super) fn commit(&self, revision: &str) -> Option<String> {
        if is_commit(revision) {
            return Some(revision.to_owned());
        }
        let commit = fs::read_to_string(self.repo().join("refs").join(revision)).ok()?;
        Some(commit.trim().to_owned()).filter(|commit| is_commit(commit))
    }

    /// Remembers what a revision is.
    pub(super) fn refer(&self, revision: &str, commit: &str) -> Result<(), HubError> {
        if is_commit(revision) || self.commit(revision).as_deref() == Some(commit) {
            return Ok(());
        }
        let path = self.repo().join("refs").join(revision);
        let folder = path.parent().unwrap_or(&self.root);
        // Whole or not at all: others read it meanwhile.
        let draft = path.with_added_extension(format!("{}.draft", std::process::id()));
        fs::create_dir_all(folder)
            .and_then(|()| fs::write(&draft, commit))
            .and_then(|()| fs::rename(&draft, &path))
            .map_err(|error| disk_error(&path, &error))
    }

    /// Paths of the files that a commit's folder holds.
    pub(super) fn files(&self, commit: &str) -> Vec<String> {
        let root = self.snapshot(commit);
        let (mut folders, mut files) = (vec![root.clone()], Vec::new());
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
                let path = entry.path();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push(path);
                } else if let (true, Ok(name)) = (path.is_file(), path.strip_prefix(&root)) {
                    files.push(name.to_string_lossy().into_owned());
                }
                if files.len() + folders.len() > FILES_MAX {
                    return files;
                }
            }
        }
        files.sort();
        files
    }

    /// Bytes of a download that are not there yet.
    pub(super) fn missing(&self, file: &Remote) -> u64 {
        let blob = self.blob(&file.etag);
        let have = fs::metadata(&blob).or_else(|_| fs::metadata(partial(&blob)));
        file.size.unwrap_or(0).saturating_sub(have.map_or(0, |have| have.len()))
    }

    /// Refuses what the disk cannot hold, before anything is fetched.
    pub(super) fn has_room(&self, missing: impl Iterator<Item = u64>) -> Result<(), HubError> {
        let missing = missing.fold(0, u64::saturating_add);
        let folder = self.repo().join("blobs");
        fs::create_dir_all(&folder).map_err(|error| disk_error(&folder, &error))?;
        let Ok(disk) = rustix::fs::statvfs(&folder) else { return Ok(()) };
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if missing <= free {
            return Ok(());
        }
        Err(HubError::new(
            format!(
                "the model needs {} MB more in {}, and {} MB are free",
                missing.div_ceil(1_000_000),
                folder.display(),
                free / 1_000_000
            ),
            "free some space, or name another folder in HF_HOME",
        ))
    }

    pub(super) fn blob(&self, etag: &str) -> PathBuf {
        self.repo().join("blobs").join(etag)
    }

    /// Fetches a file, unless some commit has it already, and puts it into a commit's folder.
    pub(super) async fn keep(
        &self,
        hub: &Client,
        commit: &str,
        file: &Remote,
    ) -> Result<(), Trouble> {
        let blob = self.blob(&file.etag);
        if !blob.is_file() {
            let _lock = self.lock(&file.path, &file.etag).map_err(Trouble::Final)?;
            if !blob.is_file() {
                hub.download(file, &partial(&blob)).await?;
                fs::rename(partial(&blob), &blob)
                    .map_err(|error| Trouble::Final(disk_error(&blob, &error)))?;
            }
        }
        self.link(commit, &file.path, &file.etag).map_err(Trouble::Final)
    }

    pub(super) fn link(&self, commit: &str, file: &str, etag: &str) -> Result<(), HubError> {
        debug_assert!(plain(file), "checked when it was listed");
        let path = self.snapshot(commit).join(file);
        let folder = path.parent().unwrap_or(&self.root);
        fs::create_dir_all(folder).map_err(|error| disk_error(folder, &error))?;
        let up = "../".repeat(2 + file.matches('/').count());
        let _ = fs::remove_file(&path);
        match std::os::unix::fs::symlink(format!("{up}blobs/{etag}"), &path) {
            // Another process was quicker.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(disk_error(&path, &error))
            }
            _ => Ok(()),
        }
    }

    /// One process at a time fetches a file; the hub's own tools heed this lock too. It ends with
    /// the process.
    pub(super) fn lock(&self, file: &str, etag: &str) -> Result<File, HubError> {
        let folder = self.root.join(".locks").join(&self.folder);
        let path = folder.join(format!("{etag}.lock"));
        let failure = |error: &io::Error| disk_error(&path, error);
        fs::create_dir_all(&folder).map_err(|error| failure(&error))?;
        let lock = File::options().create(true).truncate(false).write(true).open(&path);
        let lock = lock.map_err(|error| failure(&error))?;
        if lock.try_lock().is_err() {
            tracing::info!(file, "another process is downloading this file; waiting");
            lock.lock().map_err(|error| failure(&error))?;
        }
        Ok(lock)
    }
}

/// Removes the blob behind a link if it is named by a SHA-256 that it does not have.
pub(super) fn remove_if_damaged(link: &Path) -> io::Result<bool> {
    let Ok(blob) = link.canonicalize() else { return Ok(false) };
    let name = blob.file_name().unwrap_or_default().to_string_lossy();
    if name.len() != 64 || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(false);
    }
    let mut digest = Context::new(&SHA256);
    hash_rest(&mut File::open(&blob)?, &mut digest)?;
    if name.eq_ignore_ascii_case(&hex(digest)) {
        return Ok(false);
    }
    tracing::warn!("{} is damaged; downloading it again", link.display());
    fs::remove_file(&blob).map(|()| true)
}

/// Where a file grows until it is whole.
fn partial(blob: &Path) -> PathBuf {
    blob.with_added_extension("incomplete")
}

/// True for what can name a blob.
pub(super) fn is_etag(etag: &str) -> bool {
    let known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    (1..=128).contains(&etag.len()) && etag.chars().all(known)
}

/// True for the name of a commit.
pub(super) fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// What a disk refused.
pub(super) fn disk_error(path: &Path, error: &io::Error) -> HubError {
    let help = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "the disk is full: free some space and start again to resume, or name \
             another folder in HF_HOME"
        }
        _ => "check the folder, or name another one in HF_HOME",
    };
    HubError::new(format!("{}: {error}", path.display()), help)
}
