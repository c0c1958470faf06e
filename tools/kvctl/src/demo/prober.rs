//! Availability probes: one task per shard that repeatedly writes a key and reads it back.
//!
//! The times of the acknowledged writes give each shard's failover time. The reads detect stale values.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use ringkv::Client;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Delay between two probes of a shard while failover is measured.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of candidate keys to try in [`key_of_each_shard`].
const KEY_ATTEMPTS_MAX: usize = 1_000_000;

/// Finds one key for each shard of `keyspace`, by routing candidate keys until all shards are covered.
pub fn key_of_each_shard(map: &ClusterMap, keyspace: KeyspaceId) -> anyhow::Result<BTreeMap<ShardId, Bytes>> {
    let pool = map.keyspaces.iter().find(|known| known.id == keyspace).map(|known| known.pool);
    let wanted = map.serving_shards().filter(|shard| Some(shard.id.pool()) == pool).count();
    let mut keys = BTreeMap::new();
    for number in 0..KEY_ATTEMPTS_MAX {
        if keys.len() == wanted {
            break;
        }
        let key = Bytes::from(format!("probe/{number}"));
        if let Some(shard) = map.shard_of(keyspace, &key) {
            keys.entry(shard.id).or_insert(key);
        }
    }
    (keys.len() == wanted && wanted > 0).then_some(keys).context("cannot find a probe key for every shard")
}

/// Handle to the running probe tasks.
pub struct Probers {
    stop: Arc<AtomicBool>,
    latest: BTreeMap<ShardId, watch::Receiver<Option<Instant>>>,
    tasks: BTreeMap<ShardId, JoinHandle<ProbeResult>>,
}

/// Observations of one probe task.
#[derive(Debug, Default)]
pub struct ProbeResult {
    /// Send time and acknowledgement time of each successful write.
    pub acked: Vec<(Instant, Instant)>,
    /// Number of reads that did not return the preceding write.
    pub stale_reads: u64,
}

impl ProbeResult {
    /// Returns the time from the start of a node's `outage` until the first write sent after it was acknowledged.
    /// A write that was acknowledged only after the outage shows no failover, so the result is then `None`.
    pub fn failover_time(&self, outage: &Range<Instant>) -> Option<Duration> {
        let (_, acked) = self.acked.iter().find(|(sent, _)| *sent >= outage.start)?;
        (*acked <= outage.end).then(|| acked.duration_since(outage.start))
    }
}

impl Probers {
    /// Starts one probe task per shard in `keys`. Each task waits for `pause` between its probes.
    pub fn start(client: &Client, keys: &BTreeMap<ShardId, Bytes>, pause: Duration) -> Probers {
        let stop = Arc::new(AtomicBool::new(false));
        let (mut latest, mut tasks) = (BTreeMap::new(), BTreeMap::new());
        for (shard, key) in keys {
            let (latest_tx, latest_rx) = watch::channel(None);
            latest.insert(*shard, latest_rx);
            tasks.insert(*shard, tokio::spawn(probe(client.clone(), key.clone(), pause, stop.clone(), latest_tx)));
        }
        Probers { stop, latest, tasks }
    }

    /// Returns whether each of `shards` has acknowledged a write sent after `since`.
    pub fn all_acked_since(&self, shards: &[ShardId], since: Instant) -> bool {
        let acked = |shard: &ShardId| {
            self.latest.get(shard).is_some_and(|latest_rx| latest_rx.borrow().is_some_and(|at| at > since))
        };
        shards.iter().all(acked)
    }

    /// Stops the tasks and returns their observations.
    pub async fn stop(self) -> anyhow::Result<BTreeMap<ShardId, ProbeResult>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = BTreeMap::new();
        for (shard, caller) in self.tasks {
            all.insert(shard, caller.await.context("a probe task panicked")?);
        }
        Ok(all)
    }
}

async fn probe(
    client: Client,
    key: Bytes,
    pause: Duration,
    stop: Arc<AtomicBool>,
    latest_tx: watch::Sender<Option<Instant>>,
) -> ProbeResult {
    let mut result = ProbeResult::default();
    let mut round = 0u64;
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let value = Bytes::from(round.to_string());
        let sent = Instant::now();
        if client.put(key.clone(), value.clone()).await.is_ok() {
            result.acked.push((sent, Instant::now()));
            latest_tx.send_replace(Some(sent));
            // This task is the key's only writer, so the read must return exactly this value.
            if let Ok(found) = client.get(key.clone()).await {
                result.stale_reads += u64::from(found.is_none_or(|found| found.value != value));
            }
        }
        tokio::time::sleep(pause).await;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_time_ignores_writes_sent_before_the_kill_or_acknowledged_after_the_restart() {
        let start = Instant::now();
        let t = |ms| start + Duration::from_millis(ms);
        let result =
            ProbeResult { acked: vec![(t(0), t(2)), (t(8), t(11)), (t(16), t(260)), (t(265), t(266))], stale_reads: 0 };
        assert_eq!(result.failover_time(&(t(10)..t(400))), Some(Duration::from_millis(250)));
        assert_eq!(result.failover_time(&(t(300)..t(400))), None);
        assert_eq!(result.failover_time(&(t(10)..t(200))), None);
    }
}
