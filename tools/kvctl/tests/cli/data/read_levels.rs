//! Tests of `kvctl get --level` and of the clients' stale reads, on nodes in three racks.

use crate::harness::Cluster;
use ringkv::internal::{ClientExt, get_in_place};
use ringkv::{KeyRange, ReadLevel};
use serde_json::Value;

#[test]
fn followers_serve_their_rack_and_outlast_the_majority() {
    let mut cluster = Cluster::new(3, 1);
    let seeds = [1, 2, 3].map(|node| cluster.address(node)).join(",");
    (1..=3).for_each(|node| cluster.start_with(node, &["--seeds", &seeds, "--rack", &format!("r{node}")]));
    cluster.ok("cluster init --nodes 3 --shards 1");
    cluster.ok("put key value");
    let builder = ringkv::Client::builder().seeds([cluster.address(3)]).rack("r3");
    let client = builder.clone().connect_blocking().unwrap();
    let any = ReadLevel::Any;
    let map = client.map().wait().unwrap();
    for node in &map.nodes {
        let is_local = |got: &Value| got["store"] == format!("{}/0", node.id) && got["staleness_ms"].is_u64();
        cluster.wait(&format!("get key --level bounded:1ms --rack {}", node.rack), 0, is_local);
        cluster.wait(&format!("get missing --level bounded:1h --rack {}", node.rack), 1, is_local);
    }
    cluster.fails("get key --level bounded", 2, &["bounded:200ms"]);
    assert!(cluster.run("get key --level any --rack nowhere").stderr.contains("no node is in rack"));
    let scan = |level| client.scan(KeyRange::all()).read_level(level).map(|row| row.unwrap().key).collect::<Vec<_>>();
    assert_eq!(scan("bounded:1h".parse().unwrap()), ["key"]);

    (1..=2).for_each(|node| cluster.kill(node));
    let (value, source) = client.get("key").read_level(any).with_source().wait().unwrap();
    assert_eq!((&value.unwrap()[..], &map.node(source.store.node).unwrap().rack[..]), (&b"value"[..], "r3"));
    let results = ringkv_testbed::block_on(async {
        get_in_place(&builder.connect().await.unwrap(), ["key", "missing", ""], Some(any), None).await
    });
    assert_eq!([0, 1, 2].map(|at| results.source(at).is_some()), [true, true, false]);
    assert_eq!(scan(any), ["key"]);
    assert_eq!(cluster.ok("get key --level any"), "value");
    cluster.wait("get key --level bounded:1ms --timeout-ms 300", 2, |_| true);
}
