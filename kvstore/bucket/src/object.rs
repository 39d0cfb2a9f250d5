//! A block as an object. docs/formats.md has the layout.

use protocol::block::BlockKey;
use protocol::disk::DiskBlock;
use protocol::wire;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

const MAGIC: &[u8; 4] = b"dnb1";
const TAG: usize = 16;
/// So many bytes at an object's start contain its head.
pub(super) const HEAD_MAX: u64 = 4096;

#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) struct Head {
    pub(super) block: DiskBlock,
    /// When the spans of its claims were measured, in Unix seconds.
    pub(super) unix: u64,
    /// See [`crate::Cluster::purge_mark`].
    pub(super) mark: u128,
}

/// Seals and opens objects under the cluster's secret.
pub(super) struct Seal(Zeroizing<[u8; 32]>);

fn nonce(part: u8) -> Nonce {
    Nonce::assume_unique_for_key([part; 12])
}

impl Seal {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        Self(Zeroizing::new(blake3::derive_key("dynamo-node 2026-12 object key", secret)))
    }

    /// Each object has a key of its own, which is bound to its block.
    fn key(&self, key: &BlockKey, salt: &[u8; 32]) -> Option<LessSafeKey> {
        let input = [&salt[..], &key.storage.0.to_le_bytes(), &key.prefix.0.to_le_bytes()].concat();
        UnboundKey::new(&AES_256_GCM, blake3::keyed_hash(&self.0, &input).as_bytes())
            .ok()
            .map(LessSafeKey::new)
    }

    /// `salt` is random.
    pub(super) fn close(&self, head: &Head, bytes: &[u8], salt: &[u8; 32]) -> Option<Vec<u8>> {
        let (key, head) = (self.key(&head.block.key, salt)?, wire::encode(head).ok()?);
        let mut object = Vec::with_capacity(HEAD_MAX as usize + bytes.len());
        object.extend(
            [&MAGIC[..], salt, &u16::try_from(head.len() + TAG).ok()?.to_le_bytes()].concat(),
        );
        for (part, content) in (0..).zip([&head, bytes]) {
            let from = object.len();
            object.extend_from_slice(content);
            let tag = key
                .seal_in_place_separate_tag(nonce(part), Aad::empty(), &mut object[from..])
                .ok()?;
            object.extend_from_slice(tag.as_ref());
        }
        Some(object)
    }

    fn open_head<'a>(
        &self,
        key: &BlockKey,
        object: &'a mut [u8],
    ) -> Option<(Head, LessSafeKey, &'a mut [u8])> {
        let (_, rest) = object.split_first_chunk_mut().filter(|(magic, _)| *magic == MAGIC)?;
        let (salt, rest) = rest.split_first_chunk_mut()?;
        let (length, rest) = rest.split_first_chunk_mut()?;
        let (head, rest) = rest.split_at_mut_checked(u16::from_le_bytes(*length).into())?;
        let key = self.key(key, salt)?;
        let head = wire::decode(key.open_in_place(nonce(0), Aad::empty(), head).ok()?).ok()?;
        Some((head, key, rest))
    }

    /// From the start of an object; `None` if that is damaged, or another block's or cluster's.
    pub(super) fn head(&self, key: &BlockKey, start: &mut [u8]) -> Option<Head> {
        self.open_head(key, start).map(|(head, ..)| head)
    }

    /// The same of a whole object, with the block's bytes.
    pub(super) fn open<'a>(
        &self,
        key: &BlockKey,
        object: &'a mut [u8],
    ) -> Option<(Head, &'a [u8])> {
        let (head, key, rest) = self.open_head(key, object)?;
        Some((head, key.open_in_place(nonce(1), Aad::empty(), rest).ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::block::{ContentDigest, SignedDigest, StorageId};
    use protocol::hash::PrefixHash;

    #[test]
    fn fuzz_an_object_opens_only_unchanged_as_its_block_and_under_its_secret() {
        let key = |n| BlockKey { prefix: PrefixHash(n), storage: StorageId(1) };
        let signer = protocol::sign::Keypair::from_seed(&[1; 32]);
        let signed =
            SignedDigest::sign(&signer, Default::default(), key(1), ContentDigest::of(b""));
        let block = DiskBlock { key: key(1), parent: None, tokens: 16, signed, claims: Vec::new() };
        let (head, seal) = (Head { block, unix: 5, mark: 6 }, Seal::new(&[2; 32]));
        bolero::check!().with_type::<(Vec<u8>, usize)>().for_each(|(bytes, at)| {
            let mut object = seal.close(&head, bytes, &[3; 32]).unwrap();
            assert_eq!(seal.open(&key(1), &mut object.clone()), Some((head.clone(), &bytes[..])));
            assert_eq!(seal.head(&key(2), &mut object.clone()), None);
            assert_eq!(Seal::new(&[4; 32]).head(&key(1), &mut object.clone()), None);
            assert_eq!(seal.head(&key(1), &mut [&MAGIC[..], bytes].concat()), None);
            let at = at % object.len();
            assert_eq!(seal.open(&key(1), &mut object[..at].to_vec()), None);
            object[at] ^= 1;
            assert_eq!(seal.open(&key(1), &mut object), None);
        });
    }
}
