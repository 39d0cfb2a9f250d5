//! Frames of `dn-serve/1`: one bidirectional stream carries one placed prompt out and its stream
//! back. Closing the sending side early cancels.
//!
//! An agent's prompt is its last one and a little more. So the target keeps prompts for the asker, who
//! then sends what is new only: on a link between sites a long history would cost more time than its
//! prefill.

use crate::event::EngineLoad;
use crate::hash::PrefixHash;
use crate::plan::Placed;
use crate::prompt::{Nixl, Prompt, Refusal, StreamItem};
use crate::time::Span;
use crate::wire::handshake::VERSION_6;
use crate::wire::{self, WireError, v5};
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;

/// The request.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct ServeRequest {
    /// What.
    pub prompt: Prompt,
    /// Where, with the sources to fetch; the target checks that it is meant.
    pub placed: Placed,
    /// The target may not send it back for being busy or draining.
    pub bounced: bool,
    /// Tokens at the prompt's end that earlier attempts answered. The prompt's limit leaves them out.
    pub resumed: u32,
    /// Engine crashes that earlier attempts were in.
    pub crashes: u8,
    /// Its source is still computing the blocks: wait for them at most so long.
    pub wait: Span,
    /// Since version 7, where it follows the [`ServeAsk`] in its frame.
    #[serde(skip)]
    pub nixl: Option<Nixl>,
}

impl ServeRequest {
    /// The first attempt of a request.
    pub fn first(prompt: Prompt, placed: Placed) -> Self {
        Self {
            prompt,
            placed,
            bounced: false,
            resumed: 0,
            crashes: 0,
            wait: Span::ZERO,
            nixl: None,
        }
    }
}

/// Under which number asker and target know a prompt that grows; the asker chooses it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Debug)]
pub struct Line(pub u64);

/// The beginning of a prompt, as the target keeps it for the asker.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Beginning {
    /// Of which prompt.
    pub line: Line,
    /// So many granules of it; at least 1.
    pub granules: u32,
    /// The name of the last of them, so that a target that keeps another prompt there notices it.
    pub last: PrefixHash,
}

/// The first frame. When its beginning is [unknown](ServeAnswer::Unknown), a second one without a
/// beginning follows on the same stream.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct ServeAsk<R = ServeRequest> {
    /// How the prompt begins: its tokens and names in `request` are those behind it.
    pub beginning: Option<Beginning>,
    /// The number under which the whole prompt is to be kept, in the place of what was kept there.
    pub keep_as: Option<Line>,
    /// The request.
    pub request: R,
}

impl<R: Borrow<ServeRequest>> ServeAsk<R> {
    /// Appends its encoding in the `version` agreed with the target.
    pub fn encode_onto(&self, out: &mut Vec<u8>, version: u16) -> Result<(), WireError> {
        let (beginning, keep_as, request) = (self.beginning, self.keep_as, self.request.borrow());
        let Prompt { constraint, controls, hints, .. } = &request.prompt;
        if controls.version() > version || constraint.iter().any(|it| it.version() > version) {
            return Err(WireError::TooNew(version));
        }
        if version == v5::VERSION {
            let request = v5::downgrade(request)?;
            return wire::encode_onto(out, &ServeAsk { beginning, keep_as, request });
        }
        let ask = ServeAsk { beginning, keep_as, request };
        if version == VERSION_6 {
            return wire::encode_onto(out, &ask);
        }
        wire::encode_onto(
            out,
            &(ask, &request.nixl, &controls.options, hints.follows, hints.patience, hints.trace),
        )
    }
}

impl ServeAsk {
    /// Decodes it from the `version` agreed with the sender.
    pub fn decode(bytes: &[u8], version: u16) -> Result<Self, WireError> {
        if version == v5::VERSION {
            let ServeAsk { beginning, keep_as, request } = wire::decode(bytes)?;
            return Ok(Self { beginning, keep_as, request: v5::upgrade(request) });
        }
        if version == VERSION_6 {
            return wire::decode(bytes);
        }
        let (mut ask, nixl, options, follows, patience, trace): (Self, _, _, _, _, _) =
            wire::decode(bytes)?;
        let Prompt { controls, hints, .. } = &mut ask.request.prompt;
        (controls.options, hints.follows, hints.patience) = (options, follows, patience);
        (hints.trace, ask.request.nixl) = (trace, nixl);
        Ok(ask)
    }
}

/// The answer, frame by frame.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub enum ServeAnswer {
    /// Not here: busier than the chooser believed. Carries the fresh load.
    Bounced(EngineLoad),
    /// Not served.
    Refused(Refusal),
    /// An item of the stream.
    Item(StreamItem),
    /// The beginning is not kept here. Comes first and once, to an ask that has one.
    Unknown,
}

impl ServeAnswer {
    /// Whether no other follows it.
    pub fn is_last(&self) -> bool {
        match self {
            Self::Bounced(_) | Self::Refused(_) => true,
            Self::Item(item) => matches!(item, StreamItem::Finished(_) | StreamItem::Failed(_)),
            Self::Unknown => false,
        }
    }

    /// As an entry node of this wire version can read it; `None` if it has no form for it.
    pub fn for_version(self, version: u16) -> Option<Self> {
        match self {
            Self::Item(StreamItem::Fetched(_)) if version <= VERSION_6 => None,
            _ if version == v5::VERSION => v5::answer(self),
            _ => Some(self),
        }
    }
}
