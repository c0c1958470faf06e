//! Scripted tests of a cluster map that changes: replicas move, nodes come and go, and keyspaces are dropped.

use crate::world::*;
use ringkv_session::{
    Actions, CallId, Cause, Command, Completion, Error, KeyspaceId, NodeId, Outcome, Status, StoreId,
};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::ReplicaId;
use ringkv_wire::msg::client::ReadResult;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::*;

/// Publishes a changed map. The session has not heard of it yet.
pub fn publish<T>(w: &mut World, change: impl FnOnce(&mut ClusterMap) -> T) -> T {
    w.map.epoch += 1;
    let result = change(&mut w.map);
    let mut encoded = Vec::new();
    w.map.encode(&mut encoded);
    ClusterMap::decode(encoded.into()).expect("the test's map is valid");
    result
}

/// Adds a node with 2 stores, and returns its first store.
pub fn add_node(map: &mut ClusterMap) -> StoreId {
    let id = map.next_node;
    map.next_node.0 += 1;
    map.nodes.push(NodeInfo::new(id, address(&format!("db{}:7000", id.0)), 2));
    StoreId { node: id, store: 0 }
}

/// Adds a keyspace to `pool`, which is created with 2 shards if it does not exist.
pub fn add_keyspace(map: &mut ClusterMap, pool: u8) -> KeyspaceId {
    if map.pool(pool).is_none() {
        let info = PoolInfo { id: pool, replicas: 3, shard_bits: 1, eventual: None };
        map.shards.extend(info.place(&map.nodes, map.epoch));
        map.shards.sort_by_key(|shard| shard.id);
        map.pools.push(info);
        map.pools.sort_by_key(|pool| pool.id);
    }
    let id = map.next_keyspace;
    map.next_keyspace.0 += 1;
    map.keyspaces.push(KeyspaceInfo { routing: Routing::HashTag, ..keyspace(id, format!("k{}", id.0), pool) });
    id
}

/// Drops a keyspace, and the pools that it leaves empty, except the default pool.
pub fn drop_keyspace(map: &mut ClusterMap, id: KeyspaceId) {
    map.keyspaces.retain(|keyspace| keyspace.id != id);
    let is_used = |pool: u8| pool <= DEFAULT_POOL || map.keyspaces.iter().any(|keyspace| keyspace.pool == pool);
    map.pools.retain(|pool| is_used(pool.id));
    map.shards.retain(|shard| is_used(shard.id.pool()));
}

/// Replaces all nodes by new ones, and returns them.
fn replace_all_nodes(map: &mut ClusterMap) -> Vec<NodeId> {
    map.nodes.clear();
    let nodes = (0..3).map(|_| add_node(map).node).collect();
    map.shards = map.pools[0].place(&map.nodes, map.epoch).into();
    nodes
}

fn shard_of_key(map: &mut ClusterMap) -> &mut ShardInfo {
    let at = map.shard_locator().find(KEYSPACE, b"key").expect("the key has a shard");
    &mut map.shards[at]
}

fn refresh(w: &mut World) {
    let call = w.submit(Command::RefreshMap { min_epoch: w.map.epoch });
    w.advance_ms(60);
    assert_eq!(w.done.remove(&call), Some(Completion::Map(Ok(w.map.clone().into()))));
}

fn put_in(w: &mut World, keyspace: KeyspaceId, key: &str) -> CallId {
    w.submit(Command::Put { keyspace, key: bytes(key), value: bytes("v") })
}

#[test]
fn moved_status_from_a_store_that_is_behind_tries_the_next_replica() {
    let mut w = World::ready();
    w.advance_ms(100);
    let (call, first) = w.send_put();
    w.reject(&first, Status::Moved, None);
    w.poll();
    assert_eq!(w.session.stats().map_refetches, 1, "the refresh must not wait");
    let second = w.request_after_ms(5);
    assert_eq!((second.store, second.write().1), (w.replicas("key")[1], first.write().1));
    w.complete_write(&second, call);
}

#[test]
fn leader_hint_to_an_unknown_node_refreshes_the_map() {
    let mut w = World::ready();
    let call = w.put("key", "10");
    w.poll();
    let leader = publish(&mut w, add_node);
    publish(&mut w, |map| shard_of_key(map).replicas[2].store = leader);
    for _ in 0..100 {
        match w.requests.pop_front() {
            Some(request) if request.store == leader => w.reply_write(&request, &[Status::Ok]),
            Some(request) => w.reject(&request, Status::NotLeader, Some(leader)),
            None => w.advance_ms(5),
        }
        w.poll();
    }
    assert!(w.write_result(call).is_ok());
}

