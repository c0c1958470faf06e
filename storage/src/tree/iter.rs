//! Merging iterators over memtables and sorted runs.
//!
//! [`MergeIter`] is a k-way merge that yields the newest record of each key, tombstones included. Flushes and
//! compactions use it directly. [`TreeIter`] wraps it for scans, and hides deleted, expired and foreign keys.

pub(super) mod page;

use crate::cache::IterCache;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::prefix::KeyPrefix;
use crate::key::{CurrentEntry, Direction, KeyFilter, KeyRange, NEVER_MS, PageLimits, Record, TreeKey, Value};
use crate::memtable::concurrent::{ConcurrentMemtable, ConcurrentMemtableIter};
use crate::memtable::{Memtable, MemtableIter};
use crate::sst::iter::TableIter;
use crate::sst::iter::readahead::{AsyncReadahead, Readahead};
use crate::throttle::yield_budget::YieldBudget;
use crate::tree::dead_data::skips::SkipMeter;
use crate::tree::run::{Run, RunIter};
use crate::tree::version::Version;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::cell::Cell;
use std::cmp::Ordering;
use std::rc::Rc;
use std::sync::Arc;

/// Iterator over a single-threaded memtable.
///
/// A merge without such memtables uses `!` for this parameter, which lets it move to another thread.
pub trait LocalIter {
    /// Readahead strategy of the table iterators in the same merge.
    type Readahead: Readahead;
    /// Returns the current entry.
    fn current(&self) -> Option<CurrentEntry<'_>>;
    /// Advances to the next record. Returns false at the end.
    fn next(&mut self) -> impl Future<Output = bool>;
    /// Advances if the iterator can do that without yielding. Returns whether it has.
    fn try_next(&mut self) -> bool {
        false
    }
}

impl LocalIter for MemtableIter {
    type Readahead = AsyncReadahead;

    #[inline]
    fn current(&self) -> Option<CurrentEntry<'_>> {
        MemtableIter::current(self)
    }

    fn next(&mut self) -> impl Future<Output = bool> {
        MemtableIter::next(self)
    }
}

impl LocalIter for ! {
    type Readahead = !;

    fn current(&self) -> Option<CurrentEntry<'_>> {
        match *self {}
    }

    async fn next(&mut self) -> bool {
        match *self {}
    }
}

/// One input of a merge. It yields records in key order, with each key at most once.
pub(crate) enum Source<D: Disk, M: LocalIter = MemtableIter> {
    Memtable(M),
    /// A memtable that another thread may be writing to.
    Concurrent(ConcurrentMemtableIter),
    Run(Box<RunIter<D, M::Readahead>>),
}

impl<D: Disk, M: LocalIter> Source<D, M> {
    /// Returns one source for each sorted run of `memtable`. They ignore records above `version`.
    fn of_concurrent(
        memtable: &Arc<ConcurrentMemtable>,
        range: &KeyRange,
        direction: Direction,
        version: u64,
    ) -> impl Iterator<Item = Source<D, M>> {
        let iter = move |run| ConcurrentMemtableIter::new(memtable.clone(), run, range, direction, version);
        memtable.sorted_runs().into_iter().map(iter).map(Source::Concurrent)
    }

    #[inline]
    fn current(&self) -> Option<CurrentEntry<'_>> {
        match self {
            Source::Memtable(iter) => iter.current(),
            Source::Concurrent(iter) => iter.current(),
            Source::Run(run) => run.current(),
        }
    }

    #[inline]
    fn key(&self) -> Option<TreeKey<'_>> {
        match self {
            Source::Memtable(iter) => Some(iter.current()?.key),
            Source::Concurrent(iter) => iter.key(),
            Source::Run(run) => run.key(),
        }
    }

    #[inline]
    fn key_prefix(&self) -> Option<KeyPrefix> {
        match self {
            Source::Run(run) => run.key_prefix(),
            memory => memory.key().map(KeyPrefix::of),
        }
    }

    fn table_iter(&mut self) -> Option<&mut TableIter<D, M::Readahead>> {
        if let Source::Run(run) = self { run.table_iter() } else { None }
    }

    fn release_large_value(&mut self) {
        self.table_iter().into_iter().for_each(TableIter::release_large_value);
    }

    fn is_released(&mut self) -> bool {
        self.table_iter().is_some_and(|iter| iter.released_bytes().is_some())
    }

    async fn next(&mut self) -> Result<bool, StorageError> {
        match self {
            Source::Memtable(iter) => Ok(iter.next().await),
            Source::Concurrent(iter) => Ok(iter.next()),
            Source::Run(run) => run.next().await,
        }
    }
}

