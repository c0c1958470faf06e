//! Snapshot transfer: exports a tree as its table files, and installs received files as a tree (Raft paper §7).
//!
//! The sender reads from a [`TableSet`], and the receiver writes to a [`SnapshotReceiver`]. Both sides verify
//! checksums, so corruption does not spread between replicas.

mod marker;

use crate::disk::{ALIGN, Disk, DiskBuf, OpenMode};
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::limits::{LAST_LEVEL, TABLE_BYTES_MAX};
use crate::manifest::{FlushPoint, join};
use crate::sst::TableId;
use crate::sst::reader::{Table, TableRef, table_name};
use crate::sst::verify::verify_table;
use crate::sst::writer::TempFile;
use crate::tree::run::LiveTable;
use crate::tree::version::Version;
use crate::tree::{Installer, Tree};
use bytes::Bytes;
use marker::{marker_name, parse_marker};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::snapshot::OfferedTable;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// The durable tables of a tree at one point in time. Their files are not deleted while this value exists.
#[derive(Clone)]
pub struct TableSet<D: Disk> {
    pub(super) version: Rc<Version<D>>,
}

impl<D: Disk> TableSet<D> {
    /// Returns the flush point of the tables. It is all zero if the tree was never flushed.
    pub fn flush_point(&self) -> FlushPoint {
        self.version.flush_point.clone().unwrap_or_default()
    }

    /// Lists the tables, newest run first and in key order within a run.
    pub fn list(&self) -> Vec<OfferedTable> {
        let offered =
            |table: &Arc<Table<D>>| OfferedTable { id: table.table_ref().id.0, bytes: table.table_ref().bytes };
        self.version.tables().map(offered).collect()
    }

    /// Returns the names of the tables' files, including those that could not be opened.
    pub fn file_names(&self) -> Vec<String> {
        self.version.live_tables().map(|live| table_name(live.entry.file.number)).collect()
    }

    /// Returns the first known corruption in the tables. A corrupt set must not be offered to a peer.
    pub fn corruption(&self) -> Option<StorageError> {
        self.version.corruption()
    }

    /// Reads and verifies `bytes` bytes of a table file at `offset`. The result is shorter only at the end of the file.
    ///
    /// # Errors
    /// [`StorageError::Transfer`] if `table` is not in this set. Also fails on corruption or a disk error.
    pub async fn read(&self, table: [u8; 16], offset: u64, bytes: usize) -> Result<Bytes, StorageError> {
        let found = self.version.tables().find(|local| local.table_ref().id.0 == table);
        let Some(found) = found else { return Err(transfer_error(table, "a table in this snapshot", "none")) };
        let left = found.table_ref().bytes.saturating_sub(offset);
        found.read_verified(offset, left.min(bytes as u64) as usize).await
    }
}

fn transfer_error(table: [u8; 16], expected: impl ToString, got: impl ToString) -> StorageError {
    StorageError::Transfer { table: TableId(table).to_string(), expected: expected.to_string(), got: got.to_string() }
}

/// Assigns levels and runs to tables that are in the order of [`TableSet::list`].
///
/// Consecutive tables with ascending, disjoint key ranges form one run, whatever their levels on the sender. The oldest
/// run goes to the last level, and the others go to level 0. The order is trusted, because version numbers cannot
/// confirm the order of levels.
fn assign_levels<D: Disk>(tables: Vec<Arc<Table<D>>>) -> Vec<LiveTable<D>> {
    let follows = |a: &Arc<Table<D>>, b: &Arc<Table<D>>| a.properties().largest() < b.properties().smallest();
    let runs: Vec<_> = tables.chunk_by(follows).collect();
    let mut live_tables = Vec::with_capacity(tables.len());
    for (older, run) in (0..runs.len() as u64).rev().zip(&runs) {
        let level = if older == 0 { LAST_LEVEL } else { 0 };
        live_tables.extend(run.iter().map(|table| LiveTable::new(table.clone(), level, older)));
    }
    live_tables
}

