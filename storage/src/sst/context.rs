//! What the tables of one store have in common: where files go that nobody names, and memory for indexes and filters.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What every table of a store is opened with. Clones are the same one.
#[derive(Clone, Debug, Default)]
pub struct TableContext {
    /// Takes the names of tables that are doomed and dropped.
    pub obsolete: ObsoleteFiles,
    /// Where indexes and filters have to fit.
    pub budget: MemoryBudget,
}

/// Files to be removed once nobody reads them.
#[derive(Clone, Debug, Default)]
pub struct ObsoleteFiles(Arc<Mutex<Vec<String>>>);

impl ObsoleteFiles {
    /// One more.
    pub fn push(&self, path: String) {
        self.locked().push(path);
    }

    /// Several more.
    pub fn extend(&self, paths: impl Iterator<Item = String>) {
        self.locked().extend(paths);
    }

    /// Takes all.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.locked())
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.locked().len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.locked().is_empty()
    }

    fn locked(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A table's file, until the last who reads it has gone: then its name is trash, if the table was doomed.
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

/// Memory for indexes and filters: how much there is, and how much is taken. Clones are the same one.
#[derive(Clone)]
pub struct MemoryBudget(Arc<BudgetState>);

struct BudgetState {
    max_bytes: usize,
    used_bytes: AtomicUsize,
}

impl Default for MemoryBudget {
    /// Without an end.
    fn default() -> MemoryBudget {
        MemoryBudget::new(usize::MAX)
    }
}

impl fmt::Debug for MemoryBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Room({} of {} bytes taken)", self.used_bytes(), self.0.max_bytes)
    }
}

impl MemoryBudget {
    /// So many bytes.
    pub fn new(max_bytes: usize) -> MemoryBudget {
        MemoryBudget(Arc::new(BudgetState { max_bytes, used_bytes: AtomicUsize::new(0) }))
    }

    /// How many there are.
    pub fn max_bytes(&self) -> usize {
        self.0.max_bytes
    }

    /// How many are taken: by tables that are open, also those that only a snapshot or a walk still has.
    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(Ordering::Relaxed)
    }

    /// Whether so many are left.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.used_bytes().saturating_add(bytes) <= self.0.max_bytes
    }

    /// Takes so many, whether they are left or not, until all clones of the answer are dropped.
    pub(crate) fn reserve(&self, bytes: usize) -> Arc<Reservation> {
        self.0.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Arc::new(Reservation { budget: self.clone(), bytes })
    }
}

/// A part of a [`Room`].
pub(crate) struct Reservation {
    budget: MemoryBudget,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