#[test]
fn retry_leaves_a_node_that_has_two_replicas() {
    let mut w = World::new(|_| {});
    w.auto_map_replies = true;
    let [first, _, last] = w.replicas("key")[..] else { panic!("the shard has 3 replicas") };
    publish(&mut w, |map| {
        let epoch = map.epoch;
        let shard = shard_of_key(map);
        let store = StoreId { store: 1 - last.store, ..last };
        shard.replicas[2].role = ReplicaRole::Leaving;
        shard.replicas.push(ReplicaInfo { store, id: ReplicaId(epoch), role: ReplicaRole::Joining });
        shard.state = ShardState::Moving;
        shard.revision = epoch;
    });
    let (_, mut request) = w.send_put();
    while request.store != last {
        w.reject(&request, Status::NotLeader, None);
        request = w.request_after_ms(20);
    }
    w.reject(&request, Status::NotLeader, None);
    assert_eq!(w.request_after_ms(20).store, first);
}

#[test]
fn joining_lost_and_dead_replicas_are_not_tried_first() {
    let mut w = World::new(|_| {});
    w.auto_map_replies = true;
    let [dead, reset, staying] = w.replicas("key")[..] else { panic!("the shard has 3 replicas") };
    publish(&mut w, |map| {
        let epoch = map.epoch;
        let node = |store: StoreId| store.node.0 as usize - 1;
        map.nodes[node(dead)].state = NodeState::Dead;
        map.nodes[node(reset)].resets.push(StoreReset { store: reset.store, epoch, token: 1 });
        let shard = shard_of_key(map);
        shard.replicas[1].role = ReplicaRole::Leaving;
        shard.replicas.insert(0, ReplicaInfo { store: reset, id: ReplicaId(epoch), role: ReplicaRole::Joining });
    });
    w.get("key");
    let mut tried = Vec::new();
    for _ in 0..4 {
        let request = w.request_after_ms(100);
        tried.push(request.store);
        w.reject(&request, Status::NotLeader, None);
    }
    assert_eq!(tried, [staying, reset, dead, staying]);
}

#[test]
fn higher_epochs_alone_refresh_every_5_seconds() {
    let mut w = World::ready();
    for _ in 0..210 {
        publish(&mut w, |_| {});
        w.get("key");
        let request = w.poll_request();
        w.reply_read(&request, &[ReadResult::Absent]);
        w.advance_ms(100);
    }
    assert_eq!(w.session.stats().map_refetches, 4);
}

#[test]
fn map_is_fetched_from_the_store_that_announced_it() {
    let mut w = World::ready();
    (0..40).for_each(|n| _ = w.get(&format!("k{n}")));
    w.poll();
    let request = w.request_after_ms(100);
    w.stale_maps = (1..=3).map(NodeId).filter(|&id| id != request.store.node).map(|id| (id, map())).collect();
    publish(&mut w, |_| {});
    w.reject(&request, Status::Moved, None);
    w.poll();
    assert_eq!((w.session.map().map(|map| map.epoch), w.session.stats().map_refetches), (Some(2), 1));
}

#[test]
fn write_in_flight_to_a_removed_node_is_retried_with_its_token() {
    let mut w = World::ready();
    let (call, first) = w.send_put();
    let old: Vec<_> = w.open.keys().copied().collect();
    publish(&mut w, replace_all_nodes);
    refresh(&mut w);
    assert!(old.iter().all(|conn| w.closed.contains(conn)), "connections to removed nodes must be closed");
    let second = w.next_request();
    assert_eq!((second.store, second.write().1), (w.leader("key"), first.write().1));
    w.reply_write(&second, &[Status::Ok]);
    w.dialed.clear();
    w.advance_ms(10_000);
    assert!(w.write_result(call).is_ok());
    assert_eq!(w.dialed, []);
}

#[test]
fn session_whose_nodes_are_all_gone_returns_to_its_seed() {
    let mut w = World::ready_with(|config| config.seeds.truncate(1));
    let nodes = publish(&mut w, replace_all_nodes);
    w.aliases.insert(address("db1:7000"), address(&format!("db{}:7000", nodes[0].0)));
    w.disconnect_where(|_| true);
    w.get("key");
    w.poll();
    w.advance_ms(1_500);
    assert_eq!(w.next_request().store, w.leader("key"));
}

