//! The storage side of a shard split: a child links the tables of its parent, and later rewrites them.
//!
//! A tree is ordered by key and a shard by hash, so each inherited table also holds keys of the sibling. A table's ID
//! names the shard that wrote it. Manifests and snapshots therefore need no mark for inherited tables.

use super::version::Version;
use super::{TableSet, Tree, TreeState};
use crate::disk::Disk;
use crate::engine::table_factory::is_written_by;
use crate::error::{DiskError, StorageError};
use crate::sst::TableId;
use crate::sst::writer::TempFile;
use crate::throttle::yield_budget::{JobKind, yield_now};
use crate::tree::run::LiveTable;
use ringkv_wire::ids::KeyspaceId;
use std::sync::Arc;

impl<D: Disk> TreeState<D> {
    pub(super) fn is_inherited_id(&self, id: TableId) -> bool {
        self.inherited_filter.borrow().is_some() && !is_written_by(id, self.shard)
    }

    pub(super) fn is_inherited(&self, live: &LiveTable<D>) -> bool {
        self.is_inherited_id(live.entry.file.id)
    }
}

impl<D: Disk> Tree<D> {
    /// Marks the tree as that of a child, which owns only the keys of inherited tables for which `is_own` is true.
    ///
    /// Iterators, pages and compactions skip the other keys. Point lookups do not, so the caller must ask only for its
    /// own keys. The owner must call this after each opening, before it reads or compacts the tree.
    pub fn restrict_inherited(&self, is_own: impl Fn(KeyspaceId, &[u8]) -> bool + Send + Sync + 'static) {
        self.state.inherited_filter.replace(Some(Arc::new(move |(keyspace, key)| is_own(keyspace, key))));
    }

    /// Fills this empty tree with hard links to the tables of `parent`, a tree of the same engine, in one manifest
    /// edit. The tree gets the parent's flush point and levels. A corrupt table of the parent is corrupt here too.
    ///
    /// # Errors
    /// Fails on a disk error. The tree is then unchanged.
    pub async fn inherit(&self, parent: TableSet<D>) -> Result<(), StorageError> {
        let _guard = self.state.flush_lock.lock().await;
        let inherited = self.link_and_install(&parent.version).await;
        self.engine.purge_and_repin().await;
        inherited
    }

    async fn link_and_install(&self, parent: &Version<D>) -> Result<(), StorageError> {
        let engine = &self.engine;
        let mut record = parent.to_record();
        let mut links = Vec::new();
        for (entry, live) in record.tables.iter_mut().zip(parent.live_tables()) {
            let from = engine.table_path(entry.file.number);
            entry.file.number = engine.ids.next_file_number();
            let to = engine.table_path(entry.file.number);
            links.push(TempFile::new(to.clone(), engine.context.obsolete.clone()));
            match engine.disk.link(&from, &to).await {
                Err(DiskError::NotFound { .. }) if live.table.is_err() => {}
                linked => linked?,
            }
            yield_now().await;
        }
        engine.disk.sync_dir(&engine.tables_dir).await?;
        let version = Version::open(engine, record).await?;
        let edit = engine.manifest.edit().await;
        edit.apply(self.state.shard, version.to_record()).await?;
        links.into_iter().for_each(TempFile::keep);
        let before = self.state.version();
        self.install_version(version);
        before.mark_obsolete(engine, |_| true);
        Ok(())
    }

    fn next_inherited_table(&self) -> Option<LiveTable<D>> {
        self.state.inherited_filter.borrow().as_ref()?;
        self.state.version().live_tables().find(|live| live.is_readable() && self.state.is_inherited(live)).cloned()
    }

    /// Whether [`Tree::rewrite_inherited_table`] has work to do. A corrupt table cannot be rewritten.
    pub fn has_inherited_tables(&self) -> bool {
        self.next_inherited_table().is_some()
    }

    /// Rewrites one inherited table without the keys of the sibling. Returns false if none was left.
    ///
    /// # Errors
    /// Fails on a disk error or on newly found corruption. Retrying is safe.
    pub async fn rewrite_inherited_table(&self) -> Result<bool, StorageError> {
        let _guard = self.state.compaction_lock.lock().await;
        let Some(live) = self.next_inherited_table() else { return Ok(false) };
        let running = self.engine.shares.begin(JobKind::Compaction);
        let result = self.rewrite_table(&live).await;
        drop((running, live));
        self.engine.purge_and_repin().await;
        result.map(|()| true)
    }
}
