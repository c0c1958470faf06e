//! Scrubbing: incremental background verification that finds corruption before a read runs into it.

use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::sst::footer::Section;
use crate::sst::iter::TableIter;
use crate::sst::reader::Table;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::YieldBudget;
use std::sync::Arc;

/// Maximum number of bytes compared at once in the area after the data blocks.
const CHUNK_BYTES: u64 = 128 << 10;

/// Verifies about `bytes` bytes of the file from `offset`, which is 0 or the result of the previous call.
///
/// Blocks and unpinned sections are verified by checksum. All other bytes after the blocks are compared with the
/// verified copy in memory. Returns the offset at which to continue, or `None` at the end of the file.
///
/// # Errors
/// Fails if the file was deleted, or a part cannot be read or verified in 2 attempts. The table records corruption.
pub async fn scrub_table<D: Disk>(table: &Arc<Table<D>>, offset: u64, bytes: u64) -> Result<Option<u64>, StorageError> {
    Activity::Scrub.enter();
    if offset == 0 {
        table.check_path().inspect_err(|error| table.record_corruption(error))?;
    }
    let mut at = offset;
    let until = offset.saturating_add(bytes);
    let blocks_end = table.footer().blocks_bytes;
    let table = &if offset < blocks_end { Arc::new(table.with_index().await?) } else { table.clone() };
    let first = table.index().map_or(0, |index| index.first_block_after(offset));
    let mut iter = TableIter::starting_at(table.clone(), first);
    let mut budget = YieldBudget::default();
    while at < until.min(blocks_end) {
        let Some((handle, _)) = iter.next_block().await? else { break };
        at = handle.end();
        budget.consume(handle.bytes as usize).await;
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
            // Skip a section that is already known to be corrupt.
            at = corrupt.range.end;
            continue;
        }
        if let Some(section) = section.filter(|section| table.pinned_section(section).is_none()) {
            // An unpinned section has no copy to compare with, so verify its checksum in one read.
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

/// Compares the bytes on disk with their verified contents, for a range that contains no data blocks.
async fn check_chunk<D: Disk>(table: &Table<D>, at: u64, bytes: usize) -> Result<(), StorageError> {
    let got = table.read_raw(at, bytes).await?;
    let expected = table.read_verified(at, bytes).await?;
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
