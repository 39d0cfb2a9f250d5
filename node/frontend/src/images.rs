//! Images, from a request's content to a prompt's tokens.
//!
//! Templates get text. So an image stands in its message as a mark with its URL, then with its number once the model
//! is known, and in the rendered prompt as the model's placeholder.

use crate::ask::Ask;
use crate::cluster::ServedModel;
use crate::content::{TEXT_ONLY, note};
use crate::error::ApiError;
use crate::limits::{IMAGE_BYTES_MAX, IMAGE_PIXELS_MAX, IMAGES_MAX, at_most};
use crate::prompt::cache::Tokenised;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use memchr::memmem::Finder;
use protocol::card::BlobDigest;
use protocol::hash::{RoutingKey, Token};
use protocol::image::{Image, Layout};
use serde_json::Value;
use std::hash::BuildHasher;
use std::sync::{Arc, LazyLock};

/// Begins a mark, which ends with `]`. No client can guess it, so text stays text.
static MARK: LazyLock<String> =
    LazyLock::new(|| format!("[{:016x}:", std::hash::RandomState::new().hash_one(0)));
static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(MARK.as_str()));

/// An image of a request.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Attached {
    /// The path of its block.
    pub(crate) at: String,
    digest: BlobDigest,
    bytes: Arc<[u8]>,
    /// Width and height.
    pub(crate) size: [usize; 2],
    /// Without it, its placeholder stays.
    pub(crate) layout: Option<Arc<Layout>>,
}

/// The mark of the block at `at`, whose URL has these parts.
pub(crate) fn mark(kind: &str, at: &str, url: &[&str]) -> String {
    let is_foreign = |byte: &u8| !byte.is_ascii_graphic() || *byte == b']';
    let mut mark = format!("{}{kind} {at} ", *MARK);
    for part in url {
        // Some tools break base64 into lines.
        match part.bytes().fold(false, |found, byte| found | is_foreign(&byte)) {
            true => mark.extend(part.bytes().filter(|it| !is_foreign(it)).map(char::from)),
            false => mark += part,
        }
    }
    mark + "]"
}

impl Attached {
    fn read(url: &str, at: &str) -> Result<Self, String> {
        let data = url.strip_prefix("data:").and_then(|it| it.split_once(";base64,"));
        let (_, data) = data
            .ok_or("only images in base64, as data: URLs, are taken; the node fetches nothing")?;
        if data.len() / 4 * 3 > IMAGE_BYTES_MAX {
            return Err(format!("the image is over {} MiB; scale it down", IMAGE_BYTES_MAX >> 20));
        }
        let engine = if data.ends_with('=') { STANDARD } else { STANDARD_NO_PAD };
        let bytes = engine.decode(data).map_err(|_| "the image is not valid base64")?;
        let size = imagesize::blob_size(&bytes).ok().filter(|it| it.width > 0 && it.height > 0);
        let imagesize::ImageSize { width, height } =
            size.ok_or("the image is damaged, or no PNG, JPEG, GIF or WebP")?;
        if width.saturating_mul(height) > IMAGE_PIXELS_MAX {
            return Err(format!(
                "the image has {width} x {height} pixels, more than {IMAGE_PIXELS_MAX}; scale it down"
            ));
        }
        let (digest, size) = (BlobDigest::of(&bytes), [width, height]);
        Ok(Self { at: at.to_owned(), digest, bytes: bytes.into(), size, layout: None })
    }

    /// As it stands in a prompt from `start` on, in so many tokens.
    pub(crate) fn placed(&self, placeholder: &[Token], start: usize, tokens: usize) -> Image {
        let (span, bytes) = (start as u32..(start + tokens) as u32, Some(self.bytes.clone()));
        Image { digest: self.digest, span, placeholder: placeholder.to_vec(), bytes }
    }
}

