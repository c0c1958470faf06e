use super::*;
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo};

/// Returns the number of series of a node in a cluster whose replicas are all moving.
fn count_series(nodes: u32, stores: u16, shard_bits: u8) -> usize {
    let node = |id| NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), stores);
    let pools = [PoolInfo { id: 1, replicas: 3, shard_bits, eventual: None }];
    let mut map = ClusterMap::from_members(ClusterId([1; 16]), &Vec::from_iter((1..=nodes).map(node)), &[], &pools);
    map.shards.iter_mut().flat_map(|shard| &mut shard.replicas).for_each(|it| it.role = ReplicaRole::Leaving);
    let id = map.shards[0].replicas[0].store.node;
    let own = map.replica_count(id);
    let body = render(&Arc::new(Snapshot {
        name: String::new(),
        started: UNIX_EPOCH,
        member: Some((id, Arc::new(map), Arc::default())),
        problems: Vec::new(),
        stores: vec![StoreState::Serving; stores.into()],
        totals: Default::default(),
        gauges: Default::default(),
        keyspace_bytes: Default::default(),
        conditions: vec![Cause::OF_CONDITIONS[0]; nodes as usize],
        stalls: Vec::new(),
        process: Default::default(),
        tls: None,
        page: Default::default(),
    }));
    let text = str::from_utf8(&body).unwrap();
    assert!(text.contains(&format!("ringkv_moving_replicas{{direction=\"leaving\"}} {own}\n")));
    text.lines().filter(|line| !line.starts_with('#')).count()
}

#[test]
fn a_node_has_as_many_series_among_8192_stores_as_among_3() {
    assert_eq!(count_series(256, 32, 10), count_series(3, 1, 2));
}
