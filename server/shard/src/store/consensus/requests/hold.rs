//! Holds: short pauses of a shard's log, during which a client cuts the other shards of a read snapshot.
//!
//! A hold only makes a snapshot likely to succeed. Its correctness rests on the check that the log has not grown.
//! It is a short lease that its client renews, so a slow cluster gets a long hold, and a dead client a short one.
//! A token bucket for each tenant limits the share of the time for which holds pause a shard.

use crate::host::ConnId;
use crate::store::consensus::requests::write::Passed;
use crate::store::env::Env;
use crate::store::handlers::WriteHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::commit_time::Timeout;
use ringkv_core::share::Tenant;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::limits::FRAME_BYTES_MAX;
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::pin::{ALL_SHARDS, HOLD_SHARE_DIVISOR, PinId, fan_out_ms, hold_ms};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

/// The credit of a tenant that has had no hold lately, beside one lease. Within it, the slowest shard must finish its
/// transactions, and commit its cut.
const CREDIT_MAX: Timeout = Timeout { min_ms: 3_000, commits: 16 };
/// The credit that a hold needs to start, beside the time to reach all shards.
const CREDIT_MIN: Timeout = Timeout { min_ms: 250, commits: 8 };

fn lease_ns(env: &Env) -> u64 {
    hold_ms(env.map.shards.len()) * 1_000_000
}

/// Returns the longest time for which one hold can pause a shard of this store, ns.
pub(super) fn credit_ns_max(env: &Env) -> u64 {
    CREDIT_MAX.ns(env.commit_time) + lease_ns(env)
}

/// Returns the time in which 1 ns of credit is regained, ns. A hold needs more credit on a slow cluster, so the refill
/// grows with the credit, up to half of the time.
fn refill_period(env: &Env) -> u64 {
    let full_refill_ns = HOLD_SHARE_DIVISOR * CREDIT_MAX.min_ms * 1_000_000;
    (full_refill_ns / CREDIT_MAX.ns(env.commit_time)).max(2)
}

struct Hold {
    id: PinId,
    tenant: Tenant,
    conn: ConnId,
    /// Times in boot ns. The end is 0 once the client has asked for it.
    start_ns: u64,
    end_ns: u64,
    /// The credit that the tenant had used before this hold.
    used_ns: u64,
    /// The requests that have passed all checks, in their order of arrival.
    writes: Vec<(ReplyTo, WriteRequest)>,
}

impl Hold {
    /// Restarts the lease, as far as the credit reaches.
    fn renew(&mut self, now: Now, env: &Env) {
        let credit_ns = credit_ns_max(env).saturating_sub(self.used_ns);
        self.end_ns = (now.boot_ns + lease_ns(env)).min(self.start_ns + credit_ns);
    }
}

/// The time for which the tenants have lately paused one shard.
#[derive(Default)]
pub(in crate::store::consensus) struct HoldBudget {
    used_ns: BTreeMap<Tenant, u64>,
    refilled_ns: u64,
}

impl HoldBudget {
    /// Returns the credit that `tenant` has used and not yet regained.
    pub(super) fn used_ns(&mut self, now: Now, tenant: Tenant, env: &Env) -> u64 {
        let elapsed_ns = now.boot_ns.saturating_sub(std::mem::replace(&mut self.refilled_ns, now.boot_ns));
        // The tenants share the refill, so more tokens do not pause the writes for longer.
        let refill_ns = elapsed_ns / refill_period(env) / self.used_ns.len().max(1) as u64;
        self.used_ns.retain(|_, used_ns| {
            // A stall that has passed must not delay the next snapshot for long.
            *used_ns = credit_ns_max(env).min(*used_ns).saturating_sub(refill_ns);
            *used_ns > 0
        });
        self.used_ns.get(&tenant).copied().unwrap_or(0)
    }

    /// Charges `tenant` for a pause of the writes or the transactions since `start_ns`.
    pub(in crate::store::consensus) fn charge(&mut self, now: Now, tenant: Tenant, start_ns: u64, env: &Env) {
        let used_ns = self.used_ns(now, tenant, env) + now.boot_ns.saturating_sub(start_ns);
        self.used_ns.insert(tenant, used_ns);
    }

    /// Returns whether `tenant` has enough credit for another hold.
    pub(super) fn allows(&mut self, now: Now, tenant: Tenant, env: &Env) -> bool {
        let needed_ns = CREDIT_MIN.ns(env.commit_time) + fan_out_ms(env.map.shards.len()) * 1_000_000;
        self.used_ns(now, tenant, env) + needed_ns <= credit_ns_max(env)
    }
}