/// Queue entry for a source that has a current record.
#[derive(Clone, Copy)]
struct QueuedSource {
    source: usize,
    /// Prefix of the source's current key.
    prefix: KeyPrefix,
    /// Whether the current key equals that of the previous queue entry.
    same_key: bool,
}

/// K-way merge that yields each key once, from the newest source that has it. Tombstones are included.
///
/// Only the source at the head keeps a value above 1 MiB in memory. The others release theirs, and read it again when
/// they reach the head. The memory of a merge would otherwise be its number of runs times the largest value.
pub struct MergeIter<D: Disk, M: LocalIter = MemtableIter> {
    /// Newest first.
    sources: Vec<Source<D, M>>,
    direction: Direction,
    range: Arc<KeyRange>,
    /// Sources that have a current record, sorted by key and then newest first.
    queue: Vec<QueuedSource>,
    started: bool,
    /// Whether the range has no bound in the direction of iteration.
    is_unbounded: bool,
    /// Whether the queue has a head whose key is in the range.
    valid: bool,
    /// Whether any source has released its value.
    has_released: bool,
    /// A released value that expires at or before this log time is not needed, and stays empty.
    skips_values_until_ms: Option<u64>,
    /// A released value above this size stays empty too, because it would end the page.
    pub(super) value_bytes_max: usize,
    /// The length of the current value if it is empty for that reason, or 0.
    pub(super) omitted_bytes: usize,
}

impl<D: Disk> MergeIter<D> {
    /// Creates a merge of `memtables` and `runs`, each ordered newest first. All memtables must be newer than all runs.
    pub(crate) fn new(
        memtables: &[Rc<Memtable>],
        runs: &[Arc<Run<D>>],
        range: KeyRange,
        direction: Direction,
    ) -> MergeIter<D> {
        let range = Arc::new(range);
        let iter = |memtable: &Rc<Memtable>| MemtableIter::new(memtable.clone(), (*range).clone(), direction);
        let memory = memtables.iter().map(|memtable| Source::Memtable(iter(memtable)));
        let disk = runs.iter().map(|run| Source::Run(Box::new(RunIter::new(run.clone(), range.clone(), direction))));
        MergeIter::from_sources(memory.chain(disk).collect(), range.clone(), direction)
    }

    /// Creates the input of a compaction: a forward merge of `runs`, ordered newest first, that bypasses the cache.
    pub fn of_runs(runs: &[Arc<Run<D>>], range: KeyRange) -> MergeIter<D> {
        MergeIter::new(&[], runs, range, Direction::Forward)
    }

    /// Creates the input of a flush: the newest record of each key in `memtable`, in ascending order.
    pub fn of_memtable(memtable: &Arc<ConcurrentMemtable>) -> MergeIter<D> {
        let range = Arc::new(KeyRange::all());
        let sources = Source::of_concurrent(memtable, &range, Direction::Forward, u64::MAX).collect();
        MergeIter::from_sources(sources, range, Direction::Forward)
    }
}

impl<D: Disk> MergeIter<D, !> {
    /// Creates a merge that can move between threads, of `tables` and the newer `memtables`, ordered newest first.
    ///
    /// The merge ignores memtable records above `version`, and reads blocks through `cache`.
    pub fn concurrent<'m>(
        memtables: impl Iterator<Item = &'m Arc<ConcurrentMemtable>>,
        version: u64,
        tables: &Version<D>,
        cache: &Arc<impl IterCache + Send + Sync + 'static>,
        range: &Arc<KeyRange>,
        direction: Direction,
    ) -> MergeIter<D, !> {
        let memory = memtables.flat_map(|memtable| Source::of_concurrent(memtable, range, direction, version));
        let disk = tables.runs.iter().map(|run| {
            let iter = RunIter::<_, !>::new(run.clone(), range.clone(), direction);
            Source::Run(Box::new(iter.with_cache(cache.clone())))
        });
        MergeIter::from_sources(memory.chain(disk).collect(), range.clone(), direction)
    }
}

