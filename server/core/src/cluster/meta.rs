//! The controller: computes the next cluster map on the leader of the meta group, as a pure state machine.
//!
//! The inputs are admin requests, the stores' reports and gossip's verdicts. The controller keeps nothing that a new
//! leader cannot collect again. `docs/design/cluster.md` explains the rules.
//!
//! Work follows change. A report costs only its own size. A *check* derives the health from the stores' last reports.
//! A *pass* examines all shards, and runs only after a command, a new map, a changed health or a report with news.
//!
//! - `commands` answers admin requests, and applies their commands in batches.
//! - `keyspaces` has the commands for keyspaces and pools, their size limits, and the pacing of their administrators.
//! - `tokens` has the commands for the tokens of a secured cluster, and `tokens::eviction` those that replace secrets.
//! - `tickets` refuses the late attempts of commands.
//! - `health` judges nodes and stores by their reports.
//! - `roll_call` finds the stores that have just stopped, before a keyspace is created.
//! - `repair` marks nodes as dead, raises the protocol version and resets corrupt stores.
//! - `moves` starts, reverses and finishes replica moves, with the [`planner`](crate::planner).
//! - `recovery` lets the shards that have lost their majority continue, if an operator accepts the loss.
//! - `room` derives the disk space of each node.
//! - `splits` starts and finishes shard splits.
//! - `eventual` finishes the moves of eventual shards, and unlists their lost, damaged and failed replicas.
//! - `past_owners` records the earlier owners of eventual shards, for as long as quorums must overlap with them.
//! - `refusal` and `replicas` have what these modules share, and `invariants` checks each proposed map.

mod commands;
pub(crate) mod eventual;
mod health;
mod invariants;
mod keyspaces;
mod moves;
mod past_owners;
mod recovery;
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
pub use keyspaces::limits::sizes_interval_ns;
pub use refusal::Refusal;

use crate::share::{FairQueue, Tenant};
use commands::requests::{Decision, Queued};
use health::{Health, Reports};
use keyspaces::limits::Sizes;
use keyspaces::pacing::Pacing;
use ringkv_wire::access::TokenHash;
use ringkv_wire::ids::{NodeId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Ticket};
use ringkv_wire::msg::meta::StoreReport;
use ringkv_wire::msg::recovery::Description;
use ringkv_wire::ring::topology::ClusterMap;
use splits::Splits;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tickets::Tickets;

/// The limit on queued requests, which the tenants share. Further requests are dropped; their senders retry.
const REQUESTS_MAX: usize = 1024;
/// The epochs that are skipped after a rollback. Further stores may have slightly newer maps of the undone history.
const EPOCH_GAP: u64 = 1_000;
/// Minimum time between two polls or epochs, ns. Changes within this time share an epoch.
const EPOCH_INTERVAL_MIN_NS: u64 = 20_000_000;
/// The time that each copy of one shard's map entry adds to the interval, ns. Every node needs a copy of every
/// map, and this keeps that traffic near 100 MB/s.
const EPOCH_INTERVAL_PER_ENTRY_NS: u64 = 700;
/// The time that each store adds to the interval between two checks, ns.
const CHECK_INTERVAL_PER_STORE_NS: u64 = 50_000;
/// The time that each shard adds to the interval between two passes, ns.
const PASS_INTERVAL_PER_SHARD_NS: u64 = 30_000;
/// The interval between two passes without news, ns. They find what follows from slowly changing sizes.
const IDLE_PASS_INTERVAL_NS: u64 = 30_000_000_000;
/// The longest time by which further commands delay a pass that may plan, ns.
const PLAN_DELAY_MAX_NS: u64 = 2_000_000_000;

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
    /// The stores to which the caller sends [`MetaMessage::Describe`](ringkv_wire::msg::meta::MetaMessage::Describe).
    pub describe: BTreeMap<StoreId, Ticket>,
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
    /// Earliest time of the next poll, boot ns.
    next_poll_ns: u64,
    /// Earliest time of the next check or pass without a command, boot ns.
    next_check_ns: u64,
    /// Time of the next pass without news, boot ns.
    idle_pass_ns: u64,
    /// Earliest time of the next batch of commands, boot ns.
    next_batch_ns: u64,
    /// The same for a batch that has only joins.
    next_join_ns: u64,
    /// Earliest time of the next answer to a query, boot ns.
    next_query_ns: u64,
    passes: u64,
    /// The health at the last pass.
    health: Health,
    may_have_undelivered: bool,
    /// Whether the last pass had commands, and therefore did not plan.
    is_plan_deferred: bool,
    reports: Reports,
    keyspace_sizes: Sizes,
    pacing: Pacing,
    /// Whether the planner has found nothing to do for `map` and `health`. Planning is too slow to repeat in each pass.
    is_balanced: bool,
    /// Whether splits are in progress. Further automatic ones then come before moves, which they could make needless.
    is_splitting: bool,
    /// The shards for whose new replicas the last plan found no disk space.
    unplaced: Vec<ShardId>,
    queue: FairQueue<Queued>,
    decisions: Vec<Decision>,
    tickets: Tickets,
    /// The latest refusals. A delayed copy of a refused request must not be applied once the cause has gone.
    refused: VecDeque<(u64, Refusal)>,
}

