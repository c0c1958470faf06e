//! Compaction exemption: keeps a tree's tables unchanged while a snapshot transfer copies them in rounds.

use crate::compaction::picker::{CompactionOptions, Exemption};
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
        let options = &self.engine.options;
        // The constant part lets a small tree take a few flushes.
        let tree_bytes_max = 2 * self.table_bytes() + options.table_bytes * options.runs_max as u64;
        self.state.holders.set(self.state.holders.get() + 1);
        self.set_exemption(Some(Exemption { first_number: self.engine.ids.next_file_number(), tree_bytes_max }));
        CompactionExemption { tree: self.clone() }
    }

    /// Whether an exemption exists. A full compaction may then leave dead data in the tree.
    pub fn has_exempt_tables(&self) -> bool {
        self.state.exemption.get().is_some()
    }

    /// Returns the picker options for a regular compaction of this tree.
    pub(in crate::tree) fn compaction_options(&self) -> CompactionOptions {
        let exemption = self.state.exemption.get();
        let dead_data = &self.state.dead_data;
        let load = dead_data.load.get();
        let log_time_ms = dead_data.expiry_time_ms.get();
        CompactionOptions { exemption, load, log_time_ms, ..self.engine.compaction_options() }
    }

    fn set_exemption(&self, exemption: Option<Exemption>) {
        self.state.exemption.set(exemption);
        if !self.state.is_retired.get() {
            self.update_compaction_inputs();
        }
    }
}

impl<D: Disk> Drop for CompactionExemption<D> {
    fn drop(&mut self) {
        let holders = &self.tree.state.holders;
        holders.set(holders.get() - 1);
        if holders.get() == 0 {
            self.tree.set_exemption(None);
        }
    }
}
