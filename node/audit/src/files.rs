//! The audit log on disk: files of JSON lines, each named by the number of its first entry. The last
//! entry's number and hash are also kept among the node's records, so that a shortened log shows.

use super::chain::{Head, TRIMMED};
use protocol::wire;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tiers::Records;

/// A file beyond this size gets no more entries.
const FILE_BYTES: u64 = 4 << 20;

/// One file of the log.
#[derive(Serialize, Deserialize, Debug)]
pub struct Page {
    /// The numbers of all files, in order.
    pub files: Vec<u64>,
    /// The last entry of the log.
    pub head: Head,
    /// This file's entries.
    pub lines: Vec<String>,
}

pub(super) struct Log {
    dir: PathBuf,
    records: Arc<Records>,
    pub(super) keep: Duration,
    head: Head,
    /// The file that is written and its length, and the lines that are not in it yet.
    file: (u64, u64),
    unwritten: String,
}

impl Log {
    pub(super) fn open(dir: PathBuf, records: Arc<Records>, keep: Duration) -> io::Result<Self> {
        std::fs::create_dir_all(&dir)?;
        let head = records.get("audit", b"head").ok().flatten();
        let head: Head = head.and_then(|bytes| wire::decode(&bytes).ok()).unwrap_or_default();
        let mut log =
            Self { dir, records, keep, file: (head.seq + 1, 0), head, unwritten: String::new() };
        if let Some(last) = log.files()?.pop() {
            // A crash may have left half a line, and lines that the records do not know yet.
            let bytes = std::fs::read(log.path(last))?;
            let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let written =
                String::from_utf8_lossy(&bytes[..whole]).lines().last().and_then(Head::of);
            log.head = written.filter(|it| it.seq > log.head.seq).unwrap_or(log.head);
            log.file = (last, whole as u64);
        }
        Ok(log)
    }

    fn path(&self, first: u64) -> PathBuf {
        self.dir.join(format!("{first:012}.jsonl"))
    }

    fn files(&self) -> io::Result<Vec<u64>> {
        let number = |entry: io::Result<std::fs::DirEntry>| {
            entry.ok()?.file_name().to_str()?.strip_suffix(".jsonl")?.parse().ok()
        };
        let mut files: Vec<u64> = std::fs::read_dir(&self.dir)?.filter_map(number).collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Whether so much waits for a failing disk that no more is taken.
    pub(super) fn is_full(&self) -> bool {
        self.unwritten.len() as u64 > 4 * FILE_BYTES
    }

    pub(super) fn append(&mut self, at: SystemTime, event: &impl Serialize) {
        if self.unwritten.is_empty() && self.file.1 > FILE_BYTES {
            self.file = (self.head.seq + 1, 0);
        }
        self.unwritten += &self.head.append(&super::time_of(at), event);
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.unwritten.is_empty() {
            return Ok(());
        }
        std::fs::create_dir_all(&self.dir)?;
        let mut file =
            File::options().create(true).append(true).mode(0o600).open(self.path(self.file.0))?;
        // Half a line of a write that failed.
        file.set_len(file.metadata()?.len().min(self.file.1))?;
        file.write_all(self.unwritten.as_bytes())?;
        file.sync_data()?;
        if self.file.1 == 0 {
            File::open(&self.dir)?.sync_all()?;
        }
        self.file.1 = file.metadata()?.len();
        self.unwritten.clear();
        let head = wire::encode(&self.head).map_err(io::Error::other)?;
        self.records.put("audit", b"head", &head).map_err(io::Error::other)
    }

    /// Deletes the files whose last entry is older than the log is kept, after saying so in the log.
    pub(super) fn trim(&mut self) -> io::Result<()> {
        let files = self.files()?;
        let age =
            |first: u64| std::fs::metadata(self.path(first)).ok()?.modified().ok()?.elapsed().ok();
        let old = files
            .windows(2)
            .take_while(|pair| age(pair[0]).is_some_and(|age| age > self.keep))
            .count();
        if old > 0 {
            self.append(SystemTime::now(), &json!({ "event": TRIMMED, "first": files[old] }));
            self.sync()?;
        }
        files[..old].iter().try_for_each(|first| std::fs::remove_file(self.path(*first)))
    }

    /// The lines of one file, the last by default, with the names of all.
    pub(super) fn page(&self, file: Option<u64>) -> io::Result<Page> {
        let files = self.files()?;
        let bytes = file
            .or(files.last().copied())
            .map(|first| std::fs::read(self.path(first)))
            .transpose()?;
        let text = String::from_utf8_lossy(bytes.as_deref().unwrap_or_default());
        Ok(Page { files, head: self.head.clone(), lines: text.lines().map(String::from).collect() })
    }
}
