//! Reads small scan pages in place: from the memtables and the block cache, without I/O and without yielding.
//!
//! No write can intervene, so the merge borrows the memtables instead of copying them. Other requests wait meanwhile,
//! so all work is charged to a budget. Its unit is about the time that one byte of a reply takes.
//!
//! Without this path, scans of 50 rows cost a node about 20% more CPU time.

use super::RowSelector;
use crate::cache::{BlockSlots, BlockSource, IterCache};
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{CurrentEntry, KeyRange, PageEnd, PageLimits, Record};
use crate::memtable::{Memtable, MemtableCursor};
use crate::sst::block::Block;
use crate::sst::iter::readahead::AsyncReadahead;
use crate::tree::Tree;
use crate::tree::iter::{LocalIter, MergeIter, Source};
use crate::tree::run::RunIter;
use ringkv_wire::ids::KeyspaceId;
use std::cell::Cell;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The most rows that a page may ask for. A task adds little to the cost of a larger page.
const ROWS_MAX: usize = 128;
/// The budget between two refills. It covers a short scan of 16 shards with a few sorted runs each.
const BUDGET_UNITS: usize = 256 << 10;
/// The fixed cost of a page, with its request and its reply.
const PAGE_UNITS: usize = 4096;
/// The cost of putting one memtable record in key order.
const ORDER_UNITS: usize = 1024;
/// The cost of examining one version of a key, without its bytes.
const KEY_UNITS: usize = 256;
/// The cost of comparing a table's bounds with the range.
const TABLE_UNITS: usize = 32;
/// A block is only copied, so its bytes cost less than those of a reply.
const BLOCK_BYTES_PER_UNIT: usize = 2;

/// The page needs the disk or more than the remaining budget. The caller must discard its rows and use
/// [`Reader::page`](crate::tree::Reader::page).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeedsTask;

/// Reads pages of any trees within one budget, which starts empty.
#[derive(Default)]
pub struct InPlaceReader {
    budget: Rc<Budget>,
    /// The range of the latest page, kept to reuse its allocations.
    range: Arc<KeyRange>,
}

impl InPlaceReader {
    /// Restores the budget, which lasts for a fraction of a millisecond.
    pub fn refill(&mut self) {
        self.budget.units.set(BUDGET_UNITS);
    }

    /// Like [`Reader::page`](crate::tree::Reader::page) followed by [`Page::read`](super::Page::read). `on_row` must
    /// not write to the tree.
    ///
    /// # Errors
    /// Returns [`NeedsTask`] also for a table that could not be opened. The task reports that error.
    pub fn read<D: Disk>(
        &mut self,
        tree: &Tree<D>,
        keyspace: KeyspaceId,
        (start, end): (&[u8], Option<&[u8]>),
        limits: PageLimits,
        on_row: impl FnMut(&[u8], Record<'_>),
    ) -> Result<Option<PageEnd>, NeedsTask> {
        if limits.rows > ROWS_MAX {
            return Err(NeedsTask);
        }
        self.budget.spend(PAGE_UNITS + start.len() + end.map_or(0, <[u8]>::len))?;
        Arc::make_mut(&mut self.range).assign(keyspace, start, end);
        let memtables = tree.memtables().borrow();
        let version = tree.levels().version();
        let mut sources = Vec::with_capacity(1 + tree.memtables().frozen_count() + version.runs.len());
        for memtable in memtables.iter() {
            self.complete_order(memtable)?;
            sources.push(Source::Memtable(memtable.cursor(&self.range, limits.direction())));
        }
        for run in version.runs.iter() {
            self.budget.spend(run.live_tables().len() * TABLE_UNITS)?;
            let cache = Rc::new(CachedBlocks { engine: tree.engine.clone(), budget: self.budget.clone() });
            let iter: RunIter<D> = RunIter::new(run.clone(), self.range.clone(), limits.direction());
            sources.push(Source::Run(Box::new(iter.with_cache(cache))));
        }
        let mut selector = RowSelector::new(&tree.reader(), &version, limits);
        let merge = MergeIter::from_sources(sources, self.range.clone(), limits.direction());
        let mut merge = merge.for_page(&limits, selector.log_time_ms);
        let next = self.select_rows(&mut merge, &mut selector, limits.first_key(start, end), on_row)?;
        selector.record_skips();
        Ok(next)
    }

    fn complete_order(&self, memtable: &Memtable) -> Result<(), NeedsTask> {
        let affordable = self.budget.units.get() / ORDER_UNITS;
        if (1..=affordable).contains(&memtable.unordered_records()) {
            let unused = memtable.extend_order(affordable);
            self.budget.spend((affordable - unused) * ORDER_UNITS)?;
        }
        if memtable.unordered_records() == 0 { Ok(()) } else { Err(NeedsTask) }
    }

    fn select_rows<D: Disk>(
        &self,
        merge: &mut MergeIter<D, MemtableCursor<'_>>,
        selector: &mut RowSelector,
        first_key: Option<&[u8]>,
        mut on_row: impl FnMut(&[u8], Record<'_>),
    ) -> Result<Option<PageEnd>, NeedsTask> {
        while advance(merge, selector)? {
            // Charge first, so that a large value is not copied.
            let bytes = merge.current().map_or(0, |it| it.key.1.len() + it.record.value.map_or(0, <[u8]>::len));
            // If entries like the first would exceed the budget, leave it to the pages that can finish.
            if selector.examined == 0 && (KEY_UNITS + bytes) * selector.limits.rows > self.budget.units.get() {
                return Err(NeedsTask);
            }
            self.budget.spend(KEY_UNITS * merge.current_versions() + bytes)?;
            if let ControlFlow::Break(end) = selector.examine(merge, first_key, &mut on_row) {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }
}

/// Moves to the next key. Returns false at the end. No step waits, because [`CachedBlocks`] fails it before any I/O.
#[inline]
fn advance<D: Disk>(merge: &mut MergeIter<D, MemtableCursor<'_>>, selector: &RowSelector) -> Result<bool, NeedsTask> {
    if let Some(is_valid) = merge.try_next() {
        return Ok(is_valid);
    }
    merge.value_bytes_max = selector.room_bytes();
    match pin!(merge.next()).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(is_valid)) => Ok(is_valid),
        Poll::Ready(Err(_)) | Poll::Pending => Err(NeedsTask),
    }
}

#[derive(Default)]
struct Budget {
    units: Cell<usize>,
}

impl Budget {
    /// Takes `units`, or nothing if fewer remain.
    #[inline]
    fn spend(&self, units: usize) -> Result<(), NeedsTask> {
        self.units.set(self.units.get().checked_sub(units).ok_or(NeedsTask)?);
        Ok(())
    }
}

/// Restricts a table iterator to the cached blocks that the budget covers.
struct CachedBlocks<D: Disk> {
    engine: Rc<EngineState<D>>,
    budget: Rc<Budget>,
}

impl<D: Disk> IterCache for CachedBlocks<D> {
    fn get_block(&self, table: (u64, &BlockSlots), number: usize) -> Option<Block> {
        self.engine.cache.with_block(table, number, |view| {
            self.budget.spend(view.raw_bytes() / BLOCK_BYTES_PER_UNIT).ok()?;
            Some(Block::from_view(view))
        })?
    }

    fn put_block(&self, _: (u64, &Arc<BlockSlots>), _: usize, _: &Block) {}

    fn permit_disk_read(&self) -> Result<(), StorageError> {
        Err(StorageError::Interrupted { what: "reading a scan page in place" })
    }
}

impl LocalIter for MemtableCursor<'_> {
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
