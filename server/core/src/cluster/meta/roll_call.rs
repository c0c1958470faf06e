//! The roll call, which finds the stores that have just stopped.
//!
//! A stopped store counts as up until it has missed several reports. A keyspace that is placed on it in that time may
//! never work. The controller therefore asks all stores for a report before it creates a keyspace. Concurrent requests
//! share one call. All times are boot times.

use super::health::{Health, report_interval_ns};
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct RollCall {
    /// The start of the running call.
    running_ns: Option<u64>,
    /// The start of the last call that has ended.
    completed_ns: Option<u64>,
    /// The stores that have not answered the running call.
    awaited: BTreeSet<StoreId>,
    /// The stores that have missed a call, and have not reported since. Later calls do not wait for them.
    missing: BTreeSet<StoreId>,
}

impl RollCall {
    pub fn is_running(&self) -> bool {
        self.running_ns.is_some()
    }

    /// Starts a call, and returns the stores to ask.
    pub fn start(&mut self, map: &ClusterMap, health: &Health, now_ns: u64) -> Vec<StoreId> {
        self.running_ns = Some(now_ns);
        self.missing.retain(|store| map.node(store.node).is_some());
        let is_expected = |store: &StoreId| !health.silent.contains(&store.node) && !self.missing.contains(store);
        self.awaited = map.stores().filter(is_expected).collect();
        self.awaited.iter().copied().collect()
    }

    pub fn on_report(&mut self, from: StoreId) {
        self.awaited.remove(&from);
        self.missing.remove(&from);
    }

    /// Ends the running call once all stores have answered, or their regular reports are overdue too.
    pub fn tick(&mut self, map: &ClusterMap, now_ns: u64) {
        let Some(started_ns) = self.running_ns else { return };
        if self.awaited.is_empty() || now_ns >= started_ns + report_interval_ns(map) * 3 / 2 {
            self.missing.append(&mut self.awaited);
            self.completed_ns = self.running_ns.take();
        }
    }

    /// Returns whether a call has started at `since_ns` or later, and has ended.
    pub fn has_completed(&self, since_ns: u64) -> bool {
        self.completed_ns.is_some_and(|started_ns| started_ns >= since_ns)
    }

    pub fn is_missing(&self, store: StoreId) -> bool {
        self.missing.contains(&store)
    }
}
