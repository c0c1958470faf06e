//! Estimates the size of a keyspace's live keys and values, by systematic sampling of its blocks.
//!
//! The sizes of the tables would not do. Dead data stays in a table until it is a share of all keyspaces there, so a
//! small keyspace beside a large one would never shrink.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::NEVER_MS;
use crate::memtable::Memtable;
use crate::sst::index::{BlockHandle, Index};
use crate::sst::reader::Table;
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::blocks::block_fetch::CachedFetcher;
use crate::tree::{Estimator, LookupKey};
use ringkv_wire::ids::KeyspaceId;
use std::ops::Range;

/// The least number of sampled blocks, however large they are.
const SAMPLES_MIN: u64 = 4;
/// The usual number of sampled blocks. It is lower if the blocks would exceed [`SAMPLE_BYTES`].
const SAMPLES_MAX: u64 = 32;
const SAMPLE_BYTES: u64 = 2 << 20;
/// The approximate number of entries of one block that are looked up. With half of the data dead, the estimate of
/// small values then has a standard error of about 4%.
const LOOKUPS_PER_BLOCK: usize = 32;
/// The number of keys of a frozen memtable that are looked up.
const MEMTABLE_SAMPLES: usize = 128;
/// A lookup costs about as much as reading this many bytes.
const LOOKUP_BYTES: u64 = 512;
/// A larger block has a single entry.
const SHARED_BLOCK_BYTES_MAX: u32 = 64 << 10;

/// The result of [`Estimator::live_size`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveSize {
    /// The keys and values that are not deleted, overwritten or expired, before compression.
    pub bytes: u64,
    /// The log time from which the size falls without a write, ms, or [`NEVER_MS`].
    pub next_expiry_ms: u64,
    /// The cost of the measurement, in bytes read.
    pub cost_bytes: u64,
}

