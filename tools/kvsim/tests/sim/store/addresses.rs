//! Tests that a cluster and its client survive changed IP addresses and names that do not resolve.

use crate::harness::{MS, SHARD, Setup};

#[test]
fn same_client_continues_after_all_nodes_swap_addresses() {
    for power_loss in [false, true] {
        let harness = Setup::static_map().start();
        let cluster = &harness.cluster;
        harness.fill(100);
        (0..3).for_each(|n| cluster.kill(n, power_loss));
        cluster.rotate_addresses(&[0, 1, 2]);
        (0..3).for_each(|n| cluster.start(n));
        // Every name now leads to another node, which must reject the handshake.
        assert!(!harness.put_with_timeout("k0", 10, 5_000));
        assert!(harness.counter("wrong_node_handshakes") > 0);
        (0..3).for_each(|n| cluster.update_record(n));
        harness.read_all();
        harness.fill(10);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn one_name_that_fails_for_60_s_does_not_stop_writes() {
    for after_ns in [MS, 5_000 * MS] {
        let harness = Setup::static_map().start();
        let leader = harness.leader(SHARD);
        harness.cluster.set_lookup_failure(leader, Some(after_ns));
        harness.restart(leader, false);
        for second in 0..60 {
            assert!(harness.put(&format!("k{second}"), 10), "second {second}");
            harness.sleep(1_000);
        }
        assert!(harness.counter("lookups_failed") > 0);
        harness.cluster.set_lookup_failure(leader, None);
        harness.verify();
    }
}

#[test]
fn all_names_that_fail_for_60_s_at_boot_only_delay_a_write() {
    let harness = Setup::static_map().start();
    let cluster = harness.cluster.clone();
    harness.fill(100);
    for n in 0..3 {
        cluster.set_lookup_failure(n, Some(MS));
        harness.restart(n, false);
    }
    // Let the client see its connections close. A write that was sent can be retried for only 60 s.
    harness.sleep(1_000);
    let healed_ns = cluster.exec.now_ns() + 60_000 * MS;
    harness.cluster.exec.run_at(healed_ns, move || (0..3).for_each(|n| cluster.set_lookup_failure(n, None)));
    assert!(harness.put_with_timeout("k0", 10, 70_000));
    assert!(harness.cluster.exec.now_ns() > healed_ns);
    harness.verify();
}
