//! The record of one *group* of blocks in a grouped index (`FORMAT.md` §2.2).
//!
//! Only a group's first block has a prefix and an entry. The record holds all other facts, in about 9 bytes per block:
//!
//! ```text
//! ends | further separators, each without the bytes that it shares with the previous one | heads
//! ```
//!
//! A *head* is the key and the metadata of a large value. It lets a scan pass the value without reading its block.

use crate::disk::ALIGN;
use crate::key::{TreeKey, common_prefix_len};
use crate::util::varint;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::KEY_BYTES_MAX;
use ringkv_wire::prefetch::prefetch;
use std::cmp::Ordering;
use std::ops::Range;
use zerocopy::FromBytes;
use zerocopy::little_endian::U32;

/// The number of blocks in each group but the last.
pub(super) const GROUP_BLOCKS: usize = 32;
/// Flag in a block's end: the block starts at the next page boundary, and not right after the previous one.
const IS_PADDED: u32 = 1 << 31;
/// Flag in a block's end: the block has a head.
const HAS_HEAD: u32 = 1 << 30;
/// The bits that hold the end itself, relative to the start of the group.
const END_BITS: u32 = HAS_HEAD - 1;

/// A key or separator without the prefix that all keys of its table share.
pub type OwnedKey = (KeyspaceId, Vec<u8>);

/// The only entry of a block, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// The entry's key.
    pub key: OwnedKey,
    /// The version of the write.
    pub version: u64,
    /// The log time at which the value expires.
    pub expiry_ms: u64,
    /// The length of the value.
    pub value_bytes: u64,
}

/// One block of a group, as the input of [`encode`].
pub(super) struct Member<'b> {
    pub separator: TreeKey<'b>,
    /// The block's place in the file.
    pub range: Range<u64>,
    pub head: Option<&'b Head>,
}

/// Appends the record of `members` to `out`. The key of a head still has the first `skip` bytes.
///
/// # Panics
/// If a block starts neither at the end of the previous one, nor at the page boundary after it.
pub(super) fn encode(members: &[Member<'_>], skip: usize, out: &mut Vec<u8>) {
    let offset = members[0].range.start;
    let mut end = offset;
    for Member { range, head, .. } in members {
        let is_padded = range.start != end;
        assert!(!is_padded || range.start == end.next_multiple_of(ALIGN as u64), "only padding lies between blocks");
        end = range.end;
        let flags = if is_padded { IS_PADDED } else { 0 } | if head.is_some() { HAS_HEAD } else { 0 };
        let relative = u32::try_from(end - offset).expect("32 blocks of at most 17 MiB fit in 30 bits");
        out.extend_from_slice(&(relative | flags).to_le_bytes());
    }
    for [previous, member] in members.array_windows() {
        let (keyspace, key) = member.separator;
        let shared = if keyspace == previous.separator.0 {
            let shared = common_prefix_len(previous.separator.1, key);
            varint::encode(2 * shared as u64, out);
            shared
        } else {
            varint::encode(2 * u64::from(keyspace.0) + 1, out);
            0
        };
        encode_bytes(&key[shared..], out);
    }
    for (member, head) in members.iter().filter_map(|member| Some((member, member.head?))) {
        encode_bytes(&head.key.1[skip + member.separator.1.len()..], out);
        // The usual expiry is the largest number, which thus takes one byte.
        for number in [head.version, head.expiry_ms.wrapping_add(1), head.value_bytes] {
            varint::encode(number, out);
        }
    }
}

fn encode_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    varint::encode(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

#[inline]
fn decode_bytes<'m>(input: &mut &'m [u8]) -> Option<&'m [u8]> {
    let length = usize::try_from(varint::decode(input)?).ok()?;
    input.split_off(..length)
}

/// The difference between a separator and the previous one.
struct Step<'m> {
    /// The separator's keyspace, if it is another one.
    keyspace: Option<KeyspaceId>,
    /// The number of leading bytes that stay, and the bytes that follow them.
    shared: usize,
    suffix: &'m [u8],
}

impl<'m> Step<'m> {
    #[inline]
    fn decode(input: &mut &'m [u8]) -> Option<Step<'m>> {
        let word = varint::decode(input)?;
        let number = u32::try_from(word / 2).ok()?;
        let (keyspace, shared) = if word % 2 == 1 { (Some(KeyspaceId(number)), 0) } else { (None, number as usize) };
        Some(Step { keyspace, shared, suffix: decode_bytes(input)? })
    }

    /// Returns whether the step leads from `previous` to a greater separator, and keeps all bytes that both share.
    fn ascends_from(&self, previous: &OwnedKey) -> bool {
        match self.keyspace {
            Some(keyspace) => keyspace > previous.0,
            None => self.shared <= previous.1.len() && self.suffix.first() > previous.1.get(self.shared),
        }
    }

    fn apply(&self, separator: &mut OwnedKey) {
        separator.0 = self.keyspace.unwrap_or(separator.0);
        separator.1.truncate(self.shared);
        separator.1.extend_from_slice(self.suffix);
    }
}

/// A zero-copy view of a record. Positions count from the group's first block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group<'m> {
    /// The file offset and the separator of the first block.
    offset: u64,
    first: TreeKey<'m>,
    ends: &'m [U32],
    /// The further separators and the heads.
    tail: &'m [u8],
}