/// A table that is being received.
struct IncomingTable<D: Disk> {
    /// The open file, or `None` once the table is durable and verified.
    file: Option<D::File>,
    table_ref: TableRef,
    received: u64,
    /// Received bytes after the last complete page, which are not written yet.
    tail: Vec<u8>,
    temp_file: TempFile,
    /// Deletes the table's marker file when the table is installed or discarded.
    marker: Option<TempFile>,
}

type IncomingTables<D> = BTreeMap<[u8; 16], IncomingTable<D>>;

/// The finished tables of the snapshots that a restart interrupted, by shard.
pub(crate) struct ReceivedTables<D: Disk>(RefCell<BTreeMap<ShardId, IncomingTables<D>>>);

impl<D: Disk> Default for ReceivedTables<D> {
    fn default() -> ReceivedTables<D> {
        ReceivedTables(RefCell::default())
    }
}

impl<D: Disk> ReceivedTables<D> {
    /// Takes the tables that have a marker from `orphans`, the names of the files that the manifest does not list. The
    /// other files become obsolete.
    pub(crate) fn recover(&self, engine: &EngineState<D>, mut orphans: BTreeSet<&str>) {
        let temp_file = |name: &str| TempFile::new(join(&engine.tables_dir, name), engine.context.obsolete.clone());
        for name in orphans.clone() {
            let Some((shard, table_ref)) = parse_marker(name) else { continue };
            let table = table_name(table_ref.number);
            if orphans.remove(table.as_str()) {
                orphans.remove(name);
                let marker = Some(temp_file(name));
                let temp_file = temp_file(&table);
                let received = table_ref.bytes;
                let incoming = IncomingTable { file: None, table_ref, received, tail: Vec::new(), temp_file, marker };
                self.0.borrow_mut().entry(shard).or_default().insert(table_ref.id.0, incoming);
            }
        }
        engine.context.obsolete.extend(orphans.into_iter().map(|name| join(&engine.tables_dir, name)));
    }

    pub(crate) fn discard(&self, shard: ShardId) {
        self.take(shard);
    }

    fn take(&self, shard: ShardId) -> IncomingTables<D> {
        self.0.borrow_mut().remove(&shard).unwrap_or_default()
    }

    pub(crate) fn clear(&self) {
        self.0.borrow_mut().clear();
    }
}

/// Receives a snapshot of a tree, table by table. Dropping it before the install discards the received files.
pub struct SnapshotReceiver<D: Disk> {
    tree: Tree<D>,
    incoming: RefCell<IncomingTables<D>>,
}

impl<D: Disk> SnapshotReceiver<D> {
    pub(super) fn new(tree: Tree<D>) -> Self {
        let incoming = tree.engine.received.take(tree.levels().shard()).into();
        SnapshotReceiver { tree, incoming }
    }

    /// Writes a chunk at `offset` of a table whose file has `total` bytes.
    ///
    /// The chunks of a table must arrive in order, and only one write per table may be in flight. Bytes that were
    /// already received are ignored.
    ///
    /// # Errors
    /// [`StorageError::Transfer`] if the chunk leaves a gap or exceeds `total`, or if `total` is invalid or has
    /// changed. After a disk error, the table restarts from offset 0.
    pub async fn write(&self, table: [u8; 16], total: u64, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        // Remove the entry during the write, so that a disk error or a cancellation discards the partial table.
        let taken = self.incoming.borrow_mut().remove(&table);
        let mut incoming = match taken {
            Some(incoming) => incoming,
            None => self.begin(table, total).await?,
        };
        let received = self.append(&mut incoming, total, offset, bytes).await;
        if !matches!(received, Err(StorageError::Disk(_))) {
            self.incoming.borrow_mut().insert(table, incoming);
        }
        received
    }

