//! Applies the waiting commands in one epoch, in the order of their tickets.
//!
//! Each command sees the changes of those before it. Its refusal may thus depend on a map that never commits, so the
//! refusal waits for that commit, as a success does.

use super::map_size::MapSize;
use super::requests::Queued;
use crate::cluster::meta::health::Health;
use crate::cluster::meta::{Controller, Refusal, keyspaces};
use crate::share::Tenant;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ClusterMap;

/// Number of request IDs that the map remembers.
const REQUESTS_KEPT: usize = 2048;
/// The time by which each applied command delays the next batch, ns. The map thus remembers an ID for at least 16 s,
/// which is longer than an admin client retries by default.
const INTERVAL_PER_COMMAND_NS: u64 = 8_000_000;
/// The longest time by which the size of the map delays the next batch, ns.
const INTERVAL_MAX_NS: u64 = 1_000_000_000;
/// The time after a join in which further joins start no batch, ns. Nodes that start together then join together.
const JOIN_INTERVAL_NS: u64 = 1_000_000_000;
/// Maximum number of commands in a batch.
const COMMANDS_MAX: usize = 128;
/// The same for the senders that are not administrators, so that those always find room.
const TENANT_COMMANDS_MAX: usize = 112;
/// A batch ends once its commands have examined this many shards, because it blocks the event loop.
pub(super) const WORK_MAX: usize = 1 << 19;

/// The state of the batch that is being applied.
struct Batch<'a> {
    next: &'a mut ClusterMap,
    health: &'a Health,
    size: MapSize,
    /// The number of shards that the commands have examined.
    work: usize,
}

impl Controller {
    /// Removes and returns those of `commands` that form a batch now.
    pub(in crate::cluster::meta) fn select_batch(&self, now: Now, commands: &mut Vec<Queued>) -> Vec<Queued> {
        let may_start = |queued: &Queued| !queued.is_join() || now.boot_ns >= self.next_join_ns;
        if now.boot_ns < self.next_batch_ns || !commands.iter().any(may_start) {
            return Vec::new();
        }
        let issued_ns = |queued: &Queued| queued.request.ticket.map_or(0, |ticket| ticket.issued_ns);
        commands.sort_by_key(issued_ns);
        let held_for_administrator_ns = self.tickets.first_held_ns(Tenant::is_administrator);
        let held_ns = self.tickets.first_held_ns(|_| true);
        let mut of_tenants = 0;
        let may_enter = |queued: &mut Queued| {
            if queued.tenant.is_administrator() {
                return issued_ns(queued) <= held_for_administrator_ns;
            }
            of_tenants += 1;
            issued_ns(queued) <= held_ns && of_tenants <= TENANT_COMMANDS_MAX
        };
        commands.extract_if(.., may_enter).take(COMMANDS_MAX).collect()
    }

    /// Applies `commands` to `next`, and returns whether one has succeeded. Those that must wait return to the queue.
    pub(in crate::cluster::meta) fn apply_batch(
        &mut self,
        now: Now,
        health: &Health,
        commands: Vec<Queued>,
        next: &mut ClusterMap,
        events: &mut Vec<String>,
    ) -> bool {
        let size = MapSize::of(next);
        let mut batch = Batch { next, health, size, work: 0 };
        let mut applied = 0;
        for queued in commands {
            if self.repeat_decision(now, &queued) {
                continue;
            }
            let may_run = batch.work < WORK_MAX && !batch.next.is_expelled(queued.from.node);
            if !may_run || !self.redeem_ticket(&queued) {
                self.requeue([queued]);
                continue;
            }
            let result = self.apply_command(now, &queued, &mut batch);
            if result.is_ok() && queued.is_join() {
                self.next_join_ns = now.boot_ns + JOIN_INTERVAL_NS;
            }
            applied += u64::from(result.is_ok());
            let epoch = if applied > 0 { batch.next.epoch } else { self.map.epoch };
            let refusal = result.map(|event| events.push(event)).err();
            self.decisions.push(queued.decide(now, epoch, refusal));
        }
        if applied > 0 {
            let interval_ns = self.epoch_interval_ns().min(INTERVAL_MAX_NS);
            self.next_batch_ns = now.boot_ns + interval_ns.max(applied * INTERVAL_PER_COMMAND_NS);
        } else {
            // Refusals make no epoch, but must leave time for the store's other work too.
            self.next_batch_ns = now.boot_ns + INTERVAL_MAX_NS * batch.work.min(WORK_MAX) as u64 / WORK_MAX as u64;
        }
        applied > 0
    }

    fn redeem_ticket(&mut self, Queued { request, arrived_ns, .. }: &Queued) -> bool {
        !request.command.needs_ticket() || request.ticket.is_some_and(|it| self.tickets.redeem(it, *arrived_ns))
    }

    /// Applies one command, and describes the change. A refusal leaves the map of `batch` unchanged.
    fn apply_command(&mut self, now: Now, queued: &Queued, batch: &mut Batch<'_>) -> Result<String, Refusal> {
        let command = &queued.request.command;
        let sender = queued.check_sender(batch.next, now)?;
        self.pacing.admit(batch.next, now, queued.token, (command, true))?;
        let mut changed = ClusterMap::clone(batch.next);
        let result = super::apply(&mut changed, (command, queued.token), batch.health, &self.reports, now.wall_ms);
        batch.work += work(command, batch.next, &changed);
        let event = result?;
        let has_new_pool = changed.pools.len() > batch.next.pools.len();
        if has_new_pool && self.map.pool(changed.last_pool).is_some() {
            // The reports on the old pool's shards would count for the new ones.
            return Err(Refusal::NotYet("the pool with the next free ID is still being deleted; retry".into()));
        }
        let size = MapSize::of(&changed);
        size.check_growth(batch.size, command)?;
        changed.requests.push(queued.request.id);
        changed.requests.drain(..changed.requests.len().saturating_sub(REQUESTS_KEPT));
        batch.size = size;
        *batch.next = changed;
        Ok(event + &sender.map(|name| format!(" (by token {name})")).unwrap_or_default())
    }
}

/// Estimates the number of shards that `command` has examined to turn `old` into `new`.
pub(super) fn work(command: &Command, old: &ClusterMap, new: &ClusterMap) -> usize {
    let added = new.shards.len().saturating_sub(old.shards.len());
    match command {
        // This ends the batch, because only a map without keyspaces may replace shards.
        Command::RaiseVersions { .. } if old.shards != new.shards => WORK_MAX,
        // The stores' descriptions say nothing about the changes of a later command.
        Command::Recover { .. } => WORK_MAX,
        Command::Split(_) | Command::Evict { .. } => old.shards.len(),
        _ if old.pools.len() != new.pools.len() => old.shards.len() / 2 + 16 * added,
        _ if keyspaces::needs_shards(old, command) => old.shards.len() / 8,
        _ => 0,
    }
}
