//! A randomized test in which the cluster changes all the time, and nodes learn of each change late.
//!
//! No call may fail unless its keyspace was dropped, and every acknowledged write must be applied exactly once.

use crate::map_changes::{add_keyspace, add_node, drop_keyspace, publish};
use crate::world::*;
use bytes::Bytes;
use ringkv_session::{CallId, Command, Error, KeyspaceId, NodeId, Outcome, ShardId, Status, StoreId};
use ringkv_wire::ids::ReplicaId;
use ringkv_wire::ring::topology::{META_POOL, PoolInfo};
use ringkv_wire::splitmix::SplitMix64;
use std::collections::{BTreeMap, BTreeSet};

struct Rebalance {
    w: World,
    rng: SplitMix64,
    /// The session tables of all shards.
    tokens: BTreeSet<(ShardId, u64)>,
    /// How often each value was applied. Every write has a unique value.
    applied: BTreeMap<Bytes, u32>,
    waiting: BTreeMap<CallId, (KeyspaceId, Bytes)>,
    /// The numbers of writes that succeeded, and that failed because their keyspace was dropped.
    counts: [usize; 2],
}

impl Rebalance {
    /// Publishes a random change. One node keeps its old map until the next change.
    fn change_map(&mut self) {
        let kind = self.rng.below(10);
        let pick = self.rng.below(1_000);
        let w = &mut self.w;
        w.stale_maps = [(w.map.nodes[pick % w.map.nodes.len()].id, w.map.clone())].into();
        let other_keyspace = w.map.keyspaces.get(1 + pick % 3).map(|keyspace| keyspace.id);
        match (kind, other_keyspace) {
            (0, _) => self.replace_oldest_node(),
            (1 | 2, Some(id)) => publish(w, |map| drop_keyspace(map, id)),
            (1..=3, None) => _ = publish(w, |map| add_keyspace(map, 1 + pick as u8 % 3)),
            _ => publish(w, |map| {
                // The first replica leads. It moves to the node's other store, or passes the leadership on.
                let at = pick % map.shards.len();
                let replicas = &mut map.shards[at].replicas;
                match kind % 2 {
                    0 => {
                        replicas[0].store.store ^= 1;
                        replicas[0].id = ReplicaId(map.epoch);
                    }
                    _ => replicas.rotate_left(1),
                }
            }),
        }
    }

    fn replace_oldest_node(&mut self) {
        let old: NodeId = self.w.map.nodes[0].id;
        publish(&mut self.w, |map| {
            let new = add_node(map).node;
            map.nodes.remove(0);
            let replicas = map.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
            replicas.filter(|replica| replica.store.node == old).for_each(|replica| replica.store.node = new);
        });
        self.w.aliases.insert(address("seed:7000"), self.w.map.nodes[0].address.clone());
        self.w.disconnect_where(|store| store.node == old);
    }

    fn serve(&mut self, request: &SentRequest) {
        let (header, operations) = request.write();
        let map = self.w.map_of(request.store);
        let is_known = |id: KeyspaceId| map.keyspaces.iter().any(|keyspace| keyspace.id == id);
        let leader: Option<StoreId> = self.w.map.shard(header.shard).map(|shard| shard.replicas[0].store);
        if map.shard(header.shard).and_then(|shard| map.replica_on(shard, request.store)).is_none() {
            return self.w.reject(request, Status::Moved, None);
        } else if leader != Some(request.store) {
            let hint = leader.filter(|_| self.rng.below(4) > 0);
            return self.w.reject(request, Status::NotLeader, hint);
        } else if !operations.ops.iter().all(|op| is_known(op.keyspace)) {
            return self.w.reject(request, Status::UnknownKeyspace, None);
        }
        for op in &operations.ops {
            assert_eq!(map.shard_of(op.keyspace, &op.key).map(|shard| shard.id), Some(header.shard));
            if self.tokens.insert((header.shard, op.seq)) {
                *self.applied.entry(op.value.clone()).or_default() += 1;
            }
        }
        match self.rng.below(30) {
            0 => self.w.reject(request, Status::Unknown, None),
            _ => self.w.accept(request),
        }
    }

    /// Writes to a keyspace of the session's map.
    fn put(&mut self, serial: usize) {
        let map = self.w.session.map().expect("the session has a map").clone();
        let keyspace = map.keyspaces[self.rng.below(map.keyspaces.len())].id;
        let key = bytes(&format!("k{}", self.rng.below(100)));
        let value = bytes(&format!("v{serial}"));
        let call = self.w.submit(Command::Put { keyspace, key, value: value.clone() });
        self.waiting.insert(call, (keyspace, value));
    }

    fn check_results(&mut self, seed: u64) {
        for call in self.w.done.keys().copied().collect::<Vec<_>>() {
            let (keyspace, value) = self.waiting.remove(&call).expect("a call completes only once");
            let result = self.w.write_result(call);
            let applied = self.applied.get(&value).copied().unwrap_or(0);
            self.counts[usize::from(result.is_err())] += 1;
            match result {
                Ok(_) => assert_eq!(applied, 1, "seed {seed}: {value:?}"),
                Err(Error::KeyspaceDropped { outcome, .. }) if self.w.map.is_dropped(keyspace) => {
                    assert!(applied <= u32::from(outcome == Outcome::Unknown), "seed {seed}: {value:?}");
                }
                Err(error) => panic!("seed {seed}: {value:?} failed: {error}"),
            }
        }
    }
}

fn run(seed: u64) -> [usize; 2] {
    let mut w = World::behind_named_seed();
    let meta = PoolInfo { id: META_POOL, replicas: 3, shard_bits: 0, eventual: None };
    w.map.shards.splice(0..0, meta.place(&w.map.nodes, 1));
    w.map.pools.insert(0, meta);
    w.poll();
    let (tokens, applied, waiting) = Default::default();
    let mut run = Rebalance { w, rng: SplitMix64(seed), tokens, applied, waiting, counts: [0; 2] };
    for step in 0..4_000 {
        if step < 3_000 {
            (0..2).for_each(|n| run.put(2 * step + n));
        }
        // Requests are in flight while the map changes.
        run.w.poll();
        if step < 3_000 && run.rng.below(20) == 0 {
            run.change_map();
        } else if step == 3_000 {
            run.w.stale_maps.clear();
        }
        for request in std::mem::take(&mut run.w.requests) {
            if run.w.map.node(request.store.node).is_some() {
                run.serve(&request);
            }
        }
        run.w.poll();
        run.w.advance_ms(10);
        run.check_results(seed);
    }
    assert!(run.waiting.is_empty(), "seed {seed}: every call must complete");
    assert!(run.w.open.values().all(|(store, _)| run.w.map.node(store.node).is_some()));
    run.counts
}

#[test]
fn no_call_fails_while_the_cluster_changes() {
    let [succeeded, dropped] = (0..12).map(run).fold([0; 2], |sum, counts| [sum[0] + counts[0], sum[1] + counts[1]]);
    println!("{succeeded} writes succeeded, and {dropped} lost their keyspace");
    assert!(dropped > 0 && succeeded > 10 * dropped);
}
