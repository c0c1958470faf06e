//! Removes a whole tree from the engine, when its replica leaves the store (FORMAT.md §3.3).

use crate::disk::{Disk, remove_if_exists};
use crate::engine::{Engine, EngineState};
use crate::error::{DiskError, StorageError};
use ringkv_wire::ids::ShardId;

impl<D: Disk> Engine<D> {
    /// Durably removes the tree of `shard`, and releases its memory. Succeeds if there is no such tree.
    ///
    /// Afterward, [`Engine::tree`] returns a new empty tree. Old handles still read the old contents. The table files
    /// become obsolete when the last such handle is dropped: see [`Engine::purge_obsolete_files`]. The caller must not
    /// write to the old tree or start a flush, compaction or snapshot install of it, and none may be running.
    ///
    /// If the disk has no space for the manifest edit, the table files are deleted first. The caller must therefore be
    /// able to tell after a crash that the tree is to be dropped, because the tree may then reopen as corrupt.
    ///
    /// # Errors
    /// Fails on a disk error. The tree may then reappear after a restart. Retrying is safe.
    pub fn drop_tree(&self, shard: ShardId) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let state = self.0.clone();
        async move {
            let edit = state.manifest.edit().await;
            match edit.remove(shard).await {
                Err(StorageError::Disk(DiskError::NoSpace { .. })) => {
                    // The tables are closed first, because an open file keeps its blocks.
                    state.forget_tree(shard);
                    state.remove_table_files(shard).await?;
                    edit.remove(shard).await?;
                }
                removed => removed?,
            }
            state.forget_tree(shard);
            drop(edit);
            state.purge_and_repin().await;
            Ok(())
        }
    }
}

impl<D: Disk> EngineState<D> {
    fn forget_tree(&self, shard: ShardId) {
        self.received.discard(shard);
        let removed = self.trees.borrow_mut().remove(&shard);
        if let Some(tree) = removed {
            tree.retire(self);
        }
    }

    /// Deletes the files of the tables that the manifest lists for `shard`.
    async fn remove_table_files(&self, shard: ShardId) -> Result<(), DiskError> {
        for table in self.manifest.trees().remove(&shard).unwrap_or_default().tables {
            remove_if_exists(&self.disk, &self.table_path(table.file.number)).await?;
        }
        // A journaling file system reuses the blocks only after the removal is durable.
        self.disk.sync_dir(&self.tables_dir).await
    }
}
