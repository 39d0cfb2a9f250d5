//! What the scheduler needs of a device.

use crate::{Chunk, Sequence};
use protocol::block::SlotId;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use protocol::time::Span;

/// A model on a device, with the pool of its KV blocks.
pub trait Compute {
    /// What it keeps for each sequence. A job brings it.
    type State;

    /// Computes a step and tells how long it takes. The results appear when that time is over.
    fn run(&mut self, parts: &mut [Part<'_, Self::State>]) -> Span;

    /// The token that follows a sequence whose last position was computed. After
    /// [`Choice::Later`] it is asked again at every tick.
    fn choose(&mut self, sequence: &Sequence, state: &mut Self::State) -> Choice;

    /// Fills a slot from the bytes of one block.
    fn copy_in(&mut self, to: SlotId, block: &[u8]);

    /// Writes the bytes of the block that a slot holds.
    fn copy_out(&self, from: SlotId, block: &mut [u8]);

    /// Writes a piece of the checkpoint after a sequence's last whole block, if the model has these.
    fn checkpoint(&self, _state: &Self::State, _piece: u32, _bytes: &mut [u8]) {}

    /// How long before it is planned a step may have begun, if it follows another at once.
    fn catch_up(&self) -> Span {
        Span::ZERO
    }

    /// What steps cost at present.
    fn costs(&self) -> Costs;

    /// How many blocks it has met that do not belong to their tokens. Only the mock can tell.
    fn wrong_blocks(&self) -> u64 {
        0
    }
}

/// One sequence's part of a step.
pub struct Part<'a, S> {
    /// The sequence, as it is before the step.
    pub sequence: &'a Sequence,
    /// What is kept for it.
    pub state: &'a mut S,
    /// What to compute.
    pub chunk: Chunk,
}

/// What follows a sequence.
#[derive(Clone, PartialEq, Debug)]
pub enum Choice {
    /// Not known yet.
    Later,
    /// A token.
    Token(Picked),
    /// Nothing: its constraint says that the answer is whole.
    End,
    /// A failure, in words.
    Fail(String),
}

/// A new token.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Picked {
    /// The token.
    pub token: Token,
    /// If the job asks for them.
    pub logprobs: Option<Logprobs>,
    /// The answer's constraint allows nothing after it.
    pub last: bool,
    /// The reader gets it together with the next one.
    pub joined: bool,
    /// The sequence pauses so long after it.
    pub rest: Span,
}

/// The time that steps take, in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Costs {
    /// Of each step with prompt tokens, however many.
    pub step: f64,
    /// Of each prompt token.
    pub token: f64,
    /// Of each pair of a prompt token and a token before it.
    pub pair: f64,
    /// Of recent steps without prompt tokens.
    pub decode: f64,
}
