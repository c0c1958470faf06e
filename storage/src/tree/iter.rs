//! Walking several sources of records together, newest version of each key first.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::prefix::KeyPrefix;
use crate::key::{CurrentEntry, Direction, KeyFilter, KeyRange, Record, TreeKey, Value, compare_keys};
use crate::memtable::{Memtable, MemtableIter, concurrent};
use crate::sst::iter::readahead::{AsyncReadahead, Readahead};
use crate::throttle::yield_budget::YieldBudget;
use crate::tree::run::{Run, RunIter};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;

/// A walk over a memtable that is one thread's alone: the engine's. [`Infallible`]: there is none, and the iterator may go to another
/// thread.
pub trait LocalIter {
    /// How walks over tables beside it read ahead.
    type Readahead: Readahead;
    /// The record it stands at.
    fn current(&self) -> Option<CurrentEntry<'_>>;
    /// Goes one record on; false at the end.
    fn next(&mut self) -> impl Future<Output = bool>;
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

impl LocalIter for Infallible {
    type Readahead = Infallible;

    fn current(&self) -> Option<CurrentEntry<'_>> {
        match *self {}
    }

    async fn next(&mut self) -> bool {
        match *self {}
    }
}

/// Where records come from, in order, each key once.
pub(crate) enum Source<D: Disk, M: LocalIter = MemtableIter> {
    Memtable(M),
    /// A memtable that others write to meanwhile.
    Concurrent(concurrent::ConcurrentMemtableIter),
    Run(Box<RunIter<D, M::Readahead>>),
}

impl<D: Disk, M: LocalIter> Source<D, M> {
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

    async fn next(&mut self) -> Result<bool, StorageError> {
        match self {
            Source::Memtable(iter) => Ok(iter.next().await),
            Source::Concurrent(iter) => Ok(iter.next()),
            Source::Run(run) => run.next().await,
        }
    }
}

/// A source that has a record, in a line of them.
#[derive(Clone, Copy)]
struct QueuedSource {
    source: usize,
    /// Of its key.
    prefix: KeyPrefix,
    /// Whether its key is that of the one in front of it.
    same_key: bool,
}

/// Merges sources: each key once, from the newest source that has it, tombstones too.
pub struct MergeIter<D: Disk, M: LocalIter = MemtableIter> {
    /// Newest first.
    sources: Vec<Source<D, M>>,
    direction: Direction,
    range: Arc<KeyRange>,
    /// Those that have a record, by its key, of one key the newest first.
    queue: Vec<QueuedSource>,
    started: bool,
    /// Whether the span has no end this way.
    is_unbounded: bool,
    /// Whether the first of the line is inside the span.
    valid: bool,
}

impl<D: Disk> MergeIter<D> {
    /// Over memtables, then runs of tables, each list newest first. Nothing in a memtable is older than anything in a run.
    pub fn new(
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
}

impl<D: Disk, M: LocalIter> MergeIter<D, M> {
    /// Over sources, newest first, each before its first record of the span.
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
        MergeIter { sources, direction, range, queue, started: false, is_unbounded, valid: false }
    }

    /// Goes to the next key; false at the end. After an error the iterator is of no use.
    pub async fn next(&mut self) -> Result<bool, StorageError> {
        if !std::mem::replace(&mut self.started, true) {
            for (number, source) in self.sources.iter_mut().enumerate() {
                source.next().await?;
                self.queue.push(QueuedSource { source: number, prefix: KeyPrefix::default(), same_key: false });
            }
            (0..self.queue.len()).rev().for_each(|position| self.sift_down(position, self.prefix_at(position)));
        } else if self.valid {
            // Whoever has the same key goes on with it, the last first: those behind are in order.
            let same = self.queue.iter().skip(1).take_while(|queued| queued.same_key).count();
            for position in (0..=same).rev() {
                let number = self.queue[position].source;
                self.sources[number].next().await?;
                self.sift_down(position, self.prefix_at(position));
            }
        }
        Ok(self.update_valid())
    }

