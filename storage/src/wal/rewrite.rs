//! Rewriting of unflushable entries into a newer segment, so that old segments can be recycled.
//!
//! A shard without a quorum can neither apply nor flush its last entries. Those entries would pin their segment and all
//! later ones, which other shards keep filling. They are therefore copied into the header of a new segment. A header
//! takes effect atomically, so a crash cannot leave a partial copy.

use super::index::LogMetadata;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// For each registered shard, the suffix of its log to rewrite.
#[derive(Default)]
pub(crate) struct PendingRewrites(BTreeMap<ShardId, Vec<Entry>>);

impl PendingRewrites {
    /// Registers a suffix of a shard's log that ends at `last`, an `(index, term)` pair, unless one is already
    /// registered.
    ///
    /// Does nothing if `last` is not the shard's last entry in the WAL, for example because an append is still queued.
    /// The caller retries later.
    pub(crate) fn register(
        &mut self,
        metadata: &LogMetadata,
        shard: ShardId,
        last: (u64, u64),
        entries: impl FnOnce() -> Vec<Entry>,
    ) {
        let is_last = |(index, term)| {
            metadata.shards.get(&shard).is_some_and(|log| log.last_index() == index && log.term_of(index) == Some(term))
        };
        if is_last(last) && !self.0.contains_key(&shard) {
            self.0.insert(shard, entries());
        }
    }

    /// Drops a shard's registration because its log changed: the registered entries may no longer be a suffix.
    #[inline]
    pub(crate) fn invalidate(&mut self, shard: ShardId) {
        if !self.0.is_empty() {
            self.0.remove(&shard);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns up to `max_bytes` of entries to rewrite, and clears all registrations. Callers register the rest again.
    ///
    /// Shards that pin the oldest segments come first. Selection stops at the first shard that does not fit, because
    /// moving later shards would free no segment.
    pub(crate) fn take(&mut self, metadata: &LogMetadata, max_bytes: usize) -> Vec<Entry> {
        let pinned = |shard| metadata.shards.get(&shard)?.pinned_segment();
        let pending = std::mem::take(&mut self.0).into_iter();
        let mut pending: Vec<_> = pending.filter_map(|(shard, entries)| Some((pinned(shard)?, entries))).collect();
        pending.sort_by_key(|(segment, _)| *segment);
        let mut remaining = max_bytes;
        let fits = |(_, entries): &(u64, Vec<Entry>)| {
            let bytes: usize = entries.iter().map(Entry::encoded_bytes).sum();
            let fits = bytes <= remaining;
            remaining -= bytes.min(remaining);
            fits
        };
        pending.into_iter().take_while(fits).flat_map(|(_, entries)| entries).collect()
    }
}
