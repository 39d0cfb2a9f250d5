//! SGLang's keys for the pages of a sequence. Its storage backend gets nothing else with a page that is saved.
//!
//! The backend checks at its start that SGLang still hashes in this way.

use protocol::hash::Token;
use ring::digest::{Context, SHA256};

/// The first half of a page's digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Deserialize)]
#[serde(from = "String")]
pub(super) struct Key(u128);

impl From<String> for Key {
    fn from(hex: String) -> Self {
        Self(hex.get(..32).and_then(|half| u128::from_str_radix(half, 16).ok()).unwrap_or(0))
    }
}

pub(super) struct Keys {
    /// Of the full pages.
    pub(super) all: Vec<Key>,
    page_tokens: u32,
    /// Has taken the last digest, and so many tokens since.
    hasher: Context,
    tokens: u32,
}

fn hasher_after(prefix: &[u8]) -> Context {
    let mut hasher = Context::new(&SHA256);
    hasher.update(prefix);
    hasher
}

impl Keys {
    pub(super) fn new(salt: &str, prompt: &[Token], page_tokens: u32) -> Self {
        // No extra key, and a salt with its length.
        let mut seed = hasher_after(b"sglang-cache-namespace-v1\x00\x01");
        seed.update(&(salt.len() as u64).to_le_bytes());
        seed.update(salt.as_bytes());
        let hasher = hasher_after(seed.finish().as_ref());
        let mut keys = Self { all: Vec::new(), page_tokens, hasher, tokens: 0 };
        keys.append(prompt);
        keys
    }

    pub(super) fn append(&mut self, tokens: &[Token]) {
        for token in tokens {
            self.hasher.update(&token.0.to_le_bytes());
            self.tokens += 1;
            if self.tokens == self.page_tokens {
                let digest = self.hasher.clone().finish();
                let digest = digest.as_ref();
                self.hasher = hasher_after(digest);
                self.tokens = 0;
                self.all.push(Key(u128::from_be_bytes(*digest.first_chunk().unwrap_or(&[0; 16]))));
            }
        }
    }

    /// How many of these keys are its own from the page `first` on.
    pub(super) fn common(&self, first: u32, keys: &[Key]) -> u32 {
        let own = self.all.get(first as usize..).unwrap_or_default();
        own.iter().zip(keys).take_while(|(own, key)| own == key).count() as u32
    }
}
