//! Tokens for the pieces of text that a server streams.

use super::Tokenizer;
use protocol::hash::Token;
use std::collections::BTreeMap;

/// Finds tokens that decode to exactly a given text; encoding would normalise it or add a space. A
/// piece that is one token of the model gives that token.
pub struct Matcher {
    tokens: BTreeMap<Vec<u8>, Token>,
}

impl Matcher {
    /// `None` for a vocabulary whose tokens stand for no bytes of their own.
    pub fn new(tokenizer: &Tokenizer) -> Option<Self> {
        let entry = |token: Token| match tokenizer.is_special(token) {
            true => Some((tokenizer.spelling(token)?.into_bytes(), token)),
            false => Some((tokenizer.bytes(token)?, token)),
        };
        let ids = (0..u32::try_from(tokenizer.vocab_size()).ok()?).map(Token);
        Some(Self { tokens: ids.map(entry).collect::<Option<_>>()? })
    }

    /// Takes the longest token again and again. Bytes that no token has are left out.
    pub fn tokens(&self, text: &str) -> Vec<Token> {
        let (mut rest, mut tokens) = (text.as_bytes(), Vec::new());
        while !rest.is_empty() {
            let (length, token) = self.longest(rest).unzip();
            tokens.extend(token);
            rest = rest.get(length.unwrap_or(1)..).unwrap_or_default();
        }
        tokens
    }

    fn longest(&self, mut bytes: &[u8]) -> Option<(usize, Token)> {
        use std::ops::Bound::{Excluded, Included};
        while !bytes.is_empty() {
            // A token that begins `bytes` also begins everything that sorts between the two.
            let below = (Excluded([].as_slice()), Included(bytes));
            let (nearest, token) = self.tokens.range::<[u8], _>(below).next_back()?;
            let common = nearest.iter().zip(bytes).take_while(|(a, b)| a == b).count();
            if common == nearest.len() {
                return Some((common, *token));
            }
            bytes = bytes.get(..common)?;
        }
        None
    }
}
