//! Looking for rot before a reader meets it.

use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::sst::footer::Section;
use crate::sst::iter::TableIter;
use crate::sst::reader::Table;
use std::sync::Arc;

/// Bytes behind the blocks that are compared at once.
const CHUNK_BYTES: u64 = 128 << 10;

/// Reads about `bytes` bytes of the file from `offset`, which an earlier call gave or is 0, and checks them: blocks by their
/// checksums, all that is behind them against what was verified at opening. Answers where to go on, none at the end; damage is
/// remembered by the table.
pub async fn scrub_table<D: Disk>(table: &Arc<Table<D>>, offset: u64, bytes: u64) -> Result<Option<u64>, StorageError> {
    let (mut at, until) = (offset, offset.saturating_add(bytes));
    let blocks_end = table.footer().blocks_bytes;
    let table = &if offset < blocks_end { Arc::new(table.with_index().await?) } else { table.clone() };
    let first = table.index().map_or(0, |index| index.first_block_after(offset));
    let mut iter = TableIter::starting_at(table.clone(), first);
    while at < until.min(blocks_end) {
        let Some((handle, _)) = iter.next_block().await? else { break };
        at = handle.end();
    }
    while at < until {
        let left = table.table_ref().bytes.saturating_sub(at);
        if left == 0 {
            return Ok(None);
        }
        let section = table.section_at(at);
        let is_known_corrupt = |section: &&Section| match table.footer() {
            footer if **section == footer.filter => !table.has_filter(),
            footer => **section == footer.index && table.recovered_index().is_some(),
        };
        if let Some(corrupt) = section.filter(is_known_corrupt) {
            // What is known of it is enough.
            at = corrupt.range.end;
            continue;
        }
        if let Some(section) = section.filter(|section| table.pinned_section(section).is_none()) {
            // To be compared with it would be read as a whole for each piece: that is the check.
            table.section_bytes(section).await?;
            at = section.range.end;
            continue;
        }
        let chunk = left.min(CHUNK_BYTES).min(section.map_or(u64::MAX, |section| section.range.end - at));
        if check_chunk(table, at, chunk as usize).await.is_err() {
            check_chunk(table, at, chunk as usize)
                .await
                .inspect_err(|error| table.record_corruption_in(section, error))?;
        }
        at += chunk;
    }
    Ok(Some(at))
}

/// Compares a piece without blocks with what it must be.
async fn check_chunk<D: Disk>(table: &Table<D>, at: u64, bytes: usize) -> Result<(), StorageError> {
    let (got, expected) = (table.read_raw(at, bytes).await?, table.read_verified(at, bytes).await?);
    match got.iter().zip(&expected).position(|(a, b)| a != b) {
        None => Ok(()),
        Some(n) => Err(corruption(
            table.path(),
            at + n as u64,
            format!("byte {:#04x}", expected[n]),
            format!("{:#04x}", got[n]),
        )),
    }
}
