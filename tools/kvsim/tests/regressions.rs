//! Regression seeds for bugs that the simulator has found.
//!
//! Any change to the plan, workload or faults alters the run that a seed produces. The seed therefore only records
//! where the bug was found, and a direct test next to the fixed code guards against its return. These tests run the
//! seeds with the current simulator.

use kvsim::plan::Options;
use kvsim::sim::run;

fn assert_passes(seed: u64) {
    assert_passes_for(seed, 10);
}

fn assert_passes_for(seed: u64, seconds: u64) {
    let options = Options { seconds: Some(seconds), ..Options::default() };
    assert_eq!(run(seed, &options).violations, Vec::<String>::new(), "seed {seed}");
}

/// Bug: a follower had a snapshot's last entry but had not applied it. It acknowledged the snapshot with its applied
/// index, which was below the leader's compacted index, so the leader offered the same snapshot forever.
#[test]
fn follower_with_the_snapshots_last_entry_resumes_replication() {
    assert_passes(1054);
}

/// Bug: the WAL was poisoned during a snapshot install. The store then advanced its applied index past that of its
/// stopped Raft instance and acknowledged the install.
#[test]
fn failure_during_snapshot_install_sends_no_ack() {
    assert_passes(2119);
}

/// Bug: the WAL was poisoned during a snapshot install, and a digest combined the new tree with the old index. No
/// client read that state.
#[test]
fn failure_during_snapshot_install_yields_no_digest() {
    assert_passes_for(2_002_682, 31);
}

/// Bug: a follower was killed while fetching a snapshot and forgot the offer. The leader assumed a slow transfer, so
/// the follower received neither entries nor tables for 11 s.
#[test]
fn restarted_follower_is_offered_the_snapshot_again() {
    assert_passes_for(200_018, 60);
}

/// Bug: a short write poisoned the WAL during maintenance. The idle store did not report the failure, so it was never
/// restarted.
#[test]
fn idle_store_reports_a_poisoned_wal_immediately() {
    assert_eq!(run(9, &Options { tiny_limits: true, ..Options::default() }).violations, Vec::<String>::new());
}

/// In seed 550, an owner loses its checkpoint after a purge has relied on its report, which is no violation. In seed
/// 627, the last write to a hint tree passes the memtable limit on a store without replicas.
#[test]
fn eventual_seeds_with_a_lost_checkpoint_and_a_slow_disk_pass() {
    for seed in [550, 627] {
        let options = Options { eventual: true, seconds: Some(30), ..Options::default() };
        assert_eq!(run(seed, &options).violations, Vec::<String>::new());
    }
}

/// A shard has one destroyed replica, one that needs a snapshot, and one whose table was unreadable for a moment. A
/// restart of the last one's node brings the shard back, with all its writes.
#[test]
fn restart_recovers_a_shard_whose_only_current_replica_had_a_read_error() {
    assert_eq!(run(9, &Options::default()).violations, Vec::<String>::new());
}

/// Bug: after all addresses had changed, four nodes formed two pairs, and each pair contacted a seed only every 5 s.
#[test]
fn groups_of_nodes_with_new_addresses_find_each_other() {
    let options = Options { slow_links: true, seconds: Some(30), ..Options::default() };
    assert_eq!(run(29, &options).violations, Vec::<String>::new());
}