    /// Syncs and verifies a completely received table, and marks it so that it survives a restart.
    ///
    /// [`SnapshotReceiver::install`] syncs and verifies the tables for which this was not called.
    ///
    /// # Errors
    /// Fails if the table is incomplete or corrupt, or on a disk error. The table then restarts from offset 0.
    pub async fn finish(&self, table: [u8; 16]) -> Result<(), StorageError> {
        let mut incoming = self.take_verified(table).await?;
        if incoming.marker.is_none() {
            let engine = &self.tree.engine;
            let path = join(&engine.tables_dir, &marker_name(self.tree.levels().shard(), incoming.table_ref));
            incoming.marker = Some(TempFile::new(path.clone(), engine.context.obsolete.clone()));
            engine.disk.open(&path, OpenMode::Create).await?;
            engine.disk.sync_dir(&engine.tables_dir).await?;
        }
        self.incoming.borrow_mut().insert(table, incoming);
        Ok(())
    }

    /// Discards the received tables that are not in `wanted`, so that the receiver can serve another snapshot.
    pub fn retain(&self, wanted: &[OfferedTable]) {
        let wanted: BTreeSet<_> = wanted.iter().map(|table| (table.id, table.bytes)).collect();
        self.incoming.borrow_mut().retain(|id, incoming| wanted.contains(&(*id, incoming.table_ref.bytes)));
    }

    /// Whether the receiver holds no received table.
    pub fn is_empty(&self) -> bool {
        self.incoming.borrow().is_empty()
    }

    /// Returns the number of bytes received of all tables, except one that is being written.
    pub fn received_bytes(&self) -> u64 {
        self.incoming.borrow().values().map(|incoming| incoming.received).sum()
    }

    /// Returns the number of bytes received of `table`, which is the offset of its next chunk.
    pub fn received(&self, table: [u8; 16]) -> u64 {
        self.incoming.borrow().get(&table).map_or(0, |incoming| incoming.received)
    }

    /// Whether the tree already has `table` from an earlier snapshot, so that it need not be transferred again.
    ///
    /// Equal ids imply equal files, because each opening of an engine draws ids from its own seed. The result is always
    /// false if the tree has known corruption.
    pub fn has(&self, table: [u8; 16]) -> bool {
        self.local_table(table).is_some()
    }

    fn local_table(&self, table: [u8; 16]) -> Option<Arc<Table<D>>> {
        let version = self.tree.levels().version();
        let found = version.tables().find(|local| local.table_ref().id.0 == table).cloned();
        found.filter(|_| version.corruption().is_none())
    }

    async fn begin(&self, table: [u8; 16], total: u64) -> Result<IncomingTable<D>, StorageError> {
        if total < ALIGN as u64 || total > TABLE_BYTES_MAX || !total.is_multiple_of(ALIGN as u64) {
            return Err(transfer_error(
                table,
                "a valid table size (a positive multiple of 4,096)",
                format!("{total} bytes"),
            ));
        }
        let engine = &self.tree.engine;
        // Files left by an abandoned snapshot may occupy the disk space that this one needs.
        engine.purge_obsolete_files().await;
        let number = engine.ids.next_file_number();
        let path = engine.table_path(number);
        let temp_file = TempFile::new(path.clone(), engine.context.obsolete.clone());
        let file = engine.disk.open(&path, OpenMode::Create).await?;
        let table_ref = TableRef { id: TableId(table), number, bytes: total };
        Ok(IncomingTable { file: Some(file), table_ref, received: 0, tail: Vec::new(), temp_file, marker: None })
    }

    async fn append(
        &self,
        incoming: &mut IncomingTable<D>,
        total: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        let id = incoming.table_ref.id.0;
        let have = incoming.received;
        let end = offset.checked_add(bytes.len() as u64).filter(|end| *end <= total);
        let Some(end) = end.filter(|_| total == incoming.table_ref.bytes) else {
            return Err(transfer_error(
                id,
                format!("{} bytes", incoming.table_ref.bytes),
                format!("{offset} + {} of {total}", bytes.len()),
            ));
        };
        if offset > have {
            return Err(transfer_error(id, format!("a chunk at offset {have}"), format!("offset {offset}")));
        }
        let fresh = bytes.get((have - offset) as usize..).unwrap_or_default();
        let Some(file) = incoming.file.as_ref().filter(|_| !fresh.is_empty()) else { return Ok(()) };
        incoming.tail.extend_from_slice(fresh);
        incoming.received = end;
        // Disk writes must be page-aligned, so keep a partial page for the next chunk.
        let pages = incoming.tail.len() / ALIGN * ALIGN;
        if pages > 0 {
            let at = end - incoming.tail.len() as u64;
            let mut buf = DiskBuf::zeroed(pages);
            buf.copy_from_slice(&incoming.tail[..pages]);
            incoming.tail.drain(..pages);
            self.tree.engine.disk.write_at(file, at, buf).await.0?;
        }
        Ok(())
    }

