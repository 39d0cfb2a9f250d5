//! Models that see images: what stands for one in their prompts.

use crate::{ModelText, OpenOptions, Processor};
use protocol::hash::Token;
use serde_json::{Map, Value, json};

/// The special of a model card that holds the placeholder. Older releases take it for a template's variable.
const PLACEHOLDER: &str = "dynamo_node_image";

pub(crate) fn image_token(config: &Map<String, Value>) -> Option<Token> {
    let keys = ["image_token_id", "image_token_index", "media_placeholder_token_id"];
    let id = keys.iter().find_map(|key| config.get(*key)?.as_u64());
    id.filter(|_| config.contains_key("vision_config"))?.try_into().ok().map(Token)
}

impl ModelText {
    /// What its template writes for an image, or else its image token; `None` if it sees none.
    pub fn image_placeholder(&self) -> Option<String> {
        let (token, tokenizer) = (self.image_token?, self.tokenizer());
        let render = |parts: Value| {
            self.template()
                .render_raw(&[json!({"role": "user", "content": parts})], &[], false)
                .ok()
        };
        let text = json!({"type": "text", "text": "probe_text_qzx"});
        let written = render(json!([{"type": "image"}, text])).zip(render(json!([text]))).and_then(
            |(with, without)| {
                let (before, after) = without.split_at(without.find("probe_text_qzx")?);
                Some(with.strip_prefix(before)?.strip_suffix(after)?.to_owned())
            },
        );
        // Only control tokens are found again in a prompt, and cannot come from a message's text.
        let is_marked = |text: &String| {
            let tokens = tokenizer.encode(text.trim(), false);
            [tokens.first(), tokens.last()]
                .iter()
                .all(|end| end.is_some_and(|it| tokenizer.is_special(*it)))
        };
        written.into_iter().chain(tokenizer.spelling(token)).find(is_marked)
    }

    /// The same for an engine that takes images in place of this placeholder.
    ///
    /// # Errors
    /// As [`Self::with_template`].
    pub fn with_images(self, placeholder: String, options: &OpenOptions) -> Result<Self, String> {
        let source = self.template().source().map(str::to_owned);
        let specials = [self.template().specials(), &[(PLACEHOLDER.into(), placeholder)]].concat();
        self.recompiled(source.as_deref(), specials, options)
    }
}

impl Processor {
    /// What stands for an image in a rendered prompt, if the model's engine takes images.
    pub fn image_placeholder(&self) -> Option<&str> {
        self.template().special(PLACEHOLDER)
    }
}
