//! Starts logs at the map's first index, so that a restored or recovered cluster never repeats a version.
//!
//! Each founder is created as an empty replica, and then installs the same snapshot, which has no tables. This is the
//! path of every snapshot, so it needs no recovery code of its own. See `docs/design/backup.md`.
//!
//! The survivor of a recovery installs its own tables in the same way. See `docs/design/accidents.md`.
//!
//! # Invariants
//!
//! - All founders of a shard install the same index, term and configuration.
//! - A survivor applies its whole log before the jump, and its index and its term both rise.
//! - A survivor jumps once per first index, also if it crashes meanwhile: one flush makes the whole jump durable.

use crate::offline::voter_sets;
use crate::store::consensus::apply::session_table::session_records;
use crate::store::consensus::replica::RaftReplica;
use crate::store::handlers::MembershipHandler;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::raft::Input;
use ringkv_core::sessions::StoredState;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::recovery::Replica;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo, ShardState};

/// Delay before a failed installation is repeated, ns.
const RETRY_NS: u64 = 1_000_000_000;

/// Returns whether the founders of `shard` start from a snapshot instead of from an empty log.
pub(in crate::store::consensus) fn starts_from_snapshot(map: &ClusterMap, shard: ShardId) -> bool {
    map.first_index > 0 && shard != ShardId::META
}

/// Returns the encoded first configuration of `info`. It has no voters unless the shard is new.
pub(in crate::store::consensus) fn founders(info: &ShardInfo) -> Bytes {
    let founders = info.wanted().filter(|_| info.state == ShardState::New);
    let mut config = Vec::new();
    Configuration::from_voters(&founders.map(ReplicaInfo::member).collect::<Vec<_>>()).encode(&mut config);
    config.into()
}

impl RaftReplica {
    /// Describes the replica for the plan of a recovery.
    pub(crate) fn describe(&self) -> Replica {
        let last = self.raft.last_index();
        Replica {
            shard: self.raft.shard(),
            store: self.raft.id().store,
            id: self.id(),
            is_corrupt: self.repair.is_corrupt(),
            // A replica without its tree is of no more use than a stopped one.
            is_stopped: self.is_stopped() || self.repair.is_discarded,
            last: (self.raft.term_at(last).unwrap_or(0), last),
            log_time_ms: self.raft.entry(last).map_or(self.log_time_ms, |entry| entry.log_time_ms),
            voters: voter_sets(self.config()),
            has_seal: self.seal().is_some(),
        }
    }
}

impl MembershipHandler<'_> {
    /// Installs the first snapshot, if the replica in `slot` is an empty founder that needs it. A founder that misses
    /// the time while its shard is new takes the leader's snapshot instead.
    pub(in crate::store::consensus) fn install_first_snapshot(&mut self, now: Now, slot: Slot) {
        let map = self.env.map.clone();
        let state = &self.shards[slot];
        if !starts_from_snapshot(&map, state.shard) || state.replica.applied > 0 {
            return;
        }
        let Some(info) = map.shard(state.shard).filter(|info| info.state == ShardState::New) else { return };
        let replica = &state.replica;
        let index = map.first_index;
        let is_founder = info.wanted().any(|founder| founder.member() == replica.raft.id());
        let is_free = !replica.is_busy() && !replica.is_stopped() && !state.maintenance.is_busy();
        if !is_founder || !is_free || now.boot_ns < replica.split.inherit_from_ns {
            return;
        }
        let at = FlushPoint { index, term: 1, log_time_ms: 0, config_index: index, config: founders(info) };
        let tree = state.tree.clone();
        let stored = StoredState::new(self.env.config.limits.session_bytes);
        let key = self.shards[slot].key();
        self.snapshots().abort_snapshot(now, key);
        self.shards[slot].replica.split.inherit_from_ns = now.boot_ns + RETRY_NS;
        self.snapshots().start_installation(slot, at.clone(), None, async move {
            tree.receive().install(at, &[]).await.map(|()| stored)
        });
    }

    /// Takes the next step if the replica in `slot` is a survivor below the first index: it applies its whole log, and
    /// then flushes at that index with itself as the only voter. Its term and its change logs jump to that number too.
    pub(in crate::store::consensus) fn restart_survivor(&mut self, now: Now, slot: Slot) {
        let map = self.env.map.clone();
        let state = &self.shards[slot];
        let replica = &state.replica;
        let me = state.replica.raft.id();
        let index = map.first_index;
        let is_me = |listed: &ReplicaInfo| listed.role == ReplicaRole::Survivor && listed.member() == me;
        let Some(info) = map.shard(state.shard).filter(|info| info.replicas.iter().any(is_me)) else { return };
        if replica.applied >= index || replica.is_leader() || replica.is_stopped() || replica.is_busy() {
            return;
        }
        let last = replica.raft.last_index();
        // The lost majority may have committed and acknowledged any entry of this log.
        if let Some(term) = replica.raft.term_at(last).filter(|_| replica.raft.commit() < last) {
            return self.raft().step(slot, now, Input::Committed { index: last, term });
        }
        // The children of a sealed replica need its tables at the seal.
        let is_splitting = replica.seal().is_some() || self.shards.local_parent(&self.env.map, slot).is_some();
        let is_free = replica.applied == last && !replica.is_rebuilding() && !state.maintenance.is_busy();
        if is_splitting || !is_free || now.boot_ns < replica.split.inherit_from_ns {
            return;
        }
        let budget = self.env.config.limits.session_bytes;
        let Ok(mut stored) = StoredState::decode(&replica.encode_stored_state(), budget) else { return };
        // The lost replicas may have served watches from logs that this one has not begun.
        let logs = &mut stored.sessions.change_logs;
        if let Some(settings) = logs.pending_settings(&map, info.id.pool()) {
            logs.apply(&settings, index, replica.log_time_ms);
        }
        logs.skip_to(index);
        let mut config = Vec::new();
        Configuration { revision: info.revision, ..Configuration::from_voters(&[me]) }.encode(&mut config);
        // A coordinator aborts only the transactions of its own and earlier terms, and lost leaders had later ones.
        let term = index.max(replica.raft.term() + 1).max(replica.applied_term + 1);
        let log_time_ms = replica.log_time_ms;
        let at = FlushPoint { index, term, log_time_ms, config_index: index, config: config.into() };
        assert_eq!(replica.applied, last, "the jump must discard no entry");
        assert!(at.index > last, "a restarted log must not repeat a version");
        let flush = state.tree.flush(at.clone(), session_records(&stored.sessions, &stored.transactions, true));
        self.shards[slot].replica.split.inherit_from_ns = now.boot_ns + RETRY_NS;
        self.snapshots().start_installation(slot, at, None, async move { flush.await.map(|()| stored) });
    }
}
