//! SSTables: the sorted, immutable files that hold a tree's data (`FORMAT.md` §2).
//!
//! An SSTable, or *table* for short, holds one version of each of its keys. Its layout is:
//!
//! ```text
//! blocks | index | filter | properties | zero padding | footer
//! ```
//!
//! - [`block`], [`index`], [`filter`], [`properties`] and [`footer`] each encode and decode one part of the file.
//! - [`builder`] assembles a table in memory, and [`writer`] streams it to disk.
//! - [`reader`] opens a table and serves point lookups, and [`iter`] scans it.
//! - [`verify`] checks a whole table, or scrubs it incrementally.
//! - [`context`] holds the state that all tables of a store share.

pub mod block;
pub mod builder;
pub mod context;
pub mod filter;
pub mod footer;
pub mod index;
pub mod iter;
pub mod properties;
pub mod reader;
pub mod verify;
pub mod writer;

use ringkv_wire::hex;
use std::fmt;

/// A random 128-bit ID that identifies a table for its whole lifetime and seeds its checksums.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableId(pub [u8; 16]);

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TableId {
    /// Converts a key hash into the hash that this table's filter stores.
    ///
    /// Mixing in the table ID prevents a client from choosing keys that crowd one position of the filter.
    pub fn filter_hash(&self, key_hash: u64) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        key_hash ^ u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }
    /// Returns the initial CRC-32C state for the bytes at `offset` of this table.
    ///
    /// The seed covers the table ID and the offset, so bytes read from the wrong file or position fail their checksum.
    pub fn seed(&self, offset: u64) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.0), &offset.to_le_bytes())
    }
    /// Returns the CRC-32C of `bytes`, which start at file offset `offset`.
    pub fn checksum(&self, offset: u64, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.seed(offset), bytes)
    }
}
