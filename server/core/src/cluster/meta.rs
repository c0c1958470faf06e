//! The controller: computes the next cluster map on the leader of the meta group, as a pure state machine.
//!
//! The inputs are admin requests, the stores' reports and gossip's verdicts. The controller keeps nothing that a new
//! leader cannot collect again. `docs/design/cluster.md` explains the rules.
//!
//! - `commands` applies an admin command to a map, and `keyspaces` has the commands for keyspaces and pools,
//!   their size limits, and the pacing of their administrators.
//! - `tokens` has the commands for the tokens of a secured cluster, and `tokens::eviction` those that replace secrets.
//! - `tickets` refuses the late attempts of commands.
//! - `health` judges nodes and stores by their reports.
//! - `roll_call` finds the stores that have just stopped, before a keyspace is created.
//! - `repair` marks nodes as dead, raises the protocol version and resets corrupt stores.
//! - `moves` starts, reverses and finishes replica moves, with the [`planner`](crate::planner).
//! - `room` derives the disk space of each node.
//! - `splits` starts and finishes shard splits.
//! - `eventual` finishes the moves of eventual shards, and unlists their lost, damaged and failed replicas.
//! - `refusal` and `replicas` have what these modules share, and `invariants` checks each proposed map.

mod commands;
pub(crate) mod eventual;
mod health;
mod invariants;
mod keyspaces;
mod moves;
mod refusal;
mod repair;
mod replicas;
mod roll_call;
mod room;
mod splits;
mod tickets;
mod tokens;

pub use commands::found;
pub use health::report_interval_ns;
pub use refusal::Refusal;

