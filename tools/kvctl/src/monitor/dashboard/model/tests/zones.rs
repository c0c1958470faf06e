//! Clusters in three zones, whose stores are asked in rotation and whose shards do not fit into one reply.

use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};
use ringkv_wire::store_status::{GossipMember, GossipState};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::monitor::dashboard::http::serve;
use crate::monitor::dashboard::poller::Shared;

fn cluster(nodes: u32, shard_bits: u8) -> Harness {
    let node = |id: u32| NodeInfo {
        rack: format!("zone-{}", id % 3),
        ..NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), 1)
    };
    let nodes: Vec<NodeInfo> = (1..=nodes).map(node).collect();
    let pools = [PoolInfo { id: 1, replicas: 3, shard_bits, eventual: None }];
    Harness::new(Scene::with_map(ClusterMap::from_members(ClusterId([1; 16]), &nodes, &[], &pools)))
}

fn seen_as_down(node: NodeId) -> GossipMember {
    let address = "db:7400".parse().unwrap();
    GossipMember { node, address, state: GossipState::Down, phi: None, boot: 1, failed_stores: Vec::new() }
}

/// Kills a zone. Every shard but the last one elects a leader in another zone.
fn kill_zone(h: &mut Harness) {
    let leader = h.scene.map.shards.last().unwrap().replicas[0].store;
    let is_down = |store: &StoreId| store.node.0 % 3 == leader.node.0 % 3;
    let down: Vec<StoreId> = h.scene.map.stores().filter(is_down).collect();
    h.scene.replies.extend(down.iter().map(|&store| (store, Err(NoStatus::NoAnswer("gone".to_owned())))));
    for status in h.scene.replies.values_mut().flatten() {
        status.gossip.get_or_insert_default().nodes = down.iter().map(|store| seen_as_down(store.node)).collect();
    }
    let shards = h.scene.map.shards.clone();
    for shard in shards.iter().rev().skip(1) {
        h.elect(shard.id, shard.stores().find(|store| !is_down(store)).unwrap(), &[]);
    }
}

async fn get_state(h: &Harness, query: &str) -> Value {
    let shared = Arc::new(Shared::new());
    shared.published.send_modify(|step| step.snapshot = h.last.snapshot.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    tokio::spawn(serve(listener, shared, "secret".into(), None));
    let headers = "Host: localhost\r\nX-Ringkv-Token: secret\r\nConnection: close";
    let request = format!("GET /api/state?{query} HTTP/1.1\r\n{headers}\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    assert!(response.len() < 400_000, "{} bytes for {query:?}", response.len());
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[tokio::test]
#[ignore = "run by .ci/slow"]
async fn state_is_bounded_lists_the_worst_shard_first_and_reaches_every_shard() {
    for (nodes, shard_bits) in [(3, 11), (256, 8), (256, 12)] {
        let mut h = cluster(nodes, shard_bits);
        kill_zone(&mut h);
        h.step(250);
        h.step(500);
        let shards = &h.scene.map.shards;
        let state = get_state(&h, "pool=999&x").await;
        assert_eq!(state["shards"][0]["id"], shards.last().unwrap().id.to_string());
        assert_eq!(state["overview"]["shards_by_health"]["unavailable"], 1);
        assert!(state["overview"]["suspects"][0]["down"].as_u64().unwrap() > u64::from(nodes / 2));
        let sectors = state["overview"]["sectors"].as_array().unwrap();
        assert_eq!(sectors.iter().map(|it| it["shards"].as_u64().unwrap()).sum::<u64>(), 1 << shard_bits);
        assert_eq!(sectors.last().unwrap()["id"], state["shards"][0]["id"]);

        let of_node = get_state(&h, "node=n2").await;
        assert_eq!(of_node["overview"]["matching_shards"], h.scene.map.replica_count(NodeId(2)));
        let id = shards[shards.len() - 2].id.to_string();
        for name in ["shard", "filter"] {
            let state = get_state(&h, &format!("{name}={id}")).await;
            assert!(state["shards"].as_array().unwrap().iter().any(|shard| shard["id"] == id));
        }
    }
}

#[test]
fn the_elections_after_the_loss_of_a_zone_are_one_event() {
    let mut h = cluster(48, 8);
    kill_zone(&mut h);
    assert_eq!(h.step(250), [vec![NodeDown; 16], vec![Election]].concat());
}

#[test]
fn a_shard_is_leaderless_only_after_its_other_stores_were_asked_again() {
    let (mut h, _, [leader, second, third]) = one_shard();
    h.scene.kill(leader);
    h.unasked = vec![second, third];
    assert_eq!(h.step(250), [NodeDown]);
    assert_eq!(h.step(8_000), []);
    assert_eq!(h.shard(), (None, Degraded));
    assert_eq!(h.last.urgent.len(), 2);
    h.unasked.clear();
    assert!(h.step(250).contains(&Leaderless));
    assert_eq!(h.shard(), (None, Unavailable));
}

#[test]
fn a_node_that_gossip_suspects_is_asked_early() {
    let (mut h, _, [.., silent]) = one_shard();
    h.unasked = vec![silent];
    h.scene.store(0).gossip.get_or_insert_default().nodes = vec![seen_as_down(silent.node)];
    h.step(6_000);
    assert_eq!(h.last.urgent, BTreeSet::from([silent]));
    h.unasked.clear();
    h.step(250);
    assert!(h.last.urgent.is_empty());
}