#[test]
fn session_whose_seed_and_replicas_are_gone_asks_the_other_nodes() {
    let mut w = World::ready_with(|config| config.seeds.truncate(1));
    publish(&mut w, add_node);
    refresh(&mut w);
    publish(&mut w, |map| {
        let survivor = map.nodes[3].clone();
        replace_all_nodes(map);
        map.nodes.insert(0, survivor);
    });
    w.disconnect_where(|_| true);
    w.get("key");
    w.poll();
    w.advance_ms(6_000);
    assert_eq!(w.next_request().store, w.leader("key"));
}

#[test]
fn session_leaves_a_store_that_is_cut_off_from_the_cluster() {
    let mut w = World::behind_named_seed();
    w.poll();
    w.stale_maps.insert(NodeId(1), map());
    publish(&mut w, replace_all_nodes);
    w.aliases.insert(address("seed:7000"), address("db4:7000"));
    w.get("key");
    w.poll();
    for _ in 0..80 {
        w.advance_ms(100);
        match w.requests.pop_front() {
            Some(request) if request.store.node == NodeId(1) => w.reject(&request, Status::NotLeader, None),
            Some(request) => return assert_eq!(request.store, w.leader("key")),
            None => {}
        }
    }
    panic!("the session never found the new nodes");
}

#[test]
fn session_that_has_lost_most_nodes_dials_all_seeds_at_once() {
    let seeds = Vec::from_iter((1..=6).map(|n| address(&format!("seed{n}:7000"))));
    let mut w = World::new(|config| config.seeds = seeds.clone());
    w.aliases.extend(seeds.iter().map(|seed| (seed.clone(), address("db1:7000"))));
    w.auto_map_replies = true;
    w.poll();
    w.advance_ms(5_000);
    w.down.extend(w.map.nodes[1..].iter().flat_map(NodeInfo::store_ids));
    w.dialed.clear();
    (0..40).for_each(|n| _ = w.get(&format!("k{n}")));
    w.poll();
    w.advance_ms(500);
    assert!(seeds.iter().all(|seed| w.dialed.contains(seed)), "{:?}", w.dialed);
}

#[test]
fn session_dials_a_seed_if_its_only_store_answers_everything_but_map_requests() {
    let mut w = World::behind_named_seed();
    w.poll();
    w.auto_map_replies = false;
    w.down.extend(w.map.nodes[1..].iter().flat_map(NodeInfo::store_ids));
    w.dialed.clear();
    (0..40).for_each(|n| _ = w.get(&format!("k{n}")));
    for _ in 0..30 {
        w.poll();
        for request in Vec::from_iter(w.requests.drain(..)).iter().filter(|it| it.kind == Kind::Read) {
            w.reject(request, Status::NotLeader, None);
        }
        w.advance_ms(100);
    }
    assert!(w.dialed.contains(&address("seed:7000")), "{:?}", w.dialed);
}

/// Bug: the session dialed another seed every 2 s, and kept each one because it announced the newer map.
#[test]
fn connections_are_bounded_while_all_map_requests_are_refused() {
    let mut w = World::ready();
    w.auto_map_replies = false;
    w.map.epoch += 1;
    w.submit(Command::RefreshMap { min_epoch: w.map.epoch });
    let mut refused = 0;
    for _ in 0..1_200 {
        while let Some(request) = w.take_request(Kind::Map) {
            let mut body = Vec::new();
            ringkv_wire::msg::node::encode_map_reply(&w.header(Status::Busy), None, &mut body);
            w.reply(&request, Kind::MapReply, &body);
            refused += 1;
        }
        w.advance_ms(100);
    }
    assert!(refused > 40 && w.open.len() <= 6 + 16, "{refused} refusals, {} connections", w.open.len());
}

#[test]
fn dead_nodes_are_dialed_about_once_per_second() {
    let mut w = World::ready_with(|config| config.call_timeout_ms = 60_000);
    w.down.extend(w.map.nodes.iter().flat_map(NodeInfo::store_ids));
    w.disconnect_where(|_| true);
    w.get("key");
    w.poll();
    w.advance_ms(10_000);
    w.dialed.clear();
    w.advance_ms(10_000);
    // The session dials 3 replicas, 3 seeds and 1 node, each at most twice per second.
    assert!((70..=140).contains(&w.dialed.len()), "{} dials in 10 s", w.dialed.len());
}