impl<D: Disk> Estimator<'_, D> {
    /// Returns whether `keyspace` may have had a put or a delete after the log index `index`.
    pub fn may_have_changed(&self, keyspace: KeyspaceId, index: u64) -> bool {
        let memtables = self.memtables.borrow();
        let newest = memtables.iter().find_map(|memtable| memtable.keyspace_bytes(keyspace));
        newest.map_or(0, |it| self.engine.index_of(it.version)).max(self.levels.flushed_index()) > index
    }

    /// Estimates the size of `keyspace` at the log time `now_ms`. It reads at most 32 blocks, and looks up some of
    /// their keys.
    ///
    /// # Errors
    /// Fails if a block or an index cannot be read.
    pub async fn live_size(&self, keyspace: KeyspaceId, now_ms: u64) -> Result<LiveSize, StorageError> {
        let mut size = self.size_in_memtables(keyspace, now_ms);
        let version = self.levels.version();
        let mut extents = Vec::new();
        let mut blocks = 0;
        for table in version.tables() {
            if let Some((offsets, count)) = extent(table, keyspace, &mut size).await? {
                // A compressed block weighs as much as another, or the live data could get too few samples.
                let weight = (offsets.end - offsets.start).max((count * self.engine.options.block_bytes) as u64);
                extents.push((table, offsets, weight.max(1)));
                blocks += count as u64;
            }
        }
        let total: u64 = extents.iter().map(|(.., weight)| weight).sum();
        let samples = (SAMPLE_BYTES * blocks / total.max(1)).clamp(SAMPLES_MIN, SAMPLES_MAX);
        // The samples are evenly spaced over the weights of all extents, and each stands for one step.
        let step_weight = total.div_ceil(samples).max(1);
        let mut skip_weight = step_weight / 2;
        for (table, offsets, weight) in extents {
            let bytes_per_weight = (offsets.end - offsets.start) as f64 / weight as f64;
            let step = ((step_weight as f64 * bytes_per_weight) as u64).max(1);
            let mut at = offsets.start + (skip_weight as f64 * bytes_per_weight) as u64;
            while at < offsets.end {
                let table = indexed(table, &mut size).await?;
                let Some(index) = table.index() else { break };
                let number = index.first_block_after(at);
                let Some(block) = index.handle(number) else { break };
                let steps = block.end().saturating_sub(at).div_ceil(step).max(1);
                let live_bytes = self.live_bytes_in((&table, block), keyspace, now_ms, &mut size).await?;
                size.bytes +=
                    (live_bytes * (steps * step) as f64 / (block.end() - span_start(&index, number)) as f64) as u64;
                at += steps * step;
            }
            skip_weight = (at.saturating_sub(offsets.end) as f64 / bytes_per_weight) as u64;
        }
        Ok(size)
    }

    fn size_in_memtables(&self, keyspace: KeyspaceId, now_ms: u64) -> LiveSize {
        let memtables = self.memtables.borrow();
        let mut size = LiveSize { bytes: 0, next_expiry_ms: NEVER_MS, cost_bytes: LOOKUP_BYTES };
        let mut newer: Vec<&Memtable> = Vec::new();
        for memtable in memtables.iter() {
            let Some((bytes, expiry_ms)) = memtable.keyspace_bytes(keyspace).map(|it| it.live_at(now_ms)) else {
                continue;
            };
            // A read snapshot can leave a memtable frozen for minutes, while its keys are overwritten or deleted.
            let mut tested = 0_u64;
            let mut hidden = 0;
            if !newer.is_empty() {
                for key in memtable.sample_keys().filter(|key| key.0 == keyspace).take(MEMTABLE_SAMPLES) {
                    let hash = LookupKey::new(keyspace, key.1).hash;
                    let is_hidden = newer.iter().any(|newer| newer.get(key, hash).is_some());
                    tested += 1;
                    hidden += u64::from(is_hidden);
                }
                size.cost_bytes += MEMTABLE_SAMPLES as u64 * LOOKUP_BYTES;
            }
            size.bytes += bytes - bytes * hidden / tested.max(1);
            size.next_expiry_ms = size.next_expiry_ms.min(expiry_ms);
            newer.push(memtable);
        }
        size
    }

    /// Estimates the live bytes of `keyspace` in one block. It updates only the expiry and the cost of `size`.
    async fn live_bytes_in(
        &self,
        (table, handle): (&Table<D>, BlockHandle),
        keyspace: KeyspaceId,
        now_ms: u64,
        size: &mut LiveSize,
    ) -> Result<f64, StorageError> {
        let cache = CachedFetcher { cache: &self.engine.cache, fetcher: &self.engine.reads_in_flight };
        let block = table.read_block(handle, &cache).await?;
        size.cost_bytes += u64::from(handle.bytes);
        YieldBudget::for_job(&self.engine.shares, JobKind::Compaction).yield_now().await;
        let Some(view) = block.view() else { return Ok(0.0) };
        let filter = self.visibility.key_filter(&self.levels.version());
        let stride = view.count().div_ceil(LOOKUPS_PER_BLOCK).max(1) as u64;
        let mut residue = None;
        let mut all = 0;
        let mut tested = 0;
        let mut live = 0;
        for entry in (0..view.count()).filter_map(|at| view.entry(at)) {
            let (Some(value), Some((own, key))) = (entry.record.as_of(now_ms).value, view.key(&entry)) else {
                continue;
            };
            if own != keyspace || filter.as_ref().is_some_and(|filter| !filter((own, &key))) {
                continue;
            }
            let bytes = key.len() + value.len();
            all += bytes;
            size.next_expiry_ms = size.next_expiry_ms.min(entry.record.expiry_ms);
            // The hash selects the tested keys, because their positions could follow the pattern of the deletes.
            let remainder = LookupKey::new(own, &key).hash % stride;
            if *residue.get_or_insert(remainder) == remainder {
                let is_newest = self.reader.get(own, &key).await?.is_some_and(|it| it.version == entry.record.version);
                tested += bytes;
                live += if is_newest { bytes } else { 0 };
                size.cost_bytes += LOOKUP_BYTES;
            }
        }
        Ok(all as f64 * live as f64 / tested.max(1) as f64)
    }
}

/// Returns `table` with its index in memory, and adds the cost of reading that to `size`.
async fn indexed<D: Disk>(table: &Table<D>, size: &mut LiveSize) -> Result<Table<D>, StorageError> {
    size.cost_bytes += if table.index().is_some() { 0 } else { table.pinnable_bytes().0 as u64 };
    table.with_index().await
}

