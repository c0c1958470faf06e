//! The real data node of a fleet, and its checked load.
//!
//! Hollow stores do not speak Raft, so the node must share no shard with them. Its high weight attracts all shards of a
//! small pool with one replica, and its disk reserve leaves no room for a shard of the default pool.

use std::fs;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use ringkv::Client;
use ringkv_testbed::Cluster;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::founding::TLS_DIR;
use super::processes::Fleet;

/// The node's name, and that of its rack and of the load's keyspace.
pub const NAME: &str = "real";
pub const SHARDS: u16 = 2;
/// The node's weight, as a multiple of a hollow node's. From 3 on, it gets both shards.
const WEIGHT_FACTOR: u32 = 4;
/// The keys that the load reads and overwrites in turn.
pub const KEYS: u64 = 64;
const PAUSE: Duration = Duration::from_millis(5);

/// Prepares the node. `shard_bytes` is the mean size of a shard of the default pool.
pub fn prepare(fleet: &Fleet, shard_bytes: u64) -> anyhow::Result<Cluster> {
    let dir = fleet.meta.dir().join(NAME);
    fs::create_dir(&dir)?;
    let disk = rustix::fs::statvfs(&dir).context("cannot read the free disk space")?;
    // The planner keeps twice the reserve free. Shards shrink when they split for new nodes.
    let reserve_bytes = (disk.f_bavail * disk.f_frsize).saturating_sub(shard_bytes / 8) / 2;
    // With fewer stores, the share of each would exceed the limit on replicas.
    let stores = fleet.args.stores.div_ceil(4).max(SHARDS);
    let weight = WEIGHT_FACTOR * 100 * u32::from(fleet.args.stores) / u32::from(stores);
    let mut node = Cluster::new(fleet.args.program("kvnode")?, dir, 1)?;
    node.options = fleet.meta.options;
    node.set_config(&format!("[store]\ndisk_reserve_mib = {}\n", (reserve_bytes >> 20).max(256)))?;
    node.set_flag("--name", NAME);
    node.set_flag("--rack", NAME);
    node.set_flag("--stores", stores.to_string());
    node.set_flag("--weight", weight.to_string());
    node.set_flag("--memory", "2GiB");
    node.set_flag("--seeds", fleet.seed_list());
    if fleet.args.tls {
        node.set_flag("--tls-dir", fleet.meta.dir().join(TLS_DIR));
    }
    Ok(node)
}

/// What the load has seen since the totals were last taken.
#[derive(Default)]
pub struct Totals {
    /// The keys that were checked and overwritten.
    pub rounds: u64,
    pub longest_call: Duration,
    pub error: Option<String>,
    pub wrong_value: Option<String>,
}

/// One caller that checks each key's value before it writes the next one. Dropping the load ends it.
pub struct Load {
    totals: Arc<Mutex<Totals>>,
    task: AbortHandle,
}

impl Load {
    /// Starts the load through `client`, which must be bound to the keyspace [`NAME`].
    pub fn start(client: Client) -> Load {
        let totals = Arc::default();
        let task = tokio::spawn(run(client, Arc::clone(&totals))).abort_handle();
        Load { totals, task }
    }

    pub fn totals(&self) -> MutexGuard<'_, Totals> {
        lock(&self.totals)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn lock(totals: &Mutex<Totals>) -> MutexGuard<'_, Totals> {
    totals.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn run(client: Client, totals: Arc<Mutex<Totals>>) {
    for round in 0..u64::MAX {
        let key = format!("key{}", round % KEYS);
        let expected = round.checked_sub(KEYS).map(|earlier| earlier.to_string());
        let found = repeat(&totals, || client.get(key.clone()).into_future()).await;
        if found.as_ref().map(|found| &found.value[..]) != expected.as_ref().map(String::as_bytes) {
            lock(&totals).wrong_value = Some(format!("{key} is {found:?} instead of {expected:?}"));
        }
        repeat(&totals, || client.put(key.clone(), round.to_string()).into_future()).await;
        lock(&totals).rounds += 1;
        sleep(PAUSE).await;
    }
}

/// Repeats `call` until it succeeds, and records its errors and its duration.
async fn repeat<T, F: Future<Output = ringkv::Result<T>>>(totals: &Mutex<Totals>, call: impl Fn() -> F) -> T {
    let start = Instant::now();
    loop {
        match call().await {
            Ok(result) => {
                let mut totals = lock(totals);
                totals.longest_call = totals.longest_call.max(start.elapsed());
                return result;
            }
            Err(error) => lock(totals).error = Some(error.to_string()),
        }
        sleep(PAUSE).await;
    }
}