impl<'m> Group<'m> {
    /// Returns `None` if `record` is too short for `blocks` blocks.
    #[inline]
    pub fn new(offset: u64, first: TreeKey<'m>, blocks: usize, record: &'m [u8]) -> Option<Group<'m>> {
        let (ends, tail) = <[U32]>::ref_from_prefix_with_elems(record, blocks).ok()?;
        Some(Group { offset, first, ends, tail })
    }

    /// Returns the file range of the block at `position`.
    #[inline]
    pub fn range(&self, position: usize) -> Option<Range<u64>> {
        let end_of = |word: &U32| self.offset.checked_add(u64::from(word.get() & END_BITS));
        let word = self.ends.get(position)?;
        let previous_end = self.ends[..position].last().map_or(Some(self.offset), end_of)?;
        let alignment = if word.get() & IS_PADDED == 0 { 1 } else { ALIGN as u64 };
        Some(previous_end.checked_next_multiple_of(alignment)?..end_of(word)?)
    }

    /// Returns the position of the last block whose separator is not greater than `key`. The first one must not be.
    #[inline]
    pub fn find(&self, key: TreeKey<'_>) -> Option<usize> {
        let mut tail = self.tail;
        // The ends are needed next. A usual tail has 3 cache lines.
        [self.ends.first(), self.ends.last()].into_iter().for_each(prefetch);
        [64, 128].into_iter().for_each(|at| prefetch(tail.get(at)));
        let mut keyspace = self.first.0;
        // The number of bytes in which the latest separator, which is not greater, agrees with the key.
        let mut matched = common_prefix_len(self.first.1, key.1);
        let last = self.ends.len().checked_sub(1)?;
        for position in 0..last {
            let step = Step::decode(&mut tail)?;
            if let Some(next) = step.keyspace {
                keyspace = next;
                matched = 0;
            }
            match keyspace.cmp(&key.0).then(matched.cmp(&step.shared)) {
                Ordering::Less => {}
                Ordering::Greater => return Some(position),
                Ordering::Equal => {
                    let common = common_prefix_len(step.suffix, &key.1[matched..]);
                    matched += common;
                    if step.suffix.get(common) > key.1.get(matched) {
                        return Some(position);
                    }
                }
            }
        }
        Some(last)
    }

    /// Returns the separator of the block at `position`, and the bytes of the record that follow it.
    pub fn separator(&self, position: usize) -> Option<(OwnedKey, &'m [u8])> {
        self.ends.get(position)?;
        let mut separator = (self.first.0, self.first.1.to_vec());
        let mut tail = self.tail;
        for _ in 0..position {
            Step::decode(&mut tail)?.apply(&mut separator);
        }
        Some((separator, tail))
    }

    /// Returns the head of the block at `position`, if it has one.
    pub fn head(&self, position: usize) -> Option<Head> {
        let has_head = |word: &&U32| word.get() & HAS_HEAD != 0;
        self.ends.get(position).filter(has_head)?;
        let (mut key, mut tail) = self.separator(position)?;
        for _ in position + 1..self.ends.len() {
            Step::decode(&mut tail)?;
        }
        for _ in self.ends[..position].iter().filter(has_head) {
            decode_head(&mut tail)?;
        }
        let (suffix, [version, expiry, value_bytes]) = decode_head(&mut tail)?;
        key.1.extend_from_slice(suffix);
        Some(Head { key, version, expiry_ms: expiry.wrapping_sub(1), value_bytes })
    }

    /// Returns the last separator if the record is well-formed: its blocks are not empty, its separators ascend, and
    /// its heads fill the rest. No key may be too long with the `skip` bytes that the index omits.
    pub fn verify(&self, skip: usize) -> Option<OwnedKey> {
        let mut separator = (self.first.0, self.first.1.to_vec());
        let mut tail = self.tail;
        let mut head_prefixes = Vec::new();
        for (position, word) in self.ends.iter().enumerate() {
            self.range(position).filter(|range| !range.is_empty())?;
            if position > 0 {
                Step::decode(&mut tail).filter(|step| step.ascends_from(&separator))?.apply(&mut separator);
            }
            head_prefixes.extend((word.get() & HAS_HEAD != 0).then_some(skip + separator.1.len()));
        }
        for prefix_bytes in head_prefixes {
            decode_head(&mut tail).filter(|(suffix, _)| prefix_bytes + suffix.len() <= KEY_BYTES_MAX)?;
        }
        tail.is_empty().then_some(separator)
    }
}

/// Returns the bytes of a head's key that follow its separator, and its three numbers.
fn decode_head<'m>(input: &mut &'m [u8]) -> Option<(&'m [u8], [u64; 3])> {
    Some((decode_bytes(input)?, [varint::decode(input)?, varint::decode(input)?, varint::decode(input)?]))
}
