//! Turns the stores' counters, which start at zero with each restart, into totals, rates and a series.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::store_status::ReplicaLoad;

use super::report::Measured;
use super::series::{Histogram, Requests, Series};
use crate::monitor::dashboard::snapshot::{Point, Rates, Totals};

/// The shortest period over which a rate is measured: four rounds of the poller, less some jitter.
const RATE_WINDOW_MS: u64 = 900;
/// The time that a report may take from the store to the model.
const DELAY_MS_MAX: u64 = 2_000;
/// A report of this age no longer outweighs the suspicion of other nodes.
const RECENT_MS: u64 = 5_000;

#[derive(Default)]
pub struct Traffic {
    stores: BTreeMap<StoreId, StoreTraffic>,
    series: Series,
    /// `keys` stays 0.
    pub totals: Totals,
}

#[derive(Default)]
pub struct StoreTraffic {
    /// The last report. It outlasts a silence, because the counters of a paused store continue.
    pub last: Measured,
    pub last_ms: u64,
    is_silent: bool,
    /// The report at the start of the next rate's window, and its time.
    window: (Measured, u64),
    pub rates: Rates,
    pub shard_rates: BTreeMap<ShardId, Rates>,
}

impl Traffic {
    /// Takes a report, and returns whether the store has restarted since its last one.
    pub fn record(&mut self, now_ms: u64, id: StoreId, new: Measured) -> bool {
        self.series.start(now_ms);
        let is_first = !self.stores.contains_key(&id);
        let store = self.stores.entry(id).or_default();
        let has_restarted = !is_first && store.has_restarted(now_ms, &new);
        if has_restarted {
            let opened_ms = now_ms.saturating_sub(new.uptime_ms).max(store.last_ms);
            let window = (Measured::default(), opened_ms);
            *store = StoreTraffic { last_ms: opened_ms, window, ..StoreTraffic::default() };
        }
        let old = &store.last;
        let totals = &mut self.totals;
        let reads = new.reads.saturating_sub(old.reads);
        let writes = new.writes.saturating_sub(old.writes);
        totals.reads = totals.reads.saturating_add(reads);
        totals.writes = totals.writes.saturating_add(writes);
        totals.elections = totals.elections.saturating_add(new.elections.saturating_sub(old.elections));
        if is_first {
            // The times of the requests before the first report are unknown.
            store.window = (new.clone(), now_ms);
        } else {
            let read_latency = increase(&old.read_latency, &new.read_latency);
            let write_latency = increase(&old.write_latency, &new.write_latency);
            let requests = Requests { reads: reads as f64, writes: writes as f64, read_latency, write_latency };
            self.series.add(store.last_ms, now_ms, &requests);
        }
        store.last = new;
        store.last_ms = now_ms;
        store.is_silent = false;
        store.update_rates();
        has_restarted
    }

    /// Notes that a store does not answer.
    pub fn record_silence(&mut self, id: StoreId) {
        self.stores.entry(id).and_modify(|store| store.is_silent = true);
    }

    /// Forgets the stores that `keep` rejects.
    pub fn retain(&mut self, keep: impl Fn(StoreId) -> bool) {
        self.stores.retain(|&id, _| keep(id));
    }

    /// Returns the traffic of a store that answers.
    pub fn store(&self, id: StoreId) -> Option<&StoreTraffic> {
        self.stores.get(&id).filter(|store| !store.is_silent)
    }

    /// Returns the traffic of all stores that answer.
    pub fn stores(&self) -> impl Iterator<Item = &StoreTraffic> {
        self.stores.values().filter(|store| !store.is_silent)
    }

    /// Returns the series up to the oldest current report. A later second would lack the requests of some stores.
    pub fn points(&mut self, now_ms: u64) -> Vec<Point> {
        let complete_ms = self.oldest_report_ms().unwrap_or(now_ms);
        self.series.points(complete_ms)
    }

    /// Returns the time of the oldest report of a store that answers.
    pub fn oldest_report_ms(&self) -> Option<u64> {
        self.stores().map(|store| store.last_ms).min()
    }

    /// Returns the stores with an old report whose node a recent gossip view suspects. A node that loses power closes
    /// no connection, so it would count as up until its round.
    pub fn suspected_stores(&self, now_ms: u64) -> Vec<StoreId> {
        let is_recent = |store: &StoreTraffic| now_ms.saturating_sub(store.last_ms) < RECENT_MS;
        let views = self.stores().filter(|store| is_recent(store)).flat_map(|store| &store.last.gossip);
        let suspected = BTreeSet::from_iter(views.filter(|seen| seen.state != "alive").map(|seen| &seen.node));
        let old = self.stores.iter().filter(|(_, store)| !store.is_silent && !is_recent(store));
        old.map(|(&id, _)| id).filter(|id| suspected.contains(&id.node.to_string())).collect()
    }
}

fn increase(old: &Histogram, new: &Histogram) -> Histogram {
    let mut increase = new.clone();
    increase.add(old, -1.0);
    increase
}

impl StoreTraffic {
    fn has_restarted(&self, now_ms: u64, new: &Measured) -> bool {
        // After a long gap, the new process may have run for longer than the old one had, and counted more. It has then
        // still run for less than the gap. The margin allows for a report that was delayed on its way.
        let gap_ms = now_ms.saturating_sub(self.last_ms).saturating_sub(DELAY_MS_MAX);
        new.reads < self.last.reads || new.writes < self.last.writes || new.uptime_ms < self.last.uptime_ms.max(gap_ms)
    }

    fn update_rates(&mut self) {
        let (old, old_ms) = &self.window;
        let new = &self.last;
        let elapsed_ms = self.last_ms.saturating_sub(*old_ms);
        if elapsed_ms < RATE_WINDOW_MS {
            return;
        }
        let rate = |old: u64, new: u64| new.saturating_sub(old) as f64 * 1000.0 / elapsed_ms as f64;
        self.rates = Rates { reads_per_s: rate(old.reads, new.reads), writes_per_s: rate(old.writes, new.writes) };
        let shard_rates = |(shard, new): (&ShardId, &ReplicaLoad)| {
            let (reads, writes) = old.load.get(shard).map_or((0, 0), |old| (old.reads, old.writes));
            (*shard, Rates { reads_per_s: rate(reads, new.reads), writes_per_s: rate(writes, new.writes) })
        };
        self.shard_rates = new.load.iter().map(shard_rates).collect();
        self.window = (new.clone(), self.last_ms);
    }
}
