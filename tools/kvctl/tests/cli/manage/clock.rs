//! A jump of the nodes' clocks, which libfaketime simulates for their processes.

use std::fs;

use ringkv_testbed::{libfaketime, wait_until};

use crate::harness::{Cluster, column};

/// Returns a cluster that has kept a key with a TTL through jumps and restarts, and whose clocks are a year ahead.
fn jumped(is_secured: bool) -> Option<Cluster> {
    let library = libfaketime()?;
    let mut cluster = Cluster::new(3, 1);
    let file = cluster.path("offset");
    let next = cluster.path("next");
    let set_offset = |text| fs::write(&next, text).and_then(|()| fs::rename(&next, &file)).expect("writable");
    set_offset("+0");
    let preload = format!("LD_PRELOAD={library}");
    let source = format!("FAKETIME_TIMESTAMP_FILE={file}");
    let wrapper = [&preload, &source, "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"];
    let flags = ["--seeds", &cluster.seeds(), "--tls", "--join-token-file", &cluster.path("token")];
    let flags = if is_secured { &flags[..] } else { &flags[..2] };
    (1..=3).for_each(|node| cluster.start_under(&wrapper, node, flags));
    if is_secured {
        cluster.init_secured();
        cluster.wait_until_grown(3);
    } else {
        cluster.ok("cluster init --nodes 3 --shards 2");
    }
    cluster.ok("put month 1 --ttl 30d");

    for offset in ["+1y", "+0", "+1y"] {
        set_offset(offset);
        let is_wrong = offset != "+0";
        cluster.wait("status", is_wrong.into(), |status| {
            !is_wrong || column(&status["problems"], "cause") == ["clock_jump"]
        });
        assert_eq!(cluster.ok("get month"), "1");
    }
    // No peer has the steady time after this, as for a shard with one replica.
    let has_saved = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains("step_ms");
    let records =
        (1..=3).flat_map(|node| [0, 1].map(|n| cluster.data_dir(node).join(format!("store-0000/lineage.{n}"))));
    wait_until("the jump is saved", || cluster.run("put other 1").code == 0 && records.clone().all(has_saved));
    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.start_under(&wrapper, node, flags));
    cluster.wait("status", 1, |status| column(&status["problems"], "cause") == ["clock_jump"]);
    assert_eq!(cluster.ok("get month"), "1");
    Some(cluster)
}

#[test]
#[ignore = "run by .ci/slow"]
fn secured_cluster_accepts_new_connections_during_a_jump() {
    jumped(true).inspect(|cluster| cluster.put_keys());
}

#[test]
fn jump_expires_keys_only_once_it_is_confirmed() {
    let Some(cluster) = jumped(false) else { return };
    assert!(cluster.run("doctor").stdout.contains("accept-clock"));
    cluster.fails("cluster accept-clock", 1, &["forward by", "--yes"]);
    assert_eq!(cluster.json("cluster accept-clock --yes")["stores"], 3);
    cluster.wait("status", 0, |_| true);
    cluster.fails("get month", 1, &["not found"]);
}

#[test]
fn one_start_with_a_clock_that_is_ahead_deletes_no_key() {
    let Some(library) = libfaketime() else { return };
    let mut cluster = Cluster::new(1, 1);
    cluster.start_with(1, &[]);
    cluster.wait("status", 0, |_| true);
    cluster.ok("put quarter 1 --ttl 90d");
    cluster.stop(1);

    let preload = format!("LD_PRELOAD={library}");
    cluster.start_under(&[&preload, "FAKETIME=+400d", "FAKETIME_DONT_FAKE_MONOTONIC=1"], 1, &[]);
    cluster.wait("status", 1, |status| column(&status["problems"], "cause") == ["clock_jump"]);
    cluster.ok("put other 1");
    assert_eq!(cluster.ok("get quarter"), "1");
    cluster.stop(1);

    cluster.start_with(1, &[]);
    cluster.wait("status", 0, |_| true);
    assert_eq!(cluster.ok("get quarter"), "1");
}
