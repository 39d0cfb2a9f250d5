//! Tokens that end an answer. Model files often name only one of several.
//!
//! The spellings and the rule for `<|end|>` follow llama.cpp's `src/llama-vocab.cpp`.

use super::Tokenizer;
use protocol::hash::Token;

const KNOWN: &[&str] = &[
    "<|im_end|>",
    "<|endoftext|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|eot|>",
    "<|end_of_text|>",
    "<|end|>",
    "<|return|>",
    "<|call|>",
    "<|calls|>",
    "<|flush|>",
    "<|ifm|im_end|>",
    "<｜end▁of▁sentence｜>",
    "</s>",
    "<eos>",
    "<end_of_turn>",
    "<end_of_utterance>",
    "<turn|>",
    "<EOT>",
    "[EOT]",
    "[EOS]",
    "[e~[",
];

/// Whether this is an end even where a file forgot to mark it as a control token. Others, such as
/// `</s>`, are ordinary text in some vocabularies.
pub(super) fn is_never_text(spelling: &str) -> bool {
    spelling.starts_with("<|") && KNOWN.contains(&spelling)
}

impl Tokenizer {
    /// All tokens that end an answer, given those that the model's files name; sorted.
    pub(crate) fn ends(&self, mut ends: Vec<Token>) -> Vec<Token> {
        ends.extend(KNOWN.iter().filter_map(|spelling| {
            self.token(spelling).filter(|token| is_never_text(spelling) || self.is_special(*token))
        }));
        // Harmony and Solar close each message within an answer with `<|end|>`.
        let any = |spellings: [&str; 2]| spellings.iter().any(|one| self.token(one).is_some());
        if any(["<|call|>", "<|calls|>"]) && any(["<|return|>", "<|flush|>"]) {
            ends.retain(|token| Some(*token) != self.token("<|end|>"));
        }
        ends.sort();
        ends.dedup();
        ends
    }
}
