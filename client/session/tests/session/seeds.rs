//! Tests of seed discovery and cluster map refresh.

use crate::world::*;
use ringkv_session::{Cause, Command, Completion, Error, Status, StoreId};
use ringkv_wire::frame::Kind;
use ringkv_wire::msg::client::ReadResult;
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::msg::node;

#[test]
fn seeds_are_tried_until_one_gives_a_map() {
    let mut w = World::new(|_| {});
    w.down.extend([StoreId::new(1, 0), StoreId::new(2, 0)]);
    w.unresponsive.insert(StoreId::new(3, 0));
    let call = w.get("key");
    w.advance_ms(3_000);
    assert!(w.requests.is_empty());
    w.down.clear();
    let request = w.request_after_ms(2_500);
    w.reject(&request, Status::Starting, None);
    // Several seeds are asked at a time, so the earlier requests may have timed out.
    w.requests.clear();
    let request = (0..20).find_map(|_| {
        w.advance_ms(100);
        w.requests.pop_back()
    });
    let request = request.expect("another seed is asked within 2 s");
    w.auto_map_replies = true;
    w.unresponsive.clear();
    let map = w.submit(Command::Map);
    w.reply_map(&request);
    w.poll();
    assert_eq!(w.done.remove(&map), Some(Completion::Map(Ok(w.map.clone().into()))));
    assert_eq!(w.next_request().read().keys.len(), 1);
    w.advance_ms(10_000);
    assert!(w.get_result(call).is_err());

    let mut w = World::new(|c| c.call_timeout_ms = 500);
    w.unresponsive.extend((1..=3).map(|n| StoreId::new(n, 0)));
    let call = w.get("key");
    w.advance_ms(501);
    let error = w.get_result(call).expect_err("no seed provided a map");
    assert_eq!(error.failure().map(|f| f.cause), Some(Cause::NoMap));
}

#[test]
fn moved_status_or_newer_epoch_refreshes_the_map() {
    let mut w = World::ready();
    w.auto_map_replies = false;
    w.get("key");
    let request = w.poll_request();
    w.reject(&request, Status::Moved, None);
    w.advance_ms(100);
    let request = w.take_request(Kind::Map).expect("a map request was sent");
    assert_eq!(node::decode_map_request(request.body.clone()), Ok(1));
    w.map.epoch = 2;
    for shard in w.map.shards.iter_mut() {
        shard.generation.0 = 5;
        shard.replicas.reverse();
    }
    w.reply_map(&request);
    w.advance_ms(100);
    assert_eq!(w.session.map().map(|m| m.epoch), Some(2));
    w.requests.clear();
    w.get("other");
    w.poll();
    let read = w.next_request().read();
    assert_eq!((read.header.generation.0, read.header.epoch), (5, 2));

    // A map from another cluster is ignored.
    let mut w = World::ready();
    w.auto_map_replies = false;
    w.map.epoch = 9;
    w.get("key");
    let request = w.poll_request();
    w.reply_read(&request, &[ReadResult::Absent]);
    let request = w.request_after_ms(5_000);
    assert_eq!(request.kind, Kind::Map, "a newer epoch must trigger a refresh");
    w.map.cluster.0 = [9; 16];
    w.reply_map(&request);
    assert_eq!(w.session.map().map(|m| m.epoch), Some(1));
}

#[test]
fn status_call_returns_store_status() {
    let mut w = World::ready();
    let call = w.submit(Command::Status { store: StoreId::new(2, 1), request: StatusRequest::Report });
    let unknown_store = w.submit(Command::Status { store: StoreId::new(9, 0), request: StatusRequest::Report });
    let request = w.poll_request();
    assert_eq!((request.store, request.kind), (StoreId::new(2, 1), Kind::Status));
    let mut body = Vec::new();
    ringkv_wire::msg::node::encode_status_reply(&w.header(Status::Ok), "{\"ok\":1}", &mut body);
    w.reply(&request, Kind::StatusReply, &body);
    w.poll();
    assert_eq!(w.done.remove(&call), Some(Completion::Status(Ok("{\"ok\":1}".into()))));
    assert!(matches!(w.done.remove(&unknown_store), Some(Completion::Status(Err(Error::Rejected(_))))));
}

/// Simulates nodes restarted with another cluster's data: their addresses and IDs still match the client's map.
#[test]
fn no_keys_are_sent_to_a_foreign_cluster() {
    let mut w = World::ready();
    w.map.cluster.0 = [9; 16];
    w.disconnect_where(|_| true);
    let calls = [w.get("key"), w.put("key", "value")];
    w.advance_ms(9_000);
    assert!(w.requests.is_empty(), "{:?}", w.requests);
    w.map.cluster.0 = [1; 16];
    w.advance_ms(990);
    assert_eq!(w.requests.len(), 2, "requests must resume when the cluster ID matches");
    w.advance_ms(200);
    assert!(w.get_result(calls[0]).is_err() && w.write_result(calls[1]).is_err());
}

/// The old addresses drop all packets, so the connects to them stay pending while the seed's connection opens.
#[test]
fn session_finds_moved_nodes_through_its_seed() {
    let mut w = World::behind_named_seed();
    w.poll();
    w.map.epoch += 1;
    w.map.nodes.iter_mut().for_each(|node| node.address = address(&format!("new{}:7000", node.id.0)));
    w.disconnect_where(|_| true);
    for n in 0..50 {
        w.get(&format!("k{n}"));
    }
    w.poll();
    w.advance_ms(3_000);
    assert!(w.requests.is_empty());
    w.aliases.insert(address("seed:7000"), address("new1:7000"));
    w.advance_ms(1_300);
    assert_eq!(w.session.map().map(|map| &**map), Some(&w.map));
    let shards: std::collections::BTreeSet<_> = w.requests.iter().map(|request| request.read().header.shard).collect();
    assert_eq!(shards.len(), 8, "every shard must be reached again");
}

#[test]
fn new_client_address_replaces_only_that_nodes_connections() {
    let mut w = World::ready();
    let stores = [StoreId::new(2, 1), StoreId::new(3, 1)];
    for store in stores {
        w.submit(Command::Status { store, request: StatusRequest::Report });
    }
    w.get("key");
    w.poll();
    let conn_to =
        |w: &World, store| w.requests.iter().find(|r| r.store == store && r.kind == Kind::Status).map(|r| r.conn);
    let [moved, kept] = stores.map(|store| conn_to(&w, store).expect("a status request was sent"));
    w.map.epoch += 1;
    w.map.nodes[1].client_address = Some(address("outside:17000"));
    let read = w.take_request(Kind::Read);
    w.reject(&read.expect("a read was sent"), Status::Moved, None);
    w.dialed.clear();
    w.advance_ms(200);
    assert!(w.closed.contains(&moved) && !w.closed.contains(&kept), "{:?}", w.closed);
    assert!(w.dialed.contains(&address("outside:17000")), "{:?}", w.dialed);
}

#[test]
fn no_request_is_sent_to_another_node_at_a_reused_address() {
    let mut w = World::ready();
    w.aliases.insert(address("db2:7000"), address("db3:7000"));
    w.submit(Command::Status { store: StoreId::new(2, 1), request: StatusRequest::Report });
    w.poll();
    w.advance_ms(1_000);
    assert!(w.requests.is_empty(), "{:?}", w.requests);
    w.aliases.clear();
    w.advance_ms(200);
    assert_eq!(w.next_request().store, StoreId::new(2, 1));
}