    /// Verifies the received tables that are not finished, and atomically replaces the tree's tables and memtables with
    /// the snapshot.
    ///
    /// `tables` lists the table ids in the order of [`TableSet::list`]. It may include tables that the tree already
    /// [has](SnapshotReceiver::has).
    ///
    /// # Errors
    /// Fails if a table is incomplete, is corrupt or has a version above `at.index`, or on a disk error. The tree is
    /// then unchanged.
    pub async fn install(self, at: FlushPoint, tables: &[[u8; 16]]) -> Result<(), StorageError> {
        let _guard = self.tree.installer().flush_lock.lock().await;
        let installed = self.install_locked(at, tables).await;
        drop(self.incoming.take());
        self.tree.engine.purge_and_repin().await;
        installed
    }

    async fn install_locked(&self, at: FlushPoint, ids: &[[u8; 16]]) -> Result<(), StorageError> {
        let Installer { engine, memtables, levels, visibility, .. } = self.tree.installer();
        let tables = engine.for_each_file(ids.iter().map(|&id| self.open_for_install(id, at.index))).await?;
        let kept = BTreeSet::from_iter(tables.iter().map(|table| table.table_ref().number));
        engine.disk.sync_dir(&engine.tables_dir).await?;

        // All files and their names are durable now, so one manifest edit can switch the tree to them.
        let edit = engine.manifest.edit().await;
        let before = levels.version();
        let version = Version::of(Some(at), assign_levels(tables));
        levels.install(engine, &edit, version).await?;
        for (_, incoming) in self.incoming.take() {
            if ids.contains(&incoming.table_ref.id.0) {
                incoming.temp_file.keep();
            }
        }
        // A repair installs older tables. Its replay must see the values that had not expired at each entry.
        visibility.reset_log_time(levels.version().log_time_ms());
        before.mark_obsolete(engine, |number| !kept.contains(&number));
        // The snapshot supersedes all unflushed writes.
        let newest = memtables.freeze();
        drop(edit);
        memtables.drop_frozen(engine, newest).await;
        Ok(())
    }

    /// Opens a table of the snapshot at `index`, or returns the tree's own copy.
    async fn open_for_install(&self, id: [u8; 16], index: u64) -> Result<Arc<Table<D>>, StorageError> {
        let was_received = self.incoming.borrow().contains_key(&id);
        if let Some(local) = self.local_table(id).filter(|_| !was_received) {
            return Ok(local);
        }
        let incoming = self.take_verified(id).await?;
        let table = self.tree.engine.open_table(incoming.table_ref).await?;
        self.incoming.borrow_mut().insert(id, incoming);
        let version_max = table.properties().version_max;
        if self.tree.engine.index_of(version_max) > index {
            return Err(transfer_error(id, format!("versions up to index {index}"), version_max));
        }
        Ok(table)
    }

    /// Removes a table from the receiver, and returns it if it is complete, durable and verified.
    async fn take_verified(&self, id: [u8; 16]) -> Result<IncomingTable<D>, StorageError> {
        let taken = self.incoming.borrow_mut().remove(&id);
        let Some(mut incoming) = taken else { return Err(transfer_error(id, "the table", "nothing")) };
        let table_ref = incoming.table_ref;
        let received = incoming.received;
        if received != table_ref.bytes {
            return Err(transfer_error(id, format!("{} bytes", table_ref.bytes), format!("{received} bytes")));
        }
        if let Some(file) = incoming.file.take() {
            incoming.tail = Vec::new();
            self.tree.engine.disk.sync(&file).await?;
            verify_table(&self.tree.engine.open_table(table_ref).await?).await?;
        }
        Ok(incoming)
    }
}
