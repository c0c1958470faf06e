//! The health tick: measures the store, exchanges heartbeats with its peers, and keeps its conditions and readiness.
//!
//! The policies are in [`ringkv_core::leadership`] and [`ringkv_core::conditions`].

use crate::store::env::Env;
use crate::store::handlers::HealthHandler;
use crate::store::integrity::Integrity;
use crate::store::shard_state::TreeWriter;
use bytes::Bytes;
use ringkv_core::commit_time::{CommitTime, Timeout};
use ringkv_core::conditions::{Conditions, Problems};
use ringkv_core::eventual::Replica;
use ringkv_core::leadership::{Local, Monitor, Outgoing, Priority, Probe};
use ringkv_core::overload::{Bottleneck, Refusals, Shortages};
use ringkv_storage::wal::Record;
use ringkv_wire::codec::WireError;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::heartbeat::{PADDED_PROBE_BYTES, StoreHeartbeat};
use ringkv_wire::ring::topology::ReplicaRole;
use ringkv_wire::store_status::{Cause, Condition};
use std::collections::BTreeSet;

/// The time for which the WAL stays extended after its last reason, ns. It covers the gap between two leaders.
const RETAIN_NS: u64 = 2_000_000_000;
/// The time for which the memtables may be full before the flushes count as stalled. A flush takes about 10
/// disk operations in a row, and slow disks on all nodes are no reason to move a leader.
const FLUSH_STALL: Timeout = Timeout { min_ms: 3_000, commits: 16 };
/// The age of a WAL write from which the disk is congested, ns.
const CONGESTED_AFTER_NS: u64 = 400_000_000;
/// The time for which optional work then waits, such as flushing idle trees and shrinking the WAL, ns.
const CONGESTED_FOR_NS: u64 = 15_000_000_000;
/// The loop lag, or the age of a WAL write, from which the CPU or the disk counts as short, ns.
const SHORTAGE_NS: u64 = 20_000_000;
/// The protocol version from which a padded probe on the bulk link also ends a stall of the append link.
const ONE_PROOF_VERSION: u16 = 13;
/// The protocol version from which a heartbeat may have [`StoreHeartbeat::machine_ns`].
const MACHINE_DELAY_VERSION: u16 = 13;
/// The bytes of the padded probes.
static PADDING: [u8; PADDED_PROBE_BYTES] = [0; PADDED_PROBE_BYTES];

/// The position that the heartbeats carry. Disk probes alone do not advance it, or idle peers would keep saving it.
#[derive(Default)]
struct Announced {
    position: u64,
    /// The number of disk probes since that position. Each adds one WAL batch.
    probes: u64,
}

impl Announced {
    /// Takes the number of the last durable WAL batch.
    fn advance(&mut self, durable_batch: u64) {
        let has_other_batches = durable_batch > self.position + self.probes;
        if has_other_batches {
            *self = Announced { position: durable_batch, probes: 0 };
        }
    }
}

pub(in crate::store) struct Health {
    pub monitor: Monitor,
    pub conditions: Conditions,
    /// The duration of the last WAL write, if one has ended since the last tick, ns.
    pub synced_ns: Option<u64>,
    /// Whether the replicas have caught up since the store opened, and the cluster was redundant. It then stays set, so
    /// that one later failure does not make all nodes unready.
    pub is_ready: bool,
    /// The following times are in boot ns.
    pub next_tick_ns: u64,
    ticked_ns: u64,
    /// The last tick at which a voter may have lacked entries.
    log_needed_ns: u64,
    /// The last tick at which the memtables had room or a flush had ended.
    flushed_ns: u64,
    /// The number of flushes until then.
    flushes: u64,
    announced: Announced,
    bottleneck: Bottleneck,
    /// The CPU time of the core at the last tick, ns.
    cpu_ns: u64,
}

impl Health {
    pub(in crate::store) fn new(now: Now, env: &Env) -> Health {
        let mut monitor = Monitor::new(now.boot_ns);
        // The error may recur, and the store has forgotten whether it was slow before.
        if env.failures.reopen_ns() > 0 {
            monitor.demote(now.boot_ns);
        }
        Health {
            monitor,
            conditions: Conditions::default(),
            synced_ns: None,
            is_ready: false,
            next_tick_ns: now.boot_ns,
            ticked_ns: now.boot_ns,
            log_needed_ns: now.boot_ns,
            flushed_ns: now.boot_ns,
            flushes: 0,
            announced: Announced::default(),
            bottleneck: Bottleneck::default(),
            cpu_ns: env.host.cpu_ns(),
        }
    }

