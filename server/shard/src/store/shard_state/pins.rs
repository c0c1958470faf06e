//! The pins of a store, with their leases and limits. See `docs/design/requests.md`.
//!
//! A pin belongs to the store and not to a replica, so it outlives moves and splits, and serves without a leader.

use crate::counters::StoreCounters;
use crate::host::StoreDisk;
use crate::store::env::Env;
use crate::store::shard_state::{ReplicaKey, ShardState};
use ringkv_core::share::{Shares, Tenant};
use ringkv_storage::tree::TreeView;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::pin::{ALL_SHARDS, FIRST_LEASE_MS, PinId, PinPoint, Refusal};
use ringkv_wire::store_status::PinUse;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The limit on a shard's pins from `Cut` entries, and also on its other pins. The tenants share it.
const PINS_MAX: usize = 8;
/// A pin that has not been renewed for this long gives way to a new one, ns. A client renews every 3 to 15 s.
const ABANDONED_NS: u64 = 30_000_000_000;
/// The same for a pin that was never renewed. A replica that catches up pins the cuts of snapshots that have ended.
const UNCLAIMED_NS: u64 = 2_000_000_000;

/// One replica's state at one index.
pub(in crate::store) struct Pin {
    pub view: TreeView<StoreDisk>,
    pub replica: ReplicaKey,
    pub at: PinPoint,
    pub taken: Now,
    /// The term of the `Cut` entry, if the pin comes from one.
    pub cut_term: Option<u64>,
    /// Whether this replica's log still ended at the cut when the client asked to resume the writes.
    pub was_last: bool,
    tenant: Tenant,
    /// 0 unless other pins had used up the memory before this one. It is then dropped first, so it cannot displace
    /// them. The more pins of the shard its tenant had, the higher the rank, and the sooner it is dropped.
    eviction_rank: usize,
    /// The start of the lease, boot ns.
    renewed_ns: u64,
    lease_ms: u32,
}

impl Pin {
    /// Pins the applied state of a replica, with the TTLs as of `log_time_ms`.
    pub(in crate::store) fn new(
        now: Now,
        state: &ShardState,
        (id, tenant): (PinId, Tenant),
        log_time_ms: u64,
        cut_term: Option<u64>,
    ) -> Pin {
        Pin {
            view: state.tree.view(log_time_ms),
            replica: state.key(),
            at: PinPoint { id, index: state.replica.applied(), log_time_ms },
            taken: now,
            cut_term,
            was_last: false,
            tenant,
            eviction_rank: 0,
            renewed_ns: now.boot_ns,
            lease_ms: FIRST_LEASE_MS,
        }
    }
}

/// All pins of a store.
pub(in crate::store) struct Pins(BTreeMap<(ShardId, PinId), Pin>);

fn of_shard(shard: ShardId) -> RangeInclusive<(ShardId, PinId)> {
    (shard, PinId(0))..=(shard, PinId(u64::MAX))
}

fn is_memory_used_up(env: &Env) -> bool {
    env.engine.kept_memtable_bytes() > env.config.limits.memtable_bytes
}

impl Pins {
    pub(in crate::store) fn new() -> Pins {
        Pins(BTreeMap::new())
    }