use crate::share::{FairQueue, Tenant};
use health::{Health, Reports};
use keyspaces::limits::Sizes;
use keyspaces::pacing::Pacing;
use ringkv_wire::access::TokenHash;
use ringkv_wire::ids::{NodeId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::meta::StoreReport;
use ringkv_wire::protocol::Feature;
use ringkv_wire::ring::topology::ClusterMap;
use splits::Splits;
use std::collections::VecDeque;
use std::sync::Arc;
use tickets::Tickets;

/// Number of request IDs that the map remembers, and of refusals that the controller remembers.
const REQUESTS_KEPT: usize = 64;
/// The limit on queued requests, which the tenants share. Further requests are dropped; their senders retry.
const REQUESTS_MAX: usize = 1024;
/// Maximum number of commands that a plan assumes.
const ASSUMED_MAX: usize = 256;
/// Maximum time for which a reply waits until all live stores have the new map, ns.
const SPREAD_TIMEOUT_NS: u64 = 2_000_000_000;
/// The epochs that are skipped after a rollback. Further stores may have slightly newer maps of the undone history.
const EPOCH_GAP: u64 = 1_000;
/// Minimum time between two epochs, ns. Changes within this time share an epoch.
const EPOCH_INTERVAL_MIN_NS: u64 = 20_000_000;
/// The time that each copy of one shard's map entry adds to the interval, ns. Every node needs a copy of every
/// map, and this keeps that traffic near 100 MB/s.
const EPOCH_INTERVAL_PER_ENTRY_NS: u64 = 700;
/// The time that each shard adds to the interval between two polls, ns. A poll copies and compares the whole map.
const POLL_INTERVAL_PER_SHARD_NS: u64 = 10_000;

/// The work that [`Controller::poll`] asks its caller to do.
#[derive(Debug, Default)]
pub struct Output {
    /// The next map. The caller proposes it, and then calls [`Controller::on_committed`] or
    /// [`Controller::on_rejected`].
    pub propose: Option<ClusterMap>,
    /// Replies, each with the store that forwarded the request and with the request's ID.
    pub replies: Vec<(StoreId, u64, AdminReply)>,
    /// Descriptions of the proposed changes, for the log.
    pub events: Vec<String>,
    /// The same for the changes to single replicas. They are many, and must not displace the other events in a log.
    pub moves: Vec<String>,
    /// The stores to which the caller sends [`MetaMessage::Redundant`](ringkv_wire::msg::meta::MetaMessage::Redundant).
    pub redundant: Vec<StoreId>,
    /// The stores to which the caller sends [`MetaMessage::RollCall`](ringkv_wire::msg::meta::MetaMessage::RollCall).
    pub roll_call: Vec<StoreId>,
}

/// A request that waits for its turn.
#[derive(Debug)]
struct Queued {
    from: StoreId,
    request: AdminRequest,
    token: Option<TokenHash>,
    tenant: Tenant,
    /// The first poll after its arrival, boot ns. The wait for an epoch of a large map must not expire its ticket.
    arrived_ns: u64,
}

/// A request that the map of `epoch` carries out.
#[derive(Debug)]
struct Accepted {
    from: StoreId,
    id: u64,
    epoch: u64,
    accepted_ns: u64,
}

/// The state of one term of a meta leader.
///
/// ```
/// use ringkv_core::meta::{self, Controller};
/// use ringkv_wire::ids::{ClusterId, NodeId, Now, StoreId};
/// use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions};
/// use ringkv_wire::ring::topology::NodeInfo;
///
/// let founder = NodeInfo::new(NodeId(1), "kv-1:7400".parse()?, 1).profile();
/// let map = meta::found(ClusterId([7; 16]), &[founder], &InitOptions::default())?;
/// let mut controller = Controller::new(map.into(), 1, Now::default());
///
/// let command = Command::DropKeyspace { name: "default".into(), id: None };
/// let request = AdminRequest { id: 42, command, ticket: None };
/// controller.on_request(StoreId::new(1, 0), request.clone(), None);
/// let AdminReply::Renew(ticket) = controller.poll(Now::default(), &|_| false).replies[0].2 else { panic!() };
/// controller.on_request(StoreId::new(1, 0), AdminRequest { ticket: Some(ticket), ..request }, None);
/// let next = controller.poll(Now::default(), &|_| false).propose.expect("the command changes the map");
/// assert_eq!((next.epoch, next.keyspaces.len()), (2, 0));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Controller {
    /// The latest committed map.
    map: Arc<ClusterMap>,
    /// Whether the map of the next epoch is proposed and not yet committed.
    proposing: bool,
    /// Earliest time of the next proposal, boot ns.
    next_epoch_ns: u64,
    /// Earliest time of the next poll, boot ns.
    next_poll_ns: u64,
    reports: Reports,
    keyspace_sizes: Sizes,
    pacing: Pacing,
    /// The health with which the planner last found nothing to do for `map`. Planning is too slow to repeat each poll.
    planned: Option<Health>,
    /// Whether splits are in progress. Further automatic ones then come before moves, which they could make needless.
    is_splitting: bool,
    /// The shards for whose new replicas the last plan found no disk space.
    unplaced: Vec<ShardId>,
    queue: FairQueue<Queued>,
    accepted: Vec<Accepted>,
    tickets: Tickets,
    /// The latest refusals. A delayed copy of a refused request must not be applied once the cause has gone.
    refused: VecDeque<(u64, String)>,
}

impl Controller {
    /// Starts a term. `map` must reflect every entry in the leader's log.
    pub fn new(map: Arc<ClusterMap>, term: u64, now: Now) -> Controller {
        Controller {
            reports: Reports::new(&map, now),
            keyspace_sizes: Sizes::default(),
            pacing: Pacing::default(),
            map,
            proposing: false,
            next_epoch_ns: 0,
            next_poll_ns: 0,
            planned: None,
            is_splitting: false,
            unplaced: Vec::new(),
            queue: FairQueue::default(),
            accepted: Vec::new(),
            tickets: Tickets::new(term),
            refused: VecDeque::new(),
        }
    }

    /// Records a store's report. A report of a store that the map does not list is ignored.
    pub fn on_report(&mut self, now: Now, from: StoreId, mut report: StoreReport) {
        if self.map.address(from).is_some() {
            self.keyspace_sizes.record(&self.map, std::mem::take(&mut report.keyspace_sizes));
        }
        self.reports.record(&self.map, now, from, report);
    }