    /// [`MergeIter::next`] where nothing is to be waited for; none when something may be, and nothing has changed.
    #[inline]
    pub(crate) fn try_next(&mut self) -> Option<bool> {
        if !self.valid || self.queue.get(1).is_some_and(|second| second.same_key) {
            return None;
        }
        let moved = match &mut self.sources[self.queue.first()?.source] {
            Source::Memtable(_) => false,
            Source::Concurrent(iter) => {
                iter.next();
                true
            }
            Source::Run(run) => run.next_in_block(),
        };
        moved.then(|| self.is_sole_source_valid() || self.reposition_first())
    }

    /// Whether there is only one, which went on, and is still inside the span.
    #[inline]
    fn is_sole_source_valid(&self) -> bool {
        self.queue.len() == 1 && self.key_at(0).is_some() && self.is_in_range()
    }

    /// Whether the first of the line, if there is one, is inside the span.
    #[inline]
    fn is_in_range(&self) -> bool {
        self.is_unbounded || self.key_at(0).is_some_and(|key| self.range.continues_at(key, self.direction))
    }

    /// Puts the first of the line, that went on by itself, where it belongs.
    #[inline]
    fn reposition_first(&mut self) -> bool {
        let prefix = self.prefix_at(0);
        if let (Some(prefix), [first, second, ..]) = (prefix, &mut self.queue[..]) {
            first.prefix = prefix;
            let (first, second) = (*first, *second);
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

    /// The order of two sources that have a record, by its key, whose front is known.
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
            (Some(one), Some(other)) => compare_keys(one, other),
            // One that has none is never in the line.
            _ => Ordering::Equal,
        }
    }

    #[inline]
    fn current_source(&self) -> Option<&Source<D, M>> {
        self.queue.first().filter(|_| self.valid).map(|first| &self.sources[first.source])
    }

    /// The record it stands at.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        self.current_source()?.current()
    }

    /// Whether what it stands at is a value, at a log time.
    #[inline]
    pub(crate) fn has_value(&self, log_time_ms: u64) -> bool {
        match self.current_source() {
            Some(Source::Run(run)) => run.has_value(log_time_ms),
            Some(source) => source.current().is_some_and(|entry| entry.record.as_of(log_time_ms).value.is_some()),
            None => false,
        }
    }

    /// The value it stands at, to be kept.
    pub(crate) fn value(&self) -> Option<Bytes> {
        match self.current_source()? {
            Source::Memtable(iter) => iter.current()?.record.value.map(Bytes::copy_from_slice),
            Source::Concurrent(iter) => iter.current()?.record.value.map(Bytes::copy_from_slice),
            Source::Run(run) => run.value(),
        }
    }

    /// Puts who went on at a place of the line, to a key of this front, among those behind, who are in order; out of it, when nothing
    /// is left.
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

    /// Whether the first of the line is a record of the span.
    #[inline]
    fn update_valid(&mut self) -> bool {
        self.valid = !self.queue.is_empty() && self.is_in_range();
        self.valid
    }
}

/// A consistent walk over a tree as it was when the walk began.
pub struct TreeIter<D: Disk> {
    merge: MergeIter<D>,
    /// A table of these keys could not be opened: nobody knows all of them.
    open_error: Option<StorageError>,
    /// Which keys are told, and when it began: what had expired then is not.
    key_filter: Option<KeyFilter>,
    log_time_ms: u64,
    yielder: YieldBudget,
}

impl<D: Disk> TreeIter<D> {
    pub(crate) fn new(
        merge: MergeIter<D>,
        open_error: Option<StorageError>,
        key_filter: Option<KeyFilter>,
        log_time_ms: u64,
    ) -> TreeIter<D> {
        TreeIter { merge, open_error, key_filter, log_time_ms, yielder: YieldBudget::default() }
    }

    /// The next key with its newest value, ordered by (keyspace, key); none at the end. Keyspace 0 is walked too. The value's
    /// bytes may share the memory of what was read ahead: copy what is kept.
    pub async fn next(&mut self) -> Result<Option<(KeyspaceId, Bytes, Value)>, StorageError> {
        if let Some(error) = &self.open_error {
            return Err(error.clone());
        }
        while self.merge.next().await? {
            let Some(entry) = self.merge.current() else { break };
            let (keyspace, bytes) = (entry.key.0, entry.key.1.len());
            let visible = self.key_filter.as_ref().is_none_or(|key_filter| key_filter(entry.key));
            let Record { version, value, expiry_ms } = entry.record.as_of(self.log_time_ms);
            let value = value.filter(|_| visible);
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