#[test]
fn dropped_keyspace_fails_only_its_own_keys() {
    let mut w = World::ready();
    let doomed = publish(&mut w, |map| add_keyspace(map, DEFAULT_POOL));
    refresh(&mut w);
    let shard = |keyspace, key: &str| w.map.shard_of(keyspace, key.as_bytes()).map(|shard| shard.id);
    let key = (0..).map(|n| format!("k{n}")).find(|key| shard(doomed, key) == shard(KEYSPACE, "key")).expect("a key");
    let calls = [put_in(&mut w, doomed, &key), w.put("key", "10")];
    let shared = w.poll_request();
    publish(&mut w, |map| drop_keyspace(map, doomed));
    w.reject(&shared, Status::UnknownKeyspace, None);
    w.advance_ms(60);
    // A retry may have left before the new map arrived.
    let mut retry = w.next_request();
    while retry.write().1.ops.len() == 2 {
        w.reject(&retry, Status::UnknownKeyspace, None);
        w.advance_ms(60);
        retry = w.next_request();
    }
    assert_eq!(retry.write().1.first_open_seq, 2, "the failed write's sequence number must be finished");
    w.reply_write(&retry, &[Status::Ok]);
    let later = [put_in(&mut w, doomed, &key), w.submit(Command::Get { keyspace: doomed, key: bytes(&key) })];
    w.poll();
    let dropped = Error::KeyspaceDropped { keyspace: doomed, outcome: Outcome::NotApplied };
    assert!(w.write_result(calls[1]).is_ok());
    assert_eq!(w.write_result(calls[0]), Err(dropped.clone()));
    assert_eq!(w.write_result(later[0]), Err(dropped.clone()));
    assert_eq!(w.get_result(later[1]), Err(dropped));
}

#[test]
fn pool_id_is_reused_without_repeating_a_token() {
    let mut w = World::ready();
    let doomed = publish(&mut w, |map| add_keyspace(map, 2));
    refresh(&mut w);
    let in_flight = put_in(&mut w, doomed, "key");
    let old = w.poll_request();
    publish(&mut w, |map| drop_keyspace(map, doomed));
    let successor = publish(&mut w, |map| add_keyspace(map, 2));
    refresh(&mut w);
    w.advance_ms(1_500);
    let outcome = Outcome::Unknown;
    assert_eq!(w.write_result(in_flight), Err(Error::KeyspaceDropped { keyspace: doomed, outcome }));
    assert!(w.requests.is_empty(), "the write must not reach the new pool: {:?}", w.requests);
    (0..20).for_each(|n| _ = put_in(&mut w, successor, &format!("k{n}")));
    w.advance_ms(200);
    let request = w.requests.iter().find(|request| request.write().0.shard == old.write().0.shard);
    assert_eq!(request.expect("a write to the same shard ID").write().1.ops[0].seq, 2);
}

#[test]
fn refresh_call_waits_for_a_later_request_and_for_its_epoch() {
    let mut w = World::ready();
    w.auto_map_replies = false;
    let first = w.submit(Command::RefreshMap { min_epoch: 0 });
    let request = w.request_after_ms(60);
    let [second, third] = [0, 2].map(|min_epoch| w.submit(Command::RefreshMap { min_epoch }));
    w.reply_map(&request);
    w.poll();
    assert_eq!(w.done.keys().collect::<Vec<_>>(), [&first]);
    w.auto_map_replies = true;
    w.advance_ms(200);
    assert!(w.done.contains_key(&second) && !w.done.contains_key(&third));
    publish(&mut w, |_| {});
    w.advance_ms(60);
    assert!(w.done.contains_key(&third));
    assert!(w.requests.iter().all(|request| request.kind != Kind::Map));
}

#[test]
fn seed_without_a_cluster_is_retried_and_then_reported() {
    let mut w = World::new(|config| config.seeds.truncate(1));
    let call = w.submit(Command::Map);
    let mut actions = Actions::default();
    let mut dials = 0;
    while actions.done.is_empty() {
        w.now.boot_ns = w.session.next_deadline_ns().max(w.now.boot_ns);
        w.session.poll(w.now, dials, &mut actions);
        for (key, _, hello) in actions.connect.drain(..) {
            w.session.opened(w.now, key, &Hello { status: HandshakeStatus::NoCluster, ..hello });
            dials += 1;
        }
    }
    assert!((10..60).contains(&dials), "{dials} dials");
    let Some((id, Completion::Map(Err(error)))) = actions.done.pop() else { panic!("the call must fail") };
    assert_eq!((id, error.failure().map(|failure| failure.cause)), (call, Some(Cause::NoMap)));
    assert!(error.to_string().contains("kvctl cluster init"), "{error}");
}
