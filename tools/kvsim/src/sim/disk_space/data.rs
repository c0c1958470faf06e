//! Writes and deletes the large values, and keeps account of those that may be live.

use super::{MS, Phase, WRITE_BOUND_NS};
use crate::workload::client::value;
use crate::world::cluster::KEYSPACE;
use futures_util::future::join_all;
use ringkv_session::ReadLevel;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

pub(super) const VALUE_BYTES: u64 = 30_000;
pub(super) const CALL_TIMEOUT_MS: u64 = 2_000;
const READ_TIMEOUT_MS: u64 = 10_000;
const RETRY_NS: u64 = 1_000 * MS;
/// A writer gives up after this long if its shard has no placement.
const GIVE_UP_NS: u64 = 10_000 * MS;
const CACHE_TTL_MS: u64 = 1_500;
const CACHE_GAP_NS: u64 = 150 * MS;
/// The number of concurrent deletes. The ledger can overstate a shard by that many values.
const DELETE_BATCH: usize = 4;

/// A strong or an eventual key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub shard: ShardId,
    keyspace: KeyspaceId,
    name: String,
}

/// The virtual time until which each large value may be live. A put counts from its first attempt.
#[derive(Default)]
pub(super) struct Ledger(BTreeMap<Key, u64>);

impl Ledger {
    /// Returns the live size of every data shard.
    pub fn live_bytes(&self, map: &ClusterMap, now_ns: u64) -> BTreeMap<ShardId, u64> {
        let mut sizes: BTreeMap<_, _> = map.shards.iter().map(|shard| (shard.id, 0)).collect();
        sizes.remove(&ShardId::META);
        for (key, _) in self.0.iter().filter(|(_, until_ns)| **until_ns > now_ns) {
            *sizes.entry(key.shard).or_default() += VALUE_BYTES;
        }
        sizes
    }

    fn strong_keys(&self, prefix: &str) -> Vec<Key> {
        self.0.keys().filter(|key| key.keyspace == KEYSPACE && key.name.starts_with(prefix)).cloned().collect()
    }
}

impl Phase {
    pub(super) fn eventual_keyspace(&self) -> KeyspaceId {
        self.cluster.map().keyspace(&Resolve::Lww.to_string()).expect("a settled cluster has its keyspaces").id
    }

    pub(super) fn key(&self, keyspace: KeyspaceId, name: String) -> Key {
        let shard = self.cluster.map().shard_of(keyspace, name.as_bytes()).expect("the keyspace exists").id;
        Key { shard, keyspace, name }
    }

    /// Returns whether a put reaches its quorum. Only an eventual key can have a TTL.
    pub(super) async fn put(&self, key: &Key, bytes: usize, ttl_ms: Option<u64>) -> bool {
        let caller = &self.caller;
        if key.keyspace == KEYSPACE {
            return caller.put(&key.name, bytes, CALL_TIMEOUT_MS).await;
        }
        let value = value(&caller.history.unique_name(caller.number), bytes);
        let update = match ttl_ms {
            Some(ttl_ms) => Update::AssignWithTtl(value, ttl_ms),
            None => Update::Assign(Some(value)),
        };
        let written = caller.eventual(key.keyspace, &key.name).timeout_ms(CALL_TIMEOUT_MS).update(update).await;
        written.is_ok_and(|written| written.copies >= written.quorum)
    }

    /// Writes `bytes` in large values. Returns false if a shard keeps refusing one.
    async fn write(&self, bytes: u64, gap_ns: u64, ttl_ms: Option<u64>, key: impl Fn(u64) -> Key) -> bool {
        for key in (0..bytes / VALUE_BYTES).map(key) {
            if !self.put_large(&key, ttl_ms).await {
                return false;
            }
            self.cluster.exec.sleep(gap_ns).await;
        }
        true
    }

    /// Repeats a put for as long as its shard has a placement. Returns whether it has succeeded.
    async fn put_large(&self, key: &Key, ttl_ms: Option<u64>) -> bool {
        let exec = &self.cluster.exec;
        let started_ns = exec.now_ns();
        loop {
            let until_ns = ttl_ms.map_or(u64::MAX, |ms| exec.now_ns() + ms * MS);
            self.ledger.borrow_mut().0.insert(key.clone(), until_ns);
            if self.put(key, VALUE_BYTES as usize, ttl_ms).await {
                return true;
            }
            let waited_ns = exec.now_ns() - started_ns;
            if waited_ns > GIVE_UP_NS && !self.placeable().shards.contains(&key.shard) {
                return false;
            }
            if waited_ns > GIVE_UP_NS + WRITE_BOUND_NS {
                self.report(&format!("{} accepts no large value although a placement exists", key.shard));
                return false;
            }
            exec.sleep(RETRY_NS).await;
        }
    }

    pub(super) async fn spread(&self, bytes: u64) {
        let keyspaces = [KEYSPACE, self.eventual_keyspace()];
        self.write(bytes, 20 * MS, None, |n| self.key(keyspaces[n as usize % 2], format!("spread{n}"))).await;
    }

    pub(super) async fn grow(&self, tag: u64, bytes: u64) {
        let key = |n| self.key(KEYSPACE, format!("{{{tag}}}{n}"));
        if !self.write(bytes, self.plan.write_gap_ms * MS, None, key).await {
            self.cluster.checker.count("space_tags_refused");
        }
    }

    pub(super) async fn write_cache(&self, bytes: u64) {
        let key = |n| self.key(self.eventual_keyspace(), format!("cache{n}"));
        if self.write(bytes, CACHE_GAP_NS, Some(CACHE_TTL_MS), key).await && self.is_node_down() {
            self.cluster.checker.count("space_caches_during_outages");
        }
        self.cluster.exec.sleep(CACHE_TTL_MS * MS).await;
    }

    /// Deletes the values of `tag`. A shard that has no placement may have lost its majority with a node.
    pub(super) async fn delete(&self, tag: u64) -> Result<(), String> {
        let exec = &self.cluster.exec;
        let keys = self.ledger.borrow().strong_keys(&format!("{{{tag}}}"));
        for batch in keys.chunks(DELETE_BATCH) {
            let shard = batch[0].shard;
            let started_ns = exec.now_ns();
            while join_all(batch.iter().map(|it| self.caller.delete(&it.name, CALL_TIMEOUT_MS))).await.contains(&false)
            {
                let waited_ns = exec.now_ns() - started_ns;
                if waited_ns > GIVE_UP_NS && self.is_node_down() && !self.placeable().shards.contains(&shard) {
                    return Ok(());
                }
                if waited_ns > WRITE_BOUND_NS {
                    return Err(format!("{shard} accepts no deletes"));
                }
                exec.sleep(RETRY_NS).await;
            }
            self.ledger.borrow_mut().0.extend(batch.iter().map(|key| (key.clone(), 0)));
        }
        Ok(())
    }

    /// Adds a read of every strong key to the history, where it exposes a lost write.
    pub(super) async fn read_all(&self) -> Result<(), String> {
        let names = Vec::from_iter(self.ledger.borrow().strong_keys("").into_iter().map(|key| key.name));
        let results = self.caller.get_many(&names, READ_TIMEOUT_MS, ReadLevel::Linearizable).await;
        results.iter().position(|is_read| !is_read).map_or(Ok(()), |at| Err(format!("{} is unreadable", names[at])))
    }
}