    /// Queues a request that the store `from` has forwarded. A repeated request gets one reply.
    ///
    /// `token` is that of the client. `None` means that the sender has all rights.
    pub fn on_request(&mut self, from: StoreId, request: AdminRequest, token: Option<TokenHash>) {
        let is_queued = self.queue.iter_mut().any(|queued| (queued.from, &queued.request) == (from, &request));
        let is_accepted = self.accepted.iter().any(|accepted| (accepted.from, accepted.id) == (from, request.id));
        let listed = |hash| self.map.security.as_ref()?.token(&hash).map(Tenant::of_token);
        let tenant = token.map_or(Tenant::CLUSTER, |hash| listed(hash).unwrap_or(Tenant::UNKNOWN));
        if !is_queued && !is_accepted && self.queue.costs().admits_command(tenant, REQUESTS_MAX) {
            self.queue.push(tenant, 1, Queued { from, request, token, tenant, arrived_ns: u64::MAX });
        }
    }

    /// Reports that the proposed map is committed.
    pub fn on_committed(&mut self, now: Now, map: Arc<ClusterMap>) {
        self.reports.follow(&map, now);
        self.map = map;
        self.proposing = false;
        self.planned = None;
    }

    /// Reports that the proposed map was not appended to the log. The sender of its request retries.
    pub fn on_rejected(&mut self) {
        self.proposing = false;
        self.accepted.retain(|accepted| accepted.epoch <= self.map.epoch);
    }

    /// Returns the time before which the caller should not call [`Controller::poll`], boot ns.
    pub fn next_poll_ns(&self) -> u64 {
        self.next_poll_ns
    }

    /// Returns the shards that need a new replica for which no node has disk space.
    pub fn shards_without_space(&self) -> &[ShardId] {
        &self.unplaced
    }

    /// Returns whether requests are queued, so that the caller should poll again as soon as it may.
    pub fn has_requests(&self) -> bool {
        !self.queue.is_empty() && !self.proposing
    }

    /// Answers requests and proposes the next map. `is_down` tells whether gossip has declared a node down.
    ///
    /// Call this after each input, but not before [`Controller::next_poll_ns`], and at least twice per second. The
    /// caller sends the replies only once it knows that it still led at `now`, because a refusal is based on the map.
    pub fn poll(&mut self, now: Now, is_down: &dyn Fn(NodeId) -> bool) -> Output {
        let mut out = Output::default();
        let interval_ns = EPOCH_INTERVAL_MIN_NS + self.map.shards.len() as u64 * POLL_INTERVAL_PER_SHARD_NS;
        self.next_poll_ns = now.boot_ns + interval_ns;
        self.queue.iter_mut().for_each(|queued| queued.arrived_ns = queued.arrived_ns.min(now.boot_ns));
        if !self.proposing && now.boot_ns >= self.next_epoch_ns {
            self.advance(now, is_down, &mut out);
        }
        let spread = self.reports.lowest_live_epoch(now);
        self.accepted.retain(|&Accepted { from, id, epoch, accepted_ns }| {
            let is_due = epoch <= spread || now.boot_ns >= accepted_ns + SPREAD_TIMEOUT_NS;
            let is_done = epoch <= self.map.epoch && is_due;
            out.replies.extend(is_done.then_some((from, id, AdminReply::Done { epoch })));
            !is_done
        });
        out
    }

