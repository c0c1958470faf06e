//! Scan pages: bounded reads of a key range, each from one state of the tree.
//!
//! A page copies its part of the memtables and pins the current tables in one call. It freezes no memtable, and holds
//! nothing once it has been read. `docs/design/requests.md` gives the reasons.

mod in_place;

pub use in_place::{InPlaceReader, NeedsTask};

use crate::cache::{BlockSlots, BlockSource, IterCache};
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{CurrentEntry, KeyFilter, KeyRange, PageEnd, PageLimits, Record};
use crate::memtable::Excerpt;
use crate::sst::block::Block;
use crate::sst::iter::readahead::AsyncReadahead;
use crate::throttle::yield_budget::{YieldBudget, yield_now};
use crate::tree::Reader;
use crate::tree::dead_data::skips::SkipMeter;
use crate::tree::iter::{LocalIter, MergeIter, SkipCounters, Source};
use crate::tree::run::RunIter;
use crate::tree::version::Version;
use ringkv_wire::ids::KeyspaceId;
use std::ops::{Bound, ControlFlow};
use std::rc::Rc;
use std::sync::Arc;

/// The number of memtable records that are put in order without yielding.
const ORDER_SLICE_RECORDS: usize = 256;
/// The smallest share of a slice that one of several concurrent tasks gets.
const ORDER_SHARE_RECORDS_MIN: usize = 16;
/// A page ends once the records that it has examined take this many bytes. Expired values can be large.
const EXAMINED_BYTES_MAX: usize = 8 << 20;

/// A page that is ready to be read. Later writes, flushes and compactions do not affect it. See [`Reader::page`].
pub struct Page<D: Disk> {
    merge: MergeIter<D, Excerpt>,
    /// The first key that the range allows in the order of the page, if its bound names one.
    first_key: Option<Vec<u8>>,
    /// The first memtable key that the page has not copied. The merge ends before it.
    excerpt_end: Option<PageEnd>,
    selector: RowSelector,
}

/// Decides which entries of a merge are rows of a page, and where the page ends.
struct RowSelector {
    limits: PageLimits,
    key_filter: Option<KeyFilter>,
    log_time_ms: u64,
    counters: SkipCounters,
    meter: SkipMeter,
    rows: usize,
    row_bytes: usize,
    examined: usize,
    examined_bytes: usize,
}

impl<D: Disk> Reader<'_, D> {
    /// Whether the memtables have so many new records that [`Reader::page`] would block the thread for long. The caller
    /// should then await [`Reader::order_memtables`] first.
    pub fn needs_ordering(&self) -> bool {
        self.memtables.unordered_records() > ORDER_SLICE_RECORDS
    }

    /// Puts the memtables' new records in key order, and yields regularly. The concurrent calls on one engine share a
    /// slice, because they all run before the store reads its sockets again.
    pub async fn order_memtables(self) {
        let mut written = 0;
        let tasks = self.engine.ordering_tasks.clone();
        loop {
            // Each slice also covers the writes since the previous one, so that the task ends under any load.
            let share = ORDER_SLICE_RECORDS / (std::rc::Rc::strong_count(&tasks) - 1);
            let units = share.max(ORDER_SHARE_RECORDS_MIN) + written;
            self.memtables.borrow().iter().fold(units, |left, one| one.extend_order(left));
            let left = self.memtables.unordered_records();
            if left == 0 {
                return;
            }
            yield_now().await;
            written = self.memtables.unordered_records().saturating_sub(left);
        }
    }

    /// Returns the first page of the keys of `keyspace` from `start` to before `end`, as of this call.
    ///
    /// The call does no I/O. Its time is bounded by `limits`, unless [`Reader::needs_ordering`] is true.
    pub fn page(&self, keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>, limits: PageLimits) -> Page<D> {
        self.page_of(keyspace, (start, end), limits, |_| true)
    }

    /// Like [`Reader::page`], with one page for the memtables and one for each sorted run. A page may thus show records
    /// that a newer one hides. A corrupt table fails only its own page, which lets the caller salvage the others.
    pub fn pages_by_source(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: Option<&[u8]>,
        limits: PageLimits,
    ) -> Vec<Page<D>> {
        let sources = 0..=self.levels.run_count();
        sources.map(|only| self.page_of(keyspace, (start, end), limits, |at| at == only)).collect()
    }

    /// Returns a page of the sources for which `is_used` is true. Source 0 is the memtables, and the runs follow.
    fn page_of(
        &self,
        keyspace: KeyspaceId,
        (start, end): (&[u8], Option<&[u8]>),
        limits: PageLimits,
        is_used: impl Fn(usize) -> bool,
    ) -> Page<D> {
        let from = Bound::Included(start);
        let to = end.map_or(Bound::Unbounded, Bound::Excluded);
        let whole = KeyRange::of(keyspace, from, to);
        let version = self.levels.version();
        let log_time_ms = self.visibility.log_time_ms();
        let memtables = self.memtables.borrow();
        let (excerpt, excerpt_end) = Excerpt::copy(&Vec::from_iter(memtables.iter()), &whole, &limits, log_time_ms);
        let range = Arc::new(match excerpt_end.as_ref().map(|end| Bound::Excluded(&end.next_key[..])) {
            Some(uncopied) if limits.reverse => KeyRange::of(keyspace, uncopied, to),
            Some(uncopied) => KeyRange::of(keyspace, from, uncopied),
            None => whole,
        });
        let cache: Rc<dyn IterCache> = self.engine.clone();
        let runs = version.runs.iter().map(|run| RunIter::new(run.clone(), range.clone(), limits.direction()));
        let runs = runs.map(|run: RunIter<D>| Source::Run(Box::new(run.with_cache(cache.clone()))));
        let sources = [Source::Memtable(excerpt)].into_iter().chain(runs).enumerate();
        let sources = sources.filter_map(|(at, source)| is_used(at).then_some(source)).collect();
        Page {
            merge: MergeIter::from_sources(sources, range, limits.direction()).for_page(&limits, log_time_ms),
            first_key: limits.first_key(start, end).map(<[u8]>::to_vec),
            excerpt_end,
            selector: RowSelector::new(self, &version, limits),
        }
    }
}

