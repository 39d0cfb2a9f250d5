//! Stop strings over token borders: nothing of a stop string is ever shown.

/// Bytes at the end of a text in which a pattern can match.
const TAIL: usize = 1024;

/// Regular expressions that end an answer. Matching takes linear time, whatever they are.
#[derive(Clone, Debug)]
pub(crate) struct Patterns(regex::Regex);

impl Patterns {
    pub(crate) fn new(patterns: &[String]) -> Result<Self, regex::Error> {
        let all: Vec<String> = patterns.iter().map(|pattern| format!("(?:{pattern})")).collect();
        regex::RegexBuilder::new(&all.join("|")).size_limit(256 << 10).build().map(Self)
    }
}

impl PartialEq for Patterns {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

/// Looks for stop strings in a growing text.
pub(crate) struct StopScanner {
    stops: Vec<String>,
    /// Text that may be the beginning of a stop string.
    held: String,
    /// With the end of the text so far. Their matches cannot be held back, so they stay in the text.
    patterns: Option<(Patterns, String)>,
    has_cut: bool,
}

/// What may be shown after one push.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Scanned {
    pub(crate) text: String,
    /// The stop string that was found; no more text follows.
    pub(crate) stop: Option<String>,
}

impl StopScanner {
    pub(crate) fn new(stops: Vec<String>) -> Self {
        Self { stops, held: String::new(), patterns: None, has_cut: false }
    }

    pub(crate) fn with(self, patterns: Option<Patterns>) -> Self {
        Self { patterns: patterns.map(|it| (it, String::new())), ..self }
    }

    /// Whether a stop string was cut from the text.
    pub(crate) fn has_cut(&self) -> bool {
        self.has_cut
    }

    /// Takes new text.
    pub(crate) fn push(&mut self, text: &str) -> Scanned {
        let mut scanned = self.scan(text);
        self.has_cut = scanned.stop.is_some();
        if let Some((patterns, tail)) = self.patterns.as_mut().filter(|_| !self.has_cut) {
            tail.drain(..tail.floor_char_boundary(tail.len().saturating_sub(TAIL)));
            tail.push_str(text);
            scanned.stop = patterns.0.find(tail).map(|found| found.as_str().into());
            scanned.text.extend(scanned.stop.as_ref().map(|_| std::mem::take(&mut self.held)));
        }
        scanned
    }

    /// The match that ends first wins (the longest among those), so that the result does not depend
    /// on how the text is cut.
    fn scan(&mut self, text: &str) -> Scanned {
        if self.stops.is_empty() {
            return Scanned { text: text.to_owned(), stop: None };
        }
        self.held.push_str(text);
        let found = self
            .stops
            .iter()
            .filter_map(|stop| self.held.find(stop.as_str()).map(|at| (at + stop.len(), at, stop)))
            .min();
        if let Some((_, at, stop)) = found {
            let stop = stop.clone();
            self.held.truncate(at);
            return Scanned { text: std::mem::take(&mut self.held), stop: Some(stop) };
        }
        let keep = self.stops.iter().map(|stop| overlap(&self.held, stop)).max().unwrap_or(0);
        let rest = self.held.split_off(self.held.len() - keep);
        Scanned { text: std::mem::replace(&mut self.held, rest), stop: None }
    }

    /// The end: what was held back is text after all.
    pub(crate) fn finish(&mut self) -> String {
        std::mem::take(&mut self.held)
    }
}

/// Bytes of the longest proper prefix of `tag` that `text` ends with.
pub(crate) fn overlap(text: &str, tag: &str) -> usize {
    let longest = text.len().min(tag.len().saturating_sub(1));
    (1..=longest).rev().find(|&n| tag.is_char_boundary(n) && text.ends_with(&tag[..n])).unwrap_or(0)
}

#[cfg(test)]
mod tests;
