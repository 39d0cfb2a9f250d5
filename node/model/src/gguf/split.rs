//! Models that are split into files named `NAME-00001-of-00003.gguf` and so on.

use super::{Header, Value};
use crate::ModelError;
use crate::weights::{gguf_error, map};
use kernels::MappedFile;
use std::path::Path;

/// The file name of one part of a split GGUF model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SplitName<'a> {
    /// What all parts' names begin with.
    pub model: &'a str,
    number: u16,
    count: u16,
}

impl<'a> SplitName<'a> {
    /// `None` for any other file name.
    pub fn parse(file: &'a str) -> Option<Self> {
        let (rest, count) = file.strip_suffix(".gguf")?.rsplit_once("-of-")?;
        let (model, number) = rest.rsplit_once('-')?;
        let name = Self { model, number: number.parse().ok()?, count: count.parse().ok()? };
        let in_range = name.count > 1 && (1..=name.count).contains(&name.number);
        (in_range && name.part(name.number) == file).then_some(name)
    }

    /// Whether `file` is a part other than the first, which lists of models leave out.
    pub fn is_later_part(file: &'a str) -> bool {
        Self::parse(file).is_some_and(|name| name.number > 1)
    }

    /// The names of all parts, in order.
    pub fn parts(self) -> impl Iterator<Item = String> {
        (1..=self.count).map(move |number| self.part(number))
    }

    fn part(self, number: u16) -> String {
        format!("{}-{number:05}-of-{:05}.gguf", self.model, self.count)
    }
}

/// Maps a GGUF file, or all parts of the model that it is a part of, and joins their headers.
pub(crate) fn open(path: &Path) -> Result<(Vec<MappedFile>, Header), ModelError> {
    let (file, mut whole) = read(path)?;
    let Some(count) = number(&whole, "split.count").filter(|count| *count > 1) else {
        return Ok((vec![file], whole));
    };
    let fail = |problem: String| ModelError::Split { path: path.to_owned(), count, problem };
    let name = path.file_name().and_then(|name| SplitName::parse(name.to_str()?));
    let name = name.filter(|name| u64::from(name.count) == count);
    let name = name.ok_or_else(|| fail("it has been renamed".into()))?;
    let mut files = Vec::new();
    whole.tensors.clear();
    for (nth, part) in name.parts().enumerate() {
        let path = path.with_file_name(&part);
        if !path.exists() {
            return Err(fail(format!("{part} is missing")));
        }
        let (file, header) = read(&path)?;
        if number(&header, "split.no") != Some(nth as u64) {
            return Err(fail(format!("{part} does not hold part {}", nth + 1)));
        }
        if nth == 0 {
            whole.metadata = header.metadata;
        }
        for (tensor, mut info) in header.tensors {
            info.file = nth;
            if whole.tensors.insert(tensor, info).is_some() {
                return Err(fail(format!("{part} repeats a tensor of an earlier part")));
            }
        }
        files.push(file);
    }
    Ok((files, whole))
}

fn read(path: &Path) -> Result<(MappedFile, Header), ModelError> {
    let file = map(path)?;
    let header = Header::read(file.bytes()).map_err(|e| gguf_error(path, e))?;
    Ok((file, header))
}

fn number(header: &Header, key: &str) -> Option<u64> {
    header.metadata.get(key).and_then(Value::unsigned)
}