impl<D: Disk> Page<D> {
    /// Calls `on_row` with each key that has a value and has not expired, in the page's order, and yields regularly.
    /// With [`PageLimits::keys_only`], the values are empty.
    ///
    /// Returns where the next page starts, or `None` at the end of the range. A page can end early without any row.
    /// Skipped dead entries count toward a flush or compaction, as for a [`TreeIter`](crate::tree::TreeIter).
    ///
    /// # Errors
    /// Fails on a disk error, or if a block or table that the page needs is corrupt or missing. The caller must then
    /// discard the rows. [`Levels::corruption`](crate::tree::Levels::corruption) reports the damage.
    pub async fn read(mut self, mut on_row: impl FnMut(&[u8], Record<'_>)) -> Result<Option<PageEnd>, StorageError> {
        let mut budget = YieldBudget::default();
        let mut end = self.excerpt_end;
        while match self.merge.try_next() {
            Some(is_valid) => is_valid,
            None => {
                self.merge.value_bytes_max = self.selector.room_bytes();
                self.merge.next().await?
            }
        } {
            let read_bytes = match self.selector.examine(&self.merge, self.first_key.as_deref(), &mut on_row) {
                ControlFlow::Continue(read_bytes) => read_bytes,
                ControlFlow::Break(unexamined) => {
                    end = Some(unexamined);
                    break;
                }
            };
            if budget.spend(read_bytes) {
                budget.yield_now().await;
            }
        }
        self.selector.record_skips();
        Ok(end)
    }
}

impl RowSelector {
    fn new<D: Disk>(reader: &Reader<'_, D>, version: &Version<D>, limits: PageLimits) -> RowSelector {
        RowSelector {
            limits,
            key_filter: reader.visibility.key_filter(version),
            log_time_ms: reader.visibility.log_time_ms(),
            counters: reader.skip_counters(version),
            meter: SkipMeter::default(),
            rows: 0,
            row_bytes: 0,
            examined: 0,
            examined_bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.rows >= self.limits.rows
            || self.examined >= self.limits.records
            || self.examined_bytes >= EXAMINED_BYTES_MAX
    }

    /// Returns a size that the value of the next row cannot exceed.
    fn room_bytes(&self) -> usize {
        match self.is_full() {
            true => 0,
            false if self.limits.oversized_start && self.examined == 0 => usize::MAX,
            false => self.limits.bytes.saturating_sub(self.row_bytes),
        }
    }

    /// Passes the current entry of `merge` to `on_row` if it is a row. Returns the entry's size in bytes, or the end of
    /// the page if the limits exclude the entry. For `first_key`, see [`PageLimits::first_key`].
    #[inline]
    fn examine<D: Disk, M: LocalIter>(
        &mut self,
        merge: &MergeIter<D, M>,
        first_key: Option<&[u8]>,
        on_row: impl FnOnce(&[u8], Record<'_>),
    ) -> ControlFlow<PageEnd, usize> {
        let Some(CurrentEntry { key, record }) = merge.current() else { return ControlFlow::Continue(0) };
        let limits = self.limits;
        let is_owned = self.key_filter.as_ref().is_none_or(|key_filter| key_filter(key));
        let value = record.as_of(self.log_time_ms).value.filter(|_| is_owned);
        let bytes = limits.row_bytes(key.1, value) + value.map_or(0, |_| merge.omitted_bytes);
        let fits = self.row_bytes + bytes <= limits.bytes || (limits.oversized_start && Some(key.1) == first_key);
        if !fits || self.is_full() {
            return ControlFlow::Break(PageEnd { next_key: key.1.to_vec(), next_row_bytes: bytes });
        }
        merge.meter_skips(&mut self.meter, value.is_some(), self.counters.flushed_time_ms);
        if value.is_some() {
            on_row(key.1, Record { value: if limits.keys_only { Some(&[]) } else { value }, ..record });
            self.rows += 1;
            self.row_bytes += bytes;
            self.record_skips();
        }
        let read_bytes = key.1.len() + record.value.map_or(0, <[u8]>::len);
        self.examined += 1;
        self.examined_bytes += read_bytes;
        ControlFlow::Continue(read_bytes)
    }

    #[inline]
    fn record_skips(&mut self) {
        self.counters.record(&mut self.meter);
    }
}

impl LocalIter for Excerpt {
    type Readahead = AsyncReadahead;

    #[inline]
    fn current(&self) -> Option<CurrentEntry<'_>> {
        self.entry()
    }

    async fn next(&mut self) -> bool {
        self.advance()
    }

    #[inline]
    fn try_next(&mut self) -> bool {
        self.advance();
        true
    }
}

impl<D: Disk> IterCache for EngineState<D> {
    fn get_block(&self, table: (u64, &BlockSlots), number: usize) -> Option<Block> {
        self.cache.owned_block(table, number)
    }

    fn put_block(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        self.cache.insert(table, number, block);
    }
}
