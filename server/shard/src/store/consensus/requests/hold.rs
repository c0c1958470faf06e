//! Holds: short pauses of a shard's log, during which a client cuts the other shards of a read snapshot.
//!
//! A hold only makes a snapshot likely to succeed. Its correctness rests on the check that the log has not grown.

use crate::host::ConnId;
use crate::store::consensus::replica::LeaderTimers;
use crate::store::consensus::requests::write::Passed;
use crate::store::env::Env;
use crate::store::handlers::WriteHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::commit_time::{CommitTime, Timeout};
use ringkv_core::share::Tenant;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::limits::FRAME_BYTES_MAX;
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::pin::{ALL_SHARDS, HOLD_MS, PinId, hold_ms};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::ops::Range;

/// The usual limit of a hold. Meanwhile the slowest shard must finish its transactions, and commit its cut.
const HOLD: Timeout = Timeout { min_ms: HOLD_MS, commits: 16 };
/// The limit up to which late clients lengthen a hold, ns.
const EXTENDED_NS_MAX: u64 = 4_000_000_000;
/// The time for which a late client lengthens the limit, ns.
const EXTENSION_NS: u64 = 60_000_000_000;
/// After a hold, a leader refuses the next for this multiple of its length. Short holds thus take 10% of the time.
const GAP_FACTOR: u64 = 9;
/// A tenant counts as waiting for this long after a request, ns. A client asks again within about 1 s.
const WAITING_NS: u64 = 2_000_000_000;
/// A tenant that has used its share gets holds only in a window at the start of each period of the wall clock, ms. All
/// shards are thus free together after the gap, and a tenant that only asks cannot block it for good.
const SHARE_WINDOW_MS: u64 = 2_000;
const SHARE_PERIOD_MS: u64 = SHARE_WINDOW_MS + (GAP_FACTOR + 1) * HOLD_MS + WAITING_NS / 1_000_000;

/// Returns the limit of a hold for a client that is not late. The client must reach all shards within it.
fn usual_limit_ns(env: &Env) -> u64 {
    Timeout { min_ms: hold_ms(env.map.shards.len()), ..HOLD }.ns(env.commit_time)
}

struct Hold {
    id: PinId,
    tenant: Tenant,
    conn: ConnId,
    /// Times in boot ns. The end is 0 once the client has asked for it.
    start_ns: u64,
    end_ns: u64,
    /// The part of the hold that only a late client explains, boot ns.
    extension_ns: Range<u64>,
    /// The requests that have passed all checks, in their order of arrival.
    writes: Vec<(ReplyTo, WriteRequest)>,
}

/// The tenant of a shard's last hold. Without a limit, it could take each next hold as soon as the gap ends.
#[derive(Default)]
pub(in crate::store::consensus) struct HoldShare {
    tenant: Tenant,
    /// The number of its holds in a row.
    holds: u64,
    /// The time until which another tenant counts as waiting, boot ns.
    awaited_until_ns: u64,
}

impl HoldShare {
    pub(super) fn on_request(&mut self, now: Now, tenant: Tenant) {
        if tenant != self.tenant {
            self.awaited_until_ns = now.boot_ns + WAITING_NS;
        }
    }

    fn on_hold(&mut self, tenant: Tenant) {
        if tenant != self.tenant {
            *self = HoldShare { tenant, ..HoldShare::default() };
        }
        self.holds += 1;
    }

    /// One hold does not use up a share. Two tenants that have each got some of the shards would wait for each other.
    fn is_used_up_by(&self, now: Now, tenant: Tenant) -> bool {
        tenant == self.tenant && self.holds > 1 && now.boot_ns < self.awaited_until_ns
    }
}

/// The holds of a store.
#[derive(Default)]
pub(crate) struct Holds {
    by_shard: BTreeMap<ShardId, Hold>,
    /// The size of all waiting writes.
    bytes: usize,
    /// The limit that the last late client would have needed, with a margin, ns.
    needed_ns: u64,
    /// The time until which `needed_ns` applies, boot ns.
    needed_until_ns: u64,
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
    pub(super) fn start(
        &mut self,
        now: Now,
        shard: ShardId,
        id: PinId,
        request: ReplyTo,
        env: &Env,
        timers: &LeaderTimers,
    ) {
        let may_extend = now.boot_ns >= timers.next_extension_ns;
        let limit_ns = if may_extend { self.limit_ns(now, env) } else { usual_limit_ns(env) };
        let end_ns = now.boot_ns + limit_ns;
        let extension_ns = now.boot_ns + usual_limit_ns(env)..end_ns;
        let hold = Hold {
            id,
            tenant: request.tenant,
            conn: request.conn,
            start_ns: request.received_ns,
            end_ns,
            extension_ns,
            writes: Vec::new(),
        };
        self.by_shard.insert(shard, hold);
    }

