//! Keeps copied and changed data out of the cluster. See `docs/design/accidents.md`.
//!
//! This module runs [`ringkv_core::lineage`]: it exchanges the greetings, saves the record, and stops the replicas that
//! the record lists. `keep` preserves their files, and `verify` compares replicas by digest.

mod keep;
mod verify;

use crate::config::StoreConfig;
use crate::file_pair::FilePair;
use crate::host::{ConnId, SharedHost};
use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::IntegrityHandler;
use crate::store::handlers::event::{Event, Exit};
use crate::store::shard_state::ReplicaKey;
use crate::store::wal::WalState;
use bytes::Bytes;
use ringkv_core::lineage::{Lineage, LiveReplica, Local, Record, ReplicaName, Verdict};
use ringkv_core::verifier::{Hashed, Verifier};
use ringkv_storage::disk::Disk;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::greeting::Greeting;
use ringkv_wire::ring::topology::ClusterMap;

/// The magic number of the lineage files, which includes the format version.
const MAGIC: [u8; 8] = *b"RKVLIN01";
/// The shortest interval between two saves of new positions, ns. After a crash, this store is no witness of the
/// positions that it has not saved.
const SAVE_INTERVAL_NS: u64 = 250_000_000;
/// That interval is also at least this many times the duration of a save, which leaves a slow disk to the WAL.
const SAVE_PAUSE_FACTOR: u64 = 50;
/// It is also at least this long for each byte, which limits the saves of a store with many peers to 100 KB/s.
const SAVE_PAUSE_NS_PER_BYTE: u64 = 10_000;

pub(super) struct Integrity {
    pub(super) lineage: Lineage,
    pub(super) verifier: Verifier,
    /// `None` while a task is saving the record.
    files: Option<FilePair>,
    /// The earliest time of any save after one has failed, boot ns.
    retry_from_ns: u64,
    /// The earliest time of a save that is not urgent, boot ns.
    save_from_ns: u64,
    /// The shards of which the store has kept a diverged replica's files.
    pub(super) kept: Vec<ShardId>,
    /// The earliest time of the next work on those files, boot ns. It is `None` while a task runs.
    keep_from_ns: Option<u64>,
}

/// The result of a task of this module.
pub(super) enum IntegrityTaskResult {
    Saved { files: FilePair, change: Result<u64, DiskError>, pause_ns: u64 },
    Kept { name: Option<ReplicaName>, result: Result<Vec<ShardId>, StorageError> },
    Hashed { key: ReplicaKey, result: Result<Hashed, StorageError> },
}

/// Reads the lineage record in the store directory `dir`. A lost record only weakens the checks, so it counts as empty.
pub(crate) async fn load_record<D: Disk>(
    disk: &D,
    dir: &str,
    identity: [u8; 16],
) -> Result<(FilePair, Record), DiskError> {
    let stem = std::path::Path::new(dir).join("lineage").display().to_string();
    let (files, bytes) = FilePair::load(disk, stem, MAGIC, identity).await?;
    Ok((files, bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()))
}

impl Integrity {
    /// Durably records a new boot, whose WAL has ended at `last_batch`, in the result of [`load_record`].
    pub(super) async fn open(
        host: &SharedHost,
        config: &StoreConfig,
        (mut files, mut record): (FilePair, Record),
        map: &ClusterMap,
        last_batch: u64,
    ) -> Result<Integrity, DiskError> {
        let disk = host.disk();
        record.begin_boot(config.id, map, last_batch, host.random());
        // Both copies get the boot, so that the loss of one does not remove it from the history.
        files.save(&disk, &serde_json::to_vec(&record).unwrap_or_default(), 2).await?;
        let kept = keep::list(&disk, &config.dir).await?;
        let lineage = Lineage::new(config.id, &config.profile.address, record);
        let verifier = Verifier::new(config.id);
        Ok(Integrity {
            lineage,
            verifier,
            files: Some(files),
            retry_from_ns: 0,
            save_from_ns: 0,
            kept,
            keep_from_ns: Some(0),
        })
    }

    /// Returns whether the store must stay with its map, because a newer one could delete a replica with lost writes.
    pub(super) fn holds_map(&self) -> bool {
        self.lineage.is_starting() || !self.lineage.record().to_keep.is_empty()
    }

    /// Returns whether `map` may belong to a history that a rollback has undone.
    pub(super) fn doubts(&self, map: &ClusterMap) -> bool {
        map.epoch <= self.lineage.record().doubted_epoch
    }
}

fn local<'a>(now: Now, env: &'a Env, wal: &WalState) -> Local<'a> {
    Local {
        now_ns: now.boot_ns,
        map: &env.map,
        position: wal.storage.durable_batch(),
        awaits_reset: env.is_awaiting_reset(),
    }
}

