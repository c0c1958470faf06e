//! Rewriting of unflushable entries into a newer segment, so that old segments can be recycled.
//!
//! A shard without a quorum can neither apply nor flush its last entries. Those entries would pin their segment and all
//! later ones, which other shards keep filling. They are therefore copied into the header of a new segment. A header
//! takes effect atomically, so a crash cannot leave a partial copy. Entries that are too large for the header of a
//! usual segment get a larger segment.

use super::index::LogMetadata;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// Rewritten entries may fill at most 1/3 of a segment. The rest allows for the padding of their batches.
const HEADER_SHARE_DIVISOR: u64 = 3;

/// The last entries of a shard's log, and their encoded size.
struct Suffix {
    entries: Vec<Entry>,
    bytes: u64,
}

/// For each registered shard, the suffix of its log to rewrite.
#[derive(Default)]
pub(crate) struct PendingRewrites(BTreeMap<ShardId, Suffix>);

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
        let Some(log) = metadata.shards.get(&shard) else { return };
        let (index, term) = last;
        let is_last = log.last_index() == index && log.term_of(index) == Some(term);
        if is_last && !self.0.contains_key(&shard) {
            let mut entries = entries();
            // Recovery would take the copy of a compacted entry for corruption.
            entries.retain(|entry| entry.index > log.state.compacted_index);
            let bytes = entries.iter().map(|entry| entry.encoded_bytes() as u64).sum();
            self.0.insert(shard, Suffix { entries, bytes });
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

    /// Yields the oldest pinned segment, the shard and the size of the entries for each registration that pins one.
    fn pins(&self, metadata: &LogMetadata) -> impl Iterator<Item = (u64, ShardId, u64)> {
        let pinned = |shard| metadata.shards.get(&shard)?.pinned_segment();
        self.0.iter().filter_map(move |(&shard, suffix)| Some((pinned(shard)?, shard, suffix.bytes)))
    }

    /// Returns the oldest segment that a registration pins, and the size of a segment that can take its entries.
    pub(crate) fn needed_segment(&self, metadata: &LogMetadata) -> Option<(u64, u64)> {
        self.pins(metadata).min().map(|(segment, _, bytes)| (segment, bytes * HEADER_SHARE_DIVISOR))
    }

    /// Removes and returns the entries to rewrite into a segment of `segment_bytes`.
    ///
    /// Shards that pin the oldest segments come first. Selection stops at the first shard that does not fit, because
    /// moving later shards would free no segment. Only that shard stays registered, so that a segment can be prepared
    /// for it. Callers register the others again.
    pub(crate) fn take(&mut self, metadata: &LogMetadata, segment_bytes: u64) -> Vec<Entry> {
        let mut pins: Vec<_> = self.pins(metadata).collect();
        pins.sort_unstable();
        let mut pending = std::mem::take(&mut self.0);
        let mut entries = Vec::new();
        let mut remaining = segment_bytes / HEADER_SHARE_DIVISOR;
        for (shard, suffix) in pins.into_iter().filter_map(|(_, shard, _)| pending.remove_entry(&shard)) {
            if suffix.bytes > remaining {
                self.0.insert(shard, suffix);
                break;
            }
            remaining -= suffix.bytes;
            entries.extend(suffix.entries);
        }
        entries
    }
}
