//! The cluster's time for exports and imports. Unlike [`ringkv_admin::ClusterClock`], it needs no grant.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringkv::Client;
use ringkv::internal::{ClientExt, store_clock_ms};
use ringkv_wire::ids::StoreId;
use tokio::sync::OnceCell;

/// The most nodes whose times are compared.
const NODES_MAX: usize = 5;
/// The time for the first reply.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for each further reply, so that a node which is down delays a command only briefly.
const NEXT_TIMEOUT: Duration = Duration::from_millis(500);

/// Converts this machine's monotonic time to the nodes' time. It asks the nodes at its first use.
pub struct Clock {
    client: Client,
    /// The cluster's time at an instant, Unix ms.
    reading: OnceCell<(Instant, u64)>,
}

impl Clock {
    /// Returns the clock of the cluster of `client`.
    pub fn new(client: &Client) -> Clock {
        Clock { client: client.clone(), reading: OnceCell::new() }
    }

    /// Returns the cluster's time at `instant`, Unix ms.
    ///
    /// # Errors
    /// Fails if no node tells its time.
    pub async fn ms_at(&self, instant: Instant) -> anyhow::Result<u64> {
        let &reading = self.reading.get_or_try_init(|| self.read()).await?;
        Ok(convert(reading, instant))
    }

    /// Takes the median of the nodes' times, so that one wrong clock neither expires nor revives a key.
    async fn read(&self) -> anyhow::Result<(Instant, u64)> {
        let started = Instant::now();
        let map = self.client.map().await?;
        let stores = map.active_nodes().map(|node| StoreId::new(node.id.0, 0));
        let requests = stores.map(|store| store_clock_ms(&self.client, store, FIRST_TIMEOUT));
        let mut replies = FuturesUnordered::from_iter(requests.take(NODES_MAX));
        let mut times = Vec::new();
        let mut timeout = FIRST_TIMEOUT;
        while let Ok(Some(reply)) = tokio::time::timeout(timeout, replies.next()).await {
            if let Some(ms) = reply {
                times.push(convert((Instant::now(), ms as u64), started));
                timeout = NEXT_TIMEOUT;
            }
        }
        times.sort_unstable();
        let median = times.get(times.len().saturating_sub(1) / 2);
        Ok((started, *median.context("no node has reported its time, which TTLs need; check `kvctl status`")?))
    }
}

/// Returns the time at `instant`, given the time `read_ms` at `read_at`.
fn convert((read_at, read_ms): (Instant, u64), instant: Instant) -> u64 {
    let later_ms = instant.duration_since(read_at).as_millis() as u64;
    let earlier_ms = read_at.duration_since(instant).as_millis() as u64;
    read_ms.saturating_add(later_ms).saturating_sub(earlier_ms)
}