/// Reads the images, or replaces them by notes if the model sees none. A bad image is refused only in the last
/// message: it stays in the history, and would end the session.
pub(crate) fn read(ask: &mut Ask, served: &ServedModel) -> Result<(), ApiError> {
    let (Ask { messages, images, ignored, .. }, sees) =
        (ask, served.model.image_placeholder().is_some());
    let last = messages.len().saturating_sub(1);
    for (nth, message) in messages.iter_mut().enumerate() {
        let is_marked = |text: &&str| FINDER.find(text.as_bytes()).is_some();
        let Some(text) = message["content"].as_str().filter(is_marked) else { continue };
        let mut parts = text.split(MARK.as_str());
        let mut content = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let [kind, at, rest] = part.splitn(3, ' ').collect::<Vec<_>>()[..] else { continue };
            let (url, rest) = rest.split_once(']').unwrap_or_default();
            content += &match sees.then(|| Attached::read(url, at)) {
                None => note(kind, TEXT_ONLY, at, ignored),
                Some(Err(why)) if nth == last => return Err(ApiError::field(at, why)),
                Some(Err(why)) => note(kind, &why, at, ignored),
                Some(Ok(image)) => {
                    images.push(image);
                    at_most(at, "images in a request", images.len(), IMAGES_MAX)?;
                    format!("{}{}]", *MARK, images.len() - 1)
                }
            };
            content += rest;
        }
        let field = |(name, value): (&String, &Value)| {
            (
                name.clone(),
                if name == "content" { std::mem::take(&mut content).into() } else { value.clone() },
            )
        };
        *message =
            Value::Object(message.as_object().into_iter().flatten().map(field).collect()).into();
    }
    Ok(())
}

/// A rendered prompt with the model's placeholders, and the image of each.
pub(crate) fn with_placeholders<'a>(
    text: String,
    ask: &'a Ask,
    served: &ServedModel,
) -> (String, Vec<&'a Attached>) {
    let Some(placeholder) = served.model.image_placeholder().filter(|_| !ask.images.is_empty())
    else {
        return (text, Vec::new());
    };
    let (mut parts, mut shown) = (text.split(MARK.as_str()), Vec::new());
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for (number, rest) in parts.filter_map(|part| part.split_once(']')) {
        shown.extend(number.parse().ok().and_then(|nth: usize| ask.images.get(nth)));
        filled.extend([placeholder, rest]);
    }
    (filled, shown)
}

/// The tokens of the model's placeholder.
pub(crate) fn placeholder(served: &ServedModel) -> Vec<Token> {
    served
        .model
        .tokenizer()
        .encode(served.model.image_placeholder().unwrap_or_default().trim(), false)
}

/// A tokenised prompt with the tokens of the images that it shows in place of their placeholders.
pub(crate) fn expand(
    prompt: &Tokenised,
    shown: &[&Attached],
    served: &ServedModel,
    key: &RoutingKey,
) -> Result<(Tokenised, Vec<Image>), ApiError> {
    let placeholder = placeholder(served);
    let found = prompt.tokens.windows(placeholder.len().max(1)).enumerate();
    let places: Vec<usize> =
        found.filter(|(_, tokens)| *tokens == placeholder).map(|(at, _)| at).collect();
    if places.len() != shown.len() {
        return Err(ApiError::prompt(
            "an answer in the history has the model's token for images; remove that",
        ));
    }
    let (mut tokens, mut images, mut borders, mut from) =
        (Vec::new(), Vec::new(), prompt.borders.clone(), 0);
    for (image, at) in shown.iter().zip(places) {
        let Some(layout) = &image.layout else { continue };
        tokens.extend(prompt.tokens.get(from..at).unwrap_or_default());
        images.push(image.placed(&placeholder, tokens.len(), layout.tokens.len()));
        tokens.extend(layout.tokens_of(&image.digest));
        from = at + placeholder.len();
        for (new, (_, old)) in
            borders.iter_mut().zip(&prompt.borders).filter(|(_, old)| old.1 as usize >= from)
        {
            new.1 = (*old as usize - from + tokens.len()) as u32;
        }
    }
    tokens.extend(&prompt.tokens[from..]);
    let same = images.first().map_or(tokens.len(), |it| it.span.start as usize);
    Ok((prompt.with_tokens(key, tokens, same, borders), images))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_images() {
        let heads: [&[u8]; 4] =
            [b"\x89PNG\r\n\x1a\n", b"\xff\xd8\xff", b"GIF89a", b"RIFF\0\0\0\0WEBPVP8"];
        bolero::check!().for_each(|bytes: &[u8]| {
            for head in heads {
                let url = format!("data:;base64,{}", STANDARD.encode([head, bytes].concat()));
                let pixels = Attached::read(&url, "").map_or(1, |it| it.size[0] * it.size[1]);
                assert!((1..=IMAGE_PIXELS_MAX).contains(&pixels));
            }
        });
    }
}
