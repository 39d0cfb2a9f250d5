//! Where a request's time went.

use super::Record;
use protocol::id::NodeId;
use protocol::prompt::Cause;
use std::ops::Range;
use std::time::Duration;

/// A part of a request's time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stage {
    /// `prepare`, `route`, `queue`, `fetch`, `remote_prefill`, `prefill`, `decode`, `wait` or `move`.
    pub name: &'static str,
    /// Since the request arrived.
    pub time: Range<Duration>,
    /// Where it ran; the source of a fetch, and the target of a move.
    pub node: Option<NodeId>,
    /// The cause of a move.
    pub cause: Option<Cause>,
}

impl Record {
    /// They cover all its time. Fetches and prefills on other nodes run beside the others, and come last.
    pub fn stages(&self) -> Vec<Stage> {
        let end = self.duration.unwrap_or_else(|| self.arrived.elapsed());
        let stage = |name, from: Duration, to: Duration, node| Stage {
            name,
            time: from.min(end)..to.max(from).min(end),
            node,
            cause: None,
        };
        let (mut at, mut cause, mut beside) = (self.prepared.unwrap_or(end), None, Vec::new());
        let mut all = vec![stage("prepare", Duration::ZERO, at, None)];
        for attempt in &self.attempts {
            let (opened, closed, node) =
                (attempt.opened, attempt.closed.unwrap_or(end), Some(attempt.node));
            if attempt.is_prefill {
                beside.push(stage("remote_prefill", opened, closed, node));
                continue;
            }
            all.push(Stage {
                cause,
                ..stage(if all.len() > 1 { "move" } else { "route" }, at, opened, node)
            });
            match attempt.started {
                Some((first, queued)) => {
                    let taken = first.min(opened + queued);
                    let parts = [
                        ("queue", opened, taken),
                        ("prefill", taken, first),
                        ("decode", first, closed),
                    ];
                    all.extend(parts.map(|(name, from, to)| stage(name, from, to, node)));
                }
                // Its node has not said how far it came.
                None => all.push(stage("wait", opened, closed, node)),
            }
            let since = |span: protocol::time::Span| opened + Duration::from_nanos(span.0);
            beside.extend(
                attempt
                    .fetches
                    .iter()
                    .map(|it| stage("fetch", since(it.began), since(it.ended), Some(it.from))),
            );
            (at, cause) = (closed, attempt.cause);
        }
        all.extend((at < end).then(|| stage("route", at, end, None)));
        all.extend(beside);
        all
    }

    /// The time of each kind of stage, in the order in which they began. Where two overlap, the later in
    /// [`Self::stages`] has it, so that they add up to the whole.
    pub fn times(&self) -> Vec<(&'static str, Duration)> {
        let (stages, mut times) = (self.stages(), Vec::<(_, Duration)>::new());
        let mut borders: Vec<_> =
            stages.iter().flat_map(|it| [it.time.start, it.time.end]).collect();
        borders.sort();
        borders.dedup();
        for pair in borders.windows(2) {
            let Some(&Stage { name, .. }) = stages.iter().rfind(|it| it.time.contains(&pair[0]))
            else {
                continue;
            };
            match times.iter_mut().find(|it| it.0 == name) {
                Some((_, time)) => *time += pair[1] - pair[0],
                None => times.push((name, pair[1] - pair[0])),
            }
        }
        times
    }
}

#[cfg(test)]
mod tests {
    use super::super::Attempt;
    use super::*;
    use protocol::time::Span;
    use protocol::trace::Fetch;

    #[test]
    fn the_times_of_a_request_that_fetches_and_moves_add_up_to_its_duration() {
        let (ms, node) = (Duration::from_millis, NodeId([1; 32]));
        let fetches = vec![Fetch { from: node, began: Span::millis(5), ended: Span::millis(40) }];
        let (started, closed, cause) = (Some((ms(100), ms(20))), Some(ms(300)), Some(Cause::Lost));
        let first =
            Attempt { node, is_prefill: false, opened: ms(10), started, fetches, closed, cause };
        let (started, fetches) = (Some((ms(400), ms(0))), Vec::new());
        let second = Attempt {
            opened: ms(350),
            started,
            fetches,
            closed: None,
            cause: None,
            ..first.clone()
        };
        let (prepared, duration) = (Some(ms(8)), Some(ms(1000)));
        let record = Record {
            prepared,
            duration,
            attempts: vec![first, second],
            ..Record::new("", None, None)
        };
        let expected = [
            ("prepare", 8),
            ("route", 2),
            ("queue", 5),
            ("fetch", 35),
            ("prefill", 100),
            ("decode", 800),
            ("move", 50),
        ];
        assert_eq!(record.times(), expected.map(|(name, time)| (name, ms(time))));
        assert_eq!(record.queued(), Some(ms(22)));
    }
}
