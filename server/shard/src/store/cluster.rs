//! The store's part in a changing cluster. See `docs/design/cluster.md`.
//!
//! - `maps` receives cluster maps, makes them durable and passes them on.
//! - `replicas` is the store reconciler: it creates and deletes replicas as the map says.
//! - `reporter` finds the meta leader and reports to it.
//! - `meta_leader` proposes new maps while this store leads the meta group.
//! - `admin` forwards the admin requests of clients to the meta leader, and writes the audit log.
//!
//! All of this runs in the cluster tick, so an iteration that only serves requests pays for one comparison.
//! `health` has a tick of its own, for store heartbeats, leader priorities, conditions and readiness.

mod admin;
pub(super) mod health;
mod maps;
mod meta_leader;
mod replicas;
mod reporter;

pub(super) use self::admin::StoreCommand;
pub(super) use self::replicas::{ReplicaTaskResult, delete_old_dirs, may_delete_old_dirs};

use self::admin::Forwards;
use self::maps::Maps;
use self::meta_leader::MetaLeader;
use self::replicas::ReplicaChanges;
use crate::map_file::{DirectoryState, MapFiles};
use crate::store::handlers::ClusterHandler;
use ringkv_core::clock::ClusterTime;
use ringkv_core::reporter::Reporter;
use ringkv_core::restart_lease::RestartLease;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::meta::MetaMessage;
use std::collections::{BTreeSet, VecDeque};

/// Interval of the reconcilers while a replica of this store is being created, moved or deleted, ns.
const RECONCILE_INTERVAL_NS: u64 = 20_000_000;
/// The roll call of a large cluster asks this many stores per interval, so that Raft's heartbeats leave in between.
const ROLL_CALL_STORES: usize = 256;
const ROLL_CALL_INTERVAL_NS: u64 = 10_000_000;

pub(super) struct Cluster {
    maps: Maps,
    changes: ReplicaChanges,
    pub(super) reporter: Reporter,
    forwards: Forwards,
    restart_lease: RestartLease,
    meta: MetaLeader,
    /// The clocks in the reports that this store has received as the meta leader.
    time: ClusterTime,
    /// The controller's replies, each with the time at which the store must be known to have led.
    unconfirmed: VecDeque<(Now, StoreId, MetaMessage)>,
    /// The arrival of the controller's latest command.
    last_command: Now,
    /// The meta messages that this store has sent to itself since the last tick.
    loopback: Vec<MetaMessage>,
    /// The stores that the roll call has yet to ask.
    uncalled: BTreeSet<StoreId>,
    /// The earliest time at which it asks the next ones, boot ns.
    next_call_ns: u64,
    /// Time of the next tick, boot ns. The periodic tick of the event loop also causes one.
    next_tick_ns: u64,
}

impl Cluster {
    /// `orphans` are the trees that belong to no replica.
    pub(super) fn new(files: MapFiles, directory: DirectoryState, orphans: BTreeSet<ShardId>) -> Cluster {
        Cluster {
            maps: Maps::new(files, directory),
            changes: ReplicaChanges::new(orphans),
            reporter: Reporter::default(),
            forwards: Forwards::default(),
            restart_lease: RestartLease::default(),
            meta: MetaLeader::Inactive,
            time: ClusterTime::default(),
            unconfirmed: VecDeque::new(),
            last_command: Now { boot_ns: 0, wall_ms: 0 },
            loopback: Vec::new(),
            uncalled: BTreeSet::new(),
            next_call_ns: 0,
            next_tick_ns: 0,
        }
    }

    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.next_tick_ns
    }

    /// Returns the controller, if this store leads the meta group.
    pub(super) fn active_controller(&self) -> Option<&ringkv_core::meta::Controller> {
        if let MetaLeader::Active(_, controller) = &self.meta { Some(controller) } else { None }
    }

    /// Runs the store reconciler again, although the map has not changed.
    pub(super) fn reconcile_again(&mut self) {
        self.changes.reconciled_epoch = 0;
        self.wake();
    }

    /// Makes the next tick due now.
    pub(super) fn wake(&mut self) {
        self.next_tick_ns = 0;
    }
}