/// The holds of a store.
#[derive(Default)]
pub(crate) struct Holds {
    by_shard: BTreeMap<ShardId, Hold>,
    /// The size of all waiting writes.
    bytes: usize,
}

impl Holds {
    pub(crate) fn len(&self) -> usize {
        self.by_shard.len()
    }

    /// Returns the snapshot for which `shard` is paused.
    #[inline]
    pub(crate) fn id_of(&self, shard: ShardId) -> Option<PinId> {
        self.by_shard.get(&shard).map(|hold| hold.id)
    }

    /// Returns the tenant of the snapshot `id`. Only the leader that holds `shard` for it knows that.
    pub(crate) fn tenant_of(&self, shard: ShardId, id: PinId) -> Tenant {
        self.by_shard.get(&shard).filter(|hold| hold.id == id).map_or(Tenant::CLUSTER, |hold| hold.tenant)
    }

    /// Pauses a shard that has no hold, and has refused transactions since the arrival of `request`.
    pub(super) fn start(&mut self, now: Now, shard: ShardId, id: PinId, request: ReplyTo, used_ns: u64, env: &Env) {
        let mut hold = Hold {
            id,
            tenant: request.tenant,
            conn: request.conn,
            start_ns: request.received_ns,
            end_ns: 0,
            used_ns,
            writes: Vec::new(),
        };
        hold.renew(now, env);
        self.by_shard.insert(shard, hold);
    }

    /// Iterates over the holds `id` of `shard`, or of [`ALL_SHARDS`], whose end the client has not asked for.
    fn named(&mut self, shard: ShardId, id: PinId) -> impl Iterator<Item = &mut Hold> {
        let last = if shard == ALL_SHARDS { ShardId(u32::MAX) } else { shard };
        let holds = self.by_shard.range_mut(shard..=last).map(|(_, hold)| hold);
        holds.filter(move |hold| hold.id == id && hold.end_ns > 0)
    }

    /// Restarts the lease of the hold `id` of `shard`, or of [`ALL_SHARDS`].
    pub(super) fn renew(&mut self, now: Now, shard: ShardId, id: PinId, env: &Env) {
        self.named(shard, id).for_each(|hold| hold.renew(now, env));
    }

    /// Makes the hold `id` of `shard`, or of [`ALL_SHARDS`], due to end.
    pub(super) fn end(&mut self, shard: ShardId, id: PinId) {
        self.named(shard, id).for_each(|hold| hold.end_ns = 0);
    }

    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.by_shard.values().map(|hold| hold.end_ns).min().unwrap_or(u64::MAX)
    }
}

fn memory_bytes(request: &WriteRequest) -> usize {
    size_of::<(ReplyTo, WriteRequest)>() + request.body.len()
}

impl WriteHandler<'_> {
    /// Keeps a request until the hold of its shard ends, or rejects it as busy.
    #[cold]
    pub(super) fn hold_write(&mut self, slot: Slot, reply_to: ReplyTo, mut request: WriteRequest) {
        let Holds { by_shard, bytes } = &mut self.consensus.holds;
        let Some(hold) = by_shard.get_mut(&request.header.shard).filter(|_| *bytes < self.env.buffer_bytes() / 2)
        else {
            return self.replies().reject_for(Some(slot), reply_to, Status::Busy);
        };
        // A small request would keep its whole receive buffer alive.
        if request.body.len() <= FRAME_BYTES_MAX {
            request.body = Bytes::copy_from_slice(&request.body);
        }
        *bytes += memory_bytes(&request);
        hold.writes.push((reply_to, request));
        self.counters.writes_held += 1;
    }

    /// Ends the holds that are due, or whose connection has closed. Their writes pass all checks again.
    pub(crate) fn end_due_holds(&mut self, now: Now) {
        if self.consensus.holds.by_shard.is_empty() {
            return;
        }
        let is_due = |hold: &Hold| hold.end_ns <= now.boot_ns || !self.net.conns.is_open(hold.conn);
        let due = self.consensus.holds.by_shard.extract_if(.., |_, hold| is_due(hold));
        for (shard, hold) in Vec::from_iter(due) {
            self.counters.holds_expired += u64::from(hold.end_ns > 0);
            if let Some(slot) = self.shards.slot(shard) {
                self.shards[slot].replica.leader_timers.hold_budget.charge(now, hold.tenant, hold.start_ns, self.env);
            }
            for (reply_to, request) in hold.writes {
                self.consensus.holds.bytes -= memory_bytes(&request);
                self.handle_write(now, reply_to, request, Passed::Preflight);
            }
        }
        self.propose_open_entries(now);
    }
}
