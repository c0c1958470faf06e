//! Placement and cluster map tests: determinism, balance to within 1, distinct nodes and racks, and movement of about
//! K/N of the K replicas when one of N nodes joins or leaves.

use proptest::prelude::*;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, KeyspaceId, NodeId, Position, ShardId, StoreId};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::placement::Ring;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo, ShardInfo, ShardState};
use std::collections::BTreeMap;

fn member(id: u32, stores: usize) -> NodeInfo {
    NodeInfo::new(NodeId(id), address(&format!("db{id}:7000")), stores as u16)
}

fn address(text: &str) -> Address {
    text.parse().expect("a valid address")
}

fn map_of(members: &[NodeInfo], replicas: u8, shard_bits: u8) -> ClusterMap {
    let keyspace = KeyspaceInfo {
        id: KeyspaceId(1),
        name: "default".into(),
        pool: 1,
        routing: Routing::Whole,
        watch: None,
        eventual: None,
    };
    let pool = PoolInfo { id: 1, replicas, shard_bits, eventual: None };
    ClusterMap::from_members(ClusterId([7; 16]), members, &[keyspace], &[pool])
}

fn uniform_members(nodes: std::ops::RangeInclusive<u32>) -> Vec<NodeInfo> {
    nodes.map(|id| member(id, 2)).collect()
}

/// Returns (replica count, leader count) for every store, including empty stores.
fn loads(map: &ClusterMap) -> BTreeMap<StoreId, (usize, usize)> {
    let mut loads = BTreeMap::new();
    for node in &map.nodes {
        loads.extend(node.store_ids().map(|store| (store, (0, 0))));
    }
    for shard in &map.shards {
        for (at, replica) in shard.replicas.iter().enumerate() {
            let load = loads.entry(replica.store).or_default();
            load.0 += 1;
            load.1 += usize::from(at == 0);
        }
    }
    loads
}

fn spread(values: impl Iterator<Item = usize> + Clone) -> usize {
    values.clone().max().unwrap_or(0) - values.min().unwrap_or(0)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn store_loads_differ_by_at_most_one(nodes in 1u32..12, stores in 1usize..5, replicas in 1u8..6, bits in 0u8..8) {
        let members: Vec<NodeInfo> = (1..=nodes).map(|id| member(id * 3, stores)).collect();
        let map = map_of(&members, replicas, bits);
        prop_assert_eq!(map.shards.len(), 1 << bits);
        let loads = loads(&map);
        prop_assert!(spread(loads.values().map(|l| l.0)) <= 1, "replicas {:?}", loads);
        prop_assert!(spread(loads.values().map(|l| l.1)) <= 1, "leaders {:?}", loads);
        for shard in &map.shards {
            prop_assert_eq!(shard.replicas.len(), usize::from(replicas).min(nodes as usize));
            let mut on: Vec<NodeId> = shard.replicas.iter().map(|r| r.store.node).collect();
            on.sort();
            on.dedup();
            prop_assert_eq!(on.len(), shard.replicas.len(), "replicas must be on distinct nodes");
        }
    }

    #[test]
    fn member_order_does_not_affect_placement(seed in any::<u64>(), nodes in 2u32..9) {
        let mut members = uniform_members(1..=nodes);
        let map = map_of(&members, 3, 6);
        members.sort_by_key(|m| (u64::from(m.id.0) + 1).wrapping_mul(seed | 1));
        prop_assert_eq!(map_of(&members, 3, 6), map);
    }

    #[test]
    fn replica_counts_are_proportional_to_weight(weights in prop::collection::vec(1u16..=4, 4..8)) {
        let mut members = uniform_members(1..=weights.len() as u32);
        members.iter_mut().zip(&weights).for_each(|(m, w)| m.weight = w * 100);
        let map = map_of(&members, 2, 8);
        let total: usize = weights.iter().map(|&w| usize::from(w)).sum();
        let mut held: BTreeMap<NodeId, usize> = BTreeMap::new();
        map.shards.iter().flat_map(|s| &s.replicas).for_each(|r| *held.entry(r.store.node).or_default() += 1);
        // A node holds at most one replica per shard, so shares are exact only if no node's share exceeds that.
        if weights.iter().all(|&w| usize::from(w) * 2 <= total) {
            // Sainte-Laguë: no node has a stronger claim to another replica than any node has to its last one. A large
            // node may still be more than 1 from its exact share, if the shares of the small ones all round one way.
            for (giver, taker) in members.iter().flat_map(|giver| members.iter().map(move |taker| (giver, taker))) {
                let last = (2 * held[&giver.id] - 1) * usize::from(taker.weight);
                let next = (2 * held[&taker.id] + 1) * usize::from(giver.weight);
                prop_assert!(last <= next, "{} should give a replica to {}: {:?}", giver.id, taker.id, held);
            }
        }
    }

    #[test]
    fn replicas_use_distinct_racks_when_possible(racks in prop::collection::vec(1u32..4, 2..5), replicas in 2u8..5) {
        let mut members = Vec::new();
        for (rack, size) in racks.iter().enumerate() {
            for _ in 0..*size {
                let id = members.len() as u32 + 1;
                members.push(NodeInfo { rack: format!("r{rack}"), ..member(id, 2) });
            }
        }
        let map = map_of(&members, replicas, 6);
        let rack = |node: NodeId| map.node(node).map(|n| n.rack.clone()).unwrap_or_default();
        for shard in &map.shards {
            let mut held: BTreeMap<String, usize> = BTreeMap::new();
            shard.replicas.iter().for_each(|r| *held.entry(rack(r.store.node)).or_default() += 1);
            let wanted = shard.replicas.len();
            let capacity = |max: usize| racks.iter().map(|&size| max.min(size as usize)).sum::<usize>();
            let max = (1..).find(|&max| capacity(max) >= wanted).unwrap_or(1);
            prop_assert!(held.values().all(|&n| n <= max), "replicas per rack {:?}, maximum {}", held, max);
            prop_assert!(racks.len() < wanted || held.len() == wanted, "expected distinct racks: {:?}", held);
        }
    }
}

