//! Signed frames of this node's identity from another incarnation.
//!
//! If its heartbeats keep coming, it is a twin: a second process on a copy of the data folder. If it
//! is silent, it is a past incarnation, and this one has to be greater than it.

use crate::door::Out;
use crate::machine::Gossip;
use protocol::event::Heartbeat;
use protocol::id::Incarnation;
use protocol::time::{Span, Time};
use protocol::wire::gossip::Direct;

/// New heartbeats of another incarnation, and the time they must span, that show that it runs now.
/// Delayed ones of a past incarnation come in a burst.
const LIVE_BEATS: u32 = 4;
const LIVE_SPAN: Span = Span::millis(2500);

/// Another incarnation of this identity, while it is heard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Echo {
    incarnation: Incarnation,
    /// Its newest heartbeat, and how many new ones came.
    beat: u64,
    beats: u32,
    since: Time,
    /// When something new of it came last.
    heard: Time,
    is_twin: bool,
}

impl Gossip {
    /// Notes a genuine frame of this identity.
    pub(crate) fn echo(
        &mut self,
        now: Time,
        theirs: Incarnation,
        beat: Option<&Heartbeat>,
        out: &mut Vec<Out>,
    ) {
        let ours = self.own.incarnation();
        if theirs == ours {
            return;
        }
        let new =
            Echo { incarnation: theirs, beat: 0, beats: 0, since: now, heard: now, is_twin: false };
        let echo = self.echo.get_or_insert(new);
        // Among several, the one that started first decides whether this one has to stop.
        if theirs.started_before(echo.incarnation) {
            *echo = new;
        }
        let Some(beat) = beat.filter(|beat| echo.incarnation == theirs && beat.beat > echo.beat)
        else {
            return;
        };
        (echo.beat, echo.beats, echo.heard) = (beat.beat, echo.beats.saturating_add(1), now);
        if !echo.is_twin && echo.beats >= LIVE_BEATS && now.since(echo.since) >= LIVE_SPAN {
            echo.is_twin = true;
            out.push(Out::Twin { ours, theirs, contact: beat.contact.clone() });
        }
    }

    /// Makes sure that a twin hears of this process. libp2p takes both for one peer and lets only the
    /// first connection publish, so heartbeats also go over new streams, and over all during an echo.
    pub(crate) fn beat_directly(&self, now: Time, beat: &Heartbeat, out: &mut Vec<Out>) {
        for (to, member) in self.members.iter().filter(|(_, member)| member.line.up) {
            let new = member.line.said_hello.is_some_and(|at| now.since(at) < LIVE_SPAN);
            if self.echo.is_some() || new && member.contact.site == beat.contact.site {
                out.push(Out::Direct { to: *to, frame: Direct::Heard(Box::new(beat.clone())) });
            }
        }
    }

    /// Takes the identity back from an incarnation that has fallen silent.
    pub(crate) fn sweep_echo(&mut self, now: Time, out: &mut Vec<Out>) {
        let silence = self.config.suspect_after;
        let Some(echo) = self.echo.take_if(|echo| now.since(echo.heard) >= silence) else { return };
        if echo.incarnation > self.own.incarnation() {
            out.push(Out::JumpPast(echo.incarnation.counter));
        } else if echo.is_twin {
            // New connections can publish again.
            let connected = self.members.iter().filter(|(_, member)| member.line.up);
            out.extend(connected.map(|(node, _)| Out::Close(*node)));
        }
    }
}
