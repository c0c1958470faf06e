//! The shards that a scan does not read at the moment. They keep the cost of a step independent of the pool's size.

use super::cursor::{Cursor, Rank};
use crate::scope::RingScope;
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::topology::ShardList;
use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// An ordered scan merges this many cursors at a time.
pub(super) const MERGED_MAX: usize = 256;

/// The shards that a scan has not begun, in ring order.
#[derive(Debug)]
pub(super) enum Unread {
    /// The shards of a map that follow `previous`.
    Listed {
        shards: ShardList,
        previous: Option<ShardId>,
    },
    Given(std::vec::IntoIter<ShardId>),
}

impl Unread {
    pub fn pop(&mut self, ring: &RingScope) -> Option<ShardId> {
        match self {
            Unread::Listed { shards, previous } => {
                *previous = Some(ring.next_shard(shards, *previous)?);
                *previous
            }
            Unread::Given(shards) => shards.next(),
        }
    }
}

/// The cursors of an ordered scan whose keys come later than those that it merges now.
#[derive(Debug, Default)]
pub(super) struct Parked {
    heap: BinaryHeap<Earliest>,
    /// The bytes of the rows that they have read ahead.
    pub bytes: usize,
}

impl Parked {
    pub fn count(&self) -> usize {
        self.heap.len()
    }

    /// Returns the earliest place at which a parked cursor may have a key.
    pub fn first_rank(&self) -> Option<Rank<'_>> {
        self.heap.peek()?.rank()
    }

    /// Parks `cursors`, and replaces them by the [`MERGED_MAX`] earliest of all, in ring order.
    pub fn exchange(&mut self, cursors: &mut Vec<Cursor>, ring: &RingScope, reverse: bool) {
        let bytes = |cursors: &[Cursor]| cursors.iter().map(|cursor| cursor.bytes).sum::<usize>();
        self.bytes += bytes(cursors);
        for cursor in cursors.drain(..).filter(|cursor| cursor.head().is_some()) {
            self.heap.push(Earliest { cursor, reverse });
        }
        cursors.extend(std::iter::from_fn(|| self.heap.pop()).take(MERGED_MAX).map(|it| it.cursor));
        self.bytes -= bytes(cursors);
        cursors.sort_by_cached_key(|cursor| ring.start(cursor.shard));
    }
}

/// A cursor that is the greater, the earlier its head is.
#[derive(Debug)]
struct Earliest {
    cursor: Cursor,
    reverse: bool,
}

impl Earliest {
    fn rank(&self) -> Option<Rank<'_>> {
        self.cursor.rank(self.reverse)
    }
}

impl Ord for Earliest {
    fn cmp(&self, other: &Earliest) -> Ordering {
        other.rank().cmp(&self.rank())
    }
}

impl PartialOrd for Earliest {
    fn partial_cmp(&self, other: &Earliest) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Earliest {
    fn eq(&self, other: &Earliest) -> bool {
        self.rank() == other.rank()
    }
}

impl Eq for Earliest {}
