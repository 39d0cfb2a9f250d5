//! One folder per model and block layout, so that changing the model deletes no blocks.
//!
//! The first model gets `nvme`, where release 7366b15 looks too, and names itself in the file
//! `owner` there. Every other one gets `nvme-LAYOUT-MODEL` beside it. That release wrote no `owner`
//! and its records do not name their model, so its folder serves every model with its layout.

use super::record::{META_KEY, Meta, unseal};
use super::rocks::RocksIndex;
use protocol::block::StorageId;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The folder in `dir` for the blocks of one layout and one model, named by its digest.
pub fn folder_for(dir: &Path, storage: StorageId, model: &[u8; 32]) -> PathBuf {
    let layout = format!("{:016x}", storage.0);
    let owner = format!("{layout}-{:.16}", blake3::Hash::from(*model).to_hex());
    let (first, own) = (dir.join("nvme"), dir.join(format!("nvme-{owner}")));
    if own.exists() {
        return own;
    }
    if !first.join("index").exists() {
        // The tier reports a disk that cannot be written when it opens the folder.
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&first);
        let _ = made.and_then(|()| fs::write(first.join("owner"), &owner));
        return first;
    }
    let named = fs::read_to_string(first.join("owner")).unwrap_or_default();
    let taken = match stored_layout(&first) {
        Some(stored) if stored != storage => true,
        // An owner of another layout is out of date: 7366b15 has emptied and reused the folder.
        Some(_) => named.starts_with(&layout) && named != owner,
        None => !named.is_empty() && named != owner,
    };
    if taken { own } else { first }
}

/// The folders of all models in `dir`.
pub fn folders_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("nvme"));
    named.map(|entry| entry.path()).filter(|path| path.join("extents").is_dir()).collect()
}

fn stored_layout(folder: &Path) -> Option<StorageId> {
    let value = RocksIndex::peek(&folder.join("index"), META_KEY)?;
    Some(unseal::<Meta>(META_KEY, &value).ok()?.storage.id())
}
