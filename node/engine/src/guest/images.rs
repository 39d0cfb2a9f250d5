//! Images on their way to a server.

use super::Server;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use protocol::card::BlobDigest;
use protocol::hash::Token;
use protocol::image::Image;
use reqwest::Method;
use std::time::Duration;

/// Servers tell the format by the bytes.
const DATA: &str = "data:image/png;base64,";
/// A black square of 64 pixels.
const SAMPLE: &str = "iVBORw0KGgoAAAANSUhEUgAAAEAAAABAAQAAAACCEkxzAAAAD0lEQVR42mNgGAWjgHwAAAJAAAHgTR1EAAAAAElFTkSuQmCC";

pub(super) fn url(image: &Image) -> String {
    let mut url = DATA.to_owned();
    STANDARD.encode_string(image.bytes.as_deref().unwrap_or_default(), &mut url);
    url
}

/// vLLM's name for an image of a prompt. Its KV events repeat it, and its cache of images trusts it.
pub(super) fn uuid(image: &Image, prompt: &[Token], salt: &str) -> String {
    let span = prompt.get(image.span.start as usize..image.span.end as usize).unwrap_or_default();
    format!("{}-{}-{salt}", image.digest, span.iter().filter(|it| it.is_of_image()).count())
}

/// Gives a block of a KV event the tokens of the image with this name, whose features begin at `offset` in it.
pub(super) fn mark(block: &mut [Token], uuid: &str, offset: i64) -> Option<()> {
    let mut parts = uuid.trim_start_matches("uuid:").split('-');
    let (digest, length) =
        (BlobDigest(protocol::id::parse_hex(parts.next()?)?), parts.next()?.parse().ok()?);
    for (at, token) in (0i64..).zip(block) {
        let nth = at.checked_sub(offset).and_then(|it| u32::try_from(it).ok());
        *token = nth.filter(|it| *it < length).map_or(*token, |nth| Token::of_image(&digest, nth));
    }
    Some(())
}

impl Server {
    /// Shows it an image in place of this placeholder.
    ///
    /// # Errors
    /// Why it takes none.
    pub async fn test_images(&self, placeholder: &[Token], within: Duration) -> Result<(), String> {
        let request = self.dialect.layout_request(
            &self.model,
            placeholder,
            format!("{DATA}{SAMPLE}"),
            "test",
        );
        let request = request.ok_or("only SGLang and vLLM with --enable-scale-out take them")?;
        let post =
            self.endpoint.request(Method::POST, request.path).json(&request.body).timeout(within);
        let answer = self.endpoint.json(post).await.map_err(|error| error.message)?;
        let layout = self.dialect.layout(&answer).filter(|it| it.tokens.len() > placeholder.len());
        layout.map(drop).ok_or("the server ignores them".into())
    }
}
