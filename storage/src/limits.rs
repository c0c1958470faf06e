//! Limits that the manifest, the compaction picker and the tree share.

/// The last level, where nothing is older. The levels above it come into use as the tree grows.
pub const LAST_LEVEL: u8 = 6;

/// Largest table file taken from a peer, bytes.
pub const TABLE_BYTES_MAX: u64 = 1 << 44;