impl<D: Disk, M: LocalIter> MergeIter<D, M> {
    /// Creates a merge of `sources`, ordered newest first. Each must be positioned before its first record in `range`.
    pub(crate) fn from_sources(
        sources: Vec<Source<D, M>>,
        range: Arc<KeyRange>,
        direction: Direction,
    ) -> MergeIter<D, M> {
        let queue = Vec::with_capacity(sources.len());
        let is_unbounded = match direction {
            Direction::Forward => range.end.is_none(),
            Direction::Reverse => range.start.is_empty(),
        };
        MergeIter {
            sources,
            direction,
            range,
            queue,
            started: false,
            is_unbounded,
            valid: false,
            has_released: false,
            skips_values_until_ms: None,
            value_bytes_max: usize::MAX,
            omitted_bytes: 0,
        }
    }

    /// Lets the large values that a page at `log_time_ms` does not return read as empty, which saves their reads.
    pub(crate) fn for_page(self, limits: &PageLimits, log_time_ms: u64) -> MergeIter<D, M> {
        MergeIter { skips_values_until_ms: Some(if limits.keys_only { NEVER_MS } else { log_time_ms }), ..self }
    }

    /// Advances to the next key. Returns false at the end. The iterator must not be used after an error.
    pub async fn next(&mut self) -> Result<bool, StorageError> {
        if !std::mem::replace(&mut self.started, true) {
            for (number, source) in self.sources.iter_mut().enumerate() {
                source.next().await?;
                source.release_large_value();
                self.has_released |= source.is_released();
                self.queue.push(QueuedSource { source: number, prefix: KeyPrefix::default(), same_key: false });
            }
            (0..self.queue.len()).rev().for_each(|position| self.sift_down(position, self.prefix_at(position)));
        } else if self.valid {
            // Advance every source that is at the current key. Go from back to front, because `sift_down` needs the
            // later entries sorted.
            for position in (0..self.current_versions()).rev() {
                let number = self.queue[position].source;
                self.sources[number].next().await?;
                self.sift_down(position, self.prefix_at(position));
                if position > 0 || self.queue.first().is_some_and(|head| head.source != number) {
                    self.sources[number].release_large_value();
                }
                self.has_released |= self.sources[number].is_released();
            }
        }
        self.omitted_bytes = 0;
        if self.update_valid() && self.has_released {
            let bytes_max = self.value_bytes_max;
            match self.released_head() {
                Some((_, bytes)) if bytes > bytes_max => self.omitted_bytes = bytes,
                Some((iter, _)) => Box::pin(iter.restore_value()).await?,
                None => {}
            }
            self.has_released = self.sources.iter_mut().any(Source::is_released);
        }
        Ok(self.valid)
    }

    /// Returns the iterator at the head and the length of its value, if that is released but needed.
    fn released_head(&mut self) -> Option<(&mut TableIter<D, M::Readahead>, usize)> {
        let iter = self.sources[self.queue.first()?.source].table_iter()?;
        let bytes = iter.released_bytes()?;
        self.skips_values_until_ms.is_none_or(|until_ms| iter.has_value(until_ms)).then_some((iter, bytes))
    }

    /// Synchronous fast path of [`MergeIter::next`]. Returns `None`, without advancing, if the step may have to wait.
    #[inline]
    pub fn try_next(&mut self) -> Option<bool> {
        if !self.valid || self.has_released || self.queue.get(1).is_some_and(|second| second.same_key) {
            return None;
        }
        let moved = match &mut self.sources[self.queue.first()?.source] {
            Source::Memtable(iter) => iter.try_next(),
            Source::Concurrent(iter) => {
                iter.next();
                true
            }
            Source::Run(run) => run.next_in_block(),
        };
        moved.then(|| self.is_sole_source_valid() || self.reposition_first())
    }

    /// Whether the queue has a single source, and that source is at a key in the range.
    #[inline]
    fn is_sole_source_valid(&self) -> bool {
        self.queue.len() == 1 && self.key_at(0).is_some() && self.is_in_range()
    }

    /// Whether the key at the head of the queue has not passed the end of the range.
    #[inline]
    fn is_in_range(&self) -> bool {
        self.is_unbounded || self.key_at(0).is_some_and(|key| self.range.continues_at(key, self.direction))
    }

    /// Restores the queue order after only the head has advanced. Returns whether there is a current entry.
    #[inline]
    fn reposition_first(&mut self) -> bool {
        let prefix = self.prefix_at(0);
        if let (Some(prefix), [first, second, ..]) = (prefix, &mut self.queue[..]) {
            first.prefix = prefix;
            let first = *first;
            let second = *second;
            if self.compare(first, second) == Ordering::Less {
                return self.update_valid();
            }
        }
        self.reposition_first_slow(prefix)
    }

