//! Rot in the tables of running clusters: found, never answered with wrong data, repaired from the peers.

mod flush_schedule;
mod harness;
mod lagging_follower;
mod outage;

use harness::{Harness, KEYS};

#[test]
fn corrupt_leader_fails_over_and_is_repaired() {
    let harness = Harness::new(1, 3);
    harness.fill_tables(3);
    let leader = harness.leader();
    let corrupt = harness.tables(leader);
    corrupt.iter().for_each(|path| harness.corrupt_blocks(leader, path));
    harness.read_all();
    assert_ne!(harness.leader(), leader, "it does not lead while it cannot read");
    harness.wait_for_repair(leader);
    let deleted = || corrupt.iter().all(|path| !harness.tables(leader).contains(path));
    assert!(harness.run_until(1_000, deleted), "the rotten files are gone");
    harness.verify();
}

#[test]
fn compaction_detects_corrupt_blocks_on_a_follower() {
    let harness = Harness::new(2, 3);
    harness.fill_tables(3);
    let follower = (harness.leader() + 1) % 3;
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
    let harness = Harness::with_scrub(10, 3, 64 << 10);
    harness.fill_tables(3);
    // In a block of one node, in the footer of another.
    for n in 0..2 {
        let path = harness.tables(n).remove(n);
        let bytes = harness.disk(n).peek(&path).expect("there").len() as u64;
        assert!(harness.disk(n).flip_bit(&path, [100, bytes - 50][n], 0));
    }
    let intact = || (0..2).all(|n| harness.find_corruption(n).is_none());
    assert!(!intact());
    let found = (0..60).any(|_| harness.run_until(2_000, || false) || intact());
    assert!(found, "two walks over so little data took more than two minutes");
    harness.verify();
}

