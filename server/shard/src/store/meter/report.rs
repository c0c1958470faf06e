//! Reports a store's measurements: to its node as [`StoreMetrics`], and to clients in the status reply.

use super::{Access, ReplicaMeter};
use crate::metrics::{BOUNDS_US, Gauges, Histogram, Operation, SILENCE_NS, StoreMetrics, Totals};
use crate::store::Store;
use crate::store::shard_state::ShardState;
use ringkv_core::raft::ProgressState;
use ringkv_wire::eventual::status::{EventualStatus, ReplicaStatus};
use ringkv_wire::ids::{MemberId, Now, ShardId};
use ringkv_wire::store_status::{Latency, LatencyCounts, ReplicaLoad, StoreStatus};

/// The time for which an estimate of a replica's keys is reused, ns. Each estimate looks up a sample of keys.
const KEYS_REUSE_NS: u64 = 1_000_000_000;

fn load(shard: ShardId, meter: &ReplicaMeter, keys: u64) -> ReplicaLoad {
    let [reads, writes] = [Access::Read, Access::Write].map(|access| meter.accesses[access as usize]);
    ReplicaLoad { shard, reads, writes, keys }
}

fn latency(totals: &Totals) -> Latency {
    let counts = |histogram: &Histogram| LatencyCounts { counts: histogram.counts.to_vec(), sum_us: histogram.sum_us };
    let of = |operation: Operation| counts(&totals.operations[operation as usize].latency);
    Latency {
        bounds_us: BOUNDS_US.to_vec(),
        command: of(Operation::Command),
        eventual_read: of(Operation::EventualRead),
        eventual_write: of(Operation::EventualWrite),
        read: of(Operation::Read),
        scan: of(Operation::Scan),
        wal_fsync: counts(&totals.wal_fsync),
        write: of(Operation::Write),
    }
}

impl Store {
    /// Returns a status with only `eventual` and the measurements (`wire/PROTOCOL.md` §6.3).
    ///
    /// `shows_keys` tells whether the recipient may read all keyspaces, and may therefore learn the hot keys.
    pub(crate) fn measured_status(&self, now_ns: u64, eventual: EventualStatus, shows_keys: bool) -> StoreStatus {
        let of_raft = |state: &ShardState| load(state.shard, &state.meter, Self::live_keys(state, now_ns));
        let of_eventual = |replica: &ReplicaStatus| {
            let keys = replica.objects.saturating_sub(replica.tombstones);
            Some(load(replica.shard, &self.shards.tree(replica.shard)?.meter, keys))
        };
        StoreStatus {
            uptime_ms: now_ns.saturating_sub(self.meter.opened_ns) / 1_000_000,
            latency: latency(&self.meter.totals),
            stalls: self.env.host.stalls(),
            load: self.shards.iter().map(of_raft).chain(eventual.replicas.iter().filter_map(of_eventual)).collect(),
            keyspace_sizes: self.shards.limited_sizes(&self.env.map),
            hot_keys: if shows_keys { self.meter.hot_keys.report(now_ns) } else { Vec::new() },
            eventual,
            ..StoreStatus::default()
        }
    }

    pub(crate) fn metrics(&self) -> StoreMetrics {
        let now_ns = self.env.host.boot_ns();
        let engine = self.env.engine.stats();
        let wal = self.wal.storage.stats();
        let mut counters = self.all_counters();
        self.background.sizes.want_all();
        counters.extend([
            ("wal_written_bytes", wal.written_bytes),
            ("flushed_bytes", engine.flushed_bytes),
            ("compacted_bytes", engine.compacted_bytes),
            ("cache_hits", engine.cache_hits),
            ("cache_misses", engine.cache_misses),
        ]);
        let peers = self.net.conns.peer_count();
        let pins = self.pins.usage(&self.env);
        let of_store = Gauges {
            client_connections: (self.net.conns.len() - peers) as u64,
            peer_connections: peers as u64,
            loop_lag_ns: self.env.timing.loop_lag_ns(),
            wal_wait_ns: self.wal.oldest_submission_ns().map_or(0, |since_ns| now_ns.saturating_sub(since_ns)),
            wal_bytes: wal.bytes,
            wal_retention_bytes: self.wal.space.retention_bytes,
            rebuilding: (!self.health.is_ready).into(),
            table_bytes: engine.table_bytes,
            debt_bytes: engine.debt_bytes,
            sorted_runs: engine.runs_max as u64,
            disk_full: self.wal.lacks_space(&self.env).into(),
            memtable_bytes: engine.memtable_bytes as u64,
            pins: pins.count,
            pinned_memory_bytes: pins.memory_bytes,
            pinned_disk_bytes: pins.disk_bytes,
            cache_bytes: engine.cache_bytes,
            index_bytes: engine.mapped_bytes,
            snapshots: self.snapshots.len() as u64,
            ..self.eventual_gauges(now_ns)
        };
        StoreMetrics {
            opened_ns: self.meter.opened_ns,
            stalls: self.env.host.stalls(),
            failure: self.env.failed.as_ref().map(|error| error.to_string()),
            is_awaiting_reset: self.env.is_awaiting_reset(),
            conditions: self.health.conditions.standing().iter().map(|it| it.cause).collect(),
            totals: Totals { counters, keyspaces: self.meter.hot_keys.keyspaces.totals(), ..self.meter.totals },
            keyspace_bytes: self.shards.size_shares(&self.env.map),
            gauges: self.shards.iter().map(|state| self.raft_gauges(state, now_ns)).fold(of_store, Gauges::merge),
        }
    }

