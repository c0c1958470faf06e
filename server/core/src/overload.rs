//! Tells whether calls to a store are refused for overload, and which resource is short.
//!
//! Most calls are refused by their clients, which only report the number. The verdict is for the operator, and changes
//! nothing in the cluster.

use ringkv_wire::store_status::Cause;

/// The time for which a refusal counts, ns. A client reports only to the stores that are slowest at that moment.
const REFUSAL_NS: u64 = 3_000_000_000;
/// The weight of one tick in the share of the time for which a resource is short.
const TICK_WEIGHT: f64 = 1.0 / 16.0;
/// The least such share of a bottleneck.
const SHARE_MIN: f64 = 0.25;

/// The resources that have been short since the last tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shortages {
    /// The core has been busy, or its event loop late.
    pub cpu: bool,
    /// Reads or writes queue for the disk.
    pub disk: bool,
    /// The buffers for requests or replies are full.
    pub memory: bool,
}

/// The counts of refusals since the store opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refusals {
    /// The calls that clients have reported.
    pub by_clients: u64,
    /// The `Busy` replies. Some have other reasons than load, so they count only beside a shortage.
    pub by_store: u64,
}

/// The recent refusals and shortages of one store.
#[derive(Debug, Default)]
pub struct Bottleneck {
    seen: Refusals,
    refusing_until_ns: u64,
    /// The shares of CPU, memory and disk.
    shares: [f64; 3],
}

impl Bottleneck {
    /// Takes the measurements of a health tick. Returns the cause of the refusals, if there have been any lately.
    pub fn tick(&mut self, now_ns: u64, refusals: Refusals, short: Shortages) -> Option<Cause> {
        let seen = std::mem::replace(&mut self.seen, refusals);
        let is_shedding = refusals.by_store > seen.by_store && (short.disk || short.memory);
        if refusals.by_clients != seen.by_clients {
            self.refusing_until_ns = now_ns + REFUSAL_NS;
        } else if is_shedding {
            self.refusing_until_ns = self.refusing_until_ns.max(now_ns + REFUSAL_NS / 6);
        }
        for (share, is_short) in self.shares.iter_mut().zip([short.cpu, short.memory, short.disk]) {
            *share += TICK_WEIGHT * (f64::from(is_short) - *share);
        }
        // A store that lacks CPU time also fills its buffers, and is late for the results of its disk.
        let mut causes = [Cause::CpuOverload, Cause::MemoryOverload, Cause::DiskOverload].into_iter().zip(self.shares);
        let cause = causes.find(|&(_, share)| share >= SHARE_MIN).map_or(Cause::NetworkOverload, |(cause, _)| cause);
        (now_ns < self.refusing_until_ns).then_some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after 4 s in which each tick adds `each` and finds `short`.
    fn verdict(each: Refusals, short: Shortages) -> Option<Cause> {
        let mut bottleneck = Bottleneck::default();
        let refusals = |tick| Refusals { by_clients: tick * each.by_clients, by_store: tick * each.by_store };
        (1..=32).fold(None, |_, tick| bottleneck.tick(tick * 125_000_000, refusals(tick), short))
    }

    #[test]
    fn verdict_needs_refusals_and_names_the_first_short_resource() {
        let reported = Refusals { by_clients: 1, by_store: 0 };
        let busy = Refusals { by_clients: 0, by_store: 1 };
        let disk = Shortages { disk: true, ..Shortages::default() };
        assert_eq!(verdict(Refusals::default(), disk), None);
        assert_eq!(verdict(busy, Shortages::default()), None);
        assert_eq!(verdict(busy, disk), Some(Cause::DiskOverload));
        assert_eq!(verdict(reported, Shortages { cpu: true, ..disk }), Some(Cause::CpuOverload));
        assert_eq!(verdict(reported, Shortages::default()), Some(Cause::NetworkOverload));
    }
}