    /// Returns whether the WAL should keep flushed entries for a voter that is away or behind.
    pub(in crate::store) fn retains_log(&self) -> bool {
        self.ticked_ns < self.log_needed_ns + RETAIN_NS
    }

    fn is_flush_stalled(&self) -> bool {
        self.ticked_ns > self.flushed_ns + FLUSH_STALL.ns(self.monitor.commit_time())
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
        // The stores of this node have the same system clock, so they cannot confirm it.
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
        let previous_tick_ns = std::mem::replace(&mut self.health.ticked_ns, now.boot_ns);
        // A probe may wait behind a large message, so any byte shows that a link works.
        for &peer in self.net.links.peers() {
            for link in self.net.conns.active_links(peer, previous_tick_ns) {
                self.health.monitor.on_link_data(peer, link, false);
            }
        }
        let local = self.measure_store(now, lag_ns);
        let overload = self.find_overload(now, now.boot_ns.saturating_sub(previous_tick_ns), &local);
        let is_dead = |node| self.env.map.node(node).is_some_and(|it| it.state.is_absent());
        // The groups need the store's new priority, and the heartbeats need theirs.
        self.health.monitor.tick(now.boot_ns, self.net.links.peers(), local, is_dead);
        tracing::trace!(store = %self.env.config.id, monitor = ?self.health.monitor);
        let stalled = self.health.monitor.stalled_peers().chain(self.cluster.reporter.unreachable_leader());
        self.net.links.update_health(now, stalled.collect());
        self.follow_priorities(now);
        self.probe_idle_disk();
        self.send_heartbeats(now);

        let nodes = BTreeSet::from_iter(self.net.links.peers().iter().chain([&self.env.config.id]).map(|it| it.node));
        self.env.clock.borrow_mut().follow_majority(now.boot_ns, nodes.len());
        self.env.context.iter().for_each(|context| context.on_steady_time(now.wall_ms));

        // Without a leader, no store can tell which voters lack entries.
        let lacks_leader = self.shards.iter().any(|state| state.replica.leader_hint().is_none());
        if self.health.monitor.should_retain_log() || lacks_leader {
            self.health.log_needed_ns = now.boot_ns;
        }
        // A rolling restart stops the next node once this one is ready. The meta leader must confirm the redundancy,
        // because the map still lists a destroyed machine as active if its successor has another name.
        if !self.health.is_ready {
            self.health.is_ready = self.cluster.reporter.is_redundant && self.has_caught_up();
        }
        let mut problems = self.problems();
        problems.extend(overload.map(|cause| ((cause, None), Vec::new())));
        let [begun, ended] = self.health.conditions.update(now.boot_ns, problems);
        self.log_conditions(&begun, &ended);
    }

    /// Measures the store's space, flushes and disk for the monitor, and marks the WAL if it is congested.
    fn measure_store(&mut self, now: Now, lag_ns: u64) -> Local {
        if self.env.failed.is_none() {
            self.wal.space.table_bytes = self.shards.trees().map(|state| state.tree.levels().table_bytes()).sum();
            self.wal.measure_space(self.env, now);
        }
        // Under heavy load the memtables can stay full although flushes end, which is no stall.
        let has_flushed = self.counters.flushes > self.health.flushes;
        if !self.env.is_write_stalled() || has_flushed {
            self.health.flushed_ns = now.boot_ns;
            self.health.flushes = self.counters.flushes;
        }
        // A store without a replica has no WAL writes, so only a new map tests its disk.
        let saving_ns = if self.net.links.peers().is_empty() { self.cluster.maps.saving_ns(now) } else { 0 };
        let local = Local {
            synced_ns: self.health.synced_ns.take(),
            waiting_ns: self.wal.oldest_submission_ns().map_or(0, |since_ns| now.boot_ns.saturating_sub(since_ns)),
            waiting_bytes: self.wal.unsynced_bytes() as u64,
            reading_ns: self.env.read_timer.waiting_ns(now.boot_ns, self.env.engine.has_queued_reads()).max(saving_ns),
            lag_ns,
            node: self.env.config.id.node,
            priority: self.store_priority(),
            is_low_on_space: self.wal.is_low_on_space(),
            lacks_spare_space: self.wal.disk_room().spare_bytes == 0,
        };
        // The optional work also frees space, so it must not wait on a full disk.
        let are_entries_delayed = local.waiting_bytes > 0 && local.waiting_ns > CONGESTED_AFTER_NS;
        if are_entries_delayed && !self.wal.lacks_space(self.env) {
            self.wal.mark_congested(now, CONGESTED_FOR_NS);
        }
        local
    }

