//! Limits that the manifest, the compaction picker and the tree share.

/// Number of the last level, which holds the oldest data. The levels above it come into use as the tree grows.
pub const LAST_LEVEL: u8 = 6;

/// Maximum size in bytes of a table file accepted from a peer (16 TiB).
pub const TABLE_BYTES_MAX: u64 = 1 << 44;
