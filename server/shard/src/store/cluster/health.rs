//! The health tick: measures the store, exchanges heartbeats with its peers, and keeps its conditions and readiness.
//!
//! The policies are in [`ringkv_core::leadership`] and [`ringkv_core::conditions`].

use crate::store::handlers::HealthHandler;
use crate::store::integrity::Integrity;
use crate::store::shard_state::TreeWriter;
use bytes::Bytes;
use ringkv_core::commit_time::CommitTime;
use ringkv_core::conditions::{Conditions, Problems};
use ringkv_core::leadership::{Local, Monitor, Priority, Probe};
use ringkv_storage::wal::Record;
use ringkv_wire::codec::WireError;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::heartbeat::{PADDED_PROBE_BYTES, StoreHeartbeat};
use ringkv_wire::protocol::Feature;
use ringkv_wire::ring::topology::ReplicaRole;
use ringkv_wire::store_status::{Cause, Condition};
use std::collections::BTreeSet;

/// The time for which the WAL stays extended after its last reason, ns. It covers the gap between two leaders.
const RETAIN_NS: u64 = 2_000_000_000;
/// The time for which the memtables may be full before the flushes count as stalled, ns.
const FLUSH_STALL_NS: u64 = 3_000_000_000;
/// The age of a WAL write from which the disk is congested, and the time for which optional work then waits, ns.
const CONGESTED_NS: (u64, u64) = (400_000_000, 15_000_000_000);

pub(in crate::store) struct Health {
    pub(in crate::store) monitor: Monitor,
    pub(in crate::store) conditions: Conditions,
    /// The duration of the last WAL write, if one has ended since the last tick, ns.
    pub(in crate::store) synced_ns: Option<u64>,
    /// Whether the replicas have caught up since the store opened, and the cluster was redundant. It then stays set, so
    /// that one later failure does not make all nodes unready.
    pub(in crate::store) is_ready: bool,
    /// The following times are in boot ns.
    pub(in crate::store) next_tick_ns: u64,
    ticked_ns: u64,
    /// The last tick at which a voter may have lacked entries.
    log_needed_ns: u64,
    /// The last tick at which the memtables had room or a flush had ended, and the number of flushes until then.
    flushed: (u64, u64),
    /// The position in the heartbeats, and the number of disk probes since. Probes alone do not advance it, or idle
    /// peers would keep saving it.
    announced: (u64, u64),
}

impl Health {
    pub(in crate::store) fn new(now: Now) -> Health {
        Health {
            monitor: Monitor::new(now.boot_ns),
            conditions: Conditions::default(),
            synced_ns: None,
            is_ready: false,
            next_tick_ns: now.boot_ns,
            ticked_ns: now.boot_ns,
            log_needed_ns: now.boot_ns,
            flushed: (now.boot_ns, 0),
            announced: (0, 0),
        }
    }

    /// Returns whether the WAL should keep flushed entries for a voter that is away or behind.
    pub(in crate::store) fn retains_log(&self) -> bool {
        self.ticked_ns < self.log_needed_ns + RETAIN_NS
    }

    fn is_flush_stalled(&self) -> bool {
        self.ticked_ns > self.flushed.0 + FLUSH_STALL_NS
    }
}

