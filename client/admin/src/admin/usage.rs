//! The size and the load of each keyspace, summed over the stores.

use std::collections::BTreeMap;
use std::time::Duration;

use bytesize::ByteSize;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::ring::size_limits::may_see_usage;
use ringkv_wire::ring::topology::KeyspaceInfo;
use ringkv_wire::store_status::{KeyspaceSize, Usage};
use tokio::time::{Instant, sleep};

use super::fan_out::ask_all;
use crate::{Admin, ClusterMap, Replies, StoreId};

/// The longest wait for a store's first measurement.
const MEASURING_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two requests for it.
const MEASURING_PAUSE: Duration = Duration::from_millis(100);
/// The share of its limit from which a keyspace is reported as nearly full.
const NEAR_PERCENT: u64 = 90;

/// The size and the load of one keyspace. [`ClusterMap::size_limit`] and [`ClusterMap::is_full`] give its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct KeyspaceUsage {
    /// An estimate of the live keys and values in one replica of each shard, before compression.
    pub bytes: u64,
    /// Whether `bytes` includes all shards. It lacks those that have no leader, or whose stores have not answered.
    pub is_complete: bool,
    /// The keys that were read, as a mean over the last 5 to 10 s.
    pub reads_per_s: f64,
    /// The keys that were written, likewise.
    pub writes_per_s: f64,
}

impl Admin {
    /// Asks all stores for the usage of the keyspaces in [`Admin::map`]. The result lacks the keyspaces for which the
    /// token has neither a grant nor the right `monitor`.
    ///
    /// A store measures the keyspaces without a limit only once it has been asked, so a call may wait up to 3 s.
    pub async fn keyspace_usage(&self) -> BTreeMap<KeyspaceId, KeyspaceUsage> {
        let stores = Vec::from_iter(self.map.stores());
        let results = ask_all(stores, |store| self.store_usage(store)).await;
        let replies = Vec::from_iter(results.into_values().flatten());
        let mut all = sum_sizes(&self.map, replies.iter().flat_map(|reply| &reply.sizes));
        for load in replies.iter().flat_map(|reply| &reply.loads) {
            all.entry(load.keyspace).and_modify(|sum| {
                sum.reads_per_s += load.reads_per_s;
                sum.writes_per_s += load.writes_per_s;
            });
        }
        let token = self.map.security.as_ref().and_then(|security| security.tokens.first());
        all.retain(|&id, _| self.map.keyspace_by_id(id).is_some_and(|info| may_see_usage(token, &info.name)));
        all
    }

    async fn store_usage(&self, store: StoreId) -> Result<Usage, String> {
        let until = Instant::now() + MEASURING_TIMEOUT;
        loop {
            let json = self.status_json(&self.map, store, StatusRequest::Usage).await?;
            let usage: Usage = serde_json::from_str(&json).map_err(|error| error.to_string())?;
            if !usage.is_measuring || Instant::now() >= until {
                return Ok(usage);
            }
            sleep(MEASURING_PAUSE).await;
        }
    }
}

/// Returns the size of each keyspace of `map`. A shard that several stores report counts once.
fn sum_sizes<'a>(
    map: &ClusterMap,
    sizes: impl Iterator<Item = &'a KeyspaceSize>,
) -> BTreeMap<KeyspaceId, KeyspaceUsage> {
    let mut shards: BTreeMap<_, BTreeMap<_, u64>> = BTreeMap::new();
    for size in sizes.filter(|size| map.shard(size.shard).is_some_and(|shard| shard.is_serving())) {
        let bytes = shards.entry(size.keyspace).or_default().entry(size.shard).or_default();
        *bytes = size.bytes.max(*bytes);
    }
    let usage = |info: &KeyspaceInfo| {
        let shards = shards.remove(&info.id).unwrap_or_default();
        let is_complete = shards.len() == map.shard_count(info.pool);
        let bytes = shards.into_values().fold(0, u64::saturating_add);
        (info.id, KeyspaceUsage { bytes, is_complete, ..KeyspaceUsage::default() })
    };
    map.keyspaces.iter().map(usage).collect()
}

/// Returns each keyspace that is at or near its size limit, with a description such as `9.5 MiB of 10.0 MiB`.
pub(crate) fn near_limit<'m>(map: &'m ClusterMap, replies: &Replies) -> Vec<(&'m KeyspaceInfo, String)> {
    if map.size_limits.bytes.is_empty() {
        return Vec::new();
    }
    let sizes = sum_sizes(map, replies.values().flatten().flat_map(|status| &status.keyspace_sizes));
    let describe = |info: &'m KeyspaceInfo| {
        let limit = map.size_limit(info)?;
        let bytes = sizes.get(&info.id)?.bytes;
        let is_near = map.is_full(info.id) || bytes >= limit / 100 * NEAR_PERCENT;
        is_near.then(|| (info, format!("{} of {}", ByteSize(bytes), ByteSize(limit))))
    };
    map.keyspaces.iter().filter_map(describe).collect()
}
