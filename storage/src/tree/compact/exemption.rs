//! Compaction exemption: keeps a tree's tables unchanged while a snapshot transfer copies them in rounds.

use crate::disk::Disk;
use crate::tree::Tree;

/// Keeps compactions away from the tables that a tree had at [`Tree::exempt_tables`], until it is dropped.
pub struct CompactionExemption<D: Disk> {
    tree: Tree<D>,
}

impl<D: Disk> Tree<D> {
    /// Excludes the current tables from later compactions. A running compaction still finishes.
    ///
    /// Newer tables are compacted only with each other, and the postponed work does not count as compaction debt. The
    /// exemption has no effect while the tree has more than doubled in size, or has more than 6 times `runs_max` sorted
    /// runs. If there are several exemptions, the newest one sets the tables and the size for all.
    pub fn exempt_tables(&self) -> CompactionExemption<D> {
        self.levels().add_holder(&self.engine);
        CompactionExemption { tree: self.clone() }
    }
}

impl<D: Disk> Drop for CompactionExemption<D> {
    fn drop(&mut self) {
        self.tree.levels().remove_holder(&self.tree.engine);
    }
}
