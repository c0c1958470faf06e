//! A cluster of 100 nodes. If `RINGKV_SNAPSHOT_FILE` is set, the test runs five minutes of it, and writes the snapshot
//! to that file for work on the page.

use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ids::ReplicaId;
use ringkv_wire::ring::topology::{self, NodeInfo, PoolInfo, ReplicaInfo};
use ringkv_wire::store_status::{GossipMember, GossipState};

use super::*;

const DOWN: [u32; 3] = [17, 42, 87];
const BOUNDS_US: [u64; 8] = [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

fn scene() -> Scene {
    let node = |id: u32| NodeInfo {
        name: format!("db{id:03}"),
        rack: format!("rack-{}", id % 5 + 1),
        ..NodeInfo::new(NodeId(id), format!("10.0.{}.{id}:7400", id % 5).parse().unwrap(), 2)
    };
    let pool = |id, replicas, shard_bits, eventual| PoolInfo { id, replicas, shard_bits, eventual };
    let eventual = Some(EventualPool { created_epoch: 1, owners: 3 });
    let pools = [pool(0, 5, 0, None), pool(1, 3, 9, None), pool(2, 3, 8, eventual)];
    let setting = EventualSetting { resolve: Resolve::Siblings, read_quorum: None, write_quorum: None };
    let keyspaces = [keyspace(1, "default", 1), KeyspaceInfo { eventual: Some(setting), ..keyspace(2, "carts", 2) }];
    let nodes: Vec<NodeInfo> = (1..=100).map(node).collect();
    let mut scene = Scene::with_map(ClusterMap::from_members(ClusterId([0x5a; 16]), &nodes, &keyspaces, &pools));
    for (&id, reply) in &mut scene.replies {
        let store = reply.as_mut().unwrap();
        store.shards.retain(|replica| replica.shard.pool() != 2);
        store.shards.iter_mut().for_each(|replica| replica.table_bytes = (900 + weight(&replica.shard) % 200) << 20);
        let owned = scene.map.shards_on(id).filter(|shard| shard.id.pool() == 2).map(|shard| ReplicaStatus {
            shard: shard.id,
            replica: ReplicaId(1),
            is_listed: true,
            bytes: 200 << 20,
            agreed_ms: Some(weight(&shard.id) * 4),
            ..ReplicaStatus::default()
        });
        store.eventual.replicas = owned.collect();
    }
    scene
}

/// Returns a shard's share of the load. A few shards are hot.
fn weight(shard: &ShardId) -> u64 {
    let hash = shard.to_string().bytes().fold(7u64, |hash, byte| (hash * 131 + u64::from(byte)) % 100_003);
    if hash % 97 == 0 { 900 } else { 100 + hash % 150 }
}

/// Sets the measurements of every store, after `work` units of load of which `slow` were slow.
fn measure(h: &mut Harness, work: u64, slow: u64, has_gossip: bool) {
    let uptime_ms = 3_600_000 + h.now_ms - START_MS;
    let down: Vec<u32> = h.scene.replies.iter().filter(|(_, reply)| reply.is_err()).map(|(id, _)| id.node.0).collect();
    for (id, store) in h.scene.replies.iter_mut().filter_map(|(id, reply)| Some((id, reply.as_mut().ok()?))) {
        let eventual = store.eventual.replicas.iter().map(|replica| replica.shard);
        let shards: Vec<ShardId> = store.shards.iter().map(|replica| replica.shard).chain(eventual).collect();
        let reads = |shard: &ShardId| weight(shard) * work / 100;
        let load = |s: &ShardId| ReplicaLoad { shard: *s, reads: reads(s), writes: reads(s) / 4, keys: 2_000_000 };
        store.load = shards.iter().map(load).collect();
        let all: u64 = shards.iter().map(reads).sum();
        store.counters = named_counters([("reads", all), ("writes", all / 4), ("elections_won", 3)]);
        store.latency.bounds_us = BOUNDS_US.to_vec();
        store.latency.read.counts = vec![work * 30, work * 55, work * 14, work, slow, 0, 0, 0, 0];
        store.latency.write.counts = vec![0, 0, 0, work * 20, work * 65, work * 14, work, slow * 3, 0];
        let hot = shards.iter().filter(|shard| weight(shard) == 900).map(|&shard| {
            let key = format!("user:{}", shard.range_index());
            let keyspace = KeyspaceId(shard.pool().max(1).into());
            let key_hex = key.bytes().map(|byte| format!("{byte:02x}")).collect();
            let reads_per_s = (300 + id.node.0 * 3).into();
            let writes_per_s = id.node.0.into();
            HotKey { keyspace, shard, key_hex, key_bytes: key.len(), reads_per_s, writes_per_s }
        });
        let seen = (1..=100).filter(|_| has_gossip && id.store == 0).map(|node| {
            let is_down = down.contains(&node);
            let phi = if is_down { 100.0 } else { f64::from(node % 9) / 10.0 };
            let phi = (1..=3).contains(&((node + 100 - id.node.0) % 100)).then_some(phi);
            let state = if is_down { GossipState::Down } else { GossipState::Alive };
            let address = h.scene.map.nodes[node as usize - 1].address.clone();
            GossipMember { node: NodeId(node), address, state, phi, boot: 1, failed_stores: Vec::new() }
        });
        store.uptime_ms = uptime_ms;
        store.hot_keys = hot.collect();
        store.gossip.get_or_insert_default().nodes = seen.collect();
    }
}

/// Kills a node, and lets other replicas take over its shards.
fn kill(h: &mut Harness, node: u32) {
    (0..2).for_each(|store| h.scene.kill(StoreId::new(node, store)));
    let shards = h.scene.map.shards.clone();
    for shard in shards.iter().filter(|shard| shard.id.pool() != 2 && shard.replicas[0].store.node.0 == node) {
        h.elect(shard.id, shard.replicas[1].store, &[]);
    }
}

/// Marks a node as dead, and starts to move 12 of its replicas.
fn evacuate(map: &mut ClusterMap, node: u32) {
    map.epoch += 1;
    map.nodes[node as usize - 1].state = NodeState::Dead;
    let shards = map.shards.iter_mut().filter(|shard| shard.stores().any(|store| store.node.0 == node));
    for (at, shard) in (0..12).zip(shards) {
        let is_free = |to: &u32| !DOWN.contains(to) && shard.stores().all(|store| store.node.0 != *to);
        let store = StoreId::new((3 + at * 8..).find(is_free).unwrap(), 0);
        shard.replicas.iter_mut().find(|replica| replica.store.node.0 == node).unwrap().role = ReplicaRole::Leaving;
        shard.replicas.push(ReplicaInfo { store, id: ReplicaId(map.epoch), role: ReplicaRole::Joining });
        shard.state = topology::ShardState::Moving;
    }
}

#[test]
fn a_snapshot_of_100_nodes_is_complete_and_small() {
    let file = std::env::var_os("RINGKV_SNAPSHOT_FILE");
    let steps = if file.is_some() { 100 } else { 1 };
    let mut work = 0;
    let mut slow = 0;
    let mut h = Harness::new(scene());
    for step in 1..=steps {
        let victims = DOWN.into_iter().zip([30, 60, 85]).filter(|(_, at)| step == steps.min(*at));
        for (node, _) in victims {
            kill(&mut h, node);
            slow += 900;
        }
        if step == steps.min(90) {
            evacuate(&mut h.scene.map, DOWN[0]);
        }
        work += (300.0 + 60.0 * (f64::from(step) / 9.0).sin() + f64::from(step * 37 % 23)) as u64;
        measure(&mut h, work, slow, step == steps);
        h.step(3_000);
    }
    let snapshot = &h.last.snapshot;
    let up = snapshot.nodes.iter().filter(|node| node.is_up).count();
    assert_eq!((up, snapshot.shards.len(), snapshot.moves.len()), (97, 769, 12));
    assert_eq!(snapshot.cluster.as_ref().unwrap().health, Degraded);
    assert!(snapshot.nodes.iter().filter(|node| node.is_up).all(|node| (3..=6).contains(&node.gossip.len())));
    let mut state = json!(**snapshot);
    state["demo"] = Value::Null;
    let text = state.to_string();
    assert!(text.len() < 600_000, "{} bytes", text.len());
    file.into_iter().for_each(|file| std::fs::write(file, &text).unwrap());
}