impl HealthHandler<'_> {
    /// Handles a heartbeat, or the probe of another link than the control link. Returns whether the sender may stay
    /// connected.
    pub(in crate::store) fn on_heartbeat(
        &mut self,
        now: Now,
        from: StoreId,
        link: Link,
        body: Bytes,
    ) -> Result<bool, WireError> {
        if link != Link::Control {
            self.health.monitor.on_link_data(from, link, body.len() >= PADDED_PROBE_BYTES);
            return Ok(true);
        }
        let heartbeat = StoreHeartbeat::decode(body)?;
        if from.node != self.env.config.id.node {
            self.env.clock.borrow_mut().on_peer_time(now, from.node, heartbeat.wall_ms, heartbeat.echo_ns);
        }
        let StoreHeartbeat { echo_ns, position, .. } = heartbeat;
        self.health.monitor.on_heartbeat(now.boot_ns, from, heartbeat);
        Ok(self.integrity.lineage.on_heartbeat(now.boot_ns, from, echo_ns, position))
    }

    /// Runs about 8 times per second, also in a failed store. `lag_ns` is the longest loop lag since the last tick.
    pub(in crate::store) fn health_tick(&mut self, now: Now, lag_ns: u64) {
        self.health.next_tick_ns = Monitor::next_tick_ns(now.boot_ns, self.env.host.random());
        for (peer, link) in self.net.conns.active_links(std::mem::replace(&mut self.health.ticked_ns, now.boot_ns)) {
            self.health.monitor.on_link_data(peer, link, false);
        }
        if self.env.failed.is_none() {
            self.wal.space.table_bytes = self.shards.trees().map(|state| state.tree.table_bytes()).sum();
            self.wal.measure_space(self.env, now);
        }
        if !self.env.is_write_stalled() || self.counters.flushes > self.health.flushed.1 {
            self.health.flushed = (now.boot_ns, self.counters.flushes);
        }
        let local = Local {
            synced_ns: self.health.synced_ns.take(),
            waiting_ns: self.wal.oldest_submission_ns().map_or(0, |since_ns| now.boot_ns.saturating_sub(since_ns)),
            waiting_bytes: self.wal.unsynced_bytes() as u64,
            reading_ns: self.disk_reads.waiting_ns(now.boot_ns),
            lag_ns,
            priority: self.store_priority(),
            is_low_on_space: self.wal.is_low_on_space(),
        };
        if local.waiting_bytes > 0 && local.waiting_ns > CONGESTED_NS.0 && !self.wal.lacks_space(self.env) {
            self.wal.mark_congested(now, CONGESTED_NS.1);
        }
        // The groups need the store's new priority, and the heartbeats need theirs.
        self.health.monitor.tick(now.boot_ns, self.net.links.peers(), local);
        let stalled = self.health.monitor.stalled_peers().chain(self.cluster.reporter.unreachable_leader());
        self.net.links.update_health(now, stalled.collect());
        self.follow_priorities(now);
        self.probe_idle_disk();
        self.send_heartbeats(now);
        let nodes = BTreeSet::from_iter(self.net.links.peers().iter().chain([&self.env.config.id]).map(|it| it.node));
        self.env.clock.borrow_mut().follow_majority(now.boot_ns, nodes.len());
        self.env.context.iter().for_each(|context| context.on_steady_time(now.wall_ms));
        if self.health.monitor.should_retain_log() || self.shards.iter().any(|it| it.replica.leader_hint().is_none()) {
            self.health.log_needed_ns = now.boot_ns;
        }
        self.health.is_ready = self.health.is_ready || (self.cluster.reporter.is_redundant && self.has_caught_up());
        let problems = self.problems();
        let [begun, ended] = self.health.conditions.update(now.boot_ns, problems);
        self.log_conditions(&begun, &ended);
    }

    /// Returns the commit time for the store's timeouts. A slow store counts if a group needs it for its majority.
    pub(in crate::store) fn commit_time(&self) -> CommitTime {
        let delays = self.shards.iter().map(|state| state.replica.group_view().delays);
        let of_groups = delays.map(|delays| CommitTime::from_ns(delays.round_trip_ns + delays.sync_ns));
        of_groups.fold(self.health.monitor.commit_time(), Ord::max)
    }

    /// Writes a record without effect, so that a disk that hangs or fails is found before a client needs it.
    fn probe_idle_disk(&mut self) {
        if self.health.monitor.is_disk_probe_due() && self.wal.is_idle() && !self.wal.is_disk_full() {
            let state = self.shards.iter().find(|state| !state.replica.is_stopped());
            self.health.announced.1 += u64::from(state.is_some());
            self.wal.queue_records(state.map(|state| Record::Committed { shard: state.shard, index: 0 }));
        }
    }

    fn lacks_descriptors(&self) -> bool {
        self.env.context.as_ref().is_some_and(|node| node.lacks_descriptors())
    }

    fn store_priority(&self) -> Priority {
        let can_write = self.wal.has_room(&self.env.config.limits, 0, true) && !self.health.is_flush_stalled();
        match self.env.map.node(self.env.config.id.node) {
            _ if !self.env.is_serving() || self.env.stop_by_ns.is_some() || !can_write => Priority::Unable,
            _ if self.lacks_descriptors() => Priority::Unable,
            _ if self.wal.lacks_space(self.env) => Priority::LowSpace,
            Some(node) if node.leaders_evicted => Priority::Evicted,
            _ => Priority::Fit,
        }
    }

    fn send_heartbeats(&mut self, now: Now) {
        let unable = self.shards.iter().filter(|state| state.replica.group_view().priority == Priority::Unable);
        let behind = self.shards.iter().flat_map(|state| &state.replica.group_view().behind).map(|it| it.0).collect();
        let durable = self.wal.storage.durable_batch();
        let announced = &mut self.health.announced;
        if durable > announced.0 + announced.1 {
            *announced = (durable, 0);
        }
        let position = if self.integrity.lineage.has_served() { announced.0 } else { 0 };
        let links = &mut self.net.links;
        let mut body = Vec::new();
        for (peer, heartbeat, probe) in
            self.health.monitor.heartbeats(now.wall_ms, unable.map(|it| it.shard).collect(), &behind)
        {
            body.clear();
            let commit_ns = heartbeat.commit_ns.filter(|_| self.env.map.has_feature(Feature::CommitTimes));
            StoreHeartbeat { position, commit_ns, ..heartbeat }.encode(&mut body);
            links.send_heartbeat(peer, Link::Control, &body);
            // A link that is still connecting explains the stall. Closing the others would only add handshakes.
            let probe = probe.filter(|probe| *probe != Probe::Reconnect || links.are_all_up(peer));
            for link in [Link::Append, Link::Bulk] {
                match probe {
                    None => {}
                    Some(Probe::Empty) => links.send_heartbeat(peer, link, &[]),
                    Some(Probe::Padded) => links.send_heartbeat(peer, link, &[0; PADDED_PROBE_BYTES]),
                    Some(Probe::Reconnect) => links.reconnect(now, &self.env.host, peer, link),
                }
            }
        }
    }

    /// Returns whether each replica that the cluster counts on is current. It does not count on a joining one yet.
    fn has_caught_up(&self) -> bool {
        let map = &self.env.map;
        let me = self.env.config.id;
        let mut staying =
            map.shards_on(me).filter(|it| map.replica_on(it, me).is_some_and(|it| it.role == ReplicaRole::Staying));
        staying.all(|shard| match self.shards.slot(shard.id) {
            Some(slot) => self.shards[slot].replica.is_current(&self.health.monitor),
            None => self.shards.eventual.contains_key(&shard.id),
        })
    }

    fn problems(&self) -> Problems {
        let of_store = [
            (Cause::Failed, self.env.failed.is_some()),
            (Cause::AwaitingReset, self.env.is_awaiting_reset()),
            (Cause::DiskFull, self.wal.lacks_space(self.env)),
            (Cause::FlushStalled, self.health.is_flush_stalled()),
            (Cause::NoDescriptors, self.lacks_descriptors()),
            (Cause::Unreliable, self.env.is_unreliable()),
            (Cause::ClockJump, self.env.clock.borrow().step_ms() != 0),
        ];
        let of_store = of_store.into_iter().filter_map(|(cause, holds)| holds.then_some((cause, None)));
        let Integrity { lineage, verifier, kept, .. } = &*self.integrity;
        let conflicts = lineage.conflicts().map(|peer| (Cause::Conflict, Some(peer)));
        // The meta leader may share no shard with this store, so that no heartbeats test their links.
        let unreachable = self.cluster.reporter.unreachable_leader().map(|leader| (Cause::LinkStalled, Some(leader)));
        let of_peers = conflicts.chain(unreachable);
        let mut problems: Problems =
            of_store.chain(of_peers).chain(self.health.monitor.problems()).map(|it| (it, Vec::new())).collect();
        let mut add = |cause, peer, shard| problems.entry((cause, peer)).or_default().push(shard);
        for state in self.shards.iter().filter(|state| !state.replica.is_stopped()) {
            let view = state.replica.group_view();
            let of_replica = [
                (Cause::Corrupt, state.replica.is_corrupt()),
                (Cause::ApplyStalled, view.is_apply_stalled),
                (Cause::CommitStalled, view.is_commit_stalled),
            ];
            of_replica.into_iter().filter(|it| it.1).for_each(|(cause, _)| add(cause, None, state.shard));
            view.behind.iter().filter(|it| it.1).for_each(|&(peer, _)| add(Cause::Behind, Some(peer), state.shard));
        }
        let damaged = self.shards.eventual.values().filter(|state| state.maintenance.recheck.is_some());
        damaged.for_each(|state| add(Cause::Damaged, None, state.shard));
        lineage.record().stopped().for_each(|(shard, _)| add(Cause::Diverged, None, shard));
        verifier.mismatches().for_each(|shard| add(Cause::Mismatch, None, shard));
        kept.iter().for_each(|&shard| add(Cause::LostWrites, None, shard));
        self.cluster.shards_without_space().iter().for_each(|&shard| add(Cause::NoSpace, None, shard));
        problems
    }

    fn log_conditions(&self, begun: &[Condition], ended: &[Condition]) {
        let id = self.env.config.id;
        let subject = |it: &Condition| it.peer.map(|peer| format!(" for {}", self.env.node_name(peer.node)));
        for condition in begun {
            let explanation = condition.cause.explain();
            let subject = subject(condition).unwrap_or_default();
            tracing::warn!("store {id} reports `{}`{subject}: {}", explanation.label, explanation.brief());
        }
        for condition in ended {
            let label = condition.cause.explain().label;
            let subject = subject(condition).unwrap_or_default();
            tracing::info!("store {id} no longer reports `{label}`{subject}, after {} s", condition.age_ms / 1_000);
        }
    }
}
