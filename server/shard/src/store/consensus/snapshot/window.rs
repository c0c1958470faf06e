//! The sliding window of a snapshot's receiver: which chunks to request next, and which ones can be written.
//!
//! Chunks may arrive in any order, because the sender reads them concurrently. They leave the window in order.

use bytes::Bytes;
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody};
use std::collections::VecDeque;

/// Maximum number of chunks that are requested and not yet being written.
pub(super) const WINDOW_CHUNKS: usize = 8;

/// A requested range of a table.
pub(super) struct Chunk {
    pub(super) table: OfferedTable,
    pub(super) offset: u64,
    bytes: u32,
    /// Empty until the chunk has arrived.
    pub(super) data: Bytes,
}

impl Chunk {
    fn fetch(&self) -> SnapshotBody {
        SnapshotBody::Fetch { table: self.table.id, offset: self.offset, bytes: self.bytes }
    }

    pub(super) fn ends_table(&self) -> bool {
        self.offset + u64::from(self.bytes) == self.table.bytes
    }
}

#[derive(Default)]
pub(super) struct Window {
    chunks: VecDeque<Chunk>,
    /// Position of the next request: an index into the offered tables, and an offset in that table.
    table: usize,
    offset: u64,
}

impl Window {
    /// Returns the size of the next request, or `None` if the window is full or all tables are requested.
    ///
    /// `stored_bytes` returns the length of the prefix of a table that the receiver already has.
    pub(super) fn next_bytes(
        &mut self,
        tables: &[OfferedTable],
        stored_bytes: impl Fn(&OfferedTable) -> u64,
        chunk_bytes: u64,
    ) -> Option<u32> {
        while self.chunks.len() < WINDOW_CHUNKS {
            let table = tables.get(self.table)?;
            if self.offset == 0 {
                self.offset = stored_bytes(table);
            }
            if self.offset < table.bytes {
                return Some((table.bytes - self.offset).min(chunk_bytes) as u32);
            }
            self.table += 1;
            self.offset = 0;
        }
        None
    }

    /// Adds the request whose size [`Window::next_bytes`] has just returned, and returns its message.
    pub(super) fn request(&mut self, tables: &[OfferedTable], bytes: u32) -> SnapshotBody {
        let chunk = Chunk { table: tables[self.table], offset: self.offset, bytes, data: Bytes::new() };
        self.offset += u64::from(bytes);
        let fetch = chunk.fetch();
        self.chunks.push_back(chunk);
        fetch
    }

    /// Stores a chunk. Returns `false` if it is a duplicate or was not requested.
    pub(super) fn on_chunk(&mut self, table: [u8; 16], offset: u64, data: Bytes) -> bool {
        let fits = |chunk: &&mut Chunk| {
            (chunk.table.id, chunk.offset, chunk.bytes as usize) == (table, offset, data.len()) && chunk.data.is_empty()
        };
        self.chunks.iter_mut().find(fits).map(|chunk| chunk.data = data).is_some()
    }

    /// Removes the chunks that have arrived and follow no missing chunk.
    pub(super) fn take_ready(&mut self) -> Vec<Chunk> {
        let ready = self.chunks.iter().take_while(|chunk| !chunk.data.is_empty()).count();
        self.chunks.drain(..ready).collect()
    }

    /// Returns the requests that have no reply yet.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = SnapshotBody> {
        self.chunks.iter().filter(|chunk| chunk.data.is_empty()).map(Chunk::fetch)
    }

    /// Whether all tables were requested and all their chunks have left the window.
    pub(super) fn is_drained(&self, tables: &[OfferedTable]) -> bool {
        self.chunks.is_empty() && self.table >= tables.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_skips_stored_bytes_and_releases_chunks_in_order() {
        let tables = [1, 2, 3].map(|id| OfferedTable { id: [id; 16], bytes: 65 });
        let stored_bytes = |table: &OfferedTable| [40, 65, 0][usize::from(table.id[0] - 1)];
        let mut window = Window::default();
        while let Some(bytes) = window.next_bytes(&tables, stored_bytes, 10) {
            window.request(&tables, bytes);
        }
        let requested: Vec<_> = window.chunks.iter().map(|c| (c.table.id[0], c.offset, c.bytes)).collect();
        assert_eq!(requested[..4], [(1, 40, 10), (1, 50, 10), (1, 60, 5), (3, 0, 10)]);
        assert_eq!(requested.len(), WINDOW_CHUNKS);

        let mut arrive = |offset, bytes| window.on_chunk([1; 16], offset, vec![7; bytes].into());
        assert_eq!([arrive(50, 10), arrive(50, 10), arrive(40, 9), arrive(0, 10)], [true, false, false, false]);
        assert_eq!((window.take_ready().len(), window.unanswered().count()), (0, 7));
        assert!(window.on_chunk([1; 16], 40, vec![7; 10].into()));
        assert_eq!(window.take_ready().iter().map(|chunk| chunk.offset).collect::<Vec<_>>(), [40, 50]);
        assert_eq!(window.next_bytes(&tables, stored_bytes, 10), Some(10));
    }
}
