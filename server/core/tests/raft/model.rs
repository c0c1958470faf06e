//! Randomized simulation of groups of 3 and 5 replicas under message loss, reordering, duplication, crashes and pauses.
//!
//! Each seeded run checks Raft's safety properties at every step, and checks liveness after the faults stop. The canary
//! tests each plant one bug that these checks must catch.

use crate::world::{Canary, World};

const STEPS: usize = 1_200;

#[test]
fn three_and_five_replicas_are_safe_and_live() {
    let mut commits = 0;
    let mut reads = 0;
    let mut leased = 0;
    let mut snapshots = 0;
    for seed in seeds(0..160) {
        let world = World::run(seed, if seed % 3 == 2 { 5 } else { 3 }, STEPS, Canary::Disabled);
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
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| World::run(seed, 3, STEPS, Canary::Disabled).map(|world| world.trace).unwrap_or_default();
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

fn assert_caught(canary: Canary) {
    let violation =
        (0..120).find_map(|seed| World::run(seed, 3, STEPS, canary).err().map(|violation| (seed, violation)));
    let Some((seed, violation)) = violation else { panic!("{canary:?} was not detected in 120 seeds") };
    eprintln!("{canary:?}: seed {seed}: {violation}");
}

/// Returns the seed range from the environment variable `RAFT_SEEDS=from..to`, or `default` if it is not set.
fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(range) = std::env::var("RAFT_SEEDS") else { return default };
    let (from, to) = range.split_once("..").expect("RAFT_SEEDS=from..to");
    from.parse().expect("a numeric first seed")..to.parse().expect("a numeric end seed")
}
