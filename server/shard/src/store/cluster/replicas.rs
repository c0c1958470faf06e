//! The store reconciler: creates the replicas that the map lists on this store, and deletes all others.
//!
//! A new replica takes its first step only after its WAL record is durable. A deletion removes the WAL record first and
//! the tree second, so a crash leaves at most an *orphan*: a tree without a record. A shard's next replica is created
//! only after the tree of the previous one is gone.

use crate::file_pair::split_path;
use crate::host::StoreDisk;
use crate::store::consensus::recover::ReplicaBuilder;
use crate::store::env::mailbox::TaskResult;
use crate::store::eventual;
use crate::store::handlers::ReconcileHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::{Maintenance, ReplicaKey};
use futures_util::future::{OptionFuture, join};
use ringkv_storage::disk::{Disk, remove_dir_all};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::wal::{Record, ShardState as ShardRecord};
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use std::collections::{BTreeMap, BTreeSet};

/// Delay before a failed deletion of a tree is retried, ns.
const DROP_RETRY_NS: u64 = 1_000_000_000;

/// The creations and deletions in progress.
pub(super) struct ReplicaChanges {
    /// The shards for which a task is running.
    running: BTreeSet<ShardId>,
    /// The earliest time at which each orphan is dropped, boot ns. The first attempt never waits for another orphan's
    /// retry, because even a failed one frees the memtables and the table files.
    orphans: BTreeMap<ShardId, u64>,
    /// The last epoch whose replicas the store had exactly.
    pub(super) reconciled_epoch: u64,
    /// A task is deleting unused files.
    deleting_files: bool,
    /// The directories of earlier resets are gone.
    old_dirs_deleted: bool,
}

impl ReplicaChanges {
    pub(super) fn new(orphans: BTreeSet<ShardId>) -> ReplicaChanges {
        let (running, deleting_files, old_dirs_deleted) = Default::default();
        let orphans = orphans.into_iter().map(|shard| (shard, 0)).collect();
        ReplicaChanges { running, orphans, reconciled_epoch: 0, deleting_files, old_dirs_deleted }
    }
}

/// The result of a task of the store reconciler.
pub(crate) enum ReplicaTaskResult {
    Recorded(ShardRecord, Result<(), StorageError>),
    RecordRemoved(ShardId, Result<(), StorageError>),
    TreeDropped(ShardId, Result<(), StorageError>),
    FilesDeleted { old_dirs: bool },
}

