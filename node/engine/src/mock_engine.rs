//! The mock engine, live: the timing model with the real clock.

mod script;
#[cfg(test)]
mod tests;

pub use batch::mock::Timing;
pub use script::{ScriptError, Scripts};

use crate::api::{EngineError, Job};
use crate::resident::Resident;
use crate::worker::Backend;
use batch::mock::{self, Answer, Mock};
use kernels::Pool;
use model::{Model, Tokenizer};
use protocol::hash::Token;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, EngineSpec, Grant};
use script::Fault;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc::Sender;

/// Settings of a mock engine.
#[derive(Clone, Debug)]
pub struct MockConfig {
    /// Its number.
    pub engine: EngineId,
    /// The model's served name.
    pub served_name: String,
    /// Size of the pool in tokens; rounded up to whole blocks. The pool itself takes no memory.
    pub kv_tokens: u32,
    /// Tokens of one block; a multiple of 16.
    pub block_tokens: u32,
    /// Bytes of one block in DRAM and between nodes.
    pub block_bytes: u64,
    /// It has recurrent state, and so goes on only from checkpoints.
    pub hybrid: bool,
    /// Most sequences that run together.
    pub max_batch: u32,
    /// Most tokens of one step; at least `max_batch`.
    pub max_batched_tokens: u32,
    /// Length of answers without a script, in tokens; 0 lets them go on until the request's limit.
    pub answer_tokens: u32,
    /// How long steps take.
    pub timing: Timing,
    /// What to answer to which prompt.
    pub scripts: Option<Arc<Scripts>>,
    /// The instant of [`protocol::time::Time::ZERO`] on this node, to which the deadlines of
    /// leases refer.
    pub epoch: Instant,
}

impl MockConfig {
    /// Pool of 1,048,576 tokens in blocks of 16 tokens and 16 KiB, 256 sequences, 8,192 tokens per
    /// step, drawn answers of 64 tokens, Dynamo's timing, no script.
    pub fn new(engine: EngineId, served_name: impl Into<String>, epoch: Instant) -> Self {
        Self {
            engine,
            served_name: served_name.into(),
            kv_tokens: 1 << 20,
            block_tokens: 16,
            block_bytes: 16 << 10,
            hybrid: false,
            max_batch: 256,
            max_batched_tokens: 8192,
            answer_tokens: 64,
            timing: Timing::default(),
            scripts: None,
            epoch,
        }
    }

    /// The storage namespace of its blocks. Known before the engine starts, so that pools can be
    /// sized.
    pub fn storage(&self) -> protocol::block::StorageNamespace {
        mock::storage_namespace(self.block_tokens, self.block_bytes, self.hybrid)
    }

    fn machine(&self, model: &Model) -> mock::Config {
        let slots = self.kv_tokens.div_ceil(self.block_tokens.max(1));
        let tokens = slots.saturating_mul(self.block_tokens) as usize;
        let context = model.config().max_position.min(tokens);
        let spec = EngineSpec {
            engine: self.engine,
            kind: "mock".into(),
            model: self.served_name.clone(),
            routing: model.routing(),
            storage: self.storage(),
            slots,
            context: u32::try_from(context).unwrap_or(u32::MAX),
            owns_kv: false,
        };
        let vocabulary = u32::try_from(model.config().vocab).unwrap_or(u32::MAX);
        let stop = model.stop_tokens().first().copied().unwrap_or_default();
        mock::Config {
            timing: self.timing,
            max_batch: self.max_batch,
            max_batched_tokens: self.max_batched_tokens,
            answer_tokens: self.answer_tokens,
            words: words(model.tokenizer()),
            ..mock::Config::new(spec, vocabulary, stop)
        }
    }
}

/// Tokens that read like words: drawn answers are made of them. Where a vocabulary has few, as one
/// of bytes does, its letters and spaces.
fn words(tokenizer: &Tokenizer) -> Arc<[Token]> {
    let size = u32::try_from(tokenizer.vocab_size()).unwrap_or(u32::MAX);
    let plain = |token: &Token| !tokenizer.is_special(*token);
    let spelt = |token: Token| Some((token, tokenizer.spelling(token)?));
    let lower = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_lowercase());
    // Byte-level vocabularies spell a space before a word `Ġ`, others `▁`.
    let word = |text: &str| text.strip_prefix(['Ġ', '▁']).is_some_and(lower);
    let all: Vec<_> = (0..size).map(Token).filter(plain).filter_map(spelt).collect();
    let words: Vec<_> = all.iter().filter(|(_, text)| word(text)).map(|(t, _)| *t).collect();
    if words.len() >= 100 {
        return words.into();
    }
    let letter = |text: &str| text.len() == 1 && lower(text);
    let letters = all.iter().filter(|(_, text)| letter(text)).map(|(token, _)| *token);
    let space = all.iter().find(|(_, text)| text == "Ġ" || text == "▁").map(|(token, _)| *token);
    // About one in six characters of English text is a space.
    letters.chain(std::iter::repeat_n(space, 5).flatten()).collect()
}

impl Resident {
    /// An engine without a model's arithmetic: it takes as long as one, tells the same events and
    /// moves real bytes. `dram` and `events` are as for [`Resident::embedded`].
    pub fn mock(
        model: &Arc<Model>,
        dram: Arc<Pool>,
        config: &MockConfig,
        events: Sender<EngineEvent>,
    ) -> Result<Arc<Self>, EngineError> {
        let scheduler = config.machine(model).engine().map_err(|error| EngineError::Setting {
            setting: "engine.mock",
            problem: error.to_string(),
        })?;
        let backend = Scripted(config.scripts.clone());
        Self::start((scheduler, backend), Arc::default(), dram, events, config.epoch)
    }
}

struct Scripted(Option<Arc<Scripts>>);

impl Backend for Scripted {
    type Compute = Mock;

    fn state(&self, job: &mut Job<Grant>) -> Answer {
        let chosen = self.0.as_ref().and_then(|s| s.choose(&job.prompt, job.resumed as usize));
        let (script, fault) = chosen.unzip();
        let options = &job.controls.options;
        let least = if options.ignore_eos { u32::MAX } else { options.min_tokens };
        match fault.flatten() {
            None => Answer::new(script, job.controls.logprobs).at_least(least),
            Some(Fault::Crash) => std::panic::resume_unwind(Box::new("its script says so")),
            Some(Fault::Hang) => loop {
                std::thread::park();
            },
        }
    }
}