impl ClusterHandler<'_> {
    /// Does the work that is due on each periodic tick.
    pub(super) fn cluster_periodic_tick(&mut self, now: Now) {
        self.cluster.wake();
        self.take_map_of_node();
        self.net.links.refill_map_budget();
        self.ping_random_peer(now);
        self.net.links.close_idle(now, &self.env.host);
        self.net().close_outdated_links(now);
    }

    /// Sends a message to any store of the cluster, including this one. The message may be lost.
    fn send_meta(&mut self, to: StoreId, message: MetaMessage) {
        if to == self.env.config.id {
            self.cluster.loopback.push(message);
            return self.cluster.wake();
        }
        // A link to each reporter would double the handshakes and the descriptors of the meta leader. A store that may
        // be a copy gets nothing over its own connection.
        let lineage = &self.integrity.lineage;
        let is_for_reporter = matches!(
            message,
            MetaMessage::Leader(_)
                | MetaMessage::Redundant
                | MetaMessage::Time(_)
                | MetaMessage::Undelivered
                | MetaMessage::RollCall
        );
        let may_go_back = is_for_reporter
            && self.net.links.is_one_of_many(to)
            && !lineage.is_starting()
            && !lineage.is_unverified(&self.env.map, to);
        if may_go_back && message == MetaMessage::RollCall {
            self.cluster.uncalled.insert(to);
            return;
        }
        let mut body = Vec::new();
        message.encode(&mut body);
        if !(may_go_back && self.net.conns.send_meta_back(to, &body)) {
            self.net.links.send_meta(to, &body);
        }
    }

    /// Asks the next stores of a roll call. Returns the time at which to call again, boot ns.
    fn continue_roll_call(&mut self, now: Now) -> u64 {
        let Cluster { uncalled, next_call_ns, .. } = &mut *self.cluster;
        if !uncalled.is_empty() && now.boot_ns >= *next_call_ns {
            *next_call_ns = now.boot_ns + ROLL_CALL_INTERVAL_NS;
            let mut body = Vec::new();
            MetaMessage::RollCall.encode(&mut body);
            // A store without a connection reports as soon as it has found this leader.
            for store in std::iter::from_fn(|| uncalled.pop_first()).take(ROLL_CALL_STORES) {
                self.net.conns.send_meta_back(store, &body);
            }
        }
        if uncalled.is_empty() { u64::MAX } else { *next_call_ns }
    }

    fn on_meta_message(&mut self, now: Now, from: StoreId, message: MetaMessage) {
        match message {
            MetaMessage::Map(map) => self.offer_map(map),
            MetaMessage::Epoch(epoch) => self.compare_epochs(from, epoch),
            MetaMessage::Report(report) => self.on_report(now, from, report),
            MetaMessage::Settled(store, settled) => {
                if let Some(controller) = self.controller() {
                    controller.on_settled(store, settled);
                }
            }
            MetaMessage::Leader(leader) => self.on_leader_hint(now, from, leader),
            MetaMessage::Request(request, token) => {
                if let Some(controller) = self.controller() {
                    controller.on_request(from, request, token);
                    self.confirm_command(now);
                    self.cluster.wake();
                }
            }
            // The event loop passes digests to the verifier.
            MetaMessage::Digest(_) => {}
            MetaMessage::Undelivered => self.cluster.reporter.undelivered_ns = now.boot_ns,
            MetaMessage::RollCall => {
                self.cluster.reporter.report_now();
                self.cluster.wake();
            }
            MetaMessage::Describe(ticket) => self.describe_replicas(now, from, ticket),
            MetaMessage::Replicas(description) => {
                if let Some(controller) = self.controller() {
                    controller.on_description(from, description);
                }
            }
            MetaMessage::Redundant => self.cluster.reporter.is_redundant = true,
            MetaMessage::Time(reading) => self.env.clock.borrow_mut().follow_cluster(now, reading),
            MetaMessage::Reply(id, reply) => self.on_admin_reply(id, &reply),
        }
    }

    /// Begins a tick: handles the messages that the store has sent to itself, and starts to save a new map.
    pub(super) fn begin_tick(&mut self, now: Now) {
        self.cluster.next_tick_ns = u64::MAX;
        for message in std::mem::take(&mut self.cluster.loopback) {
            self.on_meta_message(now, self.env.config.id, message);
        }
        self.save_pending_map(now);
    }

    /// Ends a tick: sends the messages that are due, and schedules the next tick. That comes soon if a replica
    /// `is_changing`.
    pub(super) fn end_tick(&mut self, now: Now, is_changing: bool) {
        let deadlines = [
            if is_changing { now.boot_ns + RECONCILE_INTERVAL_NS } else { u64::MAX },
            self.report_tick(now),
            self.forward_tick(now),
            self.lead_meta(now),
            self.continue_roll_call(now),
        ];
        self.cluster.next_tick_ns = deadlines.into_iter().fold(self.cluster.next_tick_ns, u64::min);
    }

    /// Handles a message from the network. A failed store takes no part in the cluster's changes.
    pub(super) fn receive_meta_message(&mut self, now: Now, from: StoreId, message: MetaMessage) {
        // A copy of the cluster has its own maps and its own leader. The real leader announces every real move.
        let may_mislead = matches!(message, MetaMessage::Map(_) | MetaMessage::Leader(_) | MetaMessage::Time(_))
            && self.cluster.reporter.has_leader()
            && self.integrity.lineage.is_unverified(&self.env.map, from);
        if self.env.failed.is_none() && from != self.env.config.id && !may_mislead {
            self.on_meta_message(now, from, message);
        } else if may_mislead && let MetaMessage::Map(map) = message {
            self.cluster.reporter.deferred_map = Some(map);
        }
    }
}
