//! One caller per shard that writes and reads the same key without end: it knows how long its shard was without a leader, and it
//! notices a read that is older than its last write.

use std::collections::BTreeMap;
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

/// Rest between two probes of a shard.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Keys tried until every shard has one.
const KEY_ATTEMPTS_MAX: usize = 1_000_000;

/// A key of each shard.
pub fn key_of_each_shard(map: &ClusterMap, keyspace: KeyspaceId) -> anyhow::Result<BTreeMap<ShardId, Bytes>> {
    let pool = map.keyspaces.iter().find(|known| known.id == keyspace).map(|known| known.pool);
    let wanted = map.shards.iter().filter(|shard| Some(shard.id.pool()) == pool).count();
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
    (keys.len() == wanted && wanted > 0).then_some(keys).context("there is a shard that no key reaches")
}

/// The callers at work.
pub struct Probers {
    stop: Arc<AtomicBool>,
    latest: BTreeMap<ShardId, watch::Receiver<Option<Instant>>>,
    tasks: BTreeMap<ShardId, JoinHandle<ProbeResult>>,
}

/// What one caller saw.
#[derive(Debug, Default)]
pub struct ProbeResult {
    /// Writes that were answered: when they were asked, when answered.
    pub acked: Vec<(Instant, Instant)>,
    /// Reads that were older than the write before them.
    pub stale_reads: u64,
}

impl ProbeResult {
    /// How long after `killed` the first write that was asked for since then was answered.
    pub fn failover_time(&self, killed: Instant) -> Option<Duration> {
        let first = self.acked.iter().find(|(sent, _)| *sent >= killed);
        first.map(|(_, acked)| acked.duration_since(killed))
    }
}

impl Probers {
    /// Starts a caller for each of `keys`.
    pub fn start(client: &Client, keys: &BTreeMap<ShardId, Bytes>) -> Probers {
        let stop = Arc::new(AtomicBool::new(false));
        let (mut latest, mut tasks) = (BTreeMap::new(), BTreeMap::new());
        for (shard, key) in keys {
            let (latest_tx, latest_rx) = watch::channel(None);
            latest.insert(*shard, latest_rx);
            tasks.insert(*shard, tokio::spawn(probe(client.clone(), key.clone(), stop.clone(), latest_tx)));
        }
        Probers { stop, latest, tasks }
    }

    /// Whether each of `shards` has answered a write that was asked for after `since`.
    pub fn all_acked_since(&self, shards: &[ShardId], since: Instant) -> bool {
        let acked = |shard: &ShardId| {
            self.latest.get(shard).is_some_and(|latest_rx| latest_rx.borrow().is_some_and(|at| at > since))
        };
        shards.iter().all(acked)
    }

    /// Ends them.
    pub async fn stop(self) -> anyhow::Result<BTreeMap<ShardId, ProbeResult>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = BTreeMap::new();
        for (shard, caller) in self.tasks {
            all.insert(shard, caller.await.context("a prober ended by a panic")?);
        }
        Ok(all)
    }
}

async fn probe(
    client: Client,
    key: Bytes,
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
            // Nobody else writes this key: a read after the write finds exactly that write.
            if let Ok(found) = client.get(key.clone()).await {
                result.stale_reads += u64::from(found.is_none_or(|found| found.value != value));
            }
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_time_ignores_writes_sent_before_the_kill() {
        let start = Instant::now();
        let t = |ms| start + Duration::from_millis(ms);
        let result =
            ProbeResult { acked: vec![(t(0), t(2)), (t(8), t(11)), (t(16), t(260)), (t(265), t(266))], stale_reads: 0 };
        assert_eq!(result.failover_time(t(10)), Some(Duration::from_millis(250)));
        assert_eq!(result.failover_time(t(300)), None);
    }
}
