//! The path of an admin request up to its batch, and its reply. Only a change of the map waits for an epoch.

use super::batch;
use crate::cluster::meta::health::Health;
use crate::cluster::meta::recovery::Loss;
use crate::cluster::meta::{Controller, Output, Refusal, keyspaces, moves, tokens};
use crate::share::Tenant;
use ringkv_wire::access::TokenHash;
use ringkv_wire::ids::{NodeId, Now, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::ring::topology::ClusterMap;

/// Number of refusals that the controller remembers.
const REFUSALS_KEPT: usize = 256;
/// Maximum number of commands that a plan assumes.
const ASSUMED_MAX: usize = 256;
/// Maximum time for which a reply waits until all live stores have the new map, ns.
const SPREAD_TIMEOUT_NS: u64 = 2_000_000_000;
/// The time that each shard adds to the interval between two queries, ns. A plan blocks the event loop.
const QUERY_INTERVAL_PER_SHARD_NS: u64 = 10_000;
/// Maximum number of equal queries that share one answer. Each gets a copy.
const EQUAL_QUERIES_MAX: usize = 16;

/// A request that waits in the queue.
#[derive(Debug)]
pub struct Queued {
    pub from: StoreId,
    pub request: AdminRequest,
    pub token: Option<TokenHash>,
    pub tenant: Tenant,
    /// The first poll after its arrival, boot ns. The wait for an epoch of a large map must not expire its ticket.
    pub arrived_ns: u64,
}

impl Queued {
    pub fn is_join(&self) -> bool {
        matches!(self.request.command, Command::Join(_))
    }

    /// Checks that `map` lets the sender send the command. Returns the name of its token, if it has one.
    pub fn check_sender(&self, map: &ClusterMap, now: Now) -> Result<Option<String>, Refusal> {
        self.token.map(|hash| tokens::check_sender(map, &hash, &self.request.command, now.wall_ms)).transpose()
    }

    pub fn decide(&self, now: Now, epoch: u64, refusal: Option<Refusal>) -> Decision {
        Decision { from: self.from, id: self.request.id, epoch, refusal, decided_ns: now.boot_ns }
    }
}

/// The outcome of a request. It holds only once the map of `epoch` is committed.
#[derive(Debug)]
pub struct Decision {
    pub from: StoreId,
    pub id: u64,
    pub epoch: u64,
    refusal: Option<Refusal>,
    decided_ns: u64,
}

impl Controller {
    /// Answers the queued requests that need no new map. Removes and returns the commands that may enter a batch.
    pub(in crate::cluster::meta) fn answer_requests(
        &mut self,
        now: Now,
        is_down: &dyn Fn(NodeId) -> bool,
        out: &mut Output,
    ) -> Vec<Queued> {
        let mut commands = Vec::new();
        let mut queries = Vec::new();
        let mut queue = std::mem::take(&mut self.queue);
        // The administrators come first, and the other tenants alternate.
        while let Some(mut queued) = queue.pop_among(Tenant::is_administrator).or_else(|| queue.pop()) {
            queued.arrived_ns = queued.arrived_ns.min(now.boot_ns);
            let id = queued.request.id;
            if self.map.is_expelled(queued.from.node) || self.repeat_decision(now, &queued) {
                continue;
            }
            if self.map.requests.contains(&id) {
                self.decisions.push(queued.decide(now, self.map.epoch, None));
            } else if let Some((_, refusal)) = self.refused.iter().find(|(refused, _)| *refused == id) {
                out.replies.push((queued.from, id, refusal.clone().into()));
            } else if let Err(refusal) = queued.check_sender(&self.map, now) {
                out.replies.push((queued.from, id, refusal.into()));
            } else if queued.request.command.is_query() {
                queries.push(queued);
            } else if self.needs_roll_call(&queued) {
                self.start_roll_call(now, is_down, out);
                self.requeue([queued]);
            } else if let Some(reply) = self.check_ticket(now, &queued) {
                out.replies.push((queued.from, id, reply));
            } else {
                if queued.arrived_ns == now.boot_ns {
                    self.ask_for_descriptions(now, is_down, &queued.request.command, out);
                }
                commands.push(queued);
            }
        }
        self.answer_first_query(now, is_down, &mut queries, out);
        self.requeue(queries);
        commands
    }

    pub(in crate::cluster::meta) fn requeue(&mut self, requests: impl IntoIterator<Item = Queued>) {
        requests.into_iter().for_each(|queued| self.queue.push(queued.tenant, 1, queued));
    }

    /// Gives `queued` the outcome of another attempt whose reply is not sent yet. Returns whether there is one.
    pub(super) fn repeat_decision(&mut self, now: Now, queued: &Queued) -> bool {
        let Some(first) = self.decisions.iter().find(|it| it.id == queued.request.id) else { return false };
        let repeated = queued.decide(now, first.epoch, first.refusal.clone());
        self.decisions.push(repeated);
        true
    }

    /// Replies to the requests whose maps are committed. A success also waits until the stores have that map.
    pub(in crate::cluster::meta) fn send_decisions(&mut self, now: Now, out: &mut Output) {
        let committed = self.map.epoch;
        if self.decisions.iter().all(|it| it.epoch > committed) {
            return;
        }
        let spread = self.reports.lowest_live_epoch(now);
        let is_due = |it: &mut Decision| {
            let has_spread = it.epoch <= spread || now.boot_ns >= it.decided_ns + SPREAD_TIMEOUT_NS;
            it.epoch <= committed && (has_spread || it.refusal.is_some())
        };
        for Decision { from, id, epoch, refusal, .. } in self.decisions.extract_if(.., is_due) {
            self.refused.extend(refusal.clone().filter(Refusal::is_final).map(|refusal| (id, refusal)));
            out.replies.push((from, id, refusal.map_or(AdminReply::Done { epoch }, AdminReply::from)));
        }
        self.refused.drain(..self.refused.len().saturating_sub(REFUSALS_KEPT));
    }

    /// Returns the reply to a command that lacks a current ticket.
    fn check_ticket(&mut self, now: Now, queued: &Queued) -> Option<AdminReply> {
        let AdminRequest { id, command, ticket } = &queued.request;
        if !command.needs_ticket() || ticket.is_some_and(|it| self.tickets.is_current(it, queued.arrived_ns)) {
            self.tickets.release(*id);
            return None;
        }
        if let Err(refusal) = self.pacing.admit(&self.map, now, queued.token, (command, false)) {
            return Some(refusal.into());
        }
        let new = self.tickets.issue(now.boot_ns);
        if ticket.is_some() {
            self.tickets.hold(*id, queued.tenant, new);
        }
        Some(AdminReply::Renew(new))
    }

    /// Returns whether `queued` must wait for a roll call. A ticket of this term shows that it has had one.
    fn needs_roll_call(&self, queued: &Queued) -> bool {
        keyspaces::needs_shards(&self.map, &queued.request.command)
            && !queued.request.ticket.is_some_and(|ticket| self.tickets.is_of_this_term(ticket))
            && !self.reports.roll_call.has_completed(queued.arrived_ns)
    }

    fn start_roll_call(&mut self, now: Now, is_down: &dyn Fn(NodeId) -> bool, out: &mut Output) {
        if self.reports.roll_call.is_running() {
            return;
        }
        let health = self.reports.health(&self.map, now, is_down);
        out.roll_call = self.reports.roll_call.start(&self.map, &health, now.boot_ns);
    }

    /// Asks the stores that a recovery needs, if `command` is about one. Their answers serve the command's retry.
    fn ask_for_descriptions(
        &mut self,
        now: Now,
        is_down: &dyn Fn(NodeId) -> bool,
        command: &Command,
        out: &mut Output,
    ) {
        let (Command::PlanRecovery { lost } | Command::Recover { lost, .. }) = command else { return };
        let health = self.reports.health(&self.map, now, is_down);
        let stores = Loss { nodes: lost, health: &health, reports: &self.reports }.stores_to_ask(&self.map);
        let ticket = self.tickets.issue(now.boot_ns);
        out.describe.extend(stores.into_iter().map(|store| (store, ticket)));
    }

    /// Answers and removes the first of `queries`, and those that equal it.
    fn answer_first_query(
        &mut self,
        now: Now,
        is_down: &dyn Fn(NodeId) -> bool,
        queries: &mut Vec<Queued>,
        out: &mut Output,
    ) {
        let may_answer = !self.proposing && now.boot_ns >= self.next_query_ns;
        let Some(command) = queries.first().filter(|_| may_answer).map(|it| it.request.command.clone()) else { return };
        self.next_query_ns = now.boot_ns + self.map.shards.len() as u64 * QUERY_INTERVAL_PER_SHARD_NS;
        self.ask_for_descriptions(now, is_down, &command, out);
        let reply = match &command {
            Command::Plan(assumed) => {
                let health = self.assess(now, is_down);
                self.passes += 1;
                self.reports.measure_room(&self.map);
                self.plan(now, &health, assumed)
            }
            Command::PlanRecovery { lost } => {
                let health = self.assess(now, is_down);
                let mut next = ClusterMap { epoch: self.map.epoch + 1, ..ClusterMap::clone(&self.map) };
                let loss = Loss { nodes: lost, health: &health, reports: &self.reports };
                loss.recover(&mut next, (queries[0].token, now.wall_ms)).map_or_else(Into::into, AdminReply::Recovery)
            }
            _ => tokens::list(&self.map),
        };
        let equal = queries.extract_if(.., |it| it.request.command == command).take(EQUAL_QUERIES_MAX);
        out.replies.extend(equal.map(|it| (it.from, it.request.id, reply.clone())));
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
            Command::Recover { .. } => true,
            _ => false,
        };
        if assumed.len() > ASSUMED_MAX || assumed.iter().any(is_costly) {
            return AdminReply::Refused(format!(
                "a plan can assume at most {ASSUMED_MAX} commands, no new shards, and no node with more than 8 times \
                 the weight or the stores of the largest member"
            ));
        }
        let work: usize = assumed.iter().map(|command| batch::work(command, &self.map, &self.map)).sum();
        if work > batch::WORK_MAX {
            let most = batch::WORK_MAX / self.map.shards.len();
            return AdminReply::Refused(format!(
                "a plan can assume at most {most} splits or evictions in this cluster"
            ));
        }
        // A plan needs only the right to monitor, so its refusals must reveal nothing about the tokens.
        let mut map = ClusterMap { security: None, ..ClusterMap::clone(&self.map) };
        let apply = |command| super::apply(&mut map, (command, None), health, &self.reports, now.wall_ms).map(drop);
        match assumed.iter().try_for_each(apply) {
            Ok(()) => AdminReply::Plan(moves::report(&mut map, health, &self.reports)),
            Err(refusal) => refusal.into(),
        }
    }
}