    pub(in crate::store) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in crate::store) fn find(&mut self, shard: ShardId, id: PinId) -> Option<&mut Pin> {
        self.0.get_mut(&(shard, id))
    }

    /// Adds a pin, after [`Pins::make_room`].
    pub(in crate::store) fn insert(&mut self, env: &Env, mut pin: Pin, counters: &mut StoreCounters) {
        if is_memory_used_up(env) {
            pin.eviction_rank =
                1 + self.0.range(of_shard(pin.replica.shard)).filter(|(_, it)| it.tenant == pin.tenant).count();
        }
        counters.pins_taken += 1;
        self.0.insert((pin.replica.shard, pin.at.id), pin);
    }

    /// Drops the pins for which `is_due` is true, and returns their number.
    pub(in crate::store) fn remove_if(&mut self, is_due: impl Fn(&Pin) -> bool) -> u64 {
        self.0.extract_if(.., |_, pin| is_due(pin)).count() as u64
    }

    /// Drops a pin that `may_go`: of the highest rank, and then the longest unrenewed. Returns whether it has.
    fn evict(&mut self, counters: &mut StoreCounters, may_go: impl Fn(&Pin) -> bool) -> bool {
        let candidates = self.0.iter().filter(|(_, pin)| may_go(pin));
        let first = candidates.min_by_key(|(_, pin)| (Reverse(pin.eviction_rank), pin.renewed_ns));
        let Some((&key, _)) = first else { return false };
        counters.pins_evicted += 1;
        self.0.remove(&key).is_some()
    }

    /// Checks the limits for another pin of `shard`, and drops abandoned pins as far as that helps.
    pub(in crate::store) fn make_room(
        &mut self,
        env: &Env,
        (shard, tenant): (ShardId, Tenant),
        is_cut: bool,
        counters: &mut StoreCounters,
    ) -> Result<(), Refusal> {
        let is_abandoned = |pin: &Pin| {
            let is_unclaimed = pin.renewed_ns == pin.taken.boot_ns;
            env.timing.iteration_start().boot_ns
                >= pin.renewed_ns + if is_unclaimed { UNCLAIMED_NS } else { ABANDONED_NS }
        };
        let is_alike = |pin: &Pin| pin.replica.shard == shard && pin.cut_term.is_some() == is_cut;
        let alike = self.0.range(of_shard(shard)).filter(|(_, pin)| is_alike(pin));
        let is_full = !Shares::from_iter(alike.map(|(_, pin)| (pin.tenant, 1))).admits(tenant, PINS_MAX);
        if is_full && !self.evict(counters, |pin| is_alike(pin) && is_abandoned(pin)) {
            return Err(Refusal::TooMany);
        }
        while is_memory_used_up(env) {
            if !self.evict(counters, |pin| is_abandoned(pin) && pin.view.keeps_memtables()) {
                // Open snapshots must not keep out a new one. Any other pin can wait for a flush instead.
                return if is_cut { Ok(()) } else { Err(Refusal::NoMemory) };
            }
        }
        Ok(())
    }

    /// Restarts the lease of the pin `id` of `shard`, or of [`ALL_SHARDS`]. A lease of 0 drops the pins.
    pub(in crate::store) fn renew(&mut self, now: Now, shard: ShardId, id: PinId, lease_ms: u32) {
        let last = if shard == ALL_SHARDS { ShardId(u32::MAX) } else { shard };
        let ended = self.0.extract_if((shard, id)..=(last, id), |_, pin| {
            if pin.at.id == id {
                pin.renewed_ns = now.boot_ns;
                pin.lease_ms = lease_ms;
            }
            pin.lease_ms == 0
        });
        ended.for_each(drop);
    }

    /// Frees the memtables of the pins at whose index `shard` has just been flushed.
    pub(in crate::store) fn on_flushed(&self, shard: ShardId) {
        self.0.range(of_shard(shard)).for_each(|(_, pin)| pin.view.adopt_flush(pin.at.index));
    }

    /// Drops the pins whose lease has ended, and those whose memory or disk space the store needs.
    pub(in crate::store) fn tick(&mut self, env: &Env, lacks_space: bool, counters: &mut StoreCounters) {
        let now_ns = env.timing.iteration_start().boot_ns;
        counters.pins_expired += self.remove_if(|pin| now_ns >= pin.renewed_ns + u64::from(pin.lease_ms) * 1_000_000);
        if !is_memory_used_up(env) {
            self.0.values_mut().for_each(|pin| pin.eviction_rank = 0);
        }
        let before = self.len();
        counters.pins_evicted += self.remove_if(|pin| lacks_space && !pin.view.kept_tables().is_empty());
        while env.engine.kept_memtable_bytes() > env.pinned_bytes_max()
            && self.evict(counters, |pin| pin.view.keeps_memtables())
        {}
        if self.len() < before {
            tracing::warn!(
                "store {} has dropped its part of a read snapshot, because it lacks {}; if a backup or a scan fails, \
                 give the node more",
                env.config.id,
                if lacks_space { "disk space" } else { "memory" }
            );
        }
    }

    pub(in crate::store) fn usage(&self, env: &Env) -> PinUse {
        let tables: BTreeMap<u64, u64> = self.0.values().flat_map(|pin| pin.view.kept_tables()).collect();
        let memory_bytes = env.engine.kept_memtable_bytes() as u64;
        PinUse { count: self.len() as u64, memory_bytes, disk_bytes: tables.values().sum() }
    }
}
