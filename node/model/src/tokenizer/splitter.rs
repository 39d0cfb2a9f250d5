//! The pre-tokenizers that GGUF files name in `tokenizer.ggml.pre`.
//!
//! Names and defaults follow llama.cpp's `src/llama-vocab.cpp`. Where it approximates a model's
//! expression, the one from the model's `tokenizer.json` is used.

use tokenizers::pre_tokenizers::byte_level::ByteLevel;
use tokenizers::pre_tokenizers::digits::Digits;
use tokenizers::pre_tokenizers::sequence::Sequence;
use tokenizers::pre_tokenizers::split::{Split, SplitPattern};
use tokenizers::{PreTokenizerWrapper, SplitDelimiterBehavior};

const GPT2: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)";
const QWEN2: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const LLAMA3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const QWEN35: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const SEED: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}\r\n]+|\s*[\r\n]+|\s+(?!\S)|\s+";
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const GPT4O: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const DEEPSEEK3: &str = r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const BLOOM: &str = r" ?[^(\s|.,!?…。，、।۔،)]+";
const HAN_KANA: &str = "[\u{4e00}-\u{9fa5}\u{3040}-\u{30ff}]+";
const ASIAN: &str = "[\u{800}-\u{9fa5}\u{ac00}-\u{d7ff}]+";

/// How text is cut into words.
#[derive(Clone, Copy)]
enum Rule {
    Gpt2,
    /// Single digits, then as GPT-2.
    Digits,
    /// Each expression cuts the pieces that the one before it left.
    Regex(&'static [&'static str]),
}

/// A pre-tokenizer, and the settings that its name implies.
pub(super) struct Splitter {
    /// Separated by spaces.
    names: &'static str,
    rule: Rule,
    /// A word that is in the vocabulary is one token, whatever the merges say.
    pub(super) ignore_merges: bool,
    /// The default of `add_bos_token`.
    pub(super) add_bos: bool,
    /// Text is normalised to NFC first.
    pub(super) nfc: bool,
}

const fn plain(names: &'static str, rule: Rule) -> Splitter {
    Splitter { names, rule, ignore_merges: false, add_bos: false, nfc: false }
}

const fn regex(names: &'static str, expressions: &'static [&'static str]) -> Splitter {
    plain(names, Rule::Regex(expressions))
}

const SPLITTERS: &[Splitter] = &[
    regex("default", &[r"[\p{P}$+<=>^~|]+", GPT2, r"\p{N}+", "[0-9]{3}"]),
    plain(
        "gpt-2 gpt2 phi-2 mpt olmo jais gigachat a.x-4.0 mellum exaone4 trillion granite-docling \
         modern-bert roberta-bpe jina-es jina-de jina-v1-en jina-v2-es jina-v2-de jina-v2-code",
        Rule::Gpt2,
    ),
    plain("smollm starcoder refact command-r codeshell exaone minerva-7b mellum2", Rule::Digits),
    Splitter {
        ignore_merges: true,
        add_bos: true,
        ..regex("llama-bpe llama3 llama-v3 falcon3 falcon-h1 midm-2.0 lfm2 jina-v5-nano", &[LLAMA3])
    },
    regex("smaug-bpe dbrx chatglm-bpe", &[LLAMA3]),
    Splitter { ignore_merges: true, ..regex("glm4 glm5", &[LLAMA3]) },
    Splitter { ignore_merges: true, ..regex("minicpm5", &[r"\p{N}{1,3}", LLAMA3]) },
    Splitter { nfc: true, ..regex("qwen2 deepseek-r1-qwen", &[QWEN2]) },
    regex(
        "stablelm2 megrez kormo f2llmv2 domyn-edge hunyuan solar-open grok-2 bailingmoe \
         bailingmoe2 llada-moe",
        &[QWEN2],
    ),
    regex("laguna", &[r"[^\n]+|\n+", QWEN2]),
    regex("qwen35", &[QWEN35]),
    regex("seed-coder", &[SEED]),
    Splitter {
        ignore_merges: true,
        add_bos: true,
        ..regex("tekken pixtral nemotron-3.5-embed", &[TEKKEN])
    },
    regex("gpt-4o llama4 kanana2 talkie minimax-m2", &[GPT4O]),
    Splitter { ignore_merges: true, ..regex("inkling2 granite-embed-multi-97m", &[GPT4O]) },
    regex("deepseek-v3 hunyuan-dense hy_v4 joyai-llm", &[r"\p{N}{1,3}", HAN_KANA, DEEPSEEK3]),
    regex("deepseek-coder", &[r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", ASIAN, r"\p{N}"]),
    regex("falcon", &[r"[\p{P}$+<=>^~|`]+", GPT2, "[0-9]{3}"]),
    regex("bloom poro-chat gpt3-finnish", &[BLOOM]),
    regex("viking", &[BLOOM, r"\p{N}"]),
];

impl Splitter {
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        SPLITTERS.iter().find(|splitter| splitter.names.split(' ').any(|known| known == name))
    }

    /// The first name of each.
    pub(super) fn families() -> Vec<&'static str> {
        SPLITTERS.iter().filter_map(|splitter| splitter.names.split(' ').next()).collect()
    }

    pub(super) fn build(&self) -> tokenizers::Result<PreTokenizerWrapper> {
        let gpt2 = ByteLevel::new(false, true, true);
        let steps = match self.rule {
            Rule::Gpt2 => return Ok(gpt2.into()),
            Rule::Digits => vec![Digits::new(true).into(), gpt2.into()],
            Rule::Regex(expressions) => {
                let splits = expressions.iter().map(|expression| {
                    let pattern = SplitPattern::Regex((*expression).to_owned());
                    Split::new(pattern, SplitDelimiterBehavior::Isolated, false).map(Into::into)
                });
                let bytes = ByteLevel::new(false, false, false);
                splits.chain([Ok(bytes.into())]).collect::<Result<_, _>>()?
            }
        };
        Ok(Sequence::new(steps).into())
    }
}
