//! Tests of the options that name a rack or a node.

use crate::harness::Cluster;

#[test]
fn a_rack_can_be_shown_and_can_stop_while_the_others_are_up() {
    let mut cluster = Cluster::new(3, 2);
    let seeds = cluster.seeds();
    for node in 1..=3 {
        cluster.start_with(node, &["--seeds", &seeds, "--rack", &format!("zone{node}")]);
    }
    cluster.ok("cluster init --nodes 3 --shards 8");
    assert!(cluster.ok("node can-stop --rack zone1 --wait 1m").contains("without rack zone1 (1 node)"));
    assert_eq!(cluster.run("node can-stop --rack zone1 --rack zone2").code, 1);
    for command in ["node can-stop", "node list", "status", "doctor", "ring", "disk"] {
        cluster.fails(&format!("{command} --rack zone9"), 2, &["zone1 zone2 zone3"]);
    }
    for command in ["node list", "doctor", "disk"] {
        let nodes = cluster.run(&format!("{command} --rack zone2 --json")).json()["nodes"].take();
        assert_eq!(crate::harness::column(&nodes, "name"), ["db2"], "{command}");
    }
    assert_eq!(cluster.run("status --node db2 --json").json()["stores"].as_array().unwrap().len(), 2);
    cluster.kill(3);
    assert_eq!(cluster.run("node can-stop --rack zone1").code, 1);
}