    /// Returns the resource for whose lack calls are refused. The last tick was `elapsed_ns` ago.
    fn find_overload(&mut self, now: Now, elapsed_ns: u64, local: &Local) -> Option<Cause> {
        let cpu_ns = self.env.host.cpu_ns();
        let busy_ns = cpu_ns.saturating_sub(std::mem::replace(&mut self.health.cpu_ns, cpu_ns));
        let is_writing_late = local.waiting_ns > SHORTAGE_NS || self.env.is_write_stalled();
        let short = Shortages {
            cpu: local.lag_ns > SHORTAGE_NS || busy_ns > elapsed_ns / 4 * 3,
            disk: is_writing_late || self.env.has_read_queue(),
            memory: self.net.conns.lacks_memory(),
        };
        let refusals = Refusals { by_clients: self.counters.refused_by_clients, by_store: self.counters.busy };
        self.health.bottleneck.tick(now.boot_ns, refusals, short)
    }

    /// Returns the commit time for the store's timeouts. A slow store counts if a shard needs it for its majority.
    pub(in crate::store) fn commit_time(&self) -> CommitTime {
        let delays = self.shards.iter().map(|state| state.replica.group_view().delays);
        let of_groups = delays.map(|delays| CommitTime::unless_hung(delays.round_trip_ns + delays.sync_ns));
        let monitor = &self.health.monitor;
        let eventual = self.shards.eventual.keys().filter_map(|&shard| self.env.map.shard(shard));
        let of_eventual = eventual.map(|info| monitor.majority_time(info.stores()));
        of_groups.chain(of_eventual).fold(monitor.commit_time(), Ord::max)
    }

    /// Writes a record without effect, so that a disk that hangs or fails is found before a client needs it.
    fn probe_idle_disk(&mut self) {
        let may_probe = self.wal.is_idle() && !self.wal.is_disk_full();
        if may_probe && self.health.monitor.is_disk_probe_due() {
            let strong = self.shards.iter().filter(|state| !state.replica.is_stopped()).map(|state| state.shard);
            let eventual =
                self.shards.eventual.values().filter(|it| it.replica.replica().is_some_and(Replica::is_listed));
            let shard = strong.chain(eventual.map(|state| state.shard)).next();
            self.health.announced.probes += u64::from(shard.is_some());
            self.wal.queue_records(shard.map(|shard| Record::Committed { shard, index: 0 }));
        }
    }

    fn lacks_descriptors(&self) -> bool {
        self.env.context.as_ref().is_some_and(|node| node.lacks_descriptors())
    }

    /// Returns the worst priority that follows from the store's state. The monitor adds its speed.
    fn store_priority(&self) -> Priority {
        let can_write = self.wal.has_room(&self.env.config.limits, 0, true) && !self.health.is_flush_stalled();
        let keeps_serving = self.env.is_serving() && self.env.stop_by_ns.is_none();
        let is_evicted = self.env.map.node(self.env.config.id.node).is_some_and(|node| node.leaders_evicted);
        if !keeps_serving || !can_write || self.lacks_descriptors() {
            Priority::Unable
        } else if self.wal.lacks_space(self.env) {
            Priority::LowSpace
        } else if is_evicted {
            Priority::Evicted
        } else {
            Priority::Fit
        }
    }