/// Returns the file offsets and the number of the blocks that may have keys of `keyspace`, if there are any.
async fn extent<D: Disk>(
    table: &Table<D>,
    keyspace: KeyspaceId,
    size: &mut LiveSize,
) -> Result<Option<(Range<u64>, usize)>, StorageError> {
    let keyspaces = table.properties().smallest().0..=table.properties().largest().0;
    if !keyspaces.contains(&keyspace) {
        return Ok(None);
    } else if keyspaces.start() == keyspaces.end() {
        return Ok(Some((0..table.footer().blocks_bytes, table.footer().blocks as usize)));
    }
    let table = indexed(table, size).await?;
    Ok(table.index().and_then(|index| {
        let own = index.blocks_of(keyspace);
        // The keyspace may begin in the last block of another one.
        let shared = own.start.checked_sub(1).filter(|&at| index.handle(at).is_some_and(is_shared));
        let blocks = shared.unwrap_or(own.start)..own.end;
        Some((span_start(&index, blocks.clone().next()?)..index.handle(blocks.end - 1)?.end(), blocks.len()))
    }))
}

/// Returns the offset from which a sample selects block `number`. The padding before a block belongs to it.
fn span_start(index: &Index<'_>, number: usize) -> u64 {
    number.checked_sub(1).and_then(|before| index.handle(before)).map_or(0, |before| before.end())
}

fn is_shared(block: BlockHandle) -> bool {
    block.bytes <= SHARED_BLOCK_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{FaultDisk, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::tree::{FlushPoint, Tree};
    use ringkv_wire::ids::ShardId;

    const SMALL: KeyspaceId = KeyspaceId(2);

    #[track_caller]
    fn assert_size(tree: &Tree<FaultDisk>, now_ms: u64, expected: u64) {
        let bytes = block_on(tree.estimator().live_size(SMALL, now_ms)).unwrap().bytes;
        assert!(bytes.abs_diff(expected) <= expected / 10, "{bytes} bytes instead of {expected}");
    }

    #[test]
    fn size_follows_deletes_overwrites_and_expiry_beside_larger_keyspaces() {
        let engine = block_on(Engine::open(FaultDisk::new(1), "", EngineOptions::default())).unwrap();
        let tree = engine.tree(ShardId(0));
        let flush = |index| block_on(tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new())).unwrap();
        let put = |index, keys: Range<u32>, expiry_ms| {
            keys.for_each(|key| tree.put_with_expiry(index, SMALL, &key.to_be_bytes(), vec![7; 96].into(), expiry_ms))
        };
        [1, 3].into_iter().for_each(|id| tree.put(1, KeyspaceId(id), b"large", vec![7; 4 << 20].into()));
        put(1, 0..4000, NEVER_MS);
        drop(tree.view(0));
        (0..2).for_each(|_| put(1, 0..4000, NEVER_MS));
        assert_size(&tree, 0, 400_000);
        flush(1);
        assert_size(&tree, 0, 400_000);
        block_on(tree.compact_fully()).unwrap();
        assert_size(&tree, 0, 400_000);

        tree.put(2, KeyspaceId(1), b"other", "value".into());
        assert!(!tree.estimator().may_have_changed(SMALL, 1));
        (0..4000_u32).step_by(2).for_each(|key| tree.delete(2, SMALL, &key.to_be_bytes()));
        assert!(tree.estimator().may_have_changed(SMALL, 1) && !tree.estimator().may_have_changed(SMALL, 2));
        assert_size(&tree, 0, 200_000);
        put(2, 0..4000, 500);
        for _ in 0..2 {
            assert_size(&tree, 499, 400_000);
            assert_eq!(block_on(tree.estimator().live_size(SMALL, 499)).unwrap().next_expiry_ms, 500);
            assert_size(&tree, 500, 0);
            flush(tree.levels().flushed_index() + 1);
        }
        // A block of three such values is padded to a page.
        (0..4000_u32).for_each(|key| tree.put(4, SMALL, &key.to_be_bytes(), vec![7; 1196].into()));
        flush(4);
        assert_size(&tree, 0, 4_800_000);
    }
}
