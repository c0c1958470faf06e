//! Rebuilds a corrupt index from the table's data blocks.
//!
//! Each block ends with its own checksum, so a scan for a matching checksum finds the block's end. The rebuilt index is
//! accepted only if it matches the index checksum in the footer.

use crate::disk::{ALIGN, Disk};
use crate::error::StorageError;
use crate::key::Record;
use crate::sst::block::{STORED_BYTES_MAX, find_block_len};
use crate::sst::index::{BlockHandle, IndexBuilder};
use crate::sst::reader::Table;
use crate::throttle::yield_budget::YieldBudget;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;

/// Size of one read in bytes, unless a block needs more.
const CHUNK_BYTES: usize = 1 << 20;
/// Initial size in bytes of the window that is searched for a block's end. Most blocks are shorter.
const SEARCH_WINDOW_BYTES: usize = 64 << 10;

/// Rebuilds the index section of `table`.
///
/// Returns `None` if a block is corrupt too, or if the result does not match the checksum in the footer.
pub(crate) async fn index<D: Disk>(table: &Table<D>) -> Result<Option<Vec<u8>>, StorageError> {
    let footer = table.footer();
    let mut index = IndexBuilder::default();
    let mut yielder = YieldBudget::default();
    let mut blocks = BlockFinder { table, offset: 0, buffered: Bytes::new() };
    let mut before: Option<(KeyspaceId, Bytes)> = None;
    while blocks.offset < footer.blocks_bytes {
        let Some((offset, bytes)) = blocks.next(&mut yielder).await? else { return Ok(None) };
        let handle = BlockHandle { number: index.blocks(), offset, bytes: bytes.len() as u32 };
        let Ok(block) = table.verify_block(bytes, handle) else { return Ok(None) };
        let key = |at| block.view()?.key(&block.entry(at)?);
        let (Some(first), Some(last)) = (key(0), key(block.count() - 1)) else { return Ok(None) };
        let before = before.replace(last);
        let before = before.as_ref().map(|(keyspace, key)| (*keyspace, &key[..]));
        index.add(before, (first.0, &first.1), offset, handle.bytes as usize);
        if let Some(Record { version, expiry_ms, value: Some(value) }) = block.sole_record() {
            index.add_sole_value((first.0, &first.1), version, expiry_ms, value.len());
        }
    }
    let mut section = Vec::new();
    index.finish(footer.index_layout(), footer.shared_prefix_bytes, &mut section);
    let is_as_written = footer.id.checksum(footer.index.range.start, &section) == footer.index.crc;
    Ok(is_as_written.then_some(section))
}

/// Iterates over the blocks of a table without using its index.
struct BlockFinder<'t, D: Disk> {
    table: &'t Table<D>,
    /// File offset just past the previous block. `buffered` starts at this offset.
    offset: u64,
    buffered: Bytes,
}

impl<D: Disk> BlockFinder<'_, D> {
    /// Returns the offset and stored bytes of the next block, or `None` if no valid block follows.
    async fn next(&mut self, yielder: &mut YieldBudget) -> Result<Option<(u64, Bytes)>, StorageError> {
        let left = usize::try_from(self.table.footer().blocks_bytes - self.offset).unwrap_or(usize::MAX);
        let padding = (self.offset.next_multiple_of(ALIGN as u64) - self.offset) as usize;
        let max_bytes = left.min(padding + STORED_BYTES_MAX);
        let mut window_bytes = SEARCH_WINDOW_BYTES.min(max_bytes);
        loop {
            if self.buffered.len() < window_bytes {
                self.buffered = self.table.read_raw(self.offset, window_bytes.max(CHUNK_BYTES).min(left)).await?;
            }
            yielder.consume(window_bytes).await;
            let window = &self.buffered[..window_bytes];
            // The block starts either after zero padding, at a page boundary, or immediately. Try the padded position
            // first, because it is more likely when the zeros are present.
            let is_padded =
                padding > 0 && window.get(..padding).is_some_and(|between| between.iter().all(|byte| *byte == 0));
            for start in is_padded.then_some(padding).into_iter().chain([0]) {
                let offset = self.offset + start as u64;
                if let Some(bytes) = find_block_len(&window[start..], &self.table.table_ref().id, offset) {
                    let block = self.buffered.slice(start..start + bytes);
                    self.offset = offset + bytes as u64;
                    self.buffered = self.buffered.slice(start + bytes..);
                    return Ok(Some((offset, block)));
                }
            }
            if window_bytes == max_bytes {
                return Ok(None);
            }
            window_bytes = (window_bytes * 16).min(max_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{FaultDisk, block_on};
    use crate::sst::block::compression::Compression;
    use crate::sst::iter::tests::{Entries, entries, grouped_table_on, table, table_on};
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(96))]
        #[test]
        fn rebuilt_index_equals_the_original(
            entries in entries(), codec in prop::sample::select(vec![Compression::None, Compression::Lz4, Compression::Zstd]),
        ) {
            let table = table(&entries, codec);
            let written = block_on(table.section_bytes(&table.footer().index)).unwrap();
            let rebuilt = block_on(index(&table)).unwrap();
            prop_assert_eq!(rebuilt.as_deref(), Some(&written[..]));
        }
    }

    #[test]
    fn grouped_index_is_rebuilt_with_its_heads() {
        let value = |n: u32| vec![n as u8; [20_000, 40, 700, 2 << 20][n as usize % if n < 8 { 4 } else { 3 }]];
        let entries: Entries =
            (0..200u32).map(|n| ((KeyspaceId(n / 90), n.to_be_bytes().to_vec()), (1, Some(value(n))))).collect();
        let table = grouped_table_on(&FaultDisk::new(1), &entries);
        assert_eq!((0..200).filter_map(|number| table.head(number)).count(), 68);
        block_on(crate::sst::verify::verify_table(&table)).unwrap();
        let written = block_on(table.section_bytes(&table.footer().index)).unwrap();
        assert_eq!(block_on(index(&table)).unwrap().as_deref(), Some(&written[..]));
    }

    /// The first values exceed the read size and consist of zeros, which resemble trailers. Many small values follow.
    #[test]
    fn rebuild_handles_large_blocks_and_fails_on_corrupt_ones() {
        let value = |n: u32| vec![0; if n < 3 { 3 << 20 } else { 300 }];
        let entries: Entries =
            (0..5_000u32).map(|n| ((KeyspaceId(1), n.to_be_bytes().to_vec()), (1, Some(value(n))))).collect();
        let disk = FaultDisk::new(1);
        let table = table_on(&disk, &entries, Compression::None);
        let written = block_on(table.section_bytes(&table.footer().index)).unwrap();
        assert_eq!(block_on(index(&table)).unwrap().as_deref(), Some(&written[..]));
        for offset in [5, (3 << 20) + 100, table.footer().blocks_bytes - 30] {
            assert!(disk.flip_bit("t", offset, 3));
            assert_eq!(block_on(index(&table)).unwrap(), None, "bit flipped at offset {offset}");
            assert!(disk.flip_bit("t", offset, 3));
        }
    }
}
