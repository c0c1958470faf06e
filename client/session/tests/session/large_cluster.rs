//! Routing and connections in a cluster of 256 nodes with 32 stores each and 32,768 shards.

mod fan_out;

use crate::world::*;
use ringkv_session::{Actions, NodeId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo};

#[test]
#[ignore = "run by .ci/slow"]
fn reads_reach_their_leaders_over_connections_that_open_in_turn_and_close_when_idle() {
    let w = &mut World::new(|_| {});
    let nodes: Vec<_> = (1..=256).map(|id| NodeInfo::new(NodeId(id), address(&format!("db{id}:7000")), 32)).collect();
    let pool = PoolInfo { shard_bits: 15, ..w.map.pools[0] };
    w.map = ClusterMap::from_members(w.map.cluster, &nodes, &w.map.keyspaces, &[pool]);
    w.auto_map_replies = true;
    w.poll();
    assert!(w.session.map().is_some() && w.open.len() <= 3, "the map alone must open no connection");

    let calls: Vec<_> = (0..2000).map(|key| w.get(&key.to_string())).collect();
    w.poll();
    while let Some(request) = w.requests.pop_front() {
        let keys = request.read().keys;
        assert!(keys.iter().all(|(_, key)| w.leader(str::from_utf8(key).unwrap()) == request.store));
        w.reply_read(&request, &vec![found("v", 1); keys.len()]);
    }
    w.poll();
    assert!(calls.into_iter().all(|call| w.get_result(call).is_ok()));
    assert!(w.open.len() > 1500);
    w.advance_ms(121_000);
    assert_eq!(w.open.len(), 256);

    // Connects that never finish delay the others by 100 ms, and not by their timeout.
    (0..2000).for_each(|key| _ = w.get(&key.to_string()));
    for (wait_ms, connects) in [(0, 128), (99, 0), (1, 128)] {
        let mut actions = Actions::default();
        w.now.boot_ns += wait_ms * 1_000_000;
        w.session.poll(w.now, 0, &mut actions);
        assert_eq!(actions.connect.len(), connects);
    }
}
