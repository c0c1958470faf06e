//! The in-memory view of the Raft log.
//!
//! Recent entries are held in full. For older entries, which remain on disk, only the terms are kept, run-length
//! encoded. That is enough for the consistency check and for conflict search.

use ringkv_wire::entry::Entry;
use std::collections::VecDeque;

/// Cache budget, in encoded bytes, for entries that a lagging follower or the state machine still needs. Entries that
/// are uncommitted or not yet durable are kept even beyond it.
pub(super) const CACHE_BYTES_MAX: usize = 4 << 20;
/// Cache budget for entries that no replica is known to need. They are useful only after a leader change. A larger
/// budget, multiplied by the number of shards, would cycle all writes through memory outside the CPU caches.
const REPLICATED_CACHE_BYTES_MAX: usize = 128 << 10;

/// The log after the compacted index.
#[derive(Debug)]
pub(super) struct Log {
    /// Index and term of the last compacted entry.
    compacted: (u64, u64),
    /// (first index, term) of each run of equal terms, covering `compacted.0 + 1..=last`.
    term_runs: VecDeque<(u64, u64)>,
    /// The entries in memory: a contiguous suffix of the log.
    entries: VecDeque<Entry>,
    last: u64,
    bytes: usize,
    /// Log time of the entry before the first one in memory.
    trimmed_log_time_ms: u64,
}

impl Log {
    /// Creates an empty log that starts after the entry `compacted` (index, term), whose log time is `log_time_ms`.
    pub fn new(compacted: (u64, u64), log_time_ms: u64) -> Log {
        Log {
            compacted,
            term_runs: VecDeque::new(),
            entries: VecDeque::new(),
            last: compacted.0,
            bytes: 0,
            trimmed_log_time_ms: log_time_ms,
        }
    }

    pub fn compacted(&self) -> (u64, u64) {
        self.compacted
    }

    pub fn last_index(&self) -> u64 {
        self.last
    }

    pub fn last_term(&self) -> u64 {
        self.term_runs.back().map_or(self.compacted.1, |run| run.1)
    }

    /// Returns the encoded size of the entries in memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the index of the first entry in memory, or `last_index() + 1` if there is none.
    pub fn first_in_memory(&self) -> u64 {
        self.last + 1 - self.entries.len() as u64
    }

    /// Returns the log time of the last entry.
    pub fn log_time_ms(&self) -> u64 {
        self.entries.back().map_or(self.trimmed_log_time_ms, |entry| entry.log_time_ms)
    }

    /// Returns the log time of the entry before `index`. `index` must be at least `first_in_memory()`.
    pub fn log_time_before(&self, index: u64) -> u64 {
        self.get(index - 1).map_or(self.trimmed_log_time_ms, |entry| entry.log_time_ms)
    }

