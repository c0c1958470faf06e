//! Copies of small results, which would otherwise keep a receive buffer of 64 KiB or more alive.

use bytes::{Bytes, BytesMut};
use ringkv_wire::prefetch::prefetch_ahead;

const BLOCK_BYTES: usize = 4 << 10;

/// A bump allocator whose copies share blocks of 4 KiB. A full block is reused if all its copies were dropped.
#[derive(Debug, Default)]
pub struct Arena(BytesMut);

impl Arena {
    /// The size of the largest result that belongs in an arena.
    pub const COPY_BYTES_MAX: usize = 512;

    /// Returns a copy of `bytes`.
    #[inline]
    pub fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if !self.0.try_reclaim(bytes.len()) {
            self.0 = BytesMut::with_capacity(BLOCK_BYTES);
        }
        self.0.extend_from_slice(bytes);
        prefetch_ahead(Some(&self.0[..]));
        self.0.split().freeze()
    }
}
