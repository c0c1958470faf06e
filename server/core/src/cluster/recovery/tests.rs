use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{KeyspaceInfo, PoolInfo};

use super::*;

const SHARD: ShardId = ShardId::new(1, 0);
const NOW_US: u64 = 1_800_000_000_000_000;

/// Returns a map with one settled shard that has a replica on each of `nodes` nodes.
fn map(nodes: u8) -> ClusterMap {
    let node = |n: u32| NodeInfo::new(NodeId(n), format!("db{n}:7400").parse().expect("a valid address"), 1);
    let id = KeyspaceId(1);
    let name = "default".into();
    let routing = Routing::Whole;
    let keyspace = KeyspaceInfo { id, name, pool: 1, routing, watch: None, eventual: None };
    let pool = PoolInfo { id: 1, replicas: nodes, shard_bits: 0, eventual: None };
    let nodes: Vec<_> = (1..=nodes.into()).map(node).collect();
    let mut map = ClusterMap::from_members(ClusterId([7; 16]), &nodes, &[keyspace], &[pool]);
    map.shards[0].state = ShardState::Settled;
    map
}

fn plan(surveys: &[Survey]) -> Result<Plan, PlanError> {
    super::plan(surveys, ClusterId([9; 16]))
}

fn members(nodes: &[u32]) -> Vec<(StoreId, ReplicaId)> {
    nodes.iter().map(|&node| (StoreId::new(node, 0), ReplicaId(1))).collect()
}

fn survey(map: &ClusterMap, node: u32, last: (u64, u64)) -> Survey {
    let voters = vec![members(&Vec::from_iter(1..=map.nodes.len() as u32))];
    let store = StoreId::new(node, 0);
    let id = ReplicaId(1);
    let replicas = vec![Replica { shard: SHARD, store, id, last, log_time_ms: 5, voters, ..Replica::default() }];
    Survey {
        is_outdated: false,
        is_copy: false,
        node: NodeId(node),
        time_us: NOW_US,
        map: map.clone(),
        corrupt_stores: Vec::new(),
        replicas,
    }
}

/// Returns the state, the nodes and the first role of each shard.
fn outline(plan: &Plan) -> Vec<(ShardState, Vec<u32>, ReplicaRole)> {
    let nodes = |shard: &ShardInfo| shard.stores().map(|store| store.node.0).collect();
    plan.map.shards.iter().map(|shard| (shard.state, nodes(shard), shard.replicas[0].role)).collect()
}

#[test]
fn surviving_majority_needs_no_recovery() {
    let map = map(5);
    let plan = plan(&[1, 2, 5].map(|node| survey(&map, node, (2, node.into())))).unwrap();
    assert!(!plan.is_needed());
    assert_eq!((plan.fates[&SHARD], plan.map.shards[0].replicas.len()), (Fate::Intact, 5));
}

#[test]
fn shard_is_intact_only_with_a_majority_that_has_lost_no_writes() {
    let map = map(3);
    let fate = |outdated_nodes| {
        let surveys =
            [1, 2, 3].map(|node| Survey { is_outdated: node <= outdated_nodes, ..survey(&map, node, (2, 9)) });
        plan(&surveys).unwrap().fates[&SHARD]
    };
    assert_eq!([1, 2].map(fate), [Fate::Intact, Fate::Salvaged { log_time_ms: Some(5) }]);
}

#[test]
fn log_with_the_later_term_wins_whatever_the_order_of_the_surveys() {
    let map = map(5);
    let surveys = [survey(&map, 1, (2, 900)), survey(&map, 4, (3, 800))];
    let first = plan(&surveys).unwrap();
    let second = plan(&[surveys[1].clone(), surveys[0].clone()]).unwrap();
    assert_eq!(first.map, second.map);
    assert_eq!(outline(&first), [(ShardState::Moving, vec![4], ReplicaRole::Survivor)]);
    assert_eq!((first.map.nodes.len(), first.map.first_index), (2, NOW_US));
    assert_eq!(first.map.predecessor, Some(first.old.cluster));
}

#[test]
fn corrupt_replica_is_kept_and_reported_only_if_no_other_has_data() {
    let map = map(5);
    let mut corrupt = survey(&map, 1, (3, 900));
    corrupt.replicas[0].is_corrupt = true;
    for (other_last, kept, reported) in [((2, 800), 4, vec![]), ((0, 0), 1, vec![SHARD])] {
        let plan = plan(&[corrupt.clone(), survey(&map, 4, other_last)]).unwrap();
        assert_eq!(outline(&plan), [(ShardState::Moving, vec![kept], ReplicaRole::Survivor)]);
        assert_eq!(plan.corrupt_shards, reported);
    }
}

#[test]
fn indexes_rise_even_if_the_clock_is_behind() {
    // The second time is above the last index, but before the last write.
    for time_us in [0, 1000] {
        let plan = plan(&[Survey { time_us, ..survey(&map(3), 1, (2, 900)) }]).unwrap();
        assert_eq!(plan.map.first_index, 901 + super::INDEX_GAP);
    }
}

#[test]
fn joint_configuration_needs_a_majority_of_both_sets() {
    let map = map(5);
    let mut surveys = [1, 2].map(|node| survey(&map, node, (2, 9)));
    surveys.iter_mut().for_each(|it| it.replicas[0].voters = vec![members(&[1, 2, 3]), members(&[1, 3, 4])]);
    assert!(plan(&surveys).unwrap().is_needed());
}

#[test]
fn corrupt_store_is_reset_and_its_shard_starts_empty() {
    let corrupt =
        Survey { corrupt_stores: vec![StoreId::new(1, 0)], replicas: Vec::new(), ..survey(&map(3), 1, (0, 0)) };
    let plan = plan(&[corrupt]).unwrap();
    assert_eq!((plan.fates[&SHARD], plan.map.reset_epoch(StoreId::new(1, 0))), (Fate::Lost, plan.map.epoch));
    assert!(!plan.map.is_lost(&plan.map.shards[0].replicas[0]));
}

#[test]
fn seal_that_the_map_does_not_show_starts_a_split() {
    let mut sealed = survey(&map(3), 2, (2, 9));
    sealed.replicas[0].has_seal = true;
    let plan = plan(&[sealed]).unwrap();
    let states = [ShardState::Splitting, ShardState::Forming, ShardState::Forming];
    assert_eq!(outline(&plan), states.map(|state| (state, vec![2], ReplicaRole::Survivor)));
    assert_eq!(Vec::from_iter(plan.fates.into_values()), [Fate::Salvaged { log_time_ms: Some(5) }; 2]);
}

#[test]
fn surveys_of_two_clusters_or_of_one_node_twice_are_refused() {
    let other = ClusterMap { cluster: ClusterId([8; 16]), ..map(3) };
    let map = map(3);
    for (second, words) in [(survey(&other, 2, (1, 1)), "two clusters"), (survey(&map, 1, (1, 1)), "two surveys")] {
        assert!(plan(&[survey(&map, 1, (1, 1)), second]).is_err_and(|error| error.to_string().contains(words)));
    }
}