    /// Returns the term at `index`, which is known from the compacted index through the last entry.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.compacted.0 {
            return Some(self.compacted.1);
        }
        if index < self.compacted.0 || index > self.last {
            return None;
        }
        let after = self.term_runs.partition_point(|run| run.0 <= index);
        self.term_runs.get(after.checked_sub(1)?).map(|run| run.1)
    }

    /// Returns the highest (index, term) that is at most `index` and `term`: the last point where two logs may match.
    ///
    /// The search skips whole terms (the backtracking optimization of Raft §5.3). It stops at the compacted entry.
    pub fn find_conflict_by_term(&self, index: u64, term: u64) -> (u64, u64) {
        let mut index = index.min(self.last);
        if index <= self.compacted.0 {
            return self.compacted;
        }
        for run in self.term_runs.iter().rev() {
            if run.0 > index {
                continue;
            }
            if run.1 <= term {
                return (index, run.1);
            }
            index = run.0 - 1;
        }
        self.compacted
    }

    /// Returns the entry at `index` if it is in memory.
    pub fn get(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.first_in_memory())?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Appends an entry, which must have the next index.
    pub fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last + 1, "log indexes must be consecutive");
        assert!(entry.term >= self.last_term(), "terms in the log must not decrease");
        if self.term_runs.back().is_none_or(|run| run.1 != entry.term) {
            self.term_runs.push_back((entry.index, entry.term));
        }
        self.last = entry.index;
        self.bytes += entry.encoded_bytes();
        self.entries.push_back(entry);
    }

    /// Extends a log without entries in memory to the index `last`, by entries of `term` that are only on disk.
    pub fn push_omitted(&mut self, last: u64, term: u64) {
        assert!(self.entries.is_empty() && last > self.last && term >= self.last_term());
        self.term_runs.push_back((self.last + 1, term));
        self.last = last;
    }

    /// Removes the entries from `index` on, which must be in memory, and returns their encoded size.
    pub fn truncate(&mut self, index: u64) -> usize {
        assert!(index >= self.first_in_memory(), "only entries in memory can be truncated");
        let before = self.bytes;
        while self.last >= index {
            let Some(entry) = self.entries.pop_back() else { break };
            self.bytes -= entry.encoded_bytes();
            self.last = entry.index - 1;
        }
        while self.term_runs.back().is_some_and(|run| run.0 > self.last) {
            self.term_runs.pop_back();
        }
        before - self.bytes
    }

    /// Returns consecutive entries starting at `from`, or none if that entry is not in memory.
    ///
    /// Their encoded size is at most `max_bytes`, except that the first entry is always included.
    pub fn slice(&self, from: u64, max_bytes: usize) -> Vec<Entry> {
        let Some(skip) = from.checked_sub(self.first_in_memory()) else { return Vec::new() };
        let mut bytes = 0;
        let mut slice = Vec::new();
        for entry in self.entries.iter().skip(skip as usize) {
            bytes += entry.encoded_bytes();
            if bytes > max_bytes && !slice.is_empty() {
                break;
            }
            slice.push(entry.clone());
        }
        slice
    }

    /// Returns the encoded size of the entries in memory after `index`.
    pub fn bytes_after(&self, index: u64) -> usize {
        self.entries.iter().rev().take_while(|entry| entry.index > index).map(Entry::encoded_bytes).sum()
    }

    /// Evicts the oldest entries while the cache exceeds its budget, but none after `up_to` (committed and durable).
    ///
    /// Entries up to `replicated` are not known to be needed, so the smaller budget applies to them.
    pub fn trim(&mut self, up_to: u64, replicated: u64) {
        let budget =
            |entry: &Entry| if entry.index <= replicated { REPLICATED_CACHE_BYTES_MAX } else { CACHE_BYTES_MAX };
        while self.entries.front().is_some_and(|entry| entry.index <= up_to && self.bytes > budget(entry)) {
            self.evict_first();
        }
    }

    /// Records that the log on disk now starts after `index`.
    pub fn compact_to(&mut self, index: u64) {
        let Some(term) = self.term_at(index) else { return };
        self.compacted = (index, term);
        while self.entries.front().is_some_and(|entry| entry.index <= index) {
            self.evict_first();
        }
        while self.term_runs.get(1).is_some_and(|next| next.0 <= index + 1) {
            self.term_runs.pop_front();
        }
        if let Some(first) = self.term_runs.front_mut() {
            first.0 = first.0.max(index + 1);
        }
        if self.last == index {
            self.term_runs.clear();
        }
    }

    fn evict_first(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry.encoded_bytes();
            self.trimmed_log_time_ms = entry.log_time_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::entry::EntryKind;
    use ringkv_wire::ids::{Generation, ShardId};

    fn log_of(compacted: (u64, u64), terms: &[u64]) -> Log {
        let mut log = Log::new(compacted, 5);
        for (i, &term) in terms.iter().enumerate() {
            let index = compacted.0 + 1 + i as u64;
            log.push(entry(index, term, 0));
        }
        log
    }

    fn entry(index: u64, term: u64, body_bytes: usize) -> Entry {
        let shard = ShardId(1);
        let generation = Generation(1);
        let body = vec![0; body_bytes].into();
        Entry { shard, generation, term, index, log_time_ms: index * 10, kind: EntryKind::Empty, body, body_crc: 0 }
    }

    #[test]
    fn terms_are_stored_as_runs() {
        let log = log_of((3, 1), &[1, 1, 2, 4, 4]);
        let terms: Vec<_> = (2..=9).map(|i| log.term_at(i)).collect();
        assert_eq!(terms, [None, Some(1), Some(1), Some(1), Some(2), Some(4), Some(4), None]);
        assert_eq!(log.term_runs.len(), 3);
    }

    #[test]
    fn conflict_search_skips_whole_terms() {
        let log = log_of((0, 0), &[1, 1, 1, 5, 5, 5, 7]);
        assert_eq!(log.find_conflict_by_term(100, 9), (7, 7));
        assert_eq!(log.find_conflict_by_term(6, 4), (3, 1));
        assert_eq!(log.find_conflict_by_term(2, 4), (2, 1));
        assert_eq!(log.find_conflict_by_term(2, 0), (0, 0));
    }

    #[test]
    fn truncate_and_compact_update_term_runs_and_bytes() {
        let mut log = log_of((0, 0), &[1, 1, 2, 2, 3]);
        assert_eq!(log.truncate(4), 96);
        assert_eq!((log.last_index(), log.last_term(), log.log_time_ms()), (3, 2, 30));
        log.compact_to(2);
        assert_eq!((log.compacted(), log.first_in_memory(), log.term_at(3)), ((2, 1), 3, Some(2)));
        log.compact_to(3);
        assert_eq!((log.last_index(), log.last_term(), log.log_time_ms(), log.bytes()), (3, 2, 30, 0));
        log.push(entry(4, 2, 0));
        assert_eq!(log.term_at(4), Some(2));
    }

    #[test]
    fn fully_replicated_entries_get_a_small_cache_budget() {
        let mut log = Log::new((0, 0), 0);
        (1..=50).for_each(|index| log.push(entry(index, 1, 60 << 10)));
        log.trim(50, 20);
        assert_eq!(log.first_in_memory(), 21);
        log.trim(30, u64::MAX);
        assert_eq!(log.first_in_memory(), 31, "unapplied entries must stay in memory");
        log.trim(50, u64::MAX);
        assert_eq!(log.first_in_memory(), 49);
    }

    #[test]
    fn trim_evicts_entries_but_keeps_terms() {
        let mut log = Log::new((0, 0), 0);
        for index in 1..=10 {
            log.push(entry(index, index / 3, 1 << 20));
        }
        log.trim(4, 0);
        assert_eq!(log.first_in_memory(), 5, "unapplied entries must stay in memory, even over budget");
        log.trim(10, 0);
        assert!(log.bytes() <= CACHE_BYTES_MAX);
        assert_eq!((log.term_at(2), log.log_time_ms()), (Some(0), 100));
        assert_eq!(log.slice(9, 1).len(), 1, "a slice must contain at least one entry");
        assert!(log.slice(2, 1 << 30).is_empty());
    }
}
