//! Calls that need more stores than the session dials at a time.

use crate::world::*;
use ringkv_session::snapshot::{Coordinator, PinLevel, PinSpec, RENEW_INTERVAL};
use ringkv_session::{NodeId, ShardId};
use ringkv_wire::frame::Kind;
use ringkv_wire::msg::pin::{PinReply, PinRequest, PinStep};
use ringkv_wire::msg::query::QueryRequest;
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use std::ops::ControlFlow::{Break, Continue};

/// Returns a session that knows 384 stores in 3 zones. The zone of a node is its ID modulo 3.
fn world(shard_bits: u8) -> World {
    let mut w = World::new(|_| {});
    let node = |id: u32| NodeInfo {
        rack: (id % 3).to_string(),
        ..NodeInfo::new(NodeId(id), address(&format!("db{id}:7000")), 32)
    };
    let pool = PoolInfo { shard_bits, ..w.map.pools[0] };
    w.map = ClusterMap::from_members(w.map.cluster, &Vec::from_iter((1..=12).map(node)), &w.map.keyspaces, &[pool]);
    w.auto_map_replies = true;
    w.poll();
    w
}

#[test]
#[ignore = "run by .ci/slow"]
fn reads_of_all_shards_outlast_a_zone_that_is_silent_or_drops_its_connections() {
    for is_silent in [true, false] {
        let w = &mut world(10);
        let zone = Vec::from_iter(w.map.stores().filter(|store| store.node.0.is_multiple_of(3)));
        let calls = Vec::from_iter((0..3_000).map(|key| w.get(&key.to_string())));
        if is_silent {
            w.unresponsive.extend(&zone);
        } else {
            w.poll();
            w.down.extend(&zone);
        }
        w.disconnect_where(|store| zone.contains(&store));
        for _ in 0..50 {
            w.poll();
            while let Some(request) = w.requests.pop_front() {
                w.accept(&request);
            }
            w.advance_ms(100);
        }
        assert!(calls.into_iter().all(|call| w.get_result(call).is_ok()));
        assert!(is_silent || w.session.stats().lost > 50);
    }
}

fn answer_pin(w: &mut World, request: &SentRequest) {
    let query = QueryRequest::decode(request.body.clone()).expect("a query").query;
    let reply = match PinRequest::decode(query.payload).expect("a pin request").step {
        PinStep::Probe | PinStep::Renew { .. } => PinReply::Done,
        _ => PinReply::Pinned { store: request.store, index: 5, log_time_ms: query.shard.0.into(), wall_ms: 0 },
    };
    let mut body = Vec::new();
    w.header(Status::Ok).encode(0, &mut body);
    body.extend_from_slice(&reply.encode());
    w.reply(request, Kind::QueryReply, &body);
}

#[test]
#[ignore = "run by .ci/slow"]
fn snapshot_of_many_shards_takes_one_round_and_is_renewed_less_often() {
    let w = &mut world(13);
    let mut coordinator = Coordinator::new(PinSpec::pools(PinLevel::Snapshot, vec![1]), 1);
    let mut replies = Vec::new();
    let mut steps = 0;
    let handle = loop {
        let calls = match coordinator.step(&w.map, 10_000, replies) {
            Continue(calls) => Vec::from_iter(calls.into_iter().map(|call| w.session.submit(w.now, call))),
            Break(result) => break result.expect("a snapshot"),
        };
        steps += 1;
        w.poll();
        // The queries of the first step wait for their connections, which the session checks in batches.
        w.advance_ms(if steps == 1 { 200 } else { 0 });
        while let Some(request) = w.requests.pop_front() {
            answer_pin(w, &request);
        }
        w.poll();
        replies = Vec::from_iter(calls.iter().map(|call| w.done.remove(call).expect("a completion")));
    };
    assert_eq!(steps, 4, "probe, hold, resume and the first lease");
    for shard in [0, 4_000, 8_191].map(|index| ShardId::new(1, index)) {
        assert_eq!(handle.log_time_ms(shard), Some(u64::from(shard.0)));
    }
    assert_eq!(handle.renewals().len(), 384);
    assert!(handle.renew_interval(0) == RENEW_INTERVAL && handle.renew_interval(2) > RENEW_INTERVAL);
}
