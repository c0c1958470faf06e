//! Availability probes: one key per shard, which is written and read back again and again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ringkv::Client;
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::topology::ClusterMap;

/// The most candidate keys that [`Probes::new`] tries.
const KEY_ATTEMPTS_MAX: usize = 1_000_000;

/// The keys of the probes, and their observations.
#[derive(Default)]
pub struct Probes {
    pub keys: BTreeMap<ShardId, String>,
    /// The number of reads that did not return the preceding write.
    pub stale_reads: Cell<u64>,
    /// The start of the current outage.
    outage: Cell<Option<Instant>>,
    /// For each shard, the time from that start until the first write sent after it was acknowledged.
    recovered: RefCell<BTreeMap<ShardId, Duration>>,
}

impl Probes {
    /// Finds one key for each shard of the keyspace `default`, by routing candidates until all shards are covered.
    pub fn new(map: &ClusterMap) -> anyhow::Result<Probes> {
        let keyspace = map.keyspace("default").context("keyspace `default` does not exist")?;
        let wanted = map.shard_count(keyspace.pool);
        let mut keys = BTreeMap::new();
        for key in (0..KEY_ATTEMPTS_MAX).map(|number| format!("probe/{number}")) {
            keys.extend(map.shard_of(keyspace.id, key.as_bytes()).map(|shard| (shard.id, key)));
            if keys.len() == wanted {
                break;
            }
        }
        ensure!(keys.len() == wanted && wanted > 0, "cannot find a probe key for every shard");
        Ok(Probes { keys, ..Probes::default() })
    }

    /// Writes a new value to the key of `shard`, and reads it back. Only one call per shard may run at a time.
    pub async fn probe(&self, client: &Client, shard: ShardId) {
        let key = &self.keys[&shard];
        let value = rand::random::<u64>().to_string();
        let sent = Instant::now();
        if client.put(key.clone(), value.clone()).await.is_ok() {
            self.acknowledge(shard, sent, Instant::now());
            if client.get(key.clone()).await.is_ok_and(|found| found.is_none_or(|found| found.value != value)) {
                self.stale_reads.update(|count| count + 1);
            }
        }
    }

    fn acknowledge(&self, shard: ShardId, sent: Instant, now: Instant) {
        if let Some(start) = self.outage.get().filter(|&start| sent >= start) {
            self.recovered.borrow_mut().entry(shard).or_insert(now - start);
        }
    }

    pub fn begin_outage(&self, now: Instant) {
        self.outage.set(Some(now));
    }

    /// Returns whether every shard has acknowledged a write that was sent during the outage.
    pub fn have_recovered(&self) -> bool {
        self.recovered.borrow().len() == self.keys.len()
    }

    /// Returns the failover time of each shard that has recovered. A later acknowledgment shows no failover.
    pub fn end_outage(&self) -> BTreeMap<ShardId, Duration> {
        self.outage.set(None);
        self.recovered.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_time_ignores_writes_sent_before_the_kill_or_acknowledged_after_the_restart() {
        let probes = Probes::default();
        let shard = ShardId::META;
        let start = Instant::now();
        let t = |ms| start + Duration::from_millis(ms);
        probes.begin_outage(t(10));
        for (sent, acknowledged) in [(8, 11), (16, 260), (265, 266)] {
            probes.acknowledge(shard, t(sent), t(acknowledged));
        }
        assert_eq!(probes.end_outage()[&shard], Duration::from_millis(250));
        probes.acknowledge(shard, t(270), t(400));
        assert!(probes.end_outage().is_empty());
    }
}
