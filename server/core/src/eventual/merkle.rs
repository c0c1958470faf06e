//! A replica's Merkle tree (Dynamo §4.7): 4,096 leaves that divide the shard's hash range, under 64 inner nodes.
//!
//! Each node is the XOR of the hashes of the objects below it, so a write updates the tree without reading anything.

use bytes::Bytes;
use ringkv_wire::ids::Position;
use ringkv_wire::limits::{MERKLE_FANOUT, MERKLE_LEAVES};

const _: () = assert!(MERKLE_FANOUT == u64::BITS as usize && MERKLE_LEAVES == MERKLE_FANOUT * MERKLE_FANOUT);

/// A set of leaves, with one word per inner node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeafSet([u64; MERKLE_FANOUT]);

impl Default for LeafSet {
    fn default() -> LeafSet {
        LeafSet::EMPTY
    }
}

impl LeafSet {
    pub const EMPTY: LeafSet = LeafSet([0; MERKLE_FANOUT]);
    pub const ALL: LeafSet = LeafSet([u64::MAX; MERKLE_FANOUT]);

    pub fn contains(&self, leaf: u16) -> bool {
        self.0[usize::from(leaf) / MERKLE_FANOUT] >> (leaf % 64) & 1 == 1
    }

    pub fn insert(&mut self, leaf: u16) {
        self.0[usize::from(leaf) / MERKLE_FANOUT] |= 1 << (leaf % 64);
    }

    pub fn remove(&mut self, leaf: u16) {
        self.0[usize::from(leaf) / MERKLE_FANOUT] &= !(1 << (leaf % 64));
    }

    /// Iterates over the members from `first` on.
    pub fn iter_from(&self, first: u16) -> impl Iterator<Item = u16> {
        (first..MERKLE_LEAVES as u16).filter(|&leaf| self.contains(leaf))
    }
}

/// Iterates over the leaves below the inner nodes whose bits are set in `inner`.
pub(super) fn leaves_below(inner: u64) -> impl Iterator<Item = u16> {
    (0..MERKLE_LEAVES as u16).filter(move |leaf| inner >> (leaf / 64) & 1 == 1)
}

#[derive(Debug)]
pub(super) struct MerkleTree {
    /// The shard's first position, and its number of positions.
    start: u64,
    span: u64,
    leaves: Box<[u64]>,
    inner: [u64; MERKLE_FANOUT],
}

impl MerkleTree {
    /// Returns the tree of an empty shard with the inclusive hash range from `first` to `last`.
    pub fn new((first, last): (Position, Position)) -> MerkleTree {
        let start = u64::from(first.0);
        let span = u64::from(last.0.saturating_sub(first.0)) + 1;
        MerkleTree { start, span, leaves: vec![0; MERKLE_LEAVES].into(), inner: [0; MERKLE_FANOUT] }
    }

    /// Returns the leaf of a key in the tree, or `None` if the key is outside the shard.
    pub fn leaf_of(&self, key: &[u8]) -> Option<u16> {
        self.offset_of(key).map(|offset| (offset * MERKLE_LEAVES as u64 / self.span) as u16)
    }

    /// Returns the distance of a key from the start of the hash range, or `None` if it lies outside.
    #[inline]
    pub fn offset_of(&self, key: &[u8]) -> Option<u64> {
        let position = u64::from(u32::from_be_bytes(*key.first_chunk()?));
        position.checked_sub(self.start).filter(|&offset| offset < self.span)
    }

    /// Returns a key that sorts before all keys of `leaf` and after all earlier ones, or `None` at the end of the ring.
    fn first_key(&self, leaf: u16) -> Option<Bytes> {
        let position = self.start + (u64::from(leaf) * self.span).div_ceil(MERKLE_LEAVES as u64);
        u32::try_from(position).ok().map(|position| Bytes::copy_from_slice(&position.to_be_bytes()))
    }

    /// Returns the key ranges of the ascending `leaves`, from the key `from` on. Adjacent leaves share a range.
    pub fn key_ranges(&self, leaves: &[u16], from: &Bytes) -> Vec<(Bytes, Option<Bytes>)> {
        let range = |run: &[u16]| {
            let start = self.first_key(run[0])?.max(from.clone());
            let end = self.first_key(run[run.len() - 1] + 1);
            end.as_ref().is_none_or(|end| start < *end).then_some((start, end))
        };
        leaves.chunk_by(|a, b| a + 1 == *b).filter_map(range).collect()
    }

    /// Adds the hash of an object to `leaf`, or removes it.
    pub fn toggle(&mut self, leaf: u16, hash: u64) {
        self.leaves[usize::from(leaf)] ^= hash;
        self.inner[usize::from(leaf) / MERKLE_FANOUT] ^= hash;
    }

    /// Starts to load the hashes that a change to `key` updates.
    pub fn prefetch(&self, key: &[u8]) {
        if let Some(leaf) = self.leaf_of(key).map(usize::from) {
            [self.leaves.get(leaf), self.inner.get(leaf / MERKLE_FANOUT)]
                .into_iter()
                .for_each(ringkv_wire::prefetch::prefetch);
        }
    }

    pub fn leaf(&self, leaf: u16) -> u64 {
        self.leaves[usize::from(leaf)]
    }

    pub fn inner(&self) -> &[u64] {
        &self.inner
    }

    pub fn root(&self) -> u64 {
        self.inner.iter().fold(0, |root, hash| root ^ hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_ranges_hold_exactly_the_keys_of_their_leaves() {
        for (first, last) in [(0, u32::MAX), (3 << 30, u32::MAX), (1000, 1255), (7, 1_000_006)] {
            let tree = MerkleTree::new((Position(first), Position(last)));
            for position in (first..=last).step_by((last - first) as usize / 9973 + 1).chain([last]) {
                let key = [&position.to_be_bytes()[..], b"key"].concat();
                let leaf = tree.leaf_of(&key).unwrap();
                let holds = |leaf: u16| {
                    let ranges = tree.key_ranges(&[leaf], &Bytes::new());
                    ranges.iter().any(|(start, end)| *start <= key && end.as_ref().is_none_or(|end| key < *end))
                };
                assert!(holds(leaf) && !holds((leaf + 1) % 4096) && !holds((leaf + 4095) % 4096), "{position}");
            }
            assert_eq!(first.checked_sub(1).and_then(|before| tree.leaf_of(&before.to_be_bytes())), None);
        }
    }
}
