//! The order in which tenants may write again after an overload.
//!
//! A store cannot exceed its limits on memtables, the WAL or uncommitted entries for anybody. A tenant that sends
//! without a pause would take all room as it becomes free, before the retry of a tenant that backs off.

use super::{Shares, Tenant};
use ringkv_wire::ids::ShardId;

/// The time for which a refused tenant keeps its priority, ns. A client retries within 128 ms.
const PRIORITY_NS: u64 = 250_000_000;
/// The time after which the bytes that a tenant has sent count half, ns.
const HALF_LIFE_NS: u64 = 1_000_000_000;

/// A tenant whose write was refused for an overload of one shard, or of the whole store.
#[derive(Debug)]
struct Waiting {
    tenant: Tenant,
    shard: Option<ShardId>,
    until_ns: u64,
}

/// The write load of a store's tenants. While a refused tenant waits, those with more than twice its load are refused
/// too. All times are boot times.
#[derive(Debug, Default)]
pub struct WritePriority {
    /// The bytes that each tenant has recently sent, including refused ones.
    load: Shares,
    next_decay_ns: u64,
    waiting: Vec<Waiting>,
}

impl WritePriority {
    /// Counts a write of `bytes` to `shard`. Returns whether the store must refuse it in favor of another tenant.
    #[inline]
    pub fn must_yield(&mut self, now_ns: u64, (tenant, shard): (Tenant, ShardId), bytes: usize) -> bool {
        if now_ns >= self.next_decay_ns {
            let halvings = ((now_ns - self.next_decay_ns) / HALF_LIFE_NS + 1).min(31);
            self.load = self.load.iter().map(|(tenant, bytes)| (tenant, bytes >> halvings)).collect();
            self.next_decay_ns = now_ns + HALF_LIFE_NS;
        }
        self.load.add(tenant, bytes);
        if self.waiting.is_empty() {
            return false;
        }
        let applies = |it: &Waiting| it.shard.is_none_or(|only| only == shard);
        let precedes = |it: &Waiting| 2 * self.load.of(it.tenant) < self.load.of(tenant) && now_ns < it.until_ns;
        let must_yield = self.waiting.iter().any(|it| applies(it) && precedes(it));
        // The write uses the tenant's priority. If the overload has not ended, the caller reports that again.
        self.waiting.retain(|it| now_ns < it.until_ns && (it.tenant != tenant || !applies(it)));
        must_yield
    }

    /// Records that an overload of `shard`, or of the store for `None`, has refused a write of `tenant`.
    ///
    /// A limit on the tenant's own share is no overload. The tenant could otherwise stop heavier writers at will.
    pub fn on_overload(&mut self, now_ns: u64, tenant: Tenant, shard: Option<ShardId>) {
        self.waiting.retain(|it| now_ns < it.until_ns && (it.tenant, it.shard) != (tenant, shard));
        self.waiting.push(Waiting { tenant, shard, until_ns: now_ns + PRIORITY_NS });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_writer_yields_until_the_refused_light_one_has_retried_or_given_up() {
        let mut priority = WritePriority::default();
        let [heavy, light] = [3, 5].map(Tenant);
        let [one, other] = [1, 2].map(ShardId);
        assert!(!priority.must_yield(0, (heavy, one), 1 << 20) && !priority.must_yield(0, (light, one), 100));
        priority.on_overload(0, heavy, None);
        assert!(!priority.must_yield(0, (light, one), 100) && !priority.must_yield(0, (heavy, one), 1));

        priority.on_overload(0, light, Some(one));
        assert!(priority.must_yield(1, (heavy, one), 1) && !priority.must_yield(1, (heavy, other), 1));
        assert!(!priority.must_yield(2, (light, one), 100) && !priority.must_yield(2, (heavy, one), 1));

        priority.on_overload(2, light, None);
        assert!(
            priority.must_yield(PRIORITY_NS, (heavy, other), 1)
                && !priority.must_yield(PRIORITY_NS + 2, (heavy, other), 1)
        );
    }
}