/// Counts the replicas of `newer` on a node that has no replica of the same shard in `older`.
fn moved_replicas(older: &ClusterMap, newer: &ClusterMap) -> usize {
    let moved = newer.shards.iter().map(|shard| {
        let before = older.shard(shard.id).map_or(&[][..], |s| &s.replicas);
        shard.replicas.iter().filter(|r| before.iter().all(|b| b.store.node != r.store.node)).count()
    });
    moved.sum()
}

/// When one of `n` nodes joins or leaves, between 1 and 2 times its fair share of the replicas moves.
#[test]
fn join_or_leave_moves_about_one_nodes_share() {
    for n in [4u32, 5, 8, 16] {
        let small = map_of(&uniform_members(1..=n - 1), 3, 10);
        let large = map_of(&uniform_members(1..=n), 3, 10);
        let share = 3 * 1024 / n as usize;
        for (what, moved) in [("join", moved_replicas(&small, &large)), ("leave", moved_replicas(&large, &small))] {
            println!("{what} of node {n}: {moved} replicas, share {share}");
            assert!(moved >= share, "{what} of node {n}: {moved} moved, expected at least {share}");
            assert!(moved <= share * 2, "{what} of node {n}: {moved} moved, more than twice the share of {share}");
        }
    }
}

#[test]
fn removing_any_node_moves_about_its_share() {
    let all = uniform_members(1..=9);
    let before = map_of(&all, 3, 10);
    for removed in [1usize, 5, 9] {
        let rest: Vec<NodeInfo> = all.iter().filter(|m| m.id != NodeId(removed as u32)).cloned().collect();
        let moved = moved_replicas(&before, &map_of(&rest, 3, 10));
        let share = 3 * 1024 / 9;
        assert!((share..=share * 2).contains(&moved), "node {removed} left: {moved} moved, share {share}");
    }
}

#[test]
fn virtual_node_count_scales_with_weight() {
    let mut nodes = uniform_members(1..=3);
    nodes[1].weight = 50;
    nodes[2].weight = 0;
    let ring = Ring::new(&nodes);
    // From every sampled position, the successors are the two nodes with tokens, never the node of weight 0.
    let mut first = [0usize; 3];
    for i in 0..4096u32 {
        let successors: Vec<usize> = ring.successors(Position(i << 20)).collect();
        assert_eq!(successors.len(), 2);
        first[successors[0]] += 1;
        assert_eq!(ring.first_successor(Position(i << 20), |_| true), Some(successors[0]));
        assert_eq!(ring.first_successor(Position(i << 20), |node| node != successors[0]), Some(successors[1]));
    }
    assert_eq!(ring.first_successor(Position(0), |_| false), None);
    let tokens: Vec<(Position, usize)> = ring.tokens().collect();
    assert!(tokens.is_sorted());
    assert_eq!([0, 1, 2].map(|node| tokens.iter().filter(|token| token.1 == node).count()), [150, 75, 0]);
    assert!(first[0] > first[1] && first[1] > 4096 / 5, "twice the weight should own about twice the ring: {first:?}");
}

#[test]
fn key_maps_to_the_shard_that_owns_its_hash_range() {
    let map = map_of(&uniform_members(1..=3), 3, 4);
    for i in 0..1000u32 {
        let shard = map.shard_of(KeyspaceId(1), &i.to_le_bytes()).expect("every position belongs to a shard");
        let at = ringkv_wire::ring::hash::key_hash(KeyspaceId(1), &i.to_le_bytes()) >> 32;
        let range = u64::from(shard.id.range_index());
        assert!((range << 28..(range + 1) << 28).contains(&at));
    }
    assert!(map.shard_of(KeyspaceId(2), b"a").is_none());
    assert_eq!(map.shards_on(StoreId::new(1, 0)).count(), 8);
    assert_eq!(map.address(StoreId::new(2, 1)), Some(&address("db2:7000")));
    assert_eq!(map.client_address(StoreId::new(2, 1)), Some(&address("db2:7000")));
    assert_eq!(map.address(StoreId::new(2, 2)), None);
    assert_eq!(map.address(StoreId::new(4, 0)), None);
}

