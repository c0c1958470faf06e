//! Versions, which identify writes (PROTOCOL.md §4).
//!
//! A version combines the index of a log entry with the position of an operation in it. Every operation of a shard
//! therefore has its own version, and the versions of a key only rise, also across a delete.

use crate::limits::OPERATIONS_MAX;

/// Number of low bits that hold the position.
pub const POSITION_BITS: u32 = 10;
const _: () = assert!(1 << POSITION_BITS == OPERATIONS_MAX);

/// The highest [first index](crate::ring::topology::ClusterMap::first_index). A log has as many indexes left after it.
pub const FIRST_INDEX_MAX: u64 = 1 << 52;

/// Returns the version of the operation at `position` (0 to 1,023) in the entry at `index` (at most 2^53).
#[inline]
pub const fn new(index: u64, position: usize) -> u64 {
    debug_assert!(position < OPERATIONS_MAX, "the position would take a version of the next entry");
    index << POSITION_BITS | position as u64
}

/// Returns the index of the log entry that contains the write with this `version`.
#[inline]
pub const fn index_of(version: u64) -> u64 {
    version >> POSITION_BITS
}