impl Controller {
    /// Starts a term. `map` must reflect every entry in the leader's log.
    pub fn new(map: Arc<ClusterMap>, term: u64, now: Now) -> Controller {
        Controller {
            reports: Reports::new(&map, now),
            keyspace_sizes: Sizes::default(),
            pacing: Pacing::default(),
            // The last leader may have split only a part of a pool.
            is_splitting: map.pools.iter().any(|pool| splits::is_uneven(&map, pool)),
            map,
            proposing: false,
            next_poll_ns: 0,
            next_check_ns: 0,
            idle_pass_ns: 0,
            next_batch_ns: 0,
            next_join_ns: 0,
            next_query_ns: 0,
            passes: 0,
            health: Health::default(),
            may_have_undelivered: false,
            is_plan_deferred: false,
            is_balanced: false,
            unplaced: Vec::new(),
            queue: FairQueue::default(),
            decisions: Vec::new(),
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

    /// Records the [`StoreReport::settled`] of `store`, which another store has passed on.
    pub fn on_settled(&mut self, store: StoreId, settled: Vec<(ShardId, u64)>) {
        self.reports.record_settled(&self.map, store, settled);
    }

    /// Records a store's answer to [`Output::describe`]. An answer to another leader is ignored.
    pub fn on_description(&mut self, from: StoreId, description: Description) {
        if self.tickets.is_of_this_term(description.ticket) && self.map.address(from).is_some() {
            self.reports.descriptions.insert(from, description);
        }
    }

    /// Queues a request that the store `from` has forwarded. A repeated request gets one reply.
    ///
    /// `token` is that of the client. `None` means that the sender has all rights.
    pub fn on_request(&mut self, from: StoreId, request: AdminRequest, token: Option<TokenHash>) {
        let is_queued = self.queue.iter_mut().any(|queued| (queued.from, &queued.request) == (from, &request));
        let is_decided = self.decisions.iter().any(|decision| (decision.from, decision.id) == (from, request.id));
        let listed = |hash| self.map.security.as_ref()?.token(&hash).map(Tenant::of_token);
        let tenant = token.map_or(Tenant::CLUSTER, |hash| listed(hash).unwrap_or(Tenant::UNKNOWN));
        if !is_queued && !is_decided && self.queue.costs().admits_command(tenant, REQUESTS_MAX) {
            self.queue.push(tenant, 1, Queued { from, request, token, tenant, arrived_ns: u64::MAX });
        }
    }

    /// Reports that the proposed map is committed.
    pub fn on_committed(&mut self, now: Now, map: Arc<ClusterMap>) {
        self.reports.follow(&map, now);
        self.keyspace_sizes.follow(&map);
        self.map = map;
        self.proposing = false;
        self.is_balanced = false;
    }

    /// Reports that the proposed map was not appended to the log. The senders of its requests retry.
    pub fn on_rejected(&mut self) {
        self.proposing = false;
        self.reports.has_news = true;
        self.decisions.retain(|decision| decision.epoch <= self.map.epoch);
    }

    /// Returns the time before which the caller should not call [`Controller::poll`], boot ns.
    pub fn next_poll_ns(&self) -> u64 {
        self.next_poll_ns
    }

    /// Returns the shards that need a new replica for which no node has disk space.
    pub fn shards_without_space(&self) -> &[ShardId] {
        &self.unplaced
    }

    /// Returns the time of the next poll if no input arrives, boot ns, or `u64::MAX` if the periodic polls suffice.
    pub fn deadline_ns(&self) -> u64 {
        match () {
            () if self.proposing => u64::MAX,
            () if !self.queue.is_empty() => self.next_poll_ns,
            () if self.reports.has_news => self.next_poll_ns.max(self.next_check_ns),
            () => u64::MAX,
        }
    }

    /// Returns the number of passes over all shards in this term, including those for requested plans.
    pub fn passes(&self) -> u64 {
        self.passes
    }

    /// Answers requests and proposes the next map. `is_down` tells whether gossip has declared a node down.
    ///
    /// Call this after each input, but not before [`Controller::next_poll_ns`], and at least twice per second. The
    /// caller sends the replies only once it knows that it still led at `now`, because a refusal is based on the map.
    pub fn poll(&mut self, now: Now, is_down: &dyn Fn(NodeId) -> bool) -> Output {
        let mut out = Output::default();
        self.next_poll_ns = now.boot_ns + EPOCH_INTERVAL_MIN_NS;
        self.reports.roll_call.tick(&self.map, now.boot_ns);
        self.tickets.release_overdue(now.boot_ns);
        self.reports.drop_old_descriptions(now);
        let mut commands = self.answer_requests(now, is_down, &mut out);
        if !self.proposing {
            out.propose = self.advance(now, is_down, &mut commands, &mut out);
            self.proposing = out.propose.is_some();
        }
        self.requeue(commands);
        self.send_decisions(now, &mut out);
        out
    }

    /// Runs the batch, the check and the pass that are due, and returns the next map if there is one.
    fn advance(
        &mut self,
        now: Now,
        is_down: &dyn Fn(NodeId) -> bool,
        commands: &mut Vec<Queued>,
        out: &mut Output,
    ) -> Option<ClusterMap> {
        // A plan waits for the end of a burst of commands, but a steady stream of them must not prevent repairs.
        let is_plan_overdue = self.is_plan_deferred && now.boot_ns >= self.next_check_ns + PLAN_DELAY_MAX_NS;
        let is_in_burst = self.is_plan_deferred && !commands.is_empty() && !is_plan_overdue;
        let is_check_due = now.boot_ns >= self.next_check_ns && !is_in_burst;
        let batch = if is_plan_overdue { Vec::new() } else { self.select_batch(now, commands) };
        if batch.is_empty() && !is_check_due {
            return None;
        }
        let mut next = ClusterMap { epoch: self.map.epoch + 1, ..ClusterMap::clone(&self.map) };
        let doubted = self.reports.doubted_epoch();
        if (self.map.epoch..self.map.epoch.saturating_add(u32::MAX.into())).contains(&doubted) {
            commands.extend(batch);
            out.events.push("the map replaces those that a rollback has undone".to_owned());
            return Some(ClusterMap { epoch: doubted + EPOCH_GAP, ..next });
        }
        let health = self.assess(now, is_down);
        let has_command = !batch.is_empty() && self.apply_batch(now, &health, batch, &mut next, &mut out.events);
        if !has_command && !is_check_due {
            return None;
        }
        self.keyspace_sizes.decide(&mut next, now, has_command, &mut out.events);
        let mut pause_ns = self.reports.stores.len() as u64 * CHECK_INTERVAL_PER_STORE_NS;
        if self.differs(&next) || self.needs_pass(now, &health) {
            self.run_pass(now, health, has_command, &mut next, out);
            pause_ns = pause_ns.max(self.map.shards.len() as u64 * PASS_INTERVAL_PER_SHARD_NS);
        }
        let is_changed = self.differs(&next);
        if is_changed {
            invariants::check_next_map(&self.map, &next, &self.reports);
            self.is_balanced = false;
            pause_ns = pause_ns.max(self.epoch_interval_ns());
        }
        // Only the first batch of a burst postpones the plan.
        if !has_command || !self.is_plan_deferred {
            self.next_check_ns = now.boot_ns + pause_ns;
        }
        self.is_plan_deferred = has_command;
        is_changed.then_some(next)
    }

    /// Returns the least time between two epochs that start moves or splits, ns.
    fn epoch_interval_ns(&self) -> u64 {
        EPOCH_INTERVAL_MIN_NS + (self.map.nodes.len() * self.map.shards.len()) as u64 * EPOCH_INTERVAL_PER_ENTRY_NS
    }

    fn assess(&mut self, now: Now, is_down: &dyn Fn(NodeId) -> bool) -> Health {
        let mut health = self.reports.health(&self.map, now, is_down);
        self.may_have_undelivered =
            self.map.has_eventual_pool() && self.reports.may_have_undelivered(&self.map, &health);
        self.reports.judge_space(&self.map, now, &mut health);
        health
    }

    /// Returns whether `next` has a change. Clones share their shards, so unchanged ones cost nothing.
    fn differs(&self, next: &ClusterMap) -> bool {
        *next != ClusterMap { epoch: next.epoch, ..ClusterMap::clone(&self.map) }
    }

    /// Returns whether some store may hold hints or unlisted eventual replicas, as of the last poll.
    pub fn may_have_undelivered(&self) -> bool {
        self.may_have_undelivered
    }

    /// Returns a store of each node that reports, but to which the meta leader cannot connect.
    pub fn unreachable_stores(&self) -> impl Iterator<Item = StoreId> {
        self.health.unreachable.iter().map(|&node| StoreId { node, store: 0 })
    }

    /// Returns whether `store` reports a fault of its own. A bad link to the meta leader is none.
    pub fn is_faulty(&self, store: StoreId) -> bool {
        self.reports.stores.get(&store).is_some_and(|record| record.report.is_unfit && !record.report.is_unreachable)
    }

    fn needs_pass(&self, now: Now, health: &Health) -> bool {
        let has_changed = self.reports.has_news || *health != self.health;
        // A reset depends on the times of the other stores' reports, which are no news.
        has_changed || now.boot_ns >= self.idle_pass_ns || self.reports.awaits_reset(now)
    }

    /// Applies all rules that need no operator to `next`.
    fn run_pass(&mut self, now: Now, health: Health, has_command: bool, next: &mut ClusterMap, out: &mut Output) {
        self.passes += 1;
        self.idle_pass_ns = now.boot_ns + IDLE_PASS_INTERVAL_NS;
        self.is_balanced &= health == self.health;
        self.reports.begin_pass(&self.map);
        out.redundant = self.reports.confirm_redundancy(&self.map, &health);
        self.reports.settle(next);
        splits::finish(next, &mut out.moves);
        repair::raise_version(next, &self.reports, &health, &mut out.events);
        keyspaces::delete_unavailable_default_pool(next, &health, &mut out.events);
        repair::update_nodes(next, &self.reports, &health, &mut out.events);
        repair::reset_stores(next, &mut self.reports, &health, now, &mut out.events);
        repair::remove_diverged(next, &self.reports, &health, now, &mut out.moves);
        moves::reverse_failed(next, &health, &mut out.events);
        eventual::advance(next, &health, &self.reports, now, &mut out.moves);
        // The health of a node that has just joined, or of a store that was just reset, is not known yet.
        let has_reset = next.nodes.iter().flat_map(|node| &node.resets).any(|reset| reset.epoch == next.epoch);
        if health.is_complete && !has_command && !has_reset {
            self.start_moves_and_splits(&health, next, out);
        }
        past_owners::update(&self.map, next, &self.reports);
        self.health = health;
    }

    fn start_moves_and_splits(&mut self, health: &Health, next: &mut ClusterMap, out: &mut Output) {
        let mut splits = Splits::new(next, health, &self.reports);
        let splits_come_first = self.is_balanced || self.is_splitting;
        if splits_come_first {
            self.is_splitting = splits.start_due(next, &mut out.moves);
        }
        if self.is_balanced && !self.differs(next) {
            return;
        }
        let started = moves::start(next, health, &self.reports, &splits, &mut out.moves);
        self.is_balanced = !started.is_waiting && !self.differs(next);
        if self.is_balanced && !splits_come_first {
            self.is_splitting = splits.start_due(next, &mut out.moves);
        }
        self.unplaced = started.unplaced;
    }
}
