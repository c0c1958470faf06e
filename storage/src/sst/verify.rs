//! Full verification of an SSTable, for files received from elsewhere. [`scrub`] checks a live table incrementally.

pub mod scrub;

use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::key::{Record, decode_key};
use crate::sst::block::Block;
use crate::sst::index::Head;
use crate::sst::iter::TableIter;
use crate::sst::properties::Properties;
use crate::sst::reader::Table;
use crate::sst::reader::pinned::Pinning;
use crate::throttle::yield_budget::YieldBudget;
use ringkv_wire::ring::hash::key_hash;
use std::sync::Arc;

/// Reads a whole table and checks its consistency.
///
/// The check covers every block's checksum, the order of all keys, and the properties. It also confirms that the
/// filter, index and tags lead to every key.
///
/// # Errors
/// [`StorageError::Corruption`] if a check fails or the table is degraded, and [`StorageError::Disk`] if a read fails.
pub async fn verify_table<D: Disk>(table: &Arc<Table<D>>) -> Result<(), StorageError> {
    let table = &table.with_pinning(Pinning::All).await?.reject_degraded()?;
    let mut iter = TableIter::new(table.clone());
    let mut counted = Properties::default();
    let mut yielder = YieldBudget::default();
    let mut encoded = Vec::new();
    while let Some((handle, block)) = iter.next_block().await? {
        let corrupt = |expected: &str| corruption(table.path(), handle.offset, expected, "inconsistent data");
        if table.head(handle.number).is_some_and(|head| Some(head) != head_of(&block)) {
            return Err(corrupt("the entry that the index describes"));
        }
        let block = block.view().ok_or_else(|| corrupt("entries"))?;
        for at in 0..block.count() {
            let entry = block.entry(at).ok_or_else(|| corrupt("an entry"))?;
            block.encode_key_of(&entry, &mut encoded);
            let key = decode_key(&encoded).ok_or_else(|| corrupt("a key with its keyspace"))?;
            if counted.entries > 0 && counted.largest() >= key {
                return Err(corrupt("keys in ascending order"));
            }
            let hash = key_hash(key.0, key.1);
            if table.locate(key, hash) != Some(handle.number) || block.position(key, hash) != Some(at) {
                return Err(corrupt("keys reachable through the filter, index and tags"));
            }
            counted.add(key, &entry.record);
        }
        yielder.consume(handle.bytes as usize).await;
    }
    // The quantiles are estimates that only schedule compactions, so any values are valid.
    if let (Some(counted), Some(stored)) = (&mut counted.expiring, &table.properties().expiring) {
        counted.quantiles_ms = stored.quantiles_ms;
    }
    if counted != *table.properties() {
        let expected = format!("{:?}", table.properties());
        return Err(corruption(table.path(), table.footer().properties.range.start, expected, format!("{counted:?}")));
    }
    Ok(())
}

fn head_of(block: &Block) -> Option<Head> {
    let Record { version, expiry_ms, value } = block.sole_record()?;
    let (keyspace, key) = block.view()?.key(&block.entry(0)?)?;
    Some(Head { key: (keyspace, key.to_vec()), version, expiry_ms, value_bytes: value?.len() as u64 })
}
