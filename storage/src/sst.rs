//! Tables: sorted, immutable files of one tree (FORMAT.md §2).

pub mod block;
pub mod builder;
pub mod context;
pub mod filter;
pub mod footer;
mod format_v1;
pub mod index;
pub mod iter;
pub mod properties;
pub mod reader;
pub mod verify;
pub mod writer;

use std::fmt;

/// 128 random bits that name a table for its lifetime and seed its checksums.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableId(pub [u8; 16]);

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

impl fmt::Debug for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TableId {
    /// What the table's filter knows a key by. The id is in it, so that nobody can choose keys that share a place in the
    /// filter.
    pub fn filter_hash(&self, key_hash: u64) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        key_hash ^ u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }
    /// Where the checksum of bytes at `offset` of this table starts.
    pub fn seed(&self, offset: u64) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.0), &offset.to_le_bytes())
    }
    /// The checksum of `bytes`, which begin at `offset`.
    pub fn checksum(&self, offset: u64, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.seed(offset), bytes)
    }
}
