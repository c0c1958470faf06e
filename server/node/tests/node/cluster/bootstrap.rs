//! Tests on real processes of founding and joining a cluster.

use super::nodes::{Cluster, ClusterSpec, assert_keys, names, put_keys, refusal, replicas_on};
use ringkv_net::admin::AdminError;
use ringkv_testbed::admin_call;
use ringkv_wire::msg::admin::{Command, InitOptions};

fn waiting(spec: ClusterSpec) -> Cluster {
    let mut cluster = Cluster::plan(spec);
    (1..=spec.nodes).for_each(|node| cluster.boot(node));
    (1..=spec.nodes).for_each(|node| cluster.wait_for_log(node, "waiting for a cluster"));
    cluster
}

#[test]
fn init_founds_a_cluster_of_all_waiting_nodes_and_only_once() {
    let cluster = waiting(ClusterSpec { stores: 3, ..ClusterSpec::default() });
    assert!(matches!(cluster.admin(Command::Plan(Vec::new())), Err(AdminError::NoCluster(_))));
    for invalid in [
        InitOptions { shards: Some(4096), ..Default::default() },
        InitOptions { replicas: Some(0), ..Default::default() },
    ] {
        refusal(cluster.admin(Command::Init(InitOptions { nodes: Some(3), ..invalid })));
    }
    let init = |node, id| admin_call(&[cluster.address(node).into()], id, Command::Init(InitOptions::default()));
    init(3, 7).unwrap();
    for node in 1..=3 {
        init(node, 7).expect("a retry must succeed");
        assert!(refusal(init(node, 8)).contains("already"));
    }
    let map = cluster.map();
    assert_eq!(names(&map), [(1, "n1"), (2, "n2"), (3, "n3")]);
    // The default shard count follows the 9 stores.
    assert_eq!([1, 2, 3].map(|node| replicas_on(&map, node)), [32; 3]);
    put_keys(&cluster.client(), "k");
    assert_keys(&cluster.client(), "k");
}

#[test]
fn concurrent_inits_found_one_cluster() {
    let mut cluster = waiting(ClusterSpec::default());
    // Node 4 is nobody's seed.
    cluster.boot(4);
    cluster.spec.nodes = 4;
    let results = std::thread::scope(|scope| {
        let init = |node| admin_call(&[cluster.address(node).into()], rand::random(), cluster.init_command());
        [1, 1, 2, 3, 4].map(|node| scope.spawn(move || init(node))).map(|thread| thread.join().unwrap())
    });
    let refused = results.iter().filter(|result| matches!(result, Err(AdminError::Refused(_)))).count();
    assert_eq!((results.iter().flatten().count(), refused), (1, 4), "{results:?}");
    let id = cluster.map().cluster;
    (1..=4).for_each(|node| cluster.wait_for_log(node, &format!("node {node} of cluster {id}")));
}

#[test]
fn init_on_a_node_that_is_no_seed_works_while_a_seed_is_missing() {
    let mut cluster = Cluster::plan(ClusterSpec::default());
    (2..=4).for_each(|node| cluster.boot(node));
    admin_call(&[cluster.address(4).into()], 1, cluster.init_command()).unwrap();
    cluster.boot(1);
    let map = cluster.wait_for_map(|map| map.nodes.len() == 4);
    assert_eq!(names(&map), [(1, "n2"), (2, "n3"), (3, "n4"), (4, "n1")]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn waiting_nodes_with_equal_names_are_refused() {
    let mut cluster = waiting(ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.boot_with(2, &["--name", "n1"]);
    cluster.spec.nodes = 2;
    assert!(refusal(cluster.admin(cluster.init_command())).contains("two waiting nodes have the name \"n1\""));
    cluster.kill(2);
    cluster.boot(2);
    cluster.init();
    assert_eq!(names(&cluster.map()), [(1, "n1"), (2, "n2")]);
}

#[test]
fn foreign_seeds_change_nothing() {
    let single = || Cluster::start(ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let mut ours = single();
    let theirs = single();
    put_keys(&ours.client(), "k");
    ours.seeds.extend(theirs.seeds.clone());
    ours.boot(2);
    assert_eq!(ours.wait_for_exit(2), Some(1));
    assert!(ours.log(2).contains("give --seeds the nodes of one cluster only"));

    ours.kill(1);
    ours.seeds = theirs.seeds.clone();
    ours.boot(1);
    ours.wait_for_log(1, "the node ignores all its seeds");
    assert_keys(&ours.client(), "k");
    assert_eq!([ours.map().nodes.len(), theirs.map().nodes.len()], [1, 1]);
    assert_ne!(ours.map().cluster, theirs.map().cluster);
}

/// Returns a cluster with keys that has grown from a node without seeds, after that node has lost its directory.
fn with_wiped_first_node() -> Cluster {
    let mut cluster = Cluster::plan(ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    boot_without_seeds(&mut cluster);
    (2..=3).for_each(|node| cluster.boot(node));
    cluster.settle(|map| replicas_on(map, 2) > 0 && replicas_on(map, 3) > 0);
    put_keys(&cluster.client(), "k");
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster
}

fn boot_without_seeds(cluster: &mut Cluster) {
    cluster.set_flag("--seeds", "");
    cluster.start_with(1, &[]).unwrap();
}

#[test]
fn wiped_first_node_without_seeds_founds_no_second_cluster() {
    let mut cluster = with_wiped_first_node();
    boot_without_seeds(&mut cluster);
    assert_eq!(cluster.wait_for_exit(1), Some(3));
    assert!(cluster.log(1).contains("takes this address for its node n1"), "{}", cluster.log(1));

    // On a loaded machine, the peers may have called only after the founding.
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.seeds = vec![cluster.address(2).to_string()];
    cluster.boot(1);
    cluster.wait_for_log(1, "joined cluster");
    assert_keys(&cluster.client(), "k");
}

#[test]
#[ignore = "run by .ci/slow"]
fn second_cluster_stops_when_the_old_peers_return() {
    let mut cluster = with_wiped_first_node();
    (2..=3).for_each(|node| cluster.kill(node));
    boot_without_seeds(&mut cluster);
    put_keys(&cluster.client(), "new");
    (2..=3).for_each(|node| cluster.boot(node));
    assert_eq!(cluster.wait_for_exit(1), Some(3));
    boot_without_seeds(&mut cluster);
    assert_eq!(cluster.wait_for_exit(1), Some(3));

    (2..=3).for_each(|node| cluster.kill(node));
    boot_without_seeds(&mut cluster);
    assert_keys(&cluster.client(), "new");
}

#[test]
fn node_with_the_name_of_a_running_member_is_not_admitted() {
    let mut cluster = Cluster::start(ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.boot_with(2, &["--name", "n1"]);
    cluster.wait_for_log(2, "has the same name or address");
    assert_eq!(names(&cluster.map()), [(1, "n1")]);
}

#[test]
fn copies_of_a_directory_that_has_not_joined_become_different_nodes() {
    let mut cluster = Cluster::plan(ClusterSpec::default());
    cluster.boot(1);
    cluster.wait_for_log(1, "waiting for a cluster");
    for node in [2, 3] {
        std::fs::create_dir_all(cluster.data_dir(node)).unwrap();
        std::fs::copy(cluster.data_dir(1).join("identity"), cluster.data_dir(node).join("identity")).unwrap();
        cluster.boot(node);
    }
    cluster.init();
    assert_eq!(names(&cluster.map()), [(1, "n1"), (2, "n2"), (3, "n3")]);
}
