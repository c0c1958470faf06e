//! Service discovery: instances register under a TTL, and a load balancer notices a death through its watch.
//!
//! Run with `cargo run -p ringkv --example service_discovery`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`. `config_watcher.rs` shows how to load the keys that exist already.

use ringkv::{Client, Error};
use ringkv_testing::seeds_from_args;
use std::collections::BTreeMap;
use std::time::Duration;

const PREFIX: &str = "services/api/";

/// Registers an instance. A live instance repeats this whenever a third of the TTL has passed.
async fn register(client: &Client, name: &str, address: &str, ttl: Duration) -> Result<(), Error> {
    client.put(format!("{PREFIX}{name}"), address).ttl(ttl).await.map(drop)
}

/// Follows two instances, of which one dies without a word.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    // An operator does this once, with `kvctl keyspace alter default --watch 1h`.
    client.set_watch_retention("default", Duration::from_secs(3600)).await?;
    let mut watch = client.watch(PREFIX).await?;
    register(client, "a", "10.0.0.1:80", Duration::from_secs(600)).await?;
    register(client, "b", "10.0.0.2:80", Duration::from_millis(200)).await?;

    let mut instances = BTreeMap::new();
    let mut deaths = 0;
    while deaths == 0 || instances.is_empty() {
        let event = watch.next().await.ok_or("the watch has ended")??;
        if event.is_expiry {
            println!("{:?} has died", event.key);
            deaths += 1;
        }
        // A watcher that is behind also gets registrations whose TTL has ended.
        match event.value.filter(|_| event.ttl != Some(Duration::ZERO)) {
            Some(address) => instances.insert(event.key, address),
            None => instances.remove(&event.key),
        };
    }
    assert!(instances.values().eq(["10.0.0.1:80"]));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
