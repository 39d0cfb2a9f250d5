//! The lines of the audit log. Each is a JSON object that ends with the hash of all that stands before
//! that in the line, which includes the hash of the line before.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const HASH: &str = ",\"hash\":\"";
/// The event that tells from which entry on the log is kept.
pub(super) const TRIMMED: &str = "audit_trimmed";

/// The last entry of a chain.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Head {
    /// Its number, from 1.
    pub seq: u64,
    /// Its hash.
    pub hash: String,
}

#[derive(Deserialize)]
struct Entry {
    seq: u64,
    event: String,
    prev: String,
    hash: String,
    first: Option<u64>,
}

/// `None` unless the line is as it was written.
fn read(line: &str) -> Option<Entry> {
    let (entry, (text, end)) = (serde_json::from_str::<Entry>(line).ok()?, line.rsplit_once(HASH)?);
    let hash = blake3::hash(text.as_bytes()).to_hex();
    (end.strip_suffix("\"}") == Some(&hash) && entry.hash == *hash).then_some(entry)
}

impl Head {
    pub(super) fn of(line: &str) -> Option<Self> {
        read(line).map(|entry| Self { seq: entry.seq, hash: entry.hash })
    }

    /// The next line.
    pub(super) fn append(&mut self, time: &str, event: &impl Serialize) -> String {
        self.seq += 1;
        let mut entry = json!({ "seq": self.seq, "time": time });
        if let (Some(entry), Value::Object(fields)) = (entry.as_object_mut(), json!(event)) {
            entry.extend(fields);
        }
        entry["prev"] = self.hash.as_str().into();
        let mut text = entry.to_string();
        text.pop();
        self.hash = blake3::hash(text.as_bytes()).to_string();
        format!("{text}{HASH}{}\"}}\n", self.hash)
    }
}

/// Checks lines in order.
#[derive(Default)]
pub struct Check {
    first: Option<u64>,
    /// The log may begin there.
    kept_from: u64,
    head: Head,
}

impl Check {
    /// Takes the next line; the error says how it breaks the chain.
    pub fn line(&mut self, line: &str) -> Result<(), String> {
        let last = self.head.seq;
        let entry = read(line)
            .ok_or_else(|| format!("the entry after number {last} was changed or is damaged"))?;
        if self.first.is_some()
            && (entry.seq != last.wrapping_add(1) || entry.prev != self.head.hash)
        {
            return Err(format!("entry {} does not follow entry {last}", entry.seq));
        }
        self.first.get_or_insert(entry.seq);
        self.kept_from = entry.first.filter(|_| entry.event == TRIMMED).unwrap_or(self.kept_from);
        self.head = Head { seq: entry.seq, hash: entry.hash };
        Ok(())
    }

    /// The first entry's number and the last entry, which must be `head` if that is known.
    pub fn end(self, head: Option<&Head>) -> Result<(u64, Head), String> {
        let first = self.first.ok_or("it has no entry")?;
        if first > self.kept_from.max(1) {
            return Err(format!("the entries before number {first} are missing"));
        }
        match head {
            Some(head) if *head != self.head => {
                Err(format!("it does not end with entry {} as the node wrote it", head.seq))
            }
            _ => Ok((first, self.head)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(lines: &[String], head: &Head) -> Result<(u64, Head), String> {
        let mut check = Check::default();
        lines.iter().try_for_each(|line| check.line(line.trim_end_matches('\n')))?;
        check.end(Some(head))
    }

    #[test]
    fn fuzz_every_change_removal_and_swap_is_found() {
        bolero::check!().with_type::<(String, usize, usize)>().for_each(|(text, line, at)| {
            let mut head = Head::default();
            let lines: Vec<_> = (0..4)
                .map(|_| head.append("now", &json!({ "event": "pin", "of": text })))
                .collect();
            assert_eq!(verify(&lines, &head), Ok((1, head.clone())));
            let (line, [mut changed, mut short, mut swapped]) =
                (line % 4, [(); 3].map(|()| lines.clone()));
            let mut bytes = changed[line].clone().into_bytes();
            let at = at % (bytes.len() - 1);
            bytes[at] ^= 1;
            changed[line] = String::from_utf8_lossy(&bytes).into();
            short.remove(line);
            swapped.swap(line, (line + 1) % 4);
            for wrong in [changed, short, swapped, vec![text.clone()]] {
                assert!(verify(&wrong, &head).is_err());
            }
        });
    }

    #[test]
    fn a_log_may_begin_where_it_says_that_it_was_trimmed() {
        let mut head = Head::default();
        let mut lines: Vec<_> =
            (0..4).map(|_| head.append("now", &json!({ "event": "pin" }))).collect();
        lines.push(head.append("now", &json!({ "event": TRIMMED, "first": 3 })));
        assert_eq!(verify(&lines[2..], &head).map(|(first, _)| first), Ok(3));
        assert!(verify(&lines[3..], &head).is_err());
    }
}