    /// Returns the time after which a new hold ends by itself.
    pub(in crate::store) fn limit_ns(&self, now: Now, env: &Env) -> u64 {
        let needed_ns = if now.boot_ns < self.needed_until_ns { self.needed_ns } else { 0 };
        needed_ns.min(EXTENDED_NS_MAX).max(usual_limit_ns(env))
    }

    /// Lengthens the next holds, because a client has come too late to resume the cut from `cut_ns`. The commit time
    /// omits the client's own delays, and the shards of distant stores. A client that has died lengthens nothing.
    pub(super) fn on_late_resume(&mut self, now: Now, cut_ns: u64) {
        self.needed_ns = 2 * now.boot_ns.saturating_sub(cut_ns);
        self.needed_until_ns = now.boot_ns + EXTENSION_NS;
    }

    /// Makes the hold `id` of `shard`, or of [`ALL_SHARDS`], due to end.
    pub(super) fn end(&mut self, shard: ShardId, id: PinId) {
        let last = if shard == ALL_SHARDS { ShardId(u32::MAX) } else { shard };
        self.by_shard.range_mut(shard..=last).filter(|(_, hold)| hold.id == id).for_each(|(_, hold)| hold.end_ns = 0);
    }

    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.by_shard.values().map(|hold| hold.end_ns).min().unwrap_or(u64::MAX)
    }
}

impl LeaderTimers {
    /// Returns whether the gap after the last hold has ended for `request`. Only a late client itself waits for the
    /// longer gap after an extended hold. The others get holds of the usual length meanwhile.
    pub(super) fn allows_hold(&self, now: Now, request: ReplyTo) -> bool {
        let awaits_extension = self.extended_for == Some(request.conn) && now.boot_ns < self.next_extension_ns;
        let is_in_window = now.wall_ms % SHARE_PERIOD_MS < SHARE_WINDOW_MS;
        let yields = self.hold_share.is_used_up_by(now, request.tenant) && !is_in_window;
        now.boot_ns >= self.next_hold_ns && !awaits_extension && !yields
    }

    /// Delays the next hold, after one of `tenant` that has paused writes or transactions since `start_ns`.
    ///
    /// Only the first 500 ms count with [`GAP_FACTOR`], or a slow cluster could take no second snapshot within a call's
    /// timeout. Writes still run for at least half of the time.
    pub(in crate::store::consensus) fn space_out_holds(
        &mut self,
        now: Now,
        tenant: Tenant,
        start_ns: u64,
        commit_time: CommitTime,
    ) {
        self.hold_share.on_hold(tenant);
        let length_ns = now.boot_ns.saturating_sub(start_ns).min(HOLD.ns(commit_time));
        let gap_ns = GAP_FACTOR * length_ns.min(HOLD_MS * 1_000_000);
        self.next_hold_ns = now.boot_ns + gap_ns.max(length_ns);
    }
}

fn memory_bytes(request: &WriteRequest) -> usize {
    size_of::<(ReplyTo, WriteRequest)>() + request.body.len()
}

impl WriteHandler<'_> {
    /// Keeps a request until the hold of its shard ends, or rejects it as busy.
    #[cold]
    pub(super) fn hold_write(&mut self, slot: Slot, reply_to: ReplyTo, mut request: WriteRequest) {
        let Holds { by_shard, bytes, .. } = &mut self.consensus.holds;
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

    /// Ends the holds that are due. Their writes pass all checks again.
    pub(crate) fn end_due_holds(&mut self, now: Now) {
        if self.consensus.holds.by_shard.is_empty() {
            return;
        }
        let due = self.consensus.holds.by_shard.extract_if(.., |_, hold| hold.end_ns <= now.boot_ns);
        for (shard, hold) in Vec::from_iter(due) {
            self.counters.holds_expired += u64::from(hold.end_ns > 0);
            if let Some(slot) = self.shards.slot(shard) {
                let timers = &mut self.shards[slot].replica.leader_timers;
                timers.space_out_holds(now, hold.tenant, hold.start_ns, self.env.commit_time);
                // A client must not get a larger share of the time by being late.
                let extended_ns = now.boot_ns.min(hold.extension_ns.end).saturating_sub(hold.extension_ns.start);
                if extended_ns > 0 {
                    timers.next_extension_ns = timers.next_hold_ns + GAP_FACTOR * extended_ns;
                    timers.extended_for = Some(hold.conn);
                }
            }
            for (reply_to, request) in hold.writes {
                self.consensus.holds.bytes -= memory_bytes(&request);
                self.handle_write(now, reply_to, request, Passed::Preflight);
            }
        }
        self.propose_open_entries(now);
    }
}
