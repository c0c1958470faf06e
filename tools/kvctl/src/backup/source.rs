//! Reads the keyspaces of a running cluster for a backup.

mod eventual;

use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use ringkv::internal::ClientExt;
use ringkv::scan::{Row, Scan};
use ringkv::{Advice, Client, KeyRange};
use ringkv_admin::Admin;
use ringkv_backup::create::Source;
use ringkv_backup::manifest::{Gap, Settings};
use ringkv_backup::record::Record;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, KeyspaceInfo, NodeState};
use ringkv_wire::value::ttl_to_ms;

use super::{connect, wall_ms};
use crate::ClusterArgs;
use eventual::EventualScan;

/// The time for which a backup waits for a shard that cannot be read at all.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A scan reports the TTLs that were left when it read ahead. It starts anew after this time, which bounds the error.
const READAHEAD_AGE_MAX: Duration = Duration::from_secs(1);
const PAGE_ROWS: usize = 4096;
/// The most map requests in flight. A node reserves only a few connections for administration.
const REQUESTS_MAX: usize = 16;

/// Gives `admin` the newest map that any node has. The map of a single node may lack a new keyspace.
pub async fn fetch_newest_map(admin: &mut Admin) {
    let nodes = admin.map.nodes.iter().filter(|node| matches!(node.state, NodeState::Active | NodeState::Draining));
    let stores = stream::iter(nodes.filter_map(|node| node.store_ids().next()));
    let maps = stores.map(|store| admin.store_map(&admin.map, store)).buffer_unordered(REQUESTS_MAX);
    let newer = async |newest: ClusterMap, map: Result<ClusterMap, String>| {
        map.ok().filter(|map| map.epoch > newest.epoch).unwrap_or(newest)
    };
    admin.map = maps.fold(admin.map.clone(), newer).await;
}

/// A running cluster.
pub struct Cluster {
    pub admin: Admin,
    args: ClusterArgs,
    /// The scan of the current keyspace, if that is strong.
    strong: Option<StrongScan>,
    /// It outlives a keyspace, because it remembers the owners that are down.
    eventual: EventualScan,
}

impl Cluster {
    pub async fn connect(args: &ClusterArgs) -> anyhow::Result<Cluster> {
        let mut admin = args.connect().await?;
        fetch_newest_map(&mut admin).await;
        Ok(Cluster { admin, args: args.clone(), strong: None, eventual: EventualScan::default() })
    }
}

impl Source for Cluster {
    fn describe(&self) -> (String, u8, Vec<Settings>) {
        let map = &self.admin.map;
        let replicas = |pool| map.pool(pool).map_or(1, |pool| pool.replicas);
        let settings = |info: &KeyspaceInfo| Settings {
            id: info.id.0,
            name: info.name.clone(),
            routing: info.routing,
            replicas: replicas(info.pool),
            watch_ms: info.watch.map(|watch| watch.retention_ms),
            eventual: info.eventual,
        };
        (map.cluster.to_string(), replicas(DEFAULT_POOL), map.keyspaces.iter().map(settings).collect())
    }

    async fn start(&mut self, keyspace: &Settings) -> anyhow::Result<()> {
        let id = KeyspaceId(keyspace.id);
        self.strong = None;
        if keyspace.eventual.is_some() {
            return self.eventual.start(&self.admin.map, id);
        }
        let client = connect(&self.args, &keyspace.name).await?;
        let map = client.map().await?;
        let is_same =
            map.cluster == self.admin.map.cluster && map.keyspace(&keyspace.name).is_some_and(|it| it.id == id);
        ensure!(is_same, "another keyspace has its name now; run the backup again");
        self.strong = Some(StrongScan { client, from: Bytes::new(), scan: None });
        Ok(())
    }

    async fn next_page(&mut self) -> anyhow::Result<Option<Vec<Record>>> {
        match &mut self.strong {
            Some(scan) => scan.next_page().await,
            None => self.eventual.next_page(&mut self.admin).await,
        }
    }

    fn gaps(&self) -> Vec<Gap> {
        if self.strong.is_some() { Vec::new() } else { self.eventual.gaps() }
    }

    async fn is_dropped(&mut self, keyspace: &Settings) -> bool {
        fetch_newest_map(&mut self.admin).await;
        self.admin.map.is_dropped(KeyspaceId(keyspace.id))
    }
}

/// A linearizable scan in key order. That order does not depend on the shards, so a split does not disturb a delta.
struct StrongScan {
    client: Client,
    /// The first key that has not been returned.
    from: Bytes,
    /// The running scan, with the time at which it began.
    scan: Option<(Scan, Instant)>,
}

impl StrongScan {
    async fn next_page(&mut self) -> anyhow::Result<Option<Vec<Record>>> {
        let started = Instant::now();
        let page = loop {
            let running = self.scan.take().filter(|(_, began)| began.elapsed() < READAHEAD_AGE_MAX);
            let (mut scan, began) = running.unwrap_or_else(|| {
                let range = KeyRange { start: self.from.clone(), end: None };
                (self.client.scan(range).page_size(PAGE_ROWS), Instant::now())
            });
            match scan.next_page().await {
                Ok(page) => {
                    self.scan = Some((scan, began));
                    break page;
                }
                Err(error) if error.advice() != Advice::Retry || started.elapsed() >= OUTAGE_MAX => {
                    return Err(error.into());
                }
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        };
        let (Some(page), now_ms) = (page, wall_ms()) else { return Ok(None) };
        if let Some(last) = page.rows.last() {
            self.from = [&last.key[..], &[0]].concat().into();
        }
        let record = |Row { key, value, version, ttl }| {
            let expiry_ms = ttl.map_or(0, |ttl| now_ms.saturating_add(ttl_to_ms(ttl)));
            Record { key, value: Some(value), version, expiry_ms }
        };
        Ok(Some(page.rows.into_iter().map(record).collect()))
    }
}
