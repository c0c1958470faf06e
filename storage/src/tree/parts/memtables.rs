//! The memtables of a tree: the active one, and the frozen ones that await their flush.

use crate::compaction::picker::dead_data::is_flush_due_for_scans;
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::key::{Record, TreeKey};
use crate::memtable::{BorrowedValue, Memtable};
use crate::tree::{LookupKey, Write};
use bytes::Bytes;
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

/// An iterator copies an active memtable that is smaller than this, and freezes a larger one.
const COPY_BYTES_MAX: usize = 256 << 10;

/// Number of keys that [`Memtables::write_batch`] prefetches in one pass.
const WRITE_PREFETCH_KEYS: usize = 32;

/// An immutable memtable that awaits its flush.
#[derive(Clone)]
struct FrozenMemtable {
    number: u64,
    memtable: Rc<Memtable>,
}

/// The unflushed writes of a tree. See [`Tree::memtables`](crate::tree::Tree::memtables).
///
/// Only the active memtable takes writes. The engine's memory account includes each memtable until it is dropped here,
/// or until the tree is retired.
pub struct Memtables {
    /// The store's secret seed for memtable hash indexes.
    seed: u64,
    active: RefCell<Memtable>,
    /// Newest first, so the numbers descend. None is empty.
    frozen: RefCell<Vec<FrozenMemtable>>,
    next_frozen: Cell<u64>,
    skip_cost: Rc<Cell<u64>>,
}

impl Memtables {
    pub(super) fn new(seed: u64) -> Memtables {
        Memtables {
            seed,
            active: Memtable::new(seed).into(),
            frozen: RefCell::default(),
            next_frozen: Cell::new(1),
            skip_cost: Rc::default(),
        }
    }

    /// Freezes the active memtable, and shares all memtables with a view. The engine does not count them twice.
    pub(super) fn for_view(&self) -> Memtables {
        self.freeze();
        Memtables { frozen: self.frozen.clone(), ..Memtables::new(self.seed) }
    }

