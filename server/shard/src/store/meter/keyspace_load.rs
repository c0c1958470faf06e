//! Counts the keys that clients read and write in each keyspace.
//!
//! Plain reads and writes arrive as the weighted samples of [`HotKeys`](super::hot_keys::HotKeys), so they cost nothing
//! more. Their counts are exact up to about 2,000 keys per second and store, and unbiased estimates above that.

use super::Access;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::KeyspaceLoad;
use std::collections::BTreeMap;

/// A rate is the mean over the current period and the previous one, ns.
const PERIOD_NS: u64 = 5_000_000_000;

pub(crate) struct KeyspaceLoads {
    /// The totals now, at the start of the current period, and at that of the previous one, indexed by [`Access`].
    counts: BTreeMap<KeyspaceId, [[u64; 2]; 3]>,
    /// The starts of those two periods, boot ns.
    starts_ns: [u64; 2],
}

impl KeyspaceLoads {
    pub(super) fn new(now_ns: u64) -> KeyspaceLoads {
        KeyspaceLoads { counts: BTreeMap::new(), starts_ns: [now_ns; 2] }
    }

    pub(super) fn add(&mut self, keyspace: KeyspaceId, access: Access, keys: usize) {
        self.counts.entry(keyspace).or_default()[0][access as usize] += keys as u64;
    }

    /// Forgets the keyspaces that `map` does not list, and ends the period if that is due.
    pub(crate) fn tick(&mut self, now_ns: u64, map: &ClusterMap) {
        self.counts.retain(|&id, _| map.keyspace_by_id(id).is_some());
        if now_ns >= self.starts_ns[0] + PERIOD_NS {
            self.starts_ns = [now_ns, self.starts_ns[0]];
            self.counts.values_mut().for_each(|counts| *counts = [counts[0], counts[0], counts[1]]);
        }
    }

    pub(super) fn totals(&self) -> BTreeMap<KeyspaceId, [u64; 2]> {
        self.counts.iter().map(|(&id, counts)| (id, counts[0])).collect()
    }

    pub(crate) fn rates(&self, now_ns: u64) -> impl Iterator<Item = KeyspaceLoad> {
        let seconds = (now_ns.saturating_sub(self.starts_ns[1]) as f64 / 1e9).max(1.0);
        self.counts.iter().map(move |(&keyspace, [now, _, before])| {
            let [reads_per_s, writes_per_s] = [0, 1].map(|at| (now[at] - before[at]) as f64 / seconds);
            KeyspaceLoad { keyspace, reads_per_s, writes_per_s }
        })
    }
}
