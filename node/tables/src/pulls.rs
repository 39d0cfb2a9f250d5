//! Entries and secrets for a node that is not connected as a member: it is starting, was away, or lacks the new keys.

use crate::replica::Replica;
use protocol::access::{Order, Secrets};
use protocol::id::NodeId;
use protocol::sign::Keypair;
use protocol::tables::{Change, Entry, Pull, Pulled};

impl Replica {
    /// The current issuing key, if `me` lacks secrets of it that it may have.
    pub(crate) fn wanted(&self, me: &NodeId) -> Option<NodeId> {
        let lacks_seed = self.secrets.seed.is_none() && self.access.is_issuer(me);
        self.access.key().filter(|key| *key != self.secrets.key || lacks_seed)
    }

    pub(crate) fn answer(&self, from: &NodeId, pull: Option<&Pull>) -> Pulled {
        let Some(Pull { heads, wants }) = pull.filter(|_| self.access.trust().allows(from)) else {
            return Pulled::Removed(self.proof_of_removal(from));
        };
        let is_current = [*wants, self.access.key()] == [Some(self.secrets.key); 2];
        let secrets = is_current.then(|| {
            let mut secrets = self.secrets.clone();
            secrets.seed.take_if(|_| !self.access.is_issuer(from));
            secrets
        });
        Pulled::News { entries: self.lacking(heads), removed: self.removed_beyond(heads), secrets }
    }

    /// Whether these are the secrets that `me` wants.
    pub(crate) fn takes(&self, me: &NodeId, secrets: &Secrets) -> bool {
        let adds = secrets.key != self.secrets.key || secrets.seed.is_some();
        adds && self.wanted(me) == Some(secrets.key)
            && secrets.seed.is_none_or(|seed| Keypair::from_seed(&seed).node() == secrets.key)
            && self.access.rotation().is_none_or(|it| it.swarm == secrets.swarm_hash())
    }

    /// Who has removed `me`, if these entries prove it. It may be `me`, whose folder is older than its leaving.
    pub(crate) fn remover(&self, me: &NodeId, proof: &[Entry]) -> Option<NodeId> {
        let by = proof.first()?.author.node;
        let entries = proof.iter().take(2).filter(|it| it.author.node == by && it.is_genuine());
        let (mut is_issuer, mut removes) = (self.access.is_issuer(&by), false);
        for change in entries.filter_map(Entry::change) {
            match change {
                Change::Access(Order::Leave) if by == *me => return Some(by),
                Change::Access(Order::Remove(node, _)) => removes |= node == *me,
                Change::Access(it @ Order::Issuer(..)) => is_issuer |= self.access.counts(&by, &it),
                _ => {}
            }
        }
        (is_issuer && removes).then_some(by)
    }
}

/// The answers that are believed first. A stolen issuer can remove the others, as they have removed it; then the
/// side with more answers wins.
pub(crate) fn least_accused(answers: Vec<(NodeId, Pulled)>) -> Vec<Pulled> {
    let accuses = |answer: &Pulled, node: &NodeId| matches!(answer, Pulled::News { removed, .. } if removed.contains(node));
    let accusers = |node: &NodeId| answers.iter().filter(|(_, it)| accuses(it, node)).count();
    let counts: Vec<usize> = answers.iter().map(|(node, _)| accusers(node)).collect();
    let least = counts.iter().min().copied();
    let answers = answers.into_iter().zip(counts).filter(|(_, count)| Some(*count) == least);
    let mut answers: Vec<Pulled> = answers.map(|((_, answer), _)| answer).collect();
    // A proof is checked with all that the others have told.
    answers.sort_by_key(|answer| matches!(answer, Pulled::Removed(_)));
    answers
}
