//! Scripted cluster tests for table corruption. A store must detect it, never return corrupt data, and repair the
//! tables from a peer.

use crate::harness::{KEYS, SHARD, Setup};
use ringkv_shard::config::StoreLimits;

#[test]
fn corrupt_leader_fails_over_and_is_repaired() {
    let harness = Setup::static_map().start();
    harness.fill_tables(3);
    let leader = harness.leader(SHARD);
    let corrupt = harness.tables(leader);
    corrupt.iter().for_each(|path| harness.corrupt_blocks(leader, path));
    harness.read_all();
    assert_ne!(harness.leader(SHARD), leader, "a leader with unreadable tables must step down");
    harness.wait_for_repair(leader);
    let deleted = || corrupt.iter().all(|path| !harness.tables(leader).contains(path));
    assert!(harness.run_until(1_000, deleted), "the corrupt files must be deleted");
    harness.verify();
}

#[test]
fn compaction_detects_corrupt_blocks_on_a_follower() {
    let harness = Setup::static_map().start();
    harness.fill_tables(3);
    let follower = harness.follower();
    harness.tables(follower).iter().for_each(|path| harness.corrupt_blocks(follower, path));
    assert!(harness.find_corruption(follower).is_some());
    for _ in 0..20 {
        harness.fill(700);
        if harness.find_corruption(follower).is_none() {
            break;
        }
    }
    harness.wait_for_repair(follower);
    harness.verify();
}

#[test]
fn scrub_detects_corruption_in_unread_data() {
    let limits = StoreLimits { scrub_bytes_per_s: 64 << 10, ..Setup::static_map().limits };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    harness.fill_tables(3);
    // Corrupt a data block on one node and a footer on another.
    for n in 0..2 {
        let path = harness.tables(n).remove(n);
        let bytes = harness.disk(n).peek(&path).expect("the table must exist").len() as u64;
        assert!(harness.disk(n).flip_bit(&path, [100, bytes - 50][n], 0));
    }
    let intact = || (0..2).all(|n| harness.find_corruption(n).is_none());
    assert!(!intact());
    let found = (0..60).any(|_| harness.run_until(2_000, || false) || intact());
    assert!(found, "scrubbing did not lead to a repair within two minutes");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn unopenable_table_is_repaired_even_if_it_holds_sessions() {
    for newest in [false, true] {
        let harness = Setup::static_map().start();
        harness.fill_tables(3);
        let follower = harness.follower();
        let tables = harness.tables(follower);
        harness.cluster.kill(follower, true);
        harness.corrupt_footer(follower, if newest { &tables[tables.len() - 1] } else { &tables[0] });
        harness.fill(50);
        harness.cluster.start(follower);
        harness.wait_for_repair(follower);
        harness.fill(50);
        harness.verify();
    }
}

#[test]
fn corrupt_leader_and_follower_are_both_repaired() {
    let harness = Setup::static_map().start();
    harness.fill_tables(3);
    let leader = harness.leader(SHARD);
    let follower = (leader + 1) % 3;
    harness.corrupt_blocks(leader, &harness.tables(leader)[0]);
    let newest = harness.tables(follower).pop().expect("the follower must have a table");
    harness.corrupt_footer(follower, &newest);
    harness.restart(follower, false);
    harness.read_all();
    harness.wait_for_repair(follower);
    harness.wait_for_repair(leader);
    harness.verify();
}

#[test]
fn two_corrupt_replicas_wait_for_the_intact_one() {
    let harness = Setup::static_map().start();
    harness.fill_tables(3);
    for n in 0..2 {
        harness.tables(n).iter().for_each(|path| harness.corrupt_blocks(n, path));
    }
    harness.cluster.kill(2, false);
    assert!(harness.put("k0", 50), "writes must succeed while the WALs are intact");
    let served = (0..KEYS).filter(|n| harness.get(*n, 300)).count();
    assert!(served < KEYS as usize, "data that is corrupt on both live replicas must be unreadable");
    harness.cluster.start(2);
    (0..2).for_each(|n| harness.wait_for_repair(n));
    harness.verify();
}

#[test]
fn single_node_serves_intact_data_and_fails_corrupt_reads() {
    let harness = Setup { nodes: 1, ..Setup::static_map() }.start();
    harness.fill_tables(3);
    // The latest writes are still in the memtable, so some reads succeed.
    harness.tables(0).iter().for_each(|path| harness.corrupt_blocks(0, path));
    let served = (0..KEYS).filter(|n| harness.get(*n, 2_000)).count();
    assert!((1..KEYS as usize).contains(&served), "{served} reads succeeded");
    assert!(harness.put("k0", 50) && harness.get(0, 2_000));
    // Now no table opens, including the one with the session table. The store must serve nothing but keep running.
    harness.tables(0).iter().for_each(|path| harness.corrupt_footer(0, path));
    harness.restart(0, true);
    harness.sleep(2_000);
    assert!(!harness.get(0, 2_000), "reads must fail without the session table");
    assert!(harness.cluster.views().iter().all(|view| !view.failed) && !harness.cluster.is_exiting(0));
    harness.check_history();
}

#[test]
fn single_node_reads_a_corrupt_session_table_from_its_copy() {
    let harness = Setup { nodes: 1, ..Setup::static_map() }.start();
    harness.fill_tables(3);
    let corrupt = |path: &String| {
        let bytes = harness.disk(0).peek(path).expect("the table must exist");
        let at = bytes.windows(8).position(|key| key == b"sessions");
        at.is_some_and(|at| harness.disk(0).flip_bit(path, at as u64, 3))
    };
    assert!(harness.tables(0).iter().filter(|path| corrupt(path)).count() > 0);
    harness.restart(0, true);
    let served = (0..KEYS).filter(|n| harness.get(*n, 2_000)).count();
    assert!(served > KEYS as usize / 2, "{served} reads succeeded");
    assert!(harness.put("k0", 50) && harness.get(0, 2_000));
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/slow"]
fn repair_survives_a_crash_at_every_write() {
    let harness = Setup::static_map().start();
    harness.fill_tables(2);
    harness.cluster.expect_disk_errors();
    let victim = harness.follower();
    let mut stopped = 0;
    for step in 0..16 {
        harness.wait_for_repair(victim);
        harness.fill(if step % 4 == 0 { 300 } else { 1 });
        let tables = harness.tables(victim);
        harness.cluster.kill(victim, false);
        harness.corrupt_footer(victim, &tables[step as usize % tables.len()]);
        harness.cluster.start(victim);
        // The store sends its first repair request 500 ms after it starts.
        harness.sleep(400);
        let disk = harness.disk(victim);
        disk.crash_after_writes(step);
        stopped += usize::from(harness.run_until(1_500, || disk.is_down()));
        // Cancel the crash if it has not happened. After a later crash, nothing would restart the node.
        disk.heal();
        harness.restart(victim, step % 2 == 0);
    }
    assert!(stopped > 8, "only {stopped} crashes happened");
    harness.wait_for_repair(victim);
    harness.verify();
}

#[test]
fn corruption_is_repaired_after_cluster_wide_power_loss() {
    let harness = Setup::static_map().start();
    harness.fill_tables(3);
    harness.tables(0).iter().for_each(|path| harness.corrupt_blocks(0, path));
    let first = harness.tables(1).remove(0);
    harness.corrupt_footer(1, &first);
    (0..3).for_each(|n| harness.cluster.kill(n, true));
    (0..3).for_each(|n| harness.cluster.start(n));
    harness.read_all();
    (0..2).for_each(|n| harness.wait_for_repair(n));
    harness.verify();
}
