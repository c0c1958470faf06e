//! Tests of `kvctl disk`.

use crate::harness::{Cluster, column};

#[test]
fn disk_lists_the_items_of_each_node_and_names_the_nodes_that_are_down() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    cluster.kill(3);
    let report = cluster.wait("disk", 0, |_| true);
    let node = |name: &str| report["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).unwrap();
    assert_eq!(node("db3")["state"], "unknown");
    let items = &node("db1")["items"];
    let bytes = |name: &str| node("db1")[name].as_u64().unwrap();
    let sum: u64 = items.as_array().unwrap().iter().map(|item| item["bytes"].as_u64().unwrap()).sum();
    assert_eq!(sum, bytes("size_bytes") - bytes("free_bytes"), "{report}");
    assert!(column(items, "item").iter().any(|item| *item == "preallocated_wal"), "{report}");
    assert!(cluster.ok("disk").contains("high watermark"));
}