    /// Lends the memtables to a read. A write or a freeze panics meanwhile.
    #[inline]
    pub(crate) fn borrow(&self) -> MemtablesRef<'_> {
        MemtablesRef { active: self.active.borrow(), frozen: self.frozen.borrow() }
    }

    /// Returns the memory used by this tree's active and frozen memtables, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.borrow().iter().map(Memtable::bytes).sum()
    }

    /// Returns the number of frozen memtables. A lookup that misses the active memtable probes each of them.
    #[inline]
    pub fn frozen_count(&self) -> usize {
        self.frozen.borrow().len()
    }

    /// Returns the number of the oldest frozen memtable.
    pub(crate) fn oldest_frozen(&self) -> Option<u64> {
        self.frozen.borrow().last().map(|frozen| frozen.number)
    }

    /// Returns the number of records that are not in key order yet.
    pub(crate) fn unordered_records(&self) -> usize {
        self.borrow().iter().map(Memtable::unordered_records).sum()
    }

    /// Returns the skip cost that only a flush can remove. The tree's iterators add to it, and a flush resets it.
    pub(crate) fn skip_cost(&self) -> &Rc<Cell<u64>> {
        &self.skip_cost
    }

    /// Whether scans have skipped so many dead entries since the last flush that the owner should flush the tree.
    pub fn needs_flush_for_scans(&self) -> bool {
        let skip_cost = self.skip_cost.get();
        skip_cost > 0 && is_flush_due_for_scans(skip_cost, self.bytes())
    }

    pub(crate) fn write(
        &self,
        engine: &EngineState<impl Disk>,
        version: u64,
        key: TreeKey<'_>,
        value: Option<Bytes>,
        expiry_ms: u64,
    ) {
        let bytes = key.1.len() + value.as_ref().map_or(0, Bytes::len);
        let grown = self.active.borrow_mut().write_with_expiry(version, key, value, expiry_ms);
        engine.count_written(bytes, grown);
    }

    /// See [`Tree::write_batch`](crate::tree::Tree::write_batch).
    pub(crate) fn write_batch<'w>(
        &self,
        engine: &EngineState<impl Disk>,
        buffer: &Bytes,
        mut writes: impl Iterator<Item = Write<'w>>,
    ) {
        let mut active = self.active.borrow_mut();
        let mut batch = [Write::default(); WRITE_PREFETCH_KEYS];
        let mut bytes = 0;
        let mut grown = 0;
        let mut count = WRITE_PREFETCH_KEYS;
        while count == WRITE_PREFETCH_KEYS {
            // Run each step for the whole batch, because the CPU overlaps only prefetches that are issued back to back.
            count = 0;
            for (slot, write) in batch.iter_mut().zip(&mut writes) {
                *slot = write;
                count += 1;
            }
            batch[..count].iter().for_each(|write| active.prefetch_slot(write.key.hash));
            for write in &batch[..count] {
                active.probe(write.key.hash);
            }
            for &Write { key, value, version, expiry_ms } in &batch[..count] {
                bytes += key.key.len() + value.map_or(0, <[u8]>::len);
                let value = value.map(|bytes| BorrowedValue { bytes, buffer });
                grown += active.write_borrowed(version, key.tree_key(), key.hash, value, expiry_ms);
            }
        }
        engine.count_written(bytes, grown);
    }

    /// Freezes the active memtable unless it is empty. Returns the number of the most recently frozen memtable, even if
    /// that one is already flushed.
    pub(crate) fn freeze(&self) -> u64 {
        let mut active = self.active.borrow_mut();
        if !active.is_empty() {
            let number = self.next_frozen.get();
            self.next_frozen.set(number + 1);
            // The next memtable will probably receive a similar number of keys.
            let next = Memtable::with_capacity(self.seed, active.entries());
            let memtable = Rc::new(std::mem::replace(&mut *active, next));
            self.frozen.borrow_mut().insert(0, FrozenMemtable { number, memtable });
        }
        self.next_frozen.get() - 1
    }

    /// Returns the frozen memtables numbered up to `number`, newest first.
    pub(crate) fn frozen_up_to(&self, number: u64) -> Vec<Rc<Memtable>> {
        let frozen = self.frozen.borrow();
        frozen.iter().filter(|frozen| frozen.number <= number).map(|frozen| frozen.memtable.clone()).collect()
    }

    /// Returns the current records in memtables that no later write changes, newest first.
    pub(crate) fn copy_or_freeze(&self) -> Vec<Rc<Memtable>> {
        let small = self.active.borrow().bytes() < COPY_BYTES_MAX;
        let copied = small.then(|| Rc::new(self.active.borrow().clone()));
        if !small {
            self.freeze();
        }
        copied.into_iter().chain(self.frozen_up_to(u64::MAX)).collect()
    }

    /// Drops the frozen memtables numbered up to `newest`, after a flush or a snapshot install. They become invisible
    /// at once, and their memory is freed incrementally.
    pub(crate) async fn drop_frozen(&self, engine: &EngineState<impl Disk>, newest: u64) {
        debug_assert!(newest < self.next_frozen.get(), "only a number from `freeze` names a memtable");
        let (dropped, kept): (Vec<FrozenMemtable>, _) =
            self.frozen.take().into_iter().partition(|frozen| frozen.number <= newest);
        self.frozen.replace(kept);
        let bytes: usize = dropped.iter().map(|frozen| frozen.memtable.bytes()).sum();
        engine.count_memtable(-(bytes as isize));
        for frozen in dropped {
            engine.kept_memtables.add_if_shared(&frozen.memtable);
            if let Ok(memtable) = Rc::try_unwrap(frozen.memtable) {
                memtable.free().await;
            }
        }
    }

    /// Releases the memtables of a view.
    pub(crate) fn clear_view(&self) {
        debug_assert!(self.active.borrow().is_empty(), "a view takes no writes");
        self.frozen.take();
    }

    /// Takes the memtables out of the engine's account. They stay readable.
    pub(super) fn retire(&self, engine: &EngineState<impl Disk>) {
        self.frozen.borrow().iter().for_each(|frozen| engine.kept_memtables.add_if_shared(&frozen.memtable));
        engine.count_memtable(-(self.bytes() as isize));
    }
}

/// Read access to all memtables of a tree.
pub(crate) struct MemtablesRef<'m> {
    pub active: Ref<'m, Memtable>,
    frozen: Ref<'m, Vec<FrozenMemtable>>,
}

impl MemtablesRef<'_> {
    /// Returns all memtables, newest first.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = &Memtable> {
        [&*self.active].into_iter().chain(self.frozen.iter().map(|frozen| &*frozen.memtable))
    }

    /// Returns the newest record of `key` in the frozen memtables.
    pub fn get_from_frozen(&self, key: LookupKey<'_>) -> Option<Record<'_>> {
        self.frozen.iter().find_map(|frozen| frozen.memtable.get(key.tree_key(), key.hash))
    }

    /// Returns the newest value of `key`, if it has a buffer of its own.
    #[cold]
    pub fn large_value(&self, key: &LookupKey<'_>) -> Option<&Bytes> {
        self.iter().find_map(|memtable| memtable.large_value(key.tree_key(), key.hash))?
    }
}
