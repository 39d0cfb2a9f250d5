//! Puts a model that comes from other members, range by range, into the cache.

use super::cache::{Cache, disk_error, is_commit, is_etag};
use super::listing::{is_shared, is_weights};
use super::progress::Progress;
use super::{Hub, HubError, Name};
use protocol::block::ContentDigest;
use protocol::wire::models::{File, RANGE_BYTES};
use ring::digest::{Context, SHA256};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

/// A model on its way into the cache.
pub struct Import {
    cache: Cache,
    name: Name,
    commit: String,
    /// The weights come last, so that whoever finds them finds everything.
    pub files: Vec<File>,
}

/// A file that is not whole yet. It outlasts the process, and its ranges are checked before they count again.
pub struct Draft {
    file: fs::File,
    path: PathBuf,
    size: u64,
    is_resumed: bool,
    /// Of its beginning, if its name is a SHA-256.
    digest: Mutex<Option<Context>>,
    progress: Mutex<(u64, Progress)>,
    _lock: fs::File,
}

/// Not `.incomplete`, whose bytes the hub's tools take for the file's beginning.
fn draft_of(blob: &Path) -> PathBuf {
    blob.with_added_extension("ranges")
}

impl Hub {
    /// Begins with the files that a member has listed.
    ///
    /// # Errors
    /// A name would leave its folder or is not that of a model's file, or the disk has no room.
    pub fn import(
        &self,
        name: &Name,
        commit: &str,
        mut files: Vec<File>,
    ) -> Result<Import, HubError> {
        let odd = files.iter().find(|it| !is_shared(&it.path) || !is_etag(&it.etag));
        if let Some(odd) = odd.map(|it| it.path.as_str()).or((!is_commit(commit)).then_some(commit))
        {
            let message = format!("a member lists {odd:?} for {}, which no model has", name.repo);
            return Err(HubError::new(
                message,
                "nothing was written; check that member, or remove it",
            ));
        }
        let cache = Cache::new(&self.cache, &name.repo);
        let missing = |file: &File| {
            let blob = cache.blob(&file.etag);
            let have = blob.metadata().or_else(|_| draft_of(&blob).metadata());
            file.size.saturating_sub(have.map_or(0, |it| it.blocks() * 512))
        };
        cache.has_room(files.iter().map(missing))?;
        files.sort_by_key(|file| is_weights(&file.path));
        Ok(Import { cache, name: name.clone(), commit: commit.to_owned(), files })
    }
}

impl Import {
    /// `None` if the cache has the file's content, which is then in its place. Waits for other processes that fetch it.
    ///
    /// # Errors
    /// Of the disk.
    pub fn open(&self, file: &File) -> Result<Option<Draft>, HubError> {
        let (lock, blob) = (self.cache.lock(&file.path, &file.etag)?, self.cache.blob(&file.etag));
        if blob.metadata().is_ok_and(|it| it.len() == file.size) {
            return self.cache.link(&self.commit, &file.path, &file.etag).map(|()| None);
        }
        let path = draft_of(&blob);
        let is_resumed = path.is_file();
        let opened =
            fs::File::options().create(true).truncate(false).read(true).write(true).open(&path);
        let opened = opened.and_then(|it| it.set_len(file.size).map(|()| it));
        Ok(Some(Draft {
            file: opened.map_err(|error| disk_error(&path, &error))?,
            path,
            size: file.size,
            is_resumed,
            digest: Mutex::new((file.etag.len() == 64).then(|| Context::new(&SHA256))),
            progress: Mutex::new((0, Progress::new(&file.path, Some(file.size), 0))),
            _lock: lock,
        }))
    }

    /// Puts a draft in its place, of which all ranges are [hashed](Draft::hash). False if its SHA-256 is wrong.
    ///
    /// # Errors
    /// Of the disk.
    pub fn keep(&self, file: &File, draft: &Draft) -> Result<bool, HubError> {
        let digest = draft.digest.lock().unwrap_or_else(PoisonError::into_inner).take();
        if digest.is_some_and(|it| !super::fetch::hex(it).eq_ignore_ascii_case(&file.etag)) {
            return Ok(false);
        }
        let kept = draft
            .file
            .sync_all()
            .and_then(|()| fs::rename(&draft.path, self.cache.blob(&file.etag)));
        kept.map_err(|error| draft.error(&error))?;
        self.cache.link(&self.commit, &file.path, &file.etag).map(|()| true)
    }

    /// Notes the revision, and returns the name with its commit. Offline tools look for `main`, so that is set if
    /// the cache has none.
    ///
    /// # Errors
    /// Of the disk.
    pub fn finish(&self) -> Result<Name, HubError> {
        self.cache.refer(&self.name.revision, &self.commit)?;
        if self.cache.commit("main").is_none() {
            self.cache.refer("main", &self.commit)?;
        }
        Ok(self.name.at(&self.commit))
    }
}

impl Draft {
    fn error(&self, error: &io::Error) -> HubError {
        disk_error(&self.path, error)
    }

    /// Offset and length.
    fn place(&self, range: u32) -> (u64, usize) {
        let offset = u64::from(range) * RANGE_BYTES as u64;
        (offset, self.size.saturating_sub(offset).min(RANGE_BYTES as u64) as usize)
    }

    fn advance(&self, bytes: usize) {
        let (done, progress) = &mut *self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        *done += bytes as u64;
        progress.set(*done);
    }

    /// Whether an earlier attempt has left this range.
    pub fn has(&self, range: u32, digest: ContentDigest) -> bool {
        let (offset, length) = self.place(range);
        let is_equal = |mut bytes: Vec<u8>| {
            self.file.read_exact_at(&mut bytes[..length], offset).is_ok()
                && ContentDigest::of(&bytes) == digest
        };
        let has = self.is_resumed && is_equal(vec![0; RANGE_BYTES]);
        self.advance(if has { length } else { 0 });
        has
    }

    /// Takes a range with its padding.
    ///
    /// # Errors
    /// Of the disk.
    pub fn write(&self, range: u32, bytes: &[u8]) -> Result<(), HubError> {
        let (offset, length) = self.place(range);
        self.file.write_all_at(&bytes[..length], offset).map_err(|error| self.error(&error))?;
        self.advance(length);
        Ok(())
    }

    /// Adds the next ranges to the SHA-256, and makes them durable, so that little is left to do at the end.
    ///
    /// # Errors
    /// Of the disk.
    pub fn hash(&self, ranges: Range<u32>) -> Result<(), HubError> {
        if let Some(digest) = &mut *self.digest.lock().unwrap_or_else(PoisonError::into_inner) {
            let mut buffer = vec![0; RANGE_BYTES];
            for (offset, length) in ranges.map(|range| self.place(range)) {
                self.file
                    .read_exact_at(&mut buffer[..length], offset)
                    .map_err(|error| self.error(&error))?;
                digest.update(&buffer[..length]);
            }
        }
        self.file.sync_data().map_err(|error| self.error(&error))
    }
}