impl IntegrityHandler<'_> {
    /// Begins the wait for the peers, and stops the replicas that must not run.
    pub(super) fn start_lineage(&mut self, now: Now) {
        self.integrity.lineage.start(local(now, self.env, self.wal));
        self.stop_listed_replicas(now);
    }

    /// Sends the greeting, which follows the hellos on a connection with `peer`.
    pub(super) fn greet(&self, now: Now, conn: ConnId, peer: StoreId) {
        let greeting = self.integrity.lineage.greeting(local(now, self.env, self.wal), peer);
        let mut bytes = Vec::new();
        frame::encode_with(Kind::Greeting, 0, &mut bytes, |out| greeting.encode(out));
        self.env.host.send(conn, bytes.into());
    }

    /// Accepts or closes a connection with `peer`. Returns the epoch of the peer's map if it is accepted.
    pub(super) fn on_greeting(&mut self, now: Now, conn: ConnId, peer: StoreId, body: Bytes) -> Option<u64> {
        let greeting =
            Greeting::decode(body).map_err(|it| self.net().close_malformed(conn, peer, "greeting", it)).ok()?;
        // The verdict must know of the writes since the last tick, or it could choose a reset that discards them.
        let may_have_unrecorded_writes = !self.integrity.lineage.has_served() && !self.integrity.lineage.is_starting();
        if may_have_unrecorded_writes {
            self.record_service(now);
        }
        let me = self.env.config.id;
        let asked_ns = self.net.began_ns(conn);
        let name = |store: StoreId| self.env.node_name(store.node);
        match self.integrity.lineage.on_greeting(local(now, self.env, self.wal), peer, asked_ns, &greeting) {
            Verdict::Accept { is_new_boot } => {
                // Late messages of the earlier boot must not count for the new one.
                if is_new_boot {
                    self.net().disconnect(now, peer);
                }
                self.net.accept(conn, greeting.epoch);
                return Some(greeting.epoch);
            }
            Verdict::Wait => {}
            Verdict::Conflict(copied) => tracing::warn!(
                "refused a link with a process that runs as node {}, because two copies of the data directory of {} \
                 have run; stop the copy, or start that node if it is down",
                peer.node,
                name(copied)
            ),
            Verdict::Copy => self.events.push(Event::Exit(Exit::Copy(peer.node))),
            Verdict::RolledBack => self.events.push(Event::RolledBack(peer)),
            Verdict::Resolved(copied) => {
                tracing::error!(
                    "store {me} has found that {} has started from an older copy of its data directory, so \
                     acknowledged writes may be lost; if so, `kvctl status` names the files that hold them",
                    name(copied)
                );
                self.counters.rollbacks_detected += u64::from(copied == me);
                self.follow_record(now);
            }
        }
        self.net().close(now, conn);
        None
    }

    /// Gives up the replica `key`, which differs from the majority of its shard as `reason` says.
    pub(super) fn on_diverged(&mut self, now: Now, key: ReplicaKey, reason: &str) {
        if self.integrity.lineage.on_diverged((key.shard, key.id)) {
            tracing::error!(
                "the replica of shard {} on store {} has diverged: {reason}; check the disk and the memory; the \
                 cluster replaces the replica, and keeps its files",
                key.shard,
                self.env.config.id
            );
        }
        self.follow_record(now);
    }

    /// Runs with each health tick.
    pub(super) fn integrity_tick(&mut self, now: Now, has_meta_leader: bool) {
        for peer in self.integrity.lineage.follow_meta_leader(&self.env.map, has_meta_leader) {
            self.net().disconnect(now, peer);
        }
        self.record_service(now);
        self.follow_clock();
        self.follow_record(now);
        self.verify_tick(now);
    }

    /// Ends a provisional time once it can, and records what the next boot must know about the clock.
    fn follow_clock(&mut self) {
        if let Some(source) = self.env.context.as_ref().map(|context| context.clock_source()) {
            self.env.clock.borrow_mut().follow_source(source);
            // The iteration's time may precede a correction.
            let now = self.env.now();
            self.integrity.lineage.set_clock_mark(self.env.clock.borrow().mark(now, source));
        }
        self.integrity.lineage.set_clock_jump(self.env.clock.borrow().jump());
    }

    /// Tells the lineage which replicas may have accepted writes.
    fn record_service(&mut self, now: Now) {
        let live = |key: ReplicaKey, has_written| LiveReplica { name: (key.shard, key.id), has_written };
        // A Raft replica that knows a leader may acknowledge an entry at any time, so it counts as having written.
        let led = self.shards.iter().filter(|it| it.replica.leader_hint().is_some() && !it.replica.is_stopped());
        let raft = led.map(|state| live(state.key(), true));
        let eventual = self.shards.eventual.values().filter_map(|state| {
            let has_written = state.replica.replica()?.has_written();
            Some(live(state.key(), has_written))
        });
        let replicas = raft.chain(eventual).filter(|_| self.env.is_serving());
        self.integrity.lineage.tick(local(now, self.env, self.wal), replicas);
    }

    /// Forgets the peers and the replicas that are gone.
    pub(super) fn integrity_periodic_tick(&mut self, now: Now) {
        let is_hosted = |&(shard, id): &ReplicaName| self.shards.contains(ReplicaKey { shard, id });
        self.integrity.lineage.retain(&self.env.map, self.net.links.peers(), is_hosted);
        self.follow_replicas(now);
    }

    /// Stops the replicas that the record lists, saves it, and keeps files.
    pub(super) fn follow_record(&mut self, now: Now) {
        if self.env.failed.is_none() {
            let is_hosted = |&(shard, id): &ReplicaName| self.shards.contains(ReplicaKey { shard, id });
            self.integrity.lineage.judge_replicas(&self.env.map, is_hosted);
            self.stop_listed_replicas(now);
            self.save_record(now);
            self.keep_files(now);
        }
    }

    fn stop_listed_replicas(&mut self, now: Now) {
        for (shard, id) in Vec::from_iter(self.integrity.lineage.record().stopped()) {
            let key = ReplicaKey { shard, id };
            match self.shards.slot_of(key) {
                Some(slot) if self.shards[slot].replica.is_stopped() => {}
                // Raft must learn the outcome of a snapshot installation. A later tick stops the replica.
                Some(slot) if self.shards[slot].replica.is_busy() => {}
                Some(slot) => {
                    self.counters.replicas_diverged += 1;
                    self.raft().stop_replica(now, slot);
                    self.events.push(Event::ReplicaDamaged);
                }
                None if self.shards.contains(key) => self.eventual().give_up_eventual(now, shard),
                None => {}
            }
        }
    }

    /// Starts to save the record, if that is due and no other save is running.
    ///
    /// Positions change with every heartbeat, and losing some only weakens the checks, so their saves are paced. New
    /// links and the store's heartbeats may be waiting for an urgent change, so only a failed save delays that.
    fn save_record(&mut self, now: Now) {
        let Integrity { lineage, files, retry_from_ns, save_from_ns, .. } = &mut *self.integrity;
        let Some(unsaved) = lineage.unsaved_change() else { return };
        let may_save_positions = now.boot_ns >= *save_from_ns && !self.wal.is_congested(now);
        let is_due = unsaved.is_urgent || may_save_positions;
        if !is_due || now.boot_ns < *retry_from_ns {
            return;
        }
        let Some(mut files) = files.take() else { return };
        let host = self.env.host.clone();
        let bytes = serde_json::to_vec(lineage.record()).unwrap_or_default();
        self.env.spawn(async move {
            let change = files.save(&host.disk(), &bytes, 1).await.map(|()| unsaved.number);
            // One save that hangs must not postpone the next for minutes.
            let elapsed_ns = host.boot_ns().saturating_sub(now.boot_ns).min(SAVE_INTERVAL_NS);
            let pause_for_time_ns = SAVE_PAUSE_FACTOR * elapsed_ns;
            let pause_for_size_ns = SAVE_PAUSE_NS_PER_BYTE * bytes.len() as u64;
            let pause_ns = SAVE_INTERVAL_NS.max(pause_for_time_ns).max(pause_for_size_ns);
            TaskResult::Integrity(Box::new(IntegrityTaskResult::Saved { files, change, pause_ns }))
        });
    }

    pub(super) fn on_integrity_task_result(&mut self, now: Now, task: IntegrityTaskResult) {
        match task {
            IntegrityTaskResult::Saved { files, change, pause_ns } => {
                debug_assert!(self.integrity.files.is_none(), "only one task may save the record at a time");
                self.integrity.files = Some(files);
                self.integrity.save_from_ns = now.boot_ns + pause_ns;
                self.integrity.retry_from_ns = if change.is_ok() { 0 } else { self.integrity.save_from_ns };
                match change {
                    Ok(change) => self.integrity.lineage.on_saved(change),
                    Err(error) => tracing::warn!(
                        "store {} cannot save its lineage file, and will try again: {error}; if this lasts, \
                         check the disk",
                        self.env.config.id
                    ),
                }
            }
            IntegrityTaskResult::Kept { name, result } => self.on_kept(now, name, result),
            IntegrityTaskResult::Hashed { key, result } => self.on_hashed(now, key, result),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A missing field counts as empty, so no other test would notice a new name (FORMAT.md §4.4).
    #[test]
    fn lineage_of_release_0_3_is_read_and_written_alike() {
        let text = r#"{"cluster":[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],
            "history":{"reset_epoch":2,"boots":[{"id":3,"start":1}],"position":9},
            "seen":[[{"node":2,"store":0},{"reset_epoch":0,"boots":[],"position":4}]],"served":[[[0,1],8]],
            "rollback":{"position":5,"continued":[[0,2]]},"unjudged":[6,[[0,3]]],
            "clock_jump":{"step_ms":600000,"system_ms":60000},"diverged":[[0,4]],"outdated":[[0,5]],"to_keep":[[0,6]],
            "doubted_epoch":7,"shutdown_position":9}"#;
        let record: Record = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), String::from_iter(text.split_whitespace()));
        assert_eq!(&MAGIC, b"RKVLIN01");
    }
}
