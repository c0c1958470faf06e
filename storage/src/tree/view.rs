//! Views: states of a tree that stay readable while the tree goes on.
//!
//! A view shares the frozen memtables and the tables of its tree, so it needs no I/O and copies no data. It keeps them
//! alive after flushes and compactions have replaced them.

use super::{Page, PageLimits, Tree, TreeState};
use crate::disk::Disk;
use crate::memtable::Memtable;
use ringkv_wire::ids::KeyspaceId;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

/// One state of a tree, from [`Tree::view`]. It outlives the tree. Clones share one view.
#[derive(Clone)]
pub struct TreeView<D: Disk> {
    /// A tree that nothing writes to, and that the engine does not list.
    pub(super) fixed: Tree<D>,
    pub(super) source: Weak<TreeState<D>>,
}

impl<D: Disk> TreeView<D> {
    /// Like [`Reader::page`](super::Reader::page). It first puts the memtables in key order, and yields regularly
    /// meanwhile.
    pub async fn page(&self, keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>, limits: PageLimits) -> Page<D> {
        self.fixed.reader().order_memtables().await;
        self.fixed.reader().page(keyspace, start, end, limits)
    }

    fn source(&self) -> Option<Rc<TreeState<D>>> {
        self.source.upgrade().filter(|source| !source.levels.is_retired())
    }

    /// Exchanges the view's memtables for the tree's tables, if the tree is flushed exactly up to `index`. That must be
    /// the log index at which the view was taken.
    pub fn adopt_flush(&self, index: u64) {
        if let Some(source) = self.source()
            && source.levels.version().flush_point.as_ref().is_some_and(|at| at.index == index)
        {
            self.fixed.levels().adopt(&source.levels);
            self.fixed.memtables().clear_view();
        }
    }

    /// Returns whether the view has a memtable that has left the tree.
    pub fn keeps_memtables(&self) -> bool {
        let oldest_of_tree = self.source().and_then(|source| source.memtables.oldest_frozen());
        self.fixed.memtables().oldest_frozen().is_some_and(|own| oldest_of_tree != Some(own))
    }

    /// Returns the file number and the bytes of each table of the view that has left the tree.
    pub fn kept_tables(&self) -> Vec<(u64, u64)> {
        let own = self.fixed.levels().version();
        let current = self.source().map(|source| source.levels.version());
        let live: BTreeSet<u64> =
            current.iter().flat_map(|it| it.live_tables()).map(|it| it.entry.file.number).collect();
        let files = own.live_tables().map(|table| (table.entry.file.number, table.entry.file.bytes));
        files.filter(|(number, _)| !live.contains(number)).collect()
    }
}

/// The memtables that have left their trees while they had a reader.
#[derive(Default)]
pub(crate) struct KeptMemtables(RefCell<Vec<Weak<Memtable>>>);

impl KeptMemtables {
    pub(super) fn add_if_shared(&self, memtable: &Rc<Memtable>) {
        let mut kept = self.0.borrow_mut();
        kept.retain(|earlier| earlier.strong_count() > 0);
        kept.extend((Rc::strong_count(memtable) > 1).then(|| Rc::downgrade(memtable)));
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.borrow().iter().filter_map(Weak::upgrade).map(|memtable| memtable.bytes()).sum()
    }
}