impl ReconcileHandler<'_> {
    /// Takes the next step toward the map's replicas. Returns whether work remains.
    pub(crate) fn reconcile_replicas(&mut self, now: Now) -> bool {
        if self.cluster.changes.reconciled_epoch == self.env.map.epoch || self.env.is_awaiting_reset() {
            return false;
        }
        // Deletions come first, because a shard's next replica needs the place of the previous one.
        let map = self.env.map.clone();
        let is_listed = |key: &ReplicaKey| {
            ReplicaBuilder::new(&self.env.config, &map, key.shard).is_some_and(|builder| builder.id() == key.id)
        };
        let unlisted: Vec<ReplicaKey> =
            self.shards.iter().map(|state| state.key()).filter(|key| !is_listed(key)).collect();
        for &key in &unlisted {
            if let Some(slot) = self.shards.slot_of(key).filter(|&slot| self.membership().retire_replica(now, slot)) {
                self.meter.keep_raft_counters(self.shards[slot].replica.counters());
                self.shards.remove(slot);
                self.remove_record(key);
            }
        }
        let (obsolete, is_waiting) = self.eventual().take_obsolete_eventual(now);
        obsolete.into_iter().for_each(|key| self.remove_record(key));
        // A tree is dropped only after its record is gone, so recovery never finds a log without its tables.
        let changes = &self.cluster.changes;
        let due = changes.orphans.iter().filter(|(shard, ns)| now.boot_ns >= **ns && !changes.running.contains(shard));
        for shard in Vec::from_iter(due.map(|(shard, _)| *shard)) {
            let drop_tree = self.env.engine.drop_tree(shard);
            self.spawn_change(shard, async move { ReplicaTaskResult::TreeDropped(shard, drop_tree.await) });
        }
        // A new replica starts only once its record is durable, because its votes and entries depend on that record.
        let hints = map.has_eventual_pool().then_some(ShardId::HINTS);
        let shards = map.shards_on(self.env.config.id).map(|info| info.id).chain(hints);
        let missing: Vec<ShardId> = shards.filter(|&shard| self.shards.tree(shard).is_none()).collect();
        for &shard in &missing {
            let changes = &self.cluster.changes;
            let must_wait = changes.running.contains(&shard) || changes.orphans.contains_key(&shard);
            let of_raft = || ReplicaBuilder::new(&self.env.config, &map, shard).map(|builder| builder.first_record());
            let record = eventual::first_record(&map, self.env.config.id, shard).or_else(of_raft);
            // The child of a split adds no data, and its keys are unavailable until it runs.
            let is_child = map.parent_of(shard).is_some_and(|parent| self.shards.slot(parent).is_some());
            let has_room =
                !self.wal.is_disk_full() || (is_child && self.wal.has_room(&self.env.config.limits, 0, true));
            let Some(record) = record.filter(|_| !must_wait && has_room) else { continue };
            let append = self.wal.storage.append(vec![Record::ShardState(record.clone())]);
            self.spawn_change(shard, async move { ReplicaTaskResult::Recorded(record, append.await) });
        }
        let changes = &mut self.cluster.changes;
        let is_done = !is_waiting
            && unlisted.is_empty()
            && missing.is_empty()
            && changes.running.is_empty()
            && changes.orphans.is_empty();
        if is_done {
            changes.reconciled_epoch = map.epoch;
        }
        !is_done
    }

    fn spawn_change(&mut self, shard: ShardId, task: impl Future<Output = ReplicaTaskResult> + 'static) {
        self.cluster.changes.running.insert(shard);
        self.env.spawn(async move { TaskResult::Replica(task.await) });
    }

    fn remove_record(&mut self, ReplicaKey { shard, id }: ReplicaKey) {
        if let Some(observer) = &self.env.observer {
            observer.on_delete(shard, id);
        }
        tracing::debug!(store = %self.env.config.id, %shard, "deleting a replica");
        self.counters.replicas_deleted += 1;
        let append = self.wal.storage.append(vec![Record::ShardRemoved(shard)]);
        // The record may need the tree's space. Recovery ignores a Raft replica that the saved map does not list.
        let is_tree_first = self.wal.is_disk_full() && !eventual::is_eventual(&self.env.map, ReplicaKey { shard, id });
        let drop_tree = is_tree_first.then(|| self.env.engine.drop_tree(shard));
        self.spawn_change(shard, async move {
            // The tree becomes an orphan in any case, so a failure is retried.
            let (_, result) = join(OptionFuture::from(drop_tree), append).await;
            ReplicaTaskResult::RecordRemoved(shard, result)
        });
    }

    pub(crate) fn on_replica_task_result(&mut self, now: Now, task: ReplicaTaskResult) {
        self.cluster.wake();
        let changes = &mut self.cluster.changes;
        match task {
            ReplicaTaskResult::Recorded(_, Err(error)) | ReplicaTaskResult::RecordRemoved(_, Err(error)) => {
                self.events.push(Event::Failed(error));
            }
            ReplicaTaskResult::Recorded(record, Ok(())) => {
                changes.running.remove(&record.shard);
                self.start_replica(now, record);
            }
            ReplicaTaskResult::RecordRemoved(shard, Ok(())) => {
                changes.running.remove(&shard);
                changes.orphans.insert(shard, 0);
            }
            ReplicaTaskResult::TreeDropped(shard, result) => {
                changes.running.remove(&shard);
                match result {
                    Ok(()) => {
                        changes.orphans.remove(&shard);
                        self.wal.on_space_available();
                    }
                    Err(error) => {
                        changes.orphans.insert(shard, now.boot_ns + DROP_RETRY_NS);
                        tracing::warn!(
                            "store {} cannot delete its former replica of shard {shard}, and will try again: {error}; \
                             if this lasts, check the disk",
                            self.env.config.id
                        );
                    }
                }
            }
            ReplicaTaskResult::FilesDeleted { old_dirs } => {
                changes.deleting_files = false;
                changes.old_dirs_deleted |= old_dirs;
            }
        }
    }

    /// Starts a replica whose first record is durable, unless a newer map has unlisted it in the meantime.
    fn start_replica(&mut self, now: Now, record: ShardRecord) {
        if !self.env.is_serving() {
            return;
        }
        let key = ReplicaKey { shard: record.shard, id: record.replica };
        let map = self.env.map.clone();
        if eventual::is_eventual(&map, key) {
            self.counters.replicas_created += u64::from(key.shard != ShardId::HINTS);
            return self.eventual().create_eventual(now, &record);
        }
        let Some(builder) =
            ReplicaBuilder::new(&self.env.config, &map, key.shard).filter(|builder| builder.id() == key.id)
        else {
            return self.remove_record(key);
        };
        let mut state = match builder.create(record, self.env.engine.tree(key.shard), (now, self.env.host.random())) {
            Ok(state) => state,
            Err(error) => return self.events.push(Event::Failed(error)),
        };
        state.maintenance = Maintenance::new(now);
        self.background.dropped.restrict(&state.tree);
        if let Some(observer) = &self.env.observer {
            state.replica.notify_opened(&**observer);
        }
        tracing::debug!(store = %self.env.config.id, shard = %key.shard, "created a replica");
        self.counters.replicas_created += 1;
        self.shards.insert(state);
    }

    /// Deletes the tables that a reader has kept after their tree was dropped. Also deletes the directories of earlier
    /// resets, once they are no longer needed.
    pub(crate) fn delete_unused_files(&mut self) {
        let me = self.env.config.id;
        let changes = &self.cluster.changes;
        let old_dirs = !changes.old_dirs_deleted
            && !self.env.is_awaiting_reset()
            && may_delete_old_dirs(&self.env.map, me, self.wal.lacks_space(self.env));
        if changes.deleting_files || (!old_dirs && !self.env.engine.has_obsolete_files()) {
            return;
        }
        self.cluster.changes.deleting_files = true;
        let base = self.env.config.dir.clone();
        let current = self.env.map.reset_epoch(me);
        let engine = self.env.engine.clone();
        let disk = self.env.host.disk();
        self.env.spawn(async move {
            engine.purge_obsolete_files().await;
            let old_dirs = old_dirs && delete_old_dirs(&disk, &base, current).await.is_ok();
            TaskResult::Replica(ReplicaTaskResult::FilesDeleted { old_dirs })
        });
    }
}