#[test]
fn shards_have_no_replicas_without_usable_nodes() {
    let map = map_of(&[], 3, 2);
    assert!(map.shards.iter().all(|s| s.replicas.is_empty()));
    let idle = NodeInfo { weight: 0, ..member(1, 2) };
    assert!(map_of(&[idle], 3, 2).shards.iter().all(|s| s.replicas.is_empty()));
}

#[test]
fn cluster_map_encoding_round_trips() {
    let mut members = uniform_members(1..=4);
    members[0].rack = "süd".into();
    members[1].address = address("[2001:db8::1]:7000");
    members[2].client_address = Some(address("10.0.0.1:17000"));
    let mut map = map_of(&members, 3, 5);
    map.keyspaces.push(KeyspaceInfo {
        id: KeyspaceId(2),
        name: "p".into(),
        pool: 1,
        routing: Routing::Prefix(b'/'),
        watch: None,
        eventual: None,
    });
    map.keyspaces.push(KeyspaceInfo {
        id: KeyspaceId(3),
        name: "t".into(),
        pool: 1,
        routing: Routing::HashTag,
        watch: None,
        eventual: None,
    });
    map.next_keyspace = KeyspaceId(4);
    let mut bytes = Vec::new();
    map.encode(&mut bytes);
    assert_eq!(ClusterMap::decode(bytes.clone().into()), Ok(map.clone()));
    for len in 0..bytes.len() {
        assert!(ClusterMap::decode(bytes[..len].to_vec().into()).is_err(), "truncated to {len} bytes");
    }
    for at in 0..bytes.len() {
        for flip in [1u8, 0x80, 0xff] {
            let mut bad = bytes.clone();
            bad[at] ^= flip;
            if let Ok(other) = ClusterMap::decode(bad.clone().into()) {
                let mut reencoded = Vec::new();
                other.encode(&mut reencoded);
                assert_eq!(reencoded, bad, "accepted input must re-encode to the same bytes");
            }
        }
    }
}

#[test]
fn shard_locator_agrees_with_the_map_in_every_pool() {
    let keyspace = |id: u32, pool, routing| KeyspaceInfo {
        id: KeyspaceId(id),
        name: format!("k{id}"),
        pool,
        routing,
        watch: None,
        eventual: None,
    };
    let keyspaces = [
        keyspace(1, 1, Routing::Whole),
        keyspace(2, 4, Routing::Prefix(b'/')),
        keyspace(9, 1, Routing::HashTag),
        keyspace(11, 7, Routing::Whole),
    ];
    let pools =
        [(1, 3), (4, 0), (7, 5)].map(|(id, shard_bits)| PoolInfo { id, replicas: 3, shard_bits, eventual: None });
    let mut map = ClusterMap::from_members(ClusterId([7; 16]), &uniform_members(1..=3), &keyspaces, &pools);
    // Splits make the hash ranges unequal.
    for parent in [ShardId::new(1, 3), ShardId::new(4, 0), ShardId::new(7, 30)] {
        let at = map.shard_index(parent).unwrap();
        map.shards[at].state = ShardState::Splitting;
        for child in map.children_of(parent).unwrap() {
            map.shards.push(ShardInfo::new(child, *map.hash_range(child).start(), 1, []));
        }
        map.shards.sort_by_key(|shard| shard.id);
    }
    let locator = map.shard_locator();
    for i in 0..4000u32 {
        let key = format!("{{{}}}/{i}", i % 97);
        for id in [1, 2, 9, 11] {
            let found = locator.find(KeyspaceId(id), key.as_bytes()).map(|at| &map.shards[at]);
            assert_eq!(found, map.shard_of(KeyspaceId(id), key.as_bytes()), "key {key} in keyspace {id}");
            assert!(found.is_some());
        }
        assert_eq!(locator.find(KeyspaceId(3), key.as_bytes()), None);
    }
}

#[test]
fn new_pool_gives_each_store_the_same_share_whatever_the_size_of_its_node() {
    let members = Vec::from_iter((1..=13).map(|id| member(id, if id == 1 { 8 } else { 2 })));
    assert_eq!(Vec::from_iter(loads(&map_of(&members, 3, 8)).into_values()), [(24, 8); 32]);
}

#[test]
fn automatic_move_rate_follows_the_stores() {
    use ringkv_wire::ring::topology::ClusterSettings;
    let settings = ClusterSettings { move_bytes_per_s: ClusterSettings::MOVE_RATE_AUTO, ..ClusterSettings::default() };
    let mib = |(stores, receivers)| settings.move_share(stores, receivers).unwrap() >> 20;
    assert_eq!([(1, 1), (2, 2), (64, 1), (64, 16), (64, 64)].map(mib), [64, 32, 64, 32, 8]);
}