    fn raft_gauges(&self, state: &ShardState, now_ns: u64) -> Gauges {
        let status = state.replica.status();
        let is_leader = state.replica.is_leader();
        let mut voters = state.replica.followers();
        voters.retain(|peer| Self::votes(state, peer.member));
        let is_missing = voters.iter().any(|peer| {
            peer.state == ProgressState::Snapshot || now_ns.saturating_sub(peer.last_contact_ns) >= SILENCE_NS
        });
        let is_voter = self.is_voter(state);
        let had_leader = self.meter.leader_seen_ns.is_some_and(|seen_ns| now_ns < seen_ns + SILENCE_NS);
        let lock = self.consensus.transactions.oldest_lock(now_ns, state.shard).filter(|_| is_leader);
        Gauges {
            raft_replicas: 1,
            voters: is_voter.into(),
            has_recent_leader: (is_voter && (status.leader.is_some() || had_leader)).into(),
            leaders: is_leader.into(),
            leads_meta: (is_leader && state.shard == ShardId::META).into(),
            leaderless: status.leader.is_none().into(),
            under_replicated: is_missing.into(),
            follower_lag_entries: voters
                .iter()
                .map(|peer| status.commit.saturating_sub(peer.matched))
                .fold(0, u64::max),
            apply_lag_entries: status.commit.saturating_sub(status.applied),
            leader_keys: if is_leader { Self::live_keys(state, now_ns) } else { 0 },
            oldest_lock_age_ms: lock.map_or(0, |lock| lock.age_ns / 1_000_000),
            stuck_lock_shards: lock.is_some_and(|lock| lock.is_stuck).into(),
            corrupt_replicas: status.corruption.is_some().into(),
            raft_bytes: status.raft_bytes as u64,
            session_bytes: status.session_bytes as u64,
            ..Gauges::default()
        }
    }

    fn eventual_gauges(&self, now_ns: u64) -> Gauges {
        let EventualStatus { hints, hint_bytes, replicas } = self.shards.eventual_status(self.env.host.now());
        let age_ms = |replica: &ReplicaStatus| {
            let since = &self.shards.tree(replica.shard)?.meter.unagreed_since_ns;
            since.set(replica.agreed_ms.is_none().then(|| since.get().unwrap_or(now_ns)));
            replica.agreed_ms.or(since.get().map(|since_ns| now_ns.saturating_sub(since_ns) / 1_000_000))
        };
        Gauges {
            hints,
            hint_bytes,
            eventual_replicas: replicas.len() as u64,
            corrupt_replicas: replicas.iter().filter(|replica| replica.damage.is_some()).count() as u64,
            anti_entropy_age_ms: replicas
                .iter()
                .filter(|replica| replica.is_listed)
                .filter_map(age_ms)
                .fold(0, u64::max),
            ..Gauges::default()
        }
    }

    /// Notes whether the store is in contact with a leader. Only voters count, because a learner never forgets one.
    pub(crate) fn note_leader_contact(&mut self, now: Now) {
        let voters = || self.shards.iter().filter(|state| self.is_voter(state));
        if voters().next().is_none() || voters().any(|state| state.replica.leader_hint().is_some()) {
            self.meter.leader_seen_ns = Some(now.boot_ns);
        }
    }

    fn is_voter(&self, state: &ShardState) -> bool {
        Self::votes(state, MemberId { store: self.env.config.id, replica: state.replica.id() })
    }

    fn votes(state: &ShardState, member: MemberId) -> bool {
        let config = state.replica.config();
        config.voters.contains(&member) || config.outgoing.contains(&member)
    }

    /// Estimates the keys that clients have stored in a Raft replica.
    fn live_keys(state: &ShardState, now_ns: u64) -> u64 {
        let recent = state.meter.keys.get().filter(|&(_, at_ns)| now_ns < at_ns + KEYS_REUSE_NS);
        let (keys, at_ns) = recent.unwrap_or_else(|| {
            let own = if state.tree.levels().flushed_index() > 0 { state.replica.session_record_count() } else { 0 };
            (
                if state.shard == ShardId::META {
                    0
                } else {
                    state.tree.estimator().estimate_keys().saturating_sub(own)
                },
                now_ns,
            )
        });
        state.meter.keys.set(Some((keys, at_ns)));
        keys
    }
}
