//! Images in prompts. Since wire version 7.
//!
//! An engine gives all images of one size the same token ids. In a prompt, tokens made of the image's digest stand
//! in their place, so that all that hashes or compares prompts tells images apart.

use crate::card::BlobDigest;
use crate::hash::Token;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Set in the tokens of images, and in no vocabulary.
const MARK: u32 = 1 << 31;

/// An image file in a prompt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Of its bytes.
    pub digest: BlobDigest,
    /// The prompt's tokens that stand for it, delimiters included.
    pub span: Range<u32>,
    /// What the engine is sent instead of those.
    pub placeholder: Vec<Token>,
    /// A serving node fetches them from the entry node, unless it has them from an earlier turn.
    #[serde(skip)]
    pub bytes: Option<Arc<[u8]>>,
}

impl fmt::Debug for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Image({:?} at {:?})", self.digest, self.span)
    }
}

/// What an engine makes of the placeholder of an image.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Layout {
    /// The engine's tokens.
    pub tokens: Vec<Token>,
    /// Those of them that take the image's features.
    pub features: Range<u32>,
}

impl Layout {
    /// The tokens that stand in a prompt for the image with this digest.
    pub fn tokens_of(&self, digest: &BlobDigest) -> impl Iterator<Item = Token> {
        let own = |(at, token): (u32, &Token)| match self.features.contains(&at) {
            true => Token::of_image(digest, at - self.features.start),
            false => *token,
        };
        (0..).zip(&self.tokens).map(own)
    }
}

impl Token {
    /// The `nth` token of an image's features.
    pub fn of_image(digest: &BlobDigest, nth: u32) -> Self {
        let word = digest.0.as_chunks().0.get(nth as usize % 8).copied().unwrap_or_default();
        Self(MARK | u32::from_le_bytes(word))
    }

    /// Whether it is such a token.
    pub fn is_of_image(self) -> bool {
        self.0 & MARK != 0
    }
}

/// A prompt as its engine takes it, with a placeholder for each image. `None` if the images are out of place.
pub fn with_placeholders(prompt: &[Token], images: &[Image]) -> Option<Vec<Token>> {
    let (mut tokens, mut from) = (Vec::new(), 0);
    for Image { span, placeholder, .. } in images {
        tokens.extend(prompt.get(from..span.start as usize)?);
        tokens.extend(placeholder);
        from = span.end.max(span.start) as usize;
    }
    tokens.extend(prompt.get(from..)?);
    Some(tokens)
}
