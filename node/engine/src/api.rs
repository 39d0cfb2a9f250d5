//! What every engine offers.

use protocol::constraint::{Constraint, TextForm};
use protocol::controls::Controls;
use protocol::hash::Token;
use protocol::id::{NodeId, RequestId};
use protocol::op::{EngineOp, EngineSpec, Grant, Kv};
use protocol::prompt::{Limits, Refusal, Sampling, StreamItem};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc::Sender;

/// An engine: token ids in, token ids out.
pub trait Engine: Send + Sync + 'static {
    /// What it is.
    fn spec(&self) -> &EngineSpec;

    /// Takes a job; never blocks. Refused are jobs that can never run ([`Refusal::TooLong`],
    /// [`Refusal::Failed`] for malformed ones), more jobs than may wait ([`Refusal::Busy`]), and
    /// all jobs once the engine died ([`Refusal::Gone`]). A refused job's guard is dropped.
    fn submit(&self, job: Job) -> Result<(), Refusal>;

    /// Takes an operation of the block manager; never blocks. Operations that arrive before the
    /// job of their lease are kept for it. A dead engine drops them: its pool is lost.
    fn perform(&self, op: EngineOp);

    /// How it is now.
    fn health(&self) -> Health;

    /// Whether it can take part in a handoff by NIXL now.
    fn has_nixl(&self) -> bool {
        false
    }

    /// Whether it applies the option of this name.
    fn takes(&self, option: &str) -> bool {
        matches!(option, "ignore_eos" | "min_tokens")
    }

    /// The most tokens that its running jobs may take together, if it fails them beyond that.
    fn tokens_max(&self) -> Option<u64> {
        None
    }

    /// What `status` shows of it, as a JSON object. `warnings` lists what its operator should mend.
    fn details(&self) -> serde_json::Value {
        serde_json::json!({ "warnings": [] })
    }
}

/// State of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Health {
    /// It works, or has nothing to do.
    Healthy,
    /// It has work but has finished no step for too long.
    Sick {
        /// In words.
        reason: String,
    },
    /// It stopped; all its sequences failed and its pool is lost.
    Died {
        /// In words.
        reason: String,
    },
}

/// One sequence to run.
pub struct Job<K = Kv> {
    /// The request, for logs.
    pub request: RequestId,
    /// Whose KV cache it runs on.
    pub kv: K,
    /// The whole prompt; at least one token.
    pub prompt: Arc<Vec<Token>>,
    /// Tokens at the prompt's end that earlier runs of the same request answered. An engine that
    /// plays a script goes on after them, and so does the grammar of a constrained answer.
    pub resumed: u32,
    /// How to choose tokens.
    pub sampling: Sampling,
    /// Penalties, logit bias, log probabilities and LoRA.
    pub controls: Controls,
    /// When to stop.
    pub limits: Limits,
    /// What the answer must look like; the last `resumed` tokens of the prompt are its beginning. An
    /// engine that cannot enforce it refuses the job; only the mock plays its script as it is.
    pub constraint: Option<Constraint>,
    /// Higher goes sooner.
    pub priority: i32,
    /// When the request reached this node; earlier goes sooner among equal priorities.
    pub arrived: Instant,
    /// This node, to be told in the stream.
    pub serving_node: NodeId,
    /// Passed on to a server.
    pub trace: Option<protocol::trace::TraceParent>,
    /// Where the stream goes. While it is full the sequence pauses; when it is closed the sequence
    /// is removed within one step.
    pub sink: Sender<StreamItem>,
    /// Its batch slot and its lease; dropped exactly when no more write to the slots can land.
    pub guard: Box<dyn Send>,
}

impl Job {
    /// The job for a resident engine with this spec and vocabulary, unless it can never run there.
    pub(crate) fn resident(self, spec: &EngineSpec, vocab: u32) -> Result<Job<Grant>, Refusal> {
        let Kv::Slots(kv) = self.kv else {
            return Err(Refusal::Failed("the job has no lease".into()));
        };
        if matches!(self.constraint.as_ref().and_then(Constraint::text), Some(TextForm::Tag(_))) {
            let why =
                "structural tags need vLLM, SGLang or TensorRT-LLM; use a JSON schema or a grammar";
            return Err(Refusal::Unsupported(why.into()));
        }
        spec.accepts(vocab, &self.prompt, &kv)?;
        Ok(Job {
            kv,
            request: self.request,
            prompt: self.prompt,
            resumed: self.resumed,
            sampling: self.sampling,
            controls: self.controls,
            limits: self.limits,
            constraint: self.constraint,
            priority: self.priority,
            arrived: self.arrived,
            serving_node: self.serving_node,
            trace: self.trace,
            sink: self.sink,
            guard: self.guard,
        })
    }
}

/// Why an engine does not start.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The model has a shape that the engine cannot run.
    #[error("the embedded engine cannot run this model: it has {what}")]
    Unsupported {
        /// The shape.
        what: String,
    },
    /// A weight cannot be read.
    #[error("weight {name} cannot be read: {detail}; fetch the model again")]
    Weights {
        /// The tensor.
        name: String,
        /// Why.
        detail: String,
    },
    /// A setting makes no sense.
    #[error("engine setting {setting}: {problem}")]
    Setting {
        /// Which.
        setting: &'static str,
        /// What is wrong with it.
        problem: String,
    },
    /// The system gives no thread.
    #[error("the engine's thread cannot be started: {0}")]
    Thread(#[from] std::io::Error),
}
