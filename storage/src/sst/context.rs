//! State that all tables of a store share: the queue of obsolete files, and the memory budget for indexes and filters.

use crate::util::lock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// The shared state that a store opens each of its tables with. Clones refer to the same state.
#[derive(Clone, Debug, Default)]
pub struct TableContext {
    /// Receives the path of an obsolete table when the table's last reference is dropped.
    pub obsolete: ObsoleteFiles,
    /// Memory budget for pinned indexes and filters.
    pub budget: MemoryBudget,
}

/// A queue of paths of files that are no longer in use and can be deleted. Clones refer to the same queue.
#[derive(Clone, Debug, Default)]
pub struct ObsoleteFiles(Arc<Mutex<Vec<String>>>);

impl ObsoleteFiles {
    /// Queues one path for deletion.
    pub fn push(&self, path: String) {
        lock(&self.0).push(path);
    }

    /// Queues several paths for deletion.
    pub fn extend(&self, paths: impl Iterator<Item = String>) {
        lock(&self.0).extend(paths);
    }

    /// Removes and returns all queued paths.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.0))
    }

    /// Returns the number of queued paths.
    pub fn len(&self) -> usize {
        lock(&self.0).len()
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }
}

/// A reference-counted guard for a table's file. If marked obsolete, it queues the file for deletion when dropped.
#[derive(Debug)]
pub(crate) struct FileRef {
    path: String,
    obsolete: ObsoleteFiles,
    is_obsolete: AtomicBool,
}

impl FileRef {
    pub fn new(path: String, obsolete: ObsoleteFiles) -> Arc<FileRef> {
        Arc::new(FileRef { path, obsolete, is_obsolete: AtomicBool::new(false) })
    }

    pub fn mark_obsolete(&self) {
        self.is_obsolete.store(true, Ordering::Relaxed);
    }
}

impl Drop for FileRef {
    fn drop(&mut self) {
        if self.is_obsolete.load(Ordering::Relaxed) {
            self.obsolete.push(std::mem::take(&mut self.path));
        }
    }
}

/// Accounts for the memory of pinned indexes and filters against a limit. Clones refer to the same budget.
///
/// The budget does not enforce its limit: callers check [`MemoryBudget::has_capacity`] first.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    max_bytes: usize,
    used_bytes: AtomicUsize,
}

impl Default for MemoryBudget {
    /// Returns an unlimited budget.
    fn default() -> MemoryBudget {
        MemoryBudget::new(usize::MAX)
    }
}

impl MemoryBudget {
    /// Creates a budget with a limit of `max_bytes` bytes.
    pub fn new(max_bytes: usize) -> MemoryBudget {
        MemoryBudget(Arc::new(BudgetState { max_bytes, used_bytes: AtomicUsize::new(0) }))
    }

    /// Returns the limit in bytes.
    pub fn max_bytes(&self) -> usize {
        self.0.max_bytes
    }

    /// Returns the bytes reserved by all open tables, including tables that only a snapshot or an iterator keeps open.
    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether `bytes` more bytes fit within the limit.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.used_bytes().saturating_add(bytes) <= self.0.max_bytes
    }

    /// Reserves `bytes` bytes, even beyond the limit, until the last clone of the result is dropped.
    pub(crate) fn reserve(&self, bytes: usize) -> Arc<Reservation> {
        self.0.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Arc::new(Reservation { budget: self.clone(), bytes })
    }
}

/// Bytes reserved from a [`MemoryBudget`]. Dropping the reservation releases them.
pub(crate) struct Reservation {
    budget: MemoryBudget,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
