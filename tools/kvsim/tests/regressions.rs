//! What the simulator found, each with its seed.
//!
//! A seed means another run whenever plan, load or faults change: the number says where it was found, the small direct test
//! beside the code is what keeps it from coming back. Here the seed is run as it is now, for a short while.

use kvsim::plan::Options;
use kvsim::sim::run;

fn assert_passes(seed: u64) {
    assert_passes_for(seed, 10);
}

fn assert_passes_for(seed: u64, seconds: u64) {
    let options = Options { seconds: Some(seconds), ..Options::default() };
    assert_eq!(run(seed, &options).violations, Vec::<String>::new(), "seed {seed}");
}

/// A follower that held a snapshot's last entry, not yet applied, said that it had installed what it had applied: below the
/// leader's floor. It was offered the same snapshot for ever.
#[test]
fn follower_with_the_snapshots_last_entry_resumes_replication() {
    assert_passes(1054);
}

/// The log was poisoned while a snapshot was being installed: the store then raised its applied index past a Raft that had
/// retired, and said that it had installed.
#[test]
fn failure_during_snapshot_install_sends_no_ack() {
    assert_passes(2119);
}

/// The log was poisoned while a snapshot was being installed: the tree was new and the index old, and the digest of both was taken
/// for a state. Nobody was served from it.
#[test]
fn failure_during_snapshot_install_yields_no_digest() {
    assert_passes_for(2_002_682, 31);
}

/// A follower was killed while it fetched a snapshot. Started again it knew of no offer, and its leader took it for a slow
/// one: for 11 s it got neither entries nor tables.
#[test]
fn restarted_follower_is_offered_the_snapshot_again() {
    assert_passes_for(200_018, 60);
}

/// A short write poisoned the log while it was cared for. The store, which had nothing to commit, did not say that it had failed, and
/// so nobody started it again.
#[test]
fn idle_store_reports_a_poisoned_wal_immediately() {
    assert_eq!(run(9, &Options { tiny_limits: true, ..Options::default() }).violations, Vec::<String>::new());
}