    fn advance(&mut self, now: Now, is_down: &dyn Fn(NodeId) -> bool, out: &mut Output) {
        let doubted = self.reports.doubted_epoch();
        if (self.map.epoch..self.map.epoch.saturating_add(u32::MAX.into())).contains(&doubted) {
            out.events.push("the map replaces those that a rollback has undone".to_owned());
            out.propose = Some(ClusterMap { epoch: doubted + EPOCH_GAP, ..ClusterMap::clone(&self.map) });
            self.proposing = true;
            return;
        }
        let mut health = self.reports.health(&self.map, now, is_down);
        self.reports.measure_space(&self.map, now, &mut health);
        out.redundant = self.reports.confirm_redundancy(&self.map, &health);
        let mut next = ClusterMap { epoch: self.map.epoch + 1, ..ClusterMap::clone(&self.map) };
        self.reports.roll_call.tick(&self.map, now.boot_ns);
        let mut deferred = Vec::new();
        let has_command = self.apply_next_request(now, &health, &mut next, &mut deferred, out);
        self.await_roll_call(now, &health, deferred, out);
        self.reports.settle(&mut next);
        splits::finish(&mut next, &mut out.moves);
        self.keyspace_sizes.decide(&mut next, now, has_command, &mut out.events);
        repair::raise_version(&mut next, &self.reports, &health, &mut out.events);
        keyspaces::delete_unavailable_default_pool(&mut next, &health, &mut out.events);
        repair::update_nodes(&mut next, &self.reports, &health, &mut out.events);
        repair::reset_stores(&mut next, &mut self.reports, &health, now, &mut out.events);
        repair::remove_diverged(&mut next, &self.reports, &health, now, &mut out.moves);
        moves::reverse_failed(&mut next, &health, &mut out.events);
        eventual::advance(&mut next, &health, &self.reports, now, &mut out.moves);
        let differs = |next: &ClusterMap| *next != ClusterMap { epoch: next.epoch, ..ClusterMap::clone(&self.map) };
        // The health of a node that has just joined, or of a store that was just reset, is not known yet.
        let has_reset = next.nodes.iter().flat_map(|node| &node.resets).any(|reset| reset.epoch == next.epoch);
        let is_known = health.is_complete && !has_command && !has_reset;
        let is_balanced = self.planned.as_ref() == Some(&health);
        let mut splits = Splits::new(&next, &health, &self.reports);
        if is_known && (is_balanced || self.is_splitting) {
            splits.start_due(&mut next, &mut out.events);
            self.is_splitting = !splits.active_pools.is_empty();
        }
        let should_plan = is_known && (!is_balanced || differs(&next));
        let mut is_waiting = false;
        if should_plan {
            let started = moves::start(&mut next, &health, &self.reports, &splits, &mut out.moves);
            started.short_of_space.iter().for_each(|&node| self.reports.room.pause_balancing(node, now));
            is_waiting = started.is_waiting;
            self.unplaced = started.unplaced;
        }
        self.proposing = differs(&next);
        if self.proposing {
            invariants::check_next_map(&self.map, &next, &self.reports);
            let entries = (next.nodes.len() * next.shards.len()) as u64;
            self.next_epoch_ns = now.boot_ns + EPOCH_INTERVAL_MIN_NS + entries * EPOCH_INTERVAL_PER_ENTRY_NS;
        }
        self.planned = (!self.proposing && !is_waiting).then_some(health);
        out.propose = self.proposing.then_some(next);
    }

    /// Takes the request of an administrator if there is one. The other tenants take turns.
    fn next_request(&mut self, now: Now) -> Option<Queued> {
        let holder = self.tickets.holder(now.boot_ns);
        let of_administrator = self.queue.pop_among(Tenant::is_administrator);
        of_administrator.or_else(|| self.queue.pop_among(|tenant| holder.is_none_or(|holder| holder == tenant)))
    }

    /// Returns whether `queued` must wait for a roll call. A ticket of this term shows that it has had one.
    fn needs_roll_call(&self, queued: &Queued) -> bool {
        keyspaces::needs_shards(&self.map, &queued.request.command)
            && !queued.request.ticket.is_some_and(|ticket| self.tickets.is_of_this_term(ticket))
            && !self.reports.roll_call.has_completed(queued.arrived_ns)
    }

    /// Starts a roll call for the `deferred` requests, and returns them to their places in the queue.
    fn await_roll_call(&mut self, now: Now, health: &Health, deferred: Vec<Queued>, out: &mut Output) {
        for queued in deferred.into_iter().rev() {
            let stores = self.reports.roll_call.start(&self.map, health, now.boot_ns);
            // In a cluster of an older version, the regular reports answer the call.
            out.roll_call.extend(stores.into_iter().filter(|_| self.map.has_feature(Feature::RollCall)));
            self.queue.push_front(queued.tenant, 1, queued);
        }
    }

