//! Entries that go along with the log. Those of a shard without a majority are neither applied nor flushed, for as long as that takes; they
//! would keep the segment in which they stand, and with it all that other shards write meanwhile. So they are written again in the head of a
//! later segment, of which all counts or nothing.

use super::index::LogMetadata;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// Of some shards the last entries of their logs, to be written again.
#[derive(Default)]
pub(crate) struct PendingRewrites(BTreeMap<ShardId, Vec<Entry>>);

impl PendingRewrites {
    /// Notes a shard's entries, from one of them to the last, whose index and term are `last`, unless they are noted. The newest ones may
    /// still be on their way into the log, or cut others off there: then nothing is, and who asks comes again.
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

    /// A shard's log is another now: what was noted may be gone, or followed by more.
    #[inline]
    pub(crate) fn invalidate(&mut self, shard: ShardId) {
        if !self.0.is_empty() {
            self.0.remove(&shard);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What is to be written again now, at most so many bytes, and first what keeps the oldest segments: as long as they stay the others
    /// would be moved in vain. Nothing is noted any more: what is left is told anew.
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
