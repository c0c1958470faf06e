//! Randomized simulation of groups of 3 and 5 replicas under message loss, reordering, duplication, crashes and pauses,
//! with fixed and with changing membership.
//!
//! Each seeded run checks Raft's safety properties at every step, and checks liveness after the faults stop. The canary
//! tests each plant one bug that these checks must catch.

use crate::raft::world::{Canary, Shape, World};
use std::collections::BTreeMap;

const FIXED: Shape = Shape { voters: 3, spares: 0, steps: 1_200 };
const CHANGING: Shape = Shape { voters: 3, spares: 3, steps: 2_400 };
/// The search for a canary stops at the first seed that catches it. The rarest one needs about 100 seeds.
const CANARY_SEEDS_MAX: u64 = 1_000;

#[test]
fn three_and_five_replicas_are_safe_and_live() {
    let mut commits = 0;
    let mut reads = 0;
    let mut leased = 0;
    let mut snapshots = 0;
    for seed in seeds(0..160) {
        let world = World::run(seed, Shape { voters: if seed % 3 == 2 { 5 } else { 3 }, ..FIXED }, Canary::Disabled);
        let world = world.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        commits += world.committed();
        reads += world.reads_confirmed;
        leased += world.reads_by_lease;
        snapshots += world.snapshots_installed;
    }
    eprintln!("{commits} entries, {reads} reads ({leased} by lease), {snapshots} snapshots");
    assert!(
        commits > 5_000 && reads > 5_000 && snapshots > 50,
        "too little coverage: {commits} entries, {reads} reads, {snapshots} snapshots"
    );
}

#[test]
#[ignore = "run by .ci/slow"]
fn membership_changes_are_safe_and_live() {
    let mut coverage = BTreeMap::<_, usize>::new();
    for seed in seeds(0..160) {
        let world =
            World::run(seed, Shape { voters: [3, 1, 3, 5, 3][seed as usize % 5], ..CHANGING }, Canary::Disabled);
        let world = world.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        world.coverage.into_iter().for_each(|(event, count)| *coverage.entry(event).or_default() += count);
    }
    eprintln!("{coverage:#?}");
    assert!(coverage.len() == 16 && coverage.values().all(|&count| count >= 5), "too little coverage: {coverage:#?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| World::run(seed, CHANGING, Canary::Disabled).map(|world| world.trace).unwrap_or_default();
    assert_eq!(trace(7), trace(7));
    assert_ne!(trace(7), trace(8));
}

#[test]
fn canary_reply_before_persist_is_caught() {
    assert_caught(Canary::SendBeforePersist);
}

#[test]
fn canary_forgotten_vote_is_caught() {
    assert_caught(Canary::ForgetVote);
}

#[test]
fn canary_lease_read_with_stale_clock_is_caught() {
    assert_caught(Canary::StaleClock);
}

#[test]
fn canary_lost_durable_entry_is_caught() {
    assert_caught(Canary::LoseEntry);
}

#[test]
fn canary_forgotten_configuration_is_caught() {
    assert_caught_by(CHANGING, Canary::ForgetConfig, "wrong configuration after a restart");
}

#[test]
fn canary_flush_of_an_uncommitted_configuration_is_caught() {
    assert_caught_by(CHANGING, Canary::FlushActiveConfig, "wrong configuration after a restart");
}

#[test]
fn canary_skipped_joint_configuration_is_caught() {
    assert_caught_by(CHANGING, Canary::SkipJoint, "voters changed without a joint configuration");
}

#[test]
fn canary_ignored_revision_is_caught() {
    assert_caught_by(CHANGING, Canary::IgnoreRevision, "unlisted member");
}

#[test]
fn canary_reused_replica_id_is_caught() {
    assert_caught_by(CHANGING, Canary::ReuseReplicaId, "");
}

fn assert_caught(canary: Canary) {
    assert_caught_by(FIXED, canary, "");
}

/// Asserts that some seed ends with a violation whose message starts with `check`.
fn assert_caught_by(shape: Shape, canary: Canary, check: &str) {
    let run = |seed| World::run(seed, shape, canary).err().filter(|violation| violation.starts_with(check));
    let violation = (0..CANARY_SEEDS_MAX).find_map(|seed| Some((seed, run(seed)?)));
    let Some((seed, violation)) = violation else { panic!("{canary:?} was not detected in {CANARY_SEEDS_MAX} seeds") };
    eprintln!("{canary:?}: seed {seed}: {violation}");
}

/// Returns the seed range from the environment variable `RAFT_SEEDS=from..to`, or `default` if it is not set.
fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(range) = std::env::var("RAFT_SEEDS") else { return default };
    let (from, to) = range.split_once("..").expect("RAFT_SEEDS=from..to");
    from.parse().expect("a numeric first seed")..to.parse().expect("a numeric end seed")
}