    /// Handles queued requests up to the first one that changes `next`, and returns whether there was one. A later
    /// request could otherwise be refused because of a change that never commits.
    fn apply_next_request(
        &mut self,
        now: Now,
        health: &Health,
        next: &mut ClusterMap,
        deferred: &mut Vec<Queued>,
        out: &mut Output,
    ) -> bool {
        while let Some(queued) = self.next_request(now) {
            if self.needs_roll_call(&queued) {
                deferred.push(queued);
                continue;
            }
            let Queued { from, request, token, tenant, arrived_ns } = queued;
            let AdminRequest { id, command, ticket } = request;
            let accept = |epoch| Accepted { from, id, epoch, accepted_ns: now.boot_ns };
            let sender = token.map(|hash| tokens::check_sender(&self.map, &hash, &command, now.wall_ms)).transpose();
            if self.map.is_expelled(from.node) {
                // The request has waited in the queue since before the eviction.
                continue;
            } else if self.map.requests.contains(&id) {
                self.accepted.push(accept(self.map.epoch));
            } else if let Some((_, reason)) = self.refused.iter().find(|(refused, _)| *refused == id) {
                out.replies.push((from, id, AdminReply::Refused(reason.clone())));
            } else if let Err(refusal) = sender {
                out.replies.push((from, id, refusal.into()));
            } else if let Some(reply) = self.inspect(now, health, &command) {
                out.replies.push((from, id, reply));
                // Planning is slow, and the caller must also send heartbeats.
                return false;
            } else if let Err(refusal) = self.pacing.admit(&self.map, now, token, (&command, ticket.is_some())) {
                out.replies.push((from, id, refusal.into()));
            } else if command.needs_ticket() && !ticket.is_some_and(|ticket| self.tickets.redeem(ticket, arrived_ns)) {
                out.replies.push((from, id, AdminReply::Renew(self.tickets.issue(now.boot_ns))));
                self.tickets.hold_for(tenant, now.boot_ns);
            } else {
                match commands::apply(next, (&command, token), health, &self.reports, now.wall_ms) {
                    Ok(event) => {
                        next.requests.push(id);
                        next.requests.drain(..next.requests.len().saturating_sub(REQUESTS_KEPT));
                        self.accepted.push(accept(next.epoch));
                        let by = sender.ok().flatten().map(|name| format!(" (by token {name})"));
                        out.events.push(event + &by.unwrap_or_default());
                        return true;
                    }
                    Err(refusal) => {
                        self.refused.extend(refusal.is_final().then(|| (id, refusal.to_string())));
                        self.refused.drain(..self.refused.len().saturating_sub(REQUESTS_KEPT));
                        out.replies.push((from, id, refusal.into()));
                    }
                }
            }
        }
        false
    }

    /// Answers `command` if it only inspects the cluster.
    fn inspect(&self, now: Now, health: &Health, command: &Command) -> Option<AdminReply> {
        match command {
            Command::Plan(assumed) => Some(self.plan(now, health, assumed)),
            Command::ListTokens => Some(tokens::list(&self.map)),
            _ => None,
        }
    }

    fn plan(&self, now: Now, health: &Health, assumed: &[Command]) -> AdminReply {
        if !health.is_complete {
            return AdminReply::Unavailable("the meta leader is waiting for the first report of a store".into());
        }
        // Planning blocks the store's event loop, and needs only the right to monitor.
        let nodes = &self.map.nodes;
        let (weight_max, stores_max) = nodes.iter().fold((100, 8), |(w, s), it| (it.weight.max(w), it.stores.max(s)));
        let is_costly = |command: &Command| match command {
            Command::Join(profile) => profile.weight / 8 > weight_max || profile.stores / 8 > stores_max,
            Command::CreateKeyspace { .. } | Command::EnsureKeyspace { .. } | Command::RaiseVersions { .. } => true,
            _ => false,
        };
        if assumed.len() > ASSUMED_MAX || assumed.iter().any(is_costly) {
            return AdminReply::Refused(format!(
                "a plan can assume at most {ASSUMED_MAX} commands, no new shards, and no node with more than 8 times the \
                 weight or the stores of the largest member"
            ));
        }
        // A plan needs only the right to monitor, so its refusals must reveal nothing about the tokens.
        let mut map = ClusterMap { security: None, ..ClusterMap::clone(&self.map) };
        let apply = |command| commands::apply(&mut map, (command, None), health, &self.reports, now.wall_ms).map(drop);
        match assumed.iter().try_for_each(apply) {
            Ok(()) => AdminReply::Plan(moves::report(&mut map, health, &self.reports)),
            Err(refusal) => refusal.into(),
        }
    }
}
