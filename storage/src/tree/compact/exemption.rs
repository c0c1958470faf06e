//! Compaction exemption: keeps a tree's tables unchanged while a snapshot transfer copies them in rounds.

use crate::disk::Disk;
use crate::tree::Tree;

/// Keeps compactions away from the tables that a tree had at [`Tree::exempt_tables`], until it is dropped.
pub struct CompactionExemption<D: Disk> {
    tree: Tree<D>,
}

impl<D: Disk> CompactionExemption<D> {
    pub(in crate::tree) fn new(tree: Tree<D>) -> Self {
        tree.levels().add_holder(&tree.engine);
        CompactionExemption { tree }
    }
}

impl<D: Disk> Drop for CompactionExemption<D> {
    fn drop(&mut self) {
        self.tree.levels().remove_holder(&self.tree.engine);
    }
}