#[test]
fn unopenable_table_is_repaired_even_if_it_holds_sessions() {
    for (seed, newest) in [(3, false), (4, true)] {
        let harness = Harness::new(seed, 3);
        harness.fill_tables(3);
        let follower = (harness.leader() + 1) % 3;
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
    let harness = Harness::new(5, 3);
    harness.fill_tables(3);
    let leader = harness.leader();
    let follower = (leader + 1) % 3;
    harness.corrupt_blocks(leader, &harness.tables(leader)[0]);
    let newest = harness.tables(follower).pop().expect("a table");
    harness.corrupt_footer(follower, &newest);
    harness.restart(follower, false);
    harness.read_all();
    harness.wait_for_repair(follower);
    harness.wait_for_repair(leader);
    harness.verify();
}

#[test]
fn two_corrupt_replicas_wait_for_the_intact_one() {
    let harness = Harness::new(6, 3);
    harness.fill_tables(3);
    for n in 0..2 {
        harness.tables(n).iter().for_each(|path| harness.corrupt_blocks(n, path));
    }
    harness.cluster.kill(2, false);
    assert!(harness.put("k0", 50), "the logs are sound: writes go on");
    let served = (0..KEYS).filter(|n| harness.get(*n, 300)).count();
    assert!(served < KEYS as usize, "nobody has what is rotten twice");
    harness.cluster.start(2);
    (0..2).for_each(|n| harness.wait_for_repair(n));
    harness.verify();
}

/// It asked less and less often: peers that came back after twenty seconds were asked after another ten. Found by seed 1000263.
#[test]
fn repair_resumes_promptly_after_a_long_partition() {
    let harness = Harness::new(9, 3);
    harness.fill_tables(2);
    let follower = (harness.leader() + 1) % 3;
    let others = [(follower + 1) % 3, (follower + 2) % 3];
    let cut = |cut: bool| {
        for other in others.map(|n| harness.cluster.nodes[n].machine) {
            let me = harness.cluster.nodes[follower].machine;
            harness.cluster.net.set_cut(me, other, cut);
            harness.cluster.net.set_cut(other, me, cut);
        }
    };
    cut(true);
    let newest = harness.tables(follower).pop().expect("a table");
    harness.corrupt_footer(follower, &newest);
    harness.restart(follower, false);
    harness.run_until(30_000, || false);
    assert!(harness.find_corruption(follower).is_some(), "nobody was there to repair it");
    cut(false);
    assert!(
        harness.run_until(7_000, || harness.find_corruption(follower).is_none()),
        "not repaired 7 s after its peers were back"
    );
    harness.verify();
}

/// It gave the tables up for want of space and said so to nobody: it was offered none for ten seconds. Found by seed 1000403.
#[test]
fn repair_resumes_promptly_after_a_full_disk() {
    let harness = Harness::new(10, 3);
    harness.fill_tables(2);
    let follower = (harness.leader() + 1) % 3;
    let newest = harness.tables(follower).pop().expect("a table");
    harness.corrupt_footer(follower, &newest);
    let disk = harness.disk(follower);
    // A log segment that was being made gives its room back at the restart.
    let paths = disk.paths().into_iter().filter(|path| path.contains("/segment-"));
    let segments: Vec<_> = paths.filter_map(|path| Some(disk.peek(&path)?.len() as u64)).collect();
    let full_bytes = segments.iter().copied().max().unwrap_or_default();
    let growing: u64 = segments.iter().filter(|bytes| **bytes < full_bytes).sum();
    disk.set_capacity(Some(disk.used() - growing));
    harness.restart(follower, false);
    harness.run_until(3_000, || false);
    assert!(harness.find_corruption(follower).is_some(), "there is no space for tables");
    disk.set_capacity(None);
    assert!(
        harness.run_until(5_000, || harness.find_corruption(follower).is_none()),
        "not repaired 5 s after there is space again"
    );
    harness.verify();
}

#[test]
fn single_node_serves_intact_data_and_fails_corrupt_reads() {
    let harness = Harness::new(7, 1);
    harness.fill_tables(3);
    // What was written last is in memory.
    harness.tables(0).iter().for_each(|path| harness.corrupt_blocks(0, path));
    let served = (0..KEYS).filter(|n| harness.get(*n, 2_000)).count();
    assert!((1..KEYS as usize).contains(&served), "{served} answered");
    assert!(harness.put("k0", 50) && harness.get(0, 2_000));
    // No table opens, not even the one with the session table: nothing is known, nothing is served, nothing falls over.
    harness.tables(0).iter().for_each(|path| harness.corrupt_footer(0, path));
    harness.restart(0, true);
    harness.run_until(2_000, || false);
    assert!(!harness.get(0, 2_000), "without its session table it says nothing");
    assert!(harness.cluster.views().iter().all(|view| !view.failed) && !harness.cluster.needs_restart(0));
    let findings = lincheck::check(&harness.history.take()).findings;
    assert!(findings.is_empty(), "{}", findings[0]);
}

#[test]
fn single_node_reads_a_corrupt_session_table_from_its_copy() {
    let harness = Harness::new(9, 1);
    harness.fill_tables(3);
    let corrupt = |path: &String| {
        let bytes = harness.disk(0).peek(path).expect("there");
        let at = bytes.windows(8).position(|key| key == b"sessions");
        at.is_some_and(|at| harness.disk(0).flip_bit(path, at as u64, 3))
    };
    assert!(harness.tables(0).iter().filter(|path| corrupt(path)).count() > 0);
    harness.restart(0, true);
    let served = (0..KEYS).filter(|n| harness.get(*n, 2_000)).count();
    assert!(served > KEYS as usize / 2, "{served} answered");
    assert!(harness.put("k0", 50) && harness.get(0, 2_000));
    let findings = lincheck::check(&harness.history.take()).findings;
    assert!(findings.is_empty(), "{}", findings[0]);
}

#[test]
fn repair_survives_a_crash_at_every_write() {
    let harness = Harness::new(8, 3);
    harness.fill_tables(2);
    harness.cluster.disk_errors_expected.set(true);
    let victim = (harness.leader() + 1) % 3;
    let mut stopped = 0;
    for step in 0..16 {
        harness.wait_for_repair(victim);
        harness.fill(if step % 4 == 0 { 300 } else { 1 });
        let tables = harness.tables(victim);
        harness.cluster.kill(victim, false);
        harness.corrupt_footer(victim, &tables[step as usize % tables.len()]);
        harness.cluster.start(victim);
        // The first question goes out half a second after the start.
        harness.run_until(400, || false);
        let disk = harness.disk(victim);
        disk.crash_after_writes(step);
        stopped += usize::from(harness.run_until(1_500, || disk.is_down()));
        // A stop that did not come must not come later, when nobody would start the machine again.
        disk.heal();
        harness.restart(victim, step % 2 == 0);
    }
    assert!(stopped > 8, "{stopped} stopped");
    harness.wait_for_repair(victim);
    harness.verify();
}

#[test]
fn corruption_is_repaired_after_cluster_wide_power_loss() {
    let harness = Harness::new(9, 3);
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
