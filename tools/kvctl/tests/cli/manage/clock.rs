//! A jump of the nodes' clocks, which libfaketime simulates for their processes.

use std::fs;

use crate::harness::{Cluster, column};

#[test]
fn jump_expires_keys_only_once_it_is_confirmed() {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !fs::exists(&library).unwrap() {
        return ringkv_testbed::skip("this test needs libfaketime");
    }
    let mut cluster = Cluster::new(3, 1);
    let (file, next) = (cluster.path("offset"), cluster.path("next"));
    let set_offset = |text| fs::write(&next, text).and_then(|()| fs::rename(&next, &file)).unwrap();
    set_offset("+0");
    let (preload, source) = (format!("LD_PRELOAD={library}"), format!("FAKETIME_TIMESTAMP_FILE={file}"));
    let (wrapper, seeds) =
        ([&preload, &source, "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"], cluster.seeds());
    (1..=3).for_each(|node| cluster.start_under(&wrapper, node, &["--seeds", &seeds]));
    cluster.ok("cluster init --nodes 3 --shards 2");
    cluster.ok("put month 1 --ttl 30d");

    for offset in ["+1y", "+0", "+1y"] {
        set_offset(offset);
        let is_wrong = offset != "+0";
        cluster.wait("status", is_wrong.into(), |status| {
            !is_wrong || column(&status["problems"], "cause") == ["clock_jump"]
        });
        assert_eq!(cluster.ok("get month"), "1");
    }
    assert!(cluster.run("doctor").stdout.contains("accept-clock"));
    cluster.fails("cluster accept-clock", 1, &["forward by", "--yes"]);
    assert_eq!(cluster.json("cluster accept-clock --yes")["stores"], 3);
    cluster.wait("status", 0, |_| true);
    cluster.fails("get month", 1, &["not found"]);
}