    fn send_heartbeats(&mut self, now: Now) {
        let groups = Vec::from_iter(self.shards.iter().map(|state| (state.shard, state.replica.group_view())));
        let durable_batch = self.wal.storage.durable_batch();
        self.health.announced.advance(durable_batch);
        self.integrity.lineage.on_progress(self.health.announced.position, self.env.map.epoch);
        // The peers must not remember a boot that could still choose a reset.
        let position = if self.integrity.lineage.has_served() { self.health.announced.position } else { 0 };
        debug_assert!(position <= durable_batch, "a crash must not undo a position that the peers have seen");
        let links = &mut self.net.links;
        let mut body = Vec::new();
        for Outgoing { peer, heartbeat, probe } in self.health.monitor.heartbeats(now.wall_ms, &groups) {
            body.clear();
            let machine_ns = heartbeat.machine_ns.filter(|_| self.env.map.version >= MACHINE_DELAY_VERSION);
            StoreHeartbeat { position, machine_ns, ..heartbeat }.encode(&mut body);
            links.send_heartbeat(peer, Link::Control, &body);
            match probe {
                Some(Probe::Send(bytes)) => {
                    let padding = &PADDING[..bytes];
                    let pads_append = bytes == PADDED_PROBE_BYTES && self.env.map.version < ONE_PROOF_VERSION;
                    links.send_heartbeat(peer, Link::Append, if pads_append { padding } else { &[] });
                    links.send_heartbeat(peer, Link::Bulk, padding);
                }
                // A link that is still connecting explains the stall. Closing the others would only add handshakes.
                Some(Probe::Reconnect) if links.are_all_up(peer) => {
                    links.reconnect(now, &self.env.host, peer, Link::Append);
                    links.reconnect(now, &self.env.host, peer, Link::Bulk);
                }
                Some(Probe::ReconnectControl) => links.reconnect(now, &self.env.host, peer, Link::Control),
                Some(Probe::Reconnect) | None => {}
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
            (Cause::TooManyClients, self.env.host.refuses_clients()),
            (Cause::Unreliable, self.env.is_unreliable()),
            (Cause::ClockJump, self.env.clock.borrow().step_ms() != 0),
        ];
        let of_store = of_store.into_iter().filter_map(|(cause, holds)| holds.then_some((cause, None)));
        let Integrity { lineage, verifier, kept, .. } = &*self.integrity;
        let conflicts = lineage.conflicts().map(|peer| (Cause::Conflict, Some(peer)));
        // The meta leader may share no shard with this store, so that no heartbeats test their links.
        let unreachable = self.cluster.reporter.unreachable_leader();
        // A store that cannot receive the map does not know its new peers, and sends them nothing.
        let is_connected =
            |peer: &StoreId| self.net.links.is_link_up(*peer, Link::Control) && !self.env.is_down(peer.node);
        let lost = self.health.monitor.lost_peers(0);
        let silent = self.health.monitor.stalled_peers().filter(|peer| lost.contains(peer) && is_connected(peer));
        let of_peers = conflicts.chain(silent.chain(unreachable).map(|peer| (Cause::LinkStalled, Some(peer))));
        let mut problems: Problems =
            of_store.chain(of_peers).chain(self.health.monitor.problems()).map(|it| (it, Vec::new())).collect();
        let mut add = |cause, peer, shard| problems.entry((cause, peer)).or_default().push(shard);
        for state in self.shards.iter().filter(|state| !state.replica.is_stopped()) {
            let view = state.replica.group_view();
            let of_replica = [
                (Cause::Corrupt, state.replica.is_corrupt()),
                (Cause::NoSpace, state.replica.lacks_space_for_tree()),
                (Cause::ApplyStalled, view.is_apply_stalled),
                (Cause::CommitStalled, view.is_commit_stalled),
            ];
            for (cause, holds) in of_replica {
                if holds {
                    add(cause, None, state.shard);
                }
            }
            for voter in view.behind.iter().filter(|voter| voter.is_stalled) {
                add(Cause::Behind, Some(voter.store), state.shard);
            }
        }
        let damaged = self.shards.eventual.values().filter(|state| state.maintenance.recheck.is_some());
        damaged.for_each(|state| add(Cause::Damaged, None, state.shard));
        lineage.record().stopped().for_each(|(shard, _)| add(Cause::Diverged, None, shard));
        verifier.mismatches().for_each(|shard| add(Cause::Mismatch, None, shard));
        kept.iter().for_each(|&shard| add(Cause::LostWrites, None, shard));
        if let Some(controller) = self.cluster.active_controller() {
            controller.shards_without_space().iter().for_each(|&shard| add(Cause::NoSpace, None, shard));
            problems.extend(controller.unreachable_stores().map(|it| ((Cause::LinkStalled, Some(it)), Vec::new())));
        }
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
