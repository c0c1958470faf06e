//! The time with which the proxy converts between absolute expiries and TTLs. It follows the nodes' steady clocks.

use futures_util::future::join_all;
use ringkv::Client;
use ringkv::internal::{ClientExt, store_clock_ms};
use ringkv_wire::ids::StoreId;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(1);
/// The number of nodes that are asked.
const NODES_MAX: usize = 3;

/// The cluster's time minus this machine's, ms.
static OFFSET_MS: AtomicI64 = AtomicI64::new(0);
static IS_FOLLOWING: AtomicBool = AtomicBool::new(false);

/// Returns the cluster's time since the Unix epoch, in ms.
pub(super) fn now_ms() -> i64 {
    system_ms().saturating_add(OFFSET_MS.load(Relaxed))
}

fn system_ms() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}

/// Reads the cluster's time now, and then every 10 s in a local task. Only the first call of a process has an effect.
pub async fn follow(client: Client) {
    if IS_FOLLOWING.swap(true, Relaxed) {
        return;
    }
    synchronize(&client).await;
    tokio::task::spawn_local(async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            synchronize(&client).await;
        }
    });
}

/// Takes the median of the nodes' offsets, or the lower of two, so that a clock which is ahead expires nothing.
async fn synchronize(client: &Client) {
    let Ok(map) = client.map().await else { return };
    let nodes = map.active_nodes().take(NODES_MAX);
    let replies = join_all(nodes.map(|node| offset_ms(client, StoreId::new(node.id.0, 0)))).await;
    let mut offsets = Vec::from_iter(replies.into_iter().flatten());
    offsets.sort_unstable();
    if let Some(&median) = offsets.get(offsets.len().saturating_sub(1) / 2) {
        OFFSET_MS.store(median, Relaxed);
    }
}

/// Returns the smallest offset that fits the store's reply, so that latency does not shift a correct clock.
async fn offset_ms(client: &Client, store: StoreId) -> Option<i64> {
    let sent_ms = system_ms();
    let steady_ms = store_clock_ms(client, store, TIMEOUT).await?;
    Some(steady_ms - steady_ms.max(sent_ms).min(system_ms()))
}
