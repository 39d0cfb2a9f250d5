//! Entries of the tables that every node holds, and how nodes exchange them. Since wire version 7.

use crate::access::{Digest, Order, Secrets};
use crate::id::{Incarnation, NodeId};
use crate::kv::Tombstone;
use crate::sign::{Keypair, Signature};
use crate::wire;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Longest body of an entry.
pub const BODY_MAX: usize = 64 << 10;

/// One run of a node. Each numbers its entries anew, so a folder restored from a backup reuses no number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct Author {
    /// Its key signs the entries.
    pub node: NodeId,
    /// Which run.
    pub incarnation: Incarnation,
}

/// How many entries of each author a node has stored and applied.
pub type Heads = BTreeMap<Author, u64>;

/// A change of one table.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Change {
    /// The table of purges only grows.
    Purge(Tombstone),
    /// Members, tokens, keys and tenants.
    Access(Order),
}

/// A signed change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Entry {
    /// Who wrote it.
    pub author: Author,
    /// From 1, without gaps.
    pub number: u64,
    /// An encoded [`Change`]. A node stores and passes on those of tables that it does not know.
    pub body: Vec<u8>,
    /// The author's, over the fields above.
    pub signature: Signature,
}

impl Entry {
    fn signed_bytes(author: Author, number: u64, body: &[u8]) -> Vec<u8> {
        let fields = wire::encode(&(author, number, body)).unwrap_or_default();
        [b"dynamo-node table entry 1".as_slice(), &fields].concat()
    }

    /// A new one.
    pub fn sign(signer: &Keypair, incarnation: Incarnation, number: u64, body: Vec<u8>) -> Self {
        let author = Author { node: signer.node(), incarnation };
        let signature = signer.sign(&Self::signed_bytes(author, number, &body));
        Self { author, number, body, signature }
    }

    /// Whether it is within the limit, and as its author signed it.
    pub fn is_genuine(&self) -> bool {
        self.body.len() <= BODY_MAX
            && self.signature.verify(
                &self.author.node,
                &Self::signed_bytes(self.author, self.number, &self.body),
            )
    }

    /// A hash of this entry and of those that `before` is the hash of.
    pub fn chained_hash(&self, before: &Digest) -> Digest {
        blake3::keyed_hash(before, &Self::signed_bytes(self.author, self.number, &self.body)).into()
    }

    /// `None` if it is of a later release.
    pub fn change(&self) -> Option<Change> {
        wire::decode(&self.body).ok()
    }
}

/// What each side of a call tells the other.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Exchange {
    /// What the sender has.
    pub heads: Heads,
    /// The next of those that the receiver is known to lack, in the order in which the sender stored them.
    pub entries: Vec<Entry>,
}

/// Asks for entries without being connected as a member, as the second frame of `dn-rejoin/1`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Pull {
    /// What the sender has.
    pub heads: Heads,
    /// The issuing key whose secrets it lacks.
    pub wants: Option<NodeId>,
}

/// The answer to a [`Pull`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Pulled {
    /// The asker is a member.
    News {
        /// The next of those that it lacks.
        entries: Vec<Entry>,
        /// Whom those and all later ones remove.
        removed: Vec<NodeId>,
        /// What it wants, as far as it may have it.
        secrets: Option<Secrets>,
    },
    /// It is none any more. These entries prove it.
    Removed(Vec<Entry>),
}