    #[inline(never)]
    fn reposition_first_slow(&mut self, prefix: Option<KeyPrefix>) -> bool {
        self.sift_down(0, prefix);
        self.update_valid()
    }

    #[inline]
    fn prefix_at(&self, position: usize) -> Option<KeyPrefix> {
        self.queue.get(position).and_then(|queued| self.sources[queued.source].key_prefix())
    }

    #[inline]
    fn key_at(&self, position: usize) -> Option<TreeKey<'_>> {
        self.queue.get(position).and_then(|queued| self.sources[queued.source].key())
    }

    /// Compares the current keys of two sources in iteration order, by prefix first.
    #[inline]
    fn compare(&self, one: QueuedSource, other: QueuedSource) -> Ordering {
        let order = match one.prefix.cmp(&other.prefix) {
            Ordering::Equal => self.compare_full_keys(one, other),
            by_prefix => by_prefix,
        };
        match self.direction {
            Direction::Forward => order,
            Direction::Reverse => order.reverse(),
        }
    }

    #[inline(never)]
    fn compare_full_keys(&self, one: QueuedSource, other: QueuedSource) -> Ordering {
        let key = |queued: QueuedSource| self.sources[queued.source].key();
        match (key(one), key(other)) {
            (Some(one), Some(other)) => one.cmp(&other),
            // Unreachable: an exhausted source is never in the queue.
            _ => Ordering::Equal,
        }
    }

    #[inline]
    fn current_source(&self) -> Option<&Source<D, M>> {
        self.queue.first().filter(|_| self.valid).map(|first| &self.sources[first.source])
    }

    /// Returns the current entry.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        self.current_source()?.current()
    }

    /// Whether the current entry is a value that has not expired at `log_time_ms`.
    #[inline]
    pub fn has_value(&self, log_time_ms: u64) -> bool {
        match self.current_source() {
            Some(Source::Run(run)) => run.has_value(log_time_ms),
            Some(source) => source.current().is_some_and(|entry| entry.record.as_of(log_time_ms).value.is_some()),
            None => false,
        }
    }

    /// Reports the entries of the current key that a scan skips: all older versions, and the newest unless `is_live`.
    ///
    /// A compaction cannot remove a value that expired after `flushed_time_ms`, so its cost asks for a flush.
    #[inline]
    pub fn meter_skips(&self, meter: &mut SkipMeter, is_live: bool, flushed_time_ms: u64) {
        if !is_live || self.queue.get(1).is_some_and(|second| second.same_key) {
            self.meter_skips_slow(meter, is_live, flushed_time_ms);
        }
    }

    #[inline(never)]
    fn meter_skips_slow(&self, meter: &mut SkipMeter, is_live: bool, flushed_time_ms: u64) {
        let awaits_flush = |entry: CurrentEntry<'_>| entry.record.expires() && entry.record.expiry_ms > flushed_time_ms;
        let table = match self.current_source() {
            Some(Source::Run(run)) if is_live || !run.current().is_some_and(awaits_flush) => run.table(),
            _ => None,
        };
        for queued in self.queue.iter().take(self.current_versions()).skip(usize::from(is_live)) {
            let read_bytes = match &self.sources[queued.source] {
                Source::Run(run) => run.current().and_then(|entry| entry.record.value).map_or(0, <[u8]>::len),
                _ => 0,
            };
            meter.skip(table.map(|table| table.dead_data()), read_bytes);
        }
    }

    /// Returns the number of sources that are at the current key.
    #[inline]
    fn current_versions(&self) -> usize {
        1 + self.queue.iter().skip(1).take_while(|queued| queued.same_key).count()
    }

    /// Returns the current value as owned bytes: a copy from a memtable, or a shared slice of a table's read buffer.
    pub(crate) fn value(&self) -> Option<Bytes> {
        match self.current_source()? {
            Source::Run(run) => run.value(),
            memory => memory.current()?.record.value.map(Bytes::copy_from_slice),
        }
    }

    /// Moves the source at `position`, which has just advanced, to its sorted position among the later entries.
    ///
    /// Those entries must be sorted. `prefix` belongs to the source's new key. If it is `None`, the source is exhausted
    /// and leaves the queue.
    fn sift_down(&mut self, mut position: usize, prefix: Option<KeyPrefix>) {
        let source = self.queue[position].source;
        let Some(prefix) = prefix else {
            self.queue.remove(position);
            return;
        };
        let mut moved = QueuedSource { source, prefix, same_key: false };
        while let Some(next) = self.queue.get(position + 1).copied() {
            let order = self.compare(moved, next);
            if order.then(source.cmp(&next.source)) == Ordering::Less {
                self.queue[position + 1].same_key = order == Ordering::Equal;
                break;
            }
            self.queue[position] = next;
            moved.same_key = order == Ordering::Equal;
            position += 1;
        }
        self.queue[position] = moved;
    }

    /// Updates and returns `valid`.
    #[inline]
    fn update_valid(&mut self) -> bool {
        self.valid = !self.queue.is_empty() && self.is_in_range();
        self.valid
    }
}

