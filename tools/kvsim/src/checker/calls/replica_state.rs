//! Feeds the [model](crate::model), and compares the replicas' results and contents with it.

use super::replies::describe;
use crate::checker::Checker;
use crate::model::{Record, ShardModel, VIOLATION};
use ringkv_shard::digest::Digest;
use ringkv_wire::checksum;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::value::NEVER_MS;

impl Checker {
    /// Compares the results that `store` has computed for `entry` with the model's. The model interprets the entry if
    /// no replica has applied it before.
    pub(in crate::checker) fn check_results(
        &self,
        store: StoreId,
        is_leader: bool,
        entry: &Entry,
        results: &[WriteResult],
    ) {
        let mut model = self.model.borrow_mut();
        let index = entry.index;
        let now_ns = self.exec.now_ns();
        let report = |problem: String| {
            self.report_violation(format!("{VIOLATION} {store} applied {} index {index}{problem}", entry.shard));
        };
        // A sealed parent ignores its later entries. The check for a single owner reports any results of those.
        if model.split_index(entry.shard).is_some_and(|split_index| split_index < index) {
            return;
        }
        let last_index = model.shard(entry.shard).last_index();
        if index > last_index + 1 {
            return report(format!(", but no replica has applied index {}", index - 1));
        }
        let mut events = None;
        if index > last_index {
            if let Err(error) = model.append(entry, now_ns) {
                report(format!(", which is invalid: {error}"));
            }
            events = Some(model.shard_mut(entry.shard).take_events());
            for execution in model.shard(entry.shard).executions(index) {
                if !self.replies.borrow_mut().settle(execution.fingerprint) {
                    report(format!(
                        ", where version {} repeats a call or runs a refused one",
                        execution.result.version
                    ));
                }
            }
            if entry.kind == EntryKind::Split {
                let maps = &self.state.borrow().maps;
                let parent = maps.range_of(entry.shard).expect("a map lists the pool of each replica");
                model.split(parent, |keyspace, key| maps.locate(keyspace, key));
            }
        }
        if is_leader {
            model.publish(entry.shard, index, now_ns);
        }
        let expected = model.shard(entry.shard).results(index);
        if let Some(at) = (0..results.len().max(expected.len())).find(|&at| results.get(at) != expected.get(at)) {
            let [got, expected] = [results, expected].map(|all| all.get(at).map_or("nothing".to_owned(), describe));
            report(format!(" with another result: operation {at} has {got:.300}, but the model has {expected:.300}"));
        }
        drop(model);
        events.into_iter().for_each(|events| self.follow_transactions(entry, events));
    }

    /// Compares a replica's digest with the model. `map` is the store's map at the start of the digest.
    pub(in crate::checker) fn check_contents(&self, store: StoreId, shard: ShardId, map: &ClusterMap, digest: &Digest) {
        let index = digest.index.min(self.model().split_index(shard).unwrap_or(u64::MAX));
        let (keys, hash) = contents(self.model().shard(shard), index, map);
        if (digest.keys, digest.tree) != (keys, hash) {
            self.report_violation(format!(
                "{VIOLATION} {store} has other contents in {shard} at index {}: {} keys with hash {:x}, but the model \
                 has {keys} with {hash:x}",
                digest.index, digest.keys, digest.tree
            ));
        }
    }
}

/// Returns [`Digest::keys`] and [`Digest::tree`] for the model's state at `index`.
fn contents(shard: &ShardModel, index: u64, map: &ClusterMap) -> (u64, u64) {
    let mix = |hash: u64, part: u64| {
        let mixed = (hash.rotate_left(23) ^ part).wrapping_mul(0xff51_afd7_ed55_8ccd);
        (mixed ^ (mixed >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53)
    };
    let mut keys = 0;
    let mut hash = 0;
    for keyspace in shard.keyspaces().filter(|&keyspace| !map.is_dropped(keyspace)) {
        for (key, Record { value, version, expiry_ms }) in shard.range(keyspace, &KeyRange::all(), index) {
            let name = u64::from(keyspace.0) << 32 | u64::from(checksum(key));
            let content = (key.len() as u64) << 32 | u64::from(checksum(value));
            let parts = [name, content, value.len() as u64, *version, expiry_ms.unwrap_or(NEVER_MS)];
            keys += 1;
            hash = parts.into_iter().fold(hash, mix);
        }
    }
    (keys, hash)
}
