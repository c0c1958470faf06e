//! A configuration watcher, which keeps a local copy of all keys under a prefix up to date.
//!
//! Run with `cargo run -p ringkv --example config_watcher`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use futures_util::TryStreamExt;
use ringkv::watch::Watch;
use ringkv::{Bytes, Client, Error, ErrorKind};
use ringkv_testing::seeds_from_args;
use std::collections::BTreeMap;
use std::time::Duration;

const PREFIX: &str = "config/";

/// A copy of the configuration: the version and the value of each key.
struct Config {
    settings: BTreeMap<Bytes, (u64, Bytes)>,
    watch: Watch,
}

impl Config {
    /// Starts the watch before the scan, so that no write falls between them.
    async fn load(client: &Client) -> Result<Config, Error> {
        let watch = client.watch(PREFIX).await?;
        let rows = client.scan(PREFIX).map_ok(|row| (row.key, (row.version, row.value)));
        Ok(Config { settings: rows.try_collect().await?, watch })
    }

    /// Waits for the next changes and applies them.
    async fn update(&mut self, client: &Client) -> Result<(), Error> {
        let batch = match self.watch.next_batch().await {
            // The copy has fallen behind by more than the retention, so it starts again.
            Err(error) if error.kind() == ErrorKind::Compacted => {
                return Config::load(client).await.map(|config| *self = config);
            }
            other => other?,
        };
        for event in batch.events {
            // The scan may have seen this write or a later one.
            if self.settings.get(&event.key).is_some_and(|(version, _)| *version >= event.version) {
                continue;
            }
            match event.value {
                Some(value) => self.settings.insert(event.key, (event.version, value)),
                None => self.settings.remove(&event.key),
            };
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        self.settings.get(format!("{PREFIX}{name}").as_bytes()).map(|(_, value)| &value[..])
    }
}

/// Loads two settings, and then follows a change and a delete.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    // An operator does this once, with `kvctl keyspace alter default --watch 1h`.
    client.set_watch_retention("default", Duration::from_secs(3600)).await?;
    client.put("config/log_level", "info").await?;
    client.put("config/banner", "maintenance at noon").await?;

    let mut config = Config::load(client).await?;
    assert_eq!(config.get("log_level"), Some(&b"info"[..]));

    client.put("config/log_level", "debug").await?;
    client.delete("config/banner").await?;
    while config.get("log_level") != Some(b"debug") || config.get("banner").is_some() {
        config.update(client).await?;
    }
    println!("the configuration is now {:?}", config.settings);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