/// Returns whether `store` may delete its directories from before a reset: all replicas that were lost with them have
/// been replaced, or the replacements need the space. The files of a shard that cannot be repaired always stay.
pub(crate) fn may_delete_old_dirs(map: &ClusterMap, store: StoreId, lacks_space: bool) -> bool {
    let has_lost_replica = |shard: &&ShardInfo| shard.replicas.iter().any(|it| it.store == store && map.is_lost(it));
    let mut lost = map.shards.on_node(store.node).filter(has_lost_replica);
    lost.all(|shard| lacks_space && map.tolerates_loss(shard))
}

/// Deletes the scratch directory of the store whose first directory is `base`, and its directories from before the
/// reset of the epoch `current`.
pub(crate) async fn delete_old_dirs(disk: &StoreDisk, base: &str, current: u64) -> Result<(), DiskError> {
    let (parent, base_name) = split_path(base);
    for name in disk.list(parent).await? {
        let Some(suffix) = name.strip_prefix(base_name) else { continue };
        let epoch = crate::data_dir::reset_epoch_of(suffix);
        if suffix == crate::data_dir::SCRATCH_SUFFIX || epoch.is_some_and(|epoch: u64| epoch < current) {
            remove_dir_all(disk, &format!("{base}{suffix}")).await?;
        }
    }
    Ok(())
}
