//! Raises the versions of one restored keyspace above those of the keyspace that had its name.
//!
//! A version derives from the log index of its shard, and a new keyspace maps its keys to other shards. A new pool
//! starts its logs at the map's first index. The running logs of a shared pool cannot skip, so writes advance them.

use std::collections::BTreeMap;

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::try_join_all;
use ringkv::Client;
use ringkv::internal::ClientExt;
use ringkv_admin::AdminError;
use ringkv_admin::restores::PROGRESS;
use ringkv_wire::access::Right;
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, KeyspaceInfo};
use ringkv_wire::version::index_of;

use super::commands::raise_versions;
use super::{Restore, Scope};
use crate::manifest::Settings;

/// The most log entries by which a restore advances a shard. Each takes a commit, so these take some minutes.
const ENTRIES_MAX: u64 = 100_000;

impl Restore {
    /// Raises the first index if the keyspace returns under its old name, and will get a new pool.
    /// [`Restore::raise_versions_of`] checks the result, so a refusal is no error.
    pub(super) async fn raise_versions_of_new_pool(&mut self) -> anyhow::Result<()> {
        let map = &self.cluster.admin.map;
        let old = &self.manifest.keyspaces[0];
        let keeps_name = matches!(&self.scope, Scope::Keyspace { name, target } if name == target);
        let is_new = keeps_name && old.eventual.is_none() && map.keyspace(&old.name).is_none();
        let gets_new_pool = is_new && old.pool > DEFAULT_POOL && self.layout.neighbor(old, map).is_none();
        // Another restore would take the new first index for that of a recovery.
        let is_alone = !map.keyspaces.iter().any(|info| info.name.starts_with(PROGRESS));
        if !gets_new_pool || !is_alone || self.cluster.require(Right::Admin, None).is_err() {
            return Ok(());
        }
        let raise = raise_versions(&self.manifest, self.cluster.clock.now_ms(), Some(map.next_keyspace));
        let _only_causes_a_refusal = self.await_new_shards().await;
        match self.apply(raise).await {
            Err(error) if matches!(error.downcast_ref(), Some(AdminError::Refused(_))) => Ok(()),
            applied => applied,
        }
    }

    /// Advances the shards of the empty keyspace `new`, to which `client` is bound, beyond all versions of `old`.
    /// Returns whether that was possible.
    pub(super) async fn raise_versions_of(
        &self,
        old: &Settings,
        new: &KeyspaceInfo,
        client: &Client,
    ) -> anyhow::Result<bool> {
        let map = client.refresh_map().await?;
        let is_same_cluster = self.manifest.cluster == map.cluster.to_string();
        let has_same_shards = is_same_cluster && new.id.0 == old.id;
        if has_same_shards || new.eventual.is_some() || matches!(self.scope, Scope::Cluster { .. }) {
            return Ok(true);
        }
        let keys = key_of_each_shard(&map, new);
        let indexes = try_join_all(keys.values().map(|key| advance(client, key, 0))).await?;
        // The old keyspace may have issued versions after the backup, but none beyond the logs of its pool. If those
        // are out of reach, only a log that began after the backup, at the time in µs, is known to be above them.
        let has_old_logs = is_same_cluster && new.pool == old.pool;
        let unreachable_logs = if has_old_logs { 0 } else { self.manifest.started_ms.saturating_mul(1000) };
        let saved = self.manifest.slices().map(|slice| index_of(slice.content.version_max));
        let highest = indexes.iter().copied().chain(saved).fold(unreachable_logs, u64::max);
        if indexes.iter().any(|index| highest - index > ENTRIES_MAX) {
            return Ok(false);
        }
        try_join_all(keys.values().map(|key| advance(client, key, highest))).await?;
        let shards_now = key_of_each_shard(&*client.refresh_map().await?, new);
        ensure!(shards_now.keys().eq(keys.keys()), "a shard has split while its versions were raised");
        Ok(true)
    }
}

/// Advances the log of the shard of the absent `key` by deletes, at least once and up to `goal`. Returns its index.
async fn advance(client: &Client, key: &Bytes, goal: u64) -> anyhow::Result<u64> {
    loop {
        let index = index_of(client.delete(key.clone()).await?.version);
        if index >= goal {
            return Ok(index);
        }
    }
}

/// Returns a random key of the keyspace `info` in each shard of its pool, or nothing if `map` lacks the keyspace.
fn key_of_each_shard(map: &ClusterMap, info: &KeyspaceInfo) -> BTreeMap<ShardId, Bytes> {
    let shards = map.serving_shards().filter(|shard| shard.id.pool() == info.pool).count();
    let mut keys = BTreeMap::new();
    while keys.len() < shards {
        let key = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
        let Some(shard) = map.shard_of(info.id, &key) else { break };
        keys.insert(shard.id, key);
    }
    keys
}
