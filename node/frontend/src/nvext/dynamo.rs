//! The fields of Dynamo's `nvext` that are no hints here.

use crate::ask::{Ask, Raw};
use crate::error::ApiError;
use crate::json;
use crate::nvext::outcome::Outcome;
use protocol::hash::Token;

pub(super) const KEYS: [&str; 12] = [
    "annotations",
    "backend_instance_id",
    "decode_worker_id",
    "dp_rank",
    "greed_sampling",
    "max_thinking_tokens",
    "metadata_upload",
    "prefill_dp_rank",
    "prefill_worker_id",
    "request_timestamp_ms",
    "token_data",
    "use_raw_prompt",
];
/// Its `extra_fields` that no answer here has.
pub(super) const LACKING_FIELDS: [&str; 4] =
    ["routed_experts", "engine_data", "detailed_finish_reason", "prompt_logprobs"];

impl Ask {
    /// Applies them, once the rest of the request is read.
    pub(crate) fn apply_dynamo_fields(&mut self) -> Result<(), ApiError> {
        for (key, value) in std::mem::take(&mut self.nvext.others) {
            let at = format!("nvext.{key}");
            match key.as_str() {
                "greed_sampling" if json::typed(&at, value.clone())? => {
                    self.sampling.temperature = Some(0.0);
                }
                "greed_sampling" => {}
                // Dynamo too applies the template to all messages, and to no completion.
                "use_raw_prompt" if value == self.raw.is_some() => {}
                "max_thinking_tokens" => {
                    self.extensions.budget = Some((json::typed(&at, value)?, at));
                }
                "backend_instance_id" | "decode_worker_id" => {
                    self.nvext.worker = Some(json::typed(&at, value)?);
                }
                "token_data" => {
                    let ids: Vec<u32> = json::typed(&at, value)?;
                    self.raw = Some(Raw::Tokens(ids.into_iter().map(Token).collect()));
                }
                "annotations" => {
                    let mut names: Vec<String> = json::typed(&at, value)?;
                    self.nvext.extra.prompt_token_ids |=
                        names.extract_if(.., |it| it == "token_ids").count() > 0;
                    let why = "only token_ids is answered, as nvext.prompt_token_ids";
                    self.ignored.extend((!names.is_empty()).then(|| Outcome::rejected(at, why)));
                }
                _ => self.ignored.push(Outcome::unused(at)),
            }
        }
        Ok(())
    }
}
