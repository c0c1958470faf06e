//! The cost of a large map, in allocations and in time.

use super::ALLOCATIONS;
use crate::world::{KEYSPACE, World, address};
use bytes::Bytes;
use ringkv_session::snapshot::{Coordinator, PinLevel, PinSpec};
use ringkv_session::{Command, NodeId, ShardId};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::msg::node;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use std::time::{Duration, Instant};

struct Cost {
    allocations: usize,
    time: Duration,
}

#[expect(clippy::disallowed_methods, reason = "the time is only printed")]
fn cost_of<T>(work: impl FnOnce() -> T) -> Cost {
    let before = ALLOCATIONS.get();
    let start = Instant::now();
    drop(std::hint::black_box(work()));
    Cost { allocations: ALLOCATIONS.get() - before, time: start.elapsed() }
}

fn world(nodes: u32, shard_bits: u8) -> World {
    let mut w = World::new(|_| {});
    let nodes = Vec::from_iter((1..=nodes).map(|id| NodeInfo::new(NodeId(id), address(&format!("db{id}:7000")), 32)));
    let pool = PoolInfo { shard_bits, ..w.map.pools[0] };
    w.map = ClusterMap::from_members(w.map.cluster, &nodes, &w.map.keyspaces, &[pool]);
    w
}

/// Gives the session a map in which one shard has changed, and compares the cost with that of decoding the map.
fn install_next_map(w: &mut World, situation: &str) {
    w.map.epoch += 1;
    w.map.shards[7].replicas.rotate_left(1);
    w.submit(Command::RefreshMap { min_epoch: 0 });
    w.advance_ms(60);
    let request = w.take_request(Kind::Map).expect("a map request");
    let mut body = Vec::new();
    node::encode_map_reply(&w.header(Status::Ok), Some(&w.map), &mut body);
    let mut frames = Vec::new();
    frame::encode(Kind::MapReply, request.id, &body, &mut frames);

    let decode = cost_of(|| node::decode_map_reply(body.into()).expect("a valid map"));
    let install = cost_of(|| w.session.received(w.now, request.conn, frames.into()));
    assert_eq!(w.session.map().map(|map| map.epoch), Some(w.map.epoch));
    let ratio = install.time.div_duration_f64(decode.time);
    println!("{situation}: a map costs {:?}, which is {ratio:.2} times its decoding", install.time);
    assert!(install.allocations < decode.allocations * 5 / 4, "{situation}: {} allocations", install.allocations);
}

fn check_installs(mut w: World) {
    install_next_map(&mut w, "first map");
    install_next_map(&mut w, "idle client");
    w.unresponsive.extend(w.map.stores());
    let shards = Vec::from_iter(w.map.shards.iter().map(|shard| shard.id));
    let query = |shard| Query { shard, keyspace: KEYSPACE, kind: QueryKind::Scan, payload: Bytes::new() };
    let calls = Vec::from_iter(shards.into_iter().map(|shard| w.submit(Command::Query(query(shard)))));
    w.poll();
    calls.into_iter().for_each(|call| w.session.cancel(call));
    install_next_map(&mut w, "client that is dropping a call per shard");
    install_next_map(&mut w, "client that has used every shard");
}

#[test]
fn map_allocates_little_more_than_its_decoding() {
    check_installs(world(3, 10));
}

#[test]
#[ignore = "run by .ci/slow"]
fn map_of_32768_shards_allocates_little_more_than_its_decoding() {
    check_installs(world(281, 15));
}

#[test]
fn clone_of_a_map_and_pin_of_one_shard_copy_no_other_shard() {
    let map = world(3, 10).map;
    assert!(cost_of(|| map.clone()).allocations < 50);
    let mut coordinator = Coordinator::new(PinSpec::unit(PinLevel::Shard, ShardId::new(1, 700)), 1);
    let mut calls = None;
    assert!(cost_of(|| calls = coordinator.step(&map, 1_000, Vec::new()).continue_value()).allocations < 50);
    assert_eq!(calls.map(|calls| calls.len()), Some(1));
}