/// The counters to which a [`TreeIter`] reports the dead entries that it skips.
pub(crate) struct SkipCounters {
    pub entries: Rc<Cell<u64>>,
    pub memtable_cost: Rc<Cell<u64>>,
    /// Log time of the tree's flush point.
    pub flushed_time_ms: u64,
}

impl SkipCounters {
    /// Ends a step of a scan, and adds the entries that it has skipped.
    #[inline]
    pub fn record(&self, meter: &mut SkipMeter) {
        if let Some(skipped) = meter.finish_step() {
            self.entries.update(|entries| entries + skipped.entries);
            self.memtable_cost.update(|cost| cost + skipped.memtable_cost);
        }
    }
}

/// Iterator over a consistent view of a tree, as of the iterator's creation.
///
/// Skipping many dead entries makes [`Compactor::needs_compaction`](super::Compactor::needs_compaction) or
/// [`Memtables::needs_flush_for_scans`](super::Memtables::needs_flush_for_scans) true.
pub struct TreeIter<D: Disk> {
    merge: MergeIter<D>,
    /// Set if a table that overlaps the range could not be opened, so that the result would be incomplete.
    open_error: Option<StorageError>,
    /// Selects the keys that the tree owns.
    key_filter: Option<KeyFilter>,
    /// Log time at creation. Values that had expired by then are hidden.
    log_time_ms: u64,
    yielder: YieldBudget,
    meter: SkipMeter,
    counters: SkipCounters,
}

impl<D: Disk> TreeIter<D> {
    pub(crate) fn new(
        merge: MergeIter<D>,
        open_error: Option<StorageError>,
        key_filter: Option<KeyFilter>,
        log_time_ms: u64,
        counters: SkipCounters,
    ) -> TreeIter<D> {
        TreeIter {
            merge,
            open_error,
            key_filter,
            log_time_ms,
            yielder: YieldBudget::default(),
            meter: SkipMeter::default(),
            counters,
        }
    }

    /// Returns the next key and its newest value, or `None` at the end.
    ///
    /// Keys are ordered by `(keyspace, key)`, and the internal keyspace 0 is included. The value may share a readahead
    /// buffer, so copy it before keeping it for long.
    ///
    /// # Errors
    /// Fails on a disk error, or if a table in the range is corrupt or missing.
    pub async fn next(&mut self) -> Result<Option<(KeyspaceId, Bytes, Value)>, StorageError> {
        if let Some(error) = &self.open_error {
            return Err(error.clone());
        }
        let found = self.next_live().await;
        self.counters.record(&mut self.meter);
        found
    }

    async fn next_live(&mut self) -> Result<Option<(KeyspaceId, Bytes, Value)>, StorageError> {
        while self.merge.next().await? {
            let Some(entry) = self.merge.current() else { break };
            let keyspace = entry.key.0;
            let bytes = entry.key.1.len();
            let visible = self.key_filter.as_ref().is_none_or(|key_filter| key_filter(entry.key));
            let Record { version, value, expiry_ms } = entry.record.as_of(self.log_time_ms);
            let value = value.filter(|_| visible);
            self.merge.meter_skips(&mut self.meter, value.is_some(), self.counters.flushed_time_ms);
            if let Some(value) = value.and_then(|_| self.merge.value()) {
                let key = Bytes::copy_from_slice(self.merge.current().map_or(&[], |entry| entry.key.1));
                self.yielder.consume(bytes).await;
                return Ok(Some((keyspace, key, Value { value, version, expiry_ms })));
            }
            self.yielder.consume(bytes).await;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
