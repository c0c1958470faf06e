//! The storage side of a shard split: a child links the tables of its parent, and later rewrites them.
//!
//! A tree is ordered by key and a shard by hash, so each inherited table also holds keys of the sibling. A table's ID
//! names the shard that wrote it. Manifests and snapshots therefore need no mark for inherited tables.

use super::version::Version;
use super::{Installer, Rewriter, TableSet};
use crate::disk::Disk;
use crate::error::{DiskError, StorageError};
use crate::sst::writer::TempFile;
use crate::throttle::yield_budget::{JobKind, yield_now};
use crate::tree::run::LiveTable;
use std::collections::BTreeSet;

/// The IDs of the tables that a tree's parent or sibling links too. Rewriting such a table frees no space yet.
pub type SharedTables = BTreeSet<[u8; 16]>;

impl<D: Disk> Installer<'_, D> {
    /// Fills this empty tree with hard links to the tables of `parent`, a tree of the same engine, in one manifest
    /// edit. The tree gets the parent's flush point and levels. A corrupt table of the parent is corrupt here too.
    ///
    /// # Errors
    /// Fails on a disk error. The tree is then unchanged.
    pub async fn inherit(&self, parent: TableSet<D>) -> Result<(), StorageError> {
        let _guard = self.flush_lock.lock().await;
        let inherited = self.link_and_install(&parent.version).await;
        self.engine.purge_and_repin().await;
        inherited
    }

    async fn link_and_install(&self, parent: &Version<D>) -> Result<(), StorageError> {
        let engine = self.engine;
        let mut record = parent.to_record();
        let mut links = Vec::new();
        let operations = record.tables.iter_mut().zip(parent.live_tables()).map(|(entry, live)| {
            let from = engine.table_path(entry.file.number);
            entry.file.number = engine.ids.next_file_number();
            let to = engine.table_path(entry.file.number);
            links.push(TempFile::new(to.clone(), engine.context.obsolete.clone()));
            async move {
                yield_now().await;
                match engine.disk.link(&from, &to).await {
                    Err(DiskError::NotFound { .. }) if live.table.is_err() => Ok(()),
                    linked => Ok(linked?),
                }
            }
        });
        engine.for_each_file(operations).await?;
        engine.disk.sync_dir(&engine.tables_dir).await?;
        let version = Version::open(engine, record).await?;
        let edit = engine.manifest.edit().await;
        let before = self.levels.version();
        self.levels.install(engine, &edit, version).await?;
        links.into_iter().for_each(TempFile::keep);
        self.visibility.set_log_time(self.levels.version().log_time_ms());
        before.mark_obsolete(engine, |_| true);
        Ok(())
    }
}

impl<D: Disk> Rewriter<'_, D> {
    fn next_inherited_table(&self, shared: &SharedTables) -> Option<LiveTable<D>> {
        if !self.visibility.is_child() {
            return None;
        }
        let version = self.levels.version();
        let inherited = version.live_tables().filter(|live| live.is_readable() && self.visibility.is_inherited(live));
        inherited.min_by_key(|live| !self.visibility.is_last_link(live, shared)).cloned()
    }

    /// Whether the tree has an inherited table that is not `shared`, so that its rewrite frees the file.
    pub fn has_last_link(&self, shared: &SharedTables) -> bool {
        self.next_inherited_table(shared).is_some_and(|live| self.visibility.is_last_link(&live, shared))
    }

    /// Returns the size of the table that [`Rewriter::rewrite_inherited_table`] would rewrite, or 0.
    pub fn inherited_table_bytes(&self, shared: &SharedTables) -> u64 {
        self.next_inherited_table(shared).map_or(0, |live| live.entry.file.bytes)
    }

    /// Whether [`Rewriter::rewrite_inherited_table`] has work to do. A corrupt table cannot be rewritten.
    pub fn has_inherited_tables(&self) -> bool {
        self.next_inherited_table(&SharedTables::new()).is_some()
    }

    /// Rewrites one inherited table without the keys of the sibling, the `shared` ones last. Returns false if none was
    /// left.
    ///
    /// # Errors
    /// Fails on a disk error or on newly found corruption. Retrying is safe.
    pub async fn rewrite_inherited_table(&self, shared: &SharedTables) -> Result<bool, StorageError> {
        let _guard = self.compaction_lock.lock().await;
        let Some(live) = self.next_inherited_table(shared) else { return Ok(false) };
        let running = self.engine.shares.begin(JobKind::Compaction);
        let result = self.compactor.rewrite_table(&live, &self.compactor.local_writer()).await;
        drop((running, live));
        self.engine.purge_and_repin().await;
        result.map(|()| true)
    }
}
