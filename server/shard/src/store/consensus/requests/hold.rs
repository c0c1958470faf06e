//! Holds: short pauses of a shard's log, during which a client cuts the other shards of a read snapshot.
//!
//! A hold only makes a snapshot likely to succeed. Its correctness rests on the check that the log has not grown.
//! It is a short lease that its client renews, so a slow cluster gets a long hold, and a dead client a short one.

use crate::host::ConnId;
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

/// The time for which a client may renew a hold. Meanwhile the slowest shard must finish its transactions, and commit
/// its cut.
const RENEWABLE: Timeout = Timeout { min_ms: 3_000, commits: 16 };
/// After a hold, a leader refuses the next for this multiple of its length. Short holds thus take 10% of the time.
const GAP_FACTOR: u64 = 9;
/// The limit on that gap on a fast cluster, ms. A client must get the next snapshot well within its timeout.
const GAP_MS_MAX: u64 = 4_500;
/// A tenant counts as waiting for this long after a request, ns. A client asks again within about 1 s.
const WAITING_NS: u64 = 2_000_000_000;
/// A tenant that has used its share gets holds only in a window at the start of each period of the wall clock, ms. All
/// shards are thus free together after the gap, and a tenant that only asks cannot block it for good.
const SHARE_WINDOW_MS: u64 = 2_000;
const SHARE_PERIOD_MS: u64 = SHARE_WINDOW_MS + RENEWABLE.min_ms + HOLD_MS + GAP_MS_MAX + WAITING_NS / 1_000_000;

/// Returns the end of a lease that starts `now`, boot ns.
fn lease_end_ns(now: Now, env: &Env) -> u64 {
    now.boot_ns + hold_ms(env.map.shards.len()) * 1_000_000
}

struct Hold {
    id: PinId,
    tenant: Tenant,
    conn: ConnId,
    /// Times in boot ns. The end is 0 once the client has asked for it.
    start_ns: u64,
    end_ns: u64,
    /// The requests that have passed all checks, in their order of arrival.
    writes: Vec<(ReplyTo, WriteRequest)>,
}

/// A shard's last hold, which decides when the next may start.
#[derive(Default)]
pub(in crate::store::consensus) struct LastHold {
    tenant: Tenant,
    /// The number of the tenant's holds in a row. Without a limit, it could take each next hold as the gap ends.
    holds: u64,
    /// The time until which another tenant counts as waiting, boot ns.
    awaited_until_ns: u64,
    /// The time of the end, boot ns.
    end_ns: u64,
    length_ns: u64,
}

impl LastHold {
    pub(super) fn on_request(&mut self, now: Now, tenant: Tenant) {
        if tenant != self.tenant {
            self.awaited_until_ns = now.boot_ns + WAITING_NS;
        }
    }

    /// Records the end of a hold of `tenant` that has paused writes or transactions since `start_ns`.
    pub(in crate::store::consensus) fn on_end(&mut self, now: Now, tenant: Tenant, start_ns: u64) {
        if tenant != self.tenant {
            *self = LastHold { tenant, ..LastHold::default() };
        }
        self.holds += 1;
        self.end_ns = now.boot_ns;
        self.length_ns = now.boot_ns.saturating_sub(start_ns);
    }

    /// Returns whether the gap has ended for `tenant`.
    pub(super) fn allows_next(&self, now: Now, tenant: Tenant, commit_time: CommitTime) -> bool {
        // On a slow cluster, writes get half of the time. A stall that has passed lengthens no gap.
        let slow_gap_ns = self.length_ns.min(RENEWABLE.ns(commit_time));
        let gap_ns = (GAP_FACTOR * self.length_ns).min(GAP_MS_MAX * 1_000_000).max(slow_gap_ns);
        // One hold does not use up a share. Two tenants that have each got some shards would wait for each other.
        let is_share_used_up = tenant == self.tenant && self.holds > 1 && now.boot_ns < self.awaited_until_ns;
        let is_in_window = now.wall_ms % SHARE_PERIOD_MS < SHARE_WINDOW_MS;
        now.boot_ns >= self.end_ns + gap_ns && (!is_share_used_up || is_in_window)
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
    pub(super) fn start(&mut self, now: Now, shard: ShardId, id: PinId, request: ReplyTo, env: &Env) {
        let hold = Hold {
            id,
            tenant: request.tenant,
            conn: request.conn,
            start_ns: request.received_ns,
            end_ns: lease_end_ns(now, env),
            writes: Vec::new(),
        };
        self.by_shard.insert(shard, hold);
    }

    /// Iterates over the holds `id` of `shard`, or of [`ALL_SHARDS`], whose end the client has not asked for.
    fn named(&mut self, shard: ShardId, id: PinId) -> impl Iterator<Item = &mut Hold> {
        let last = if shard == ALL_SHARDS { ShardId(u32::MAX) } else { shard };
        let holds = self.by_shard.range_mut(shard..=last).map(|(_, hold)| hold);
        holds.filter(move |hold| hold.id == id && hold.end_ns > 0)
    }

    /// Restarts the lease of the hold `id` of `shard`, or of [`ALL_SHARDS`], unless the hold is too old.
    pub(super) fn renew(&mut self, now: Now, shard: ShardId, id: PinId, env: &Env) {
        for hold in self.named(shard, id) {
            if now.boot_ns < hold.start_ns + RENEWABLE.ns(env.commit_time) {
                hold.end_ns = lease_end_ns(now, env);
            }
        }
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
                self.shards[slot].replica.leader_timers.last_hold.on_end(now, hold.tenant, hold.start_ns);
            }
            for (reply_to, request) in hold.writes {
                self.consensus.holds.bytes -= memory_bytes(&request);
                self.handle_write(now, reply_to, request, Passed::Preflight);
            }
        }
        self.propose_open_entries(now);
    }
}
