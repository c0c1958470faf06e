//! Tests of a single follower:
//!
//! - which log entries it keeps when it installs a snapshot;
//! - that it never votes if it starts from an inconsistent state;
//! - that it keeps entries in memory until they are applied;
//! - that its election timeout ends.

use bytes::Bytes;
use ringkv_core::effects::{Effects, Persist};
use ringkv_core::raft::{InitialState, Input, Raft};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, Now, ReplicaId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;

use crate::raft::replica::{SHARD, member};

fn config() -> Configuration {
    Configuration::from_voters(&[1, 2, 3].map(member))
}

fn entry(index: u64, term: u64) -> Entry {
    let generation = Generation(1);
    let kind = EntryKind::Operations;
    let body = Bytes::new();
    Entry { shard: SHARD, generation, term, index, log_time_ms: index, kind, body, body_crc: 0 }
}

/// Returns a follower in term 2 with the durable entries 1..=5 of term 1, none of them known to be committed.
fn follower() -> Raft {
    let initial = InitialState {
        omitted: Vec::new(),
        me: member(1),
        shard: SHARD,
        generation: Generation(1),
        term: 2,
        vote: None,
        compacted_index: 0,
        compacted_term: 0,
        config: (0, config()),
        applied: 0,
        log_time_ms: 0,
        entries: (1..=5).map(|index| entry(index, 1)).collect(),
    };
    Raft::new(initial, Now { boot_ns: 1, wall_ms: 1 }, 0)
}

fn install(raft: &mut Raft, index: u64, term: u64) -> Effects {
    let mut out = Effects::default();
    let input = Input::SnapshotInstalled { index, term, log_time_ms: index, config: (0, config()) };
    raft.step(Now { boot_ns: 2, wall_ms: 2 }, 0, input, &mut out);
    out
}

#[test]
fn lag_that_rises_again_and_again_postpones_an_election_only_once() {
    let mut raft = follower();
    let body = PeerBody::Heartbeat { round: 1, commit: 0 };
    let heartbeat = Input::Message { from: member(2), to: member(1).replica, term: 2, body };
    raft.step(Now { boot_ns: 2, wall_ms: 2 }, 0, heartbeat, &mut Effects::default());
    let deadlines_ms = [0, 300, 0, 300, 0, 300].map(|lag_ms| {
        raft.set_loop_lag(lag_ms * 1_000_000);
        raft.next_deadline_ns() / 1_000_000
    });
    assert_eq!(deadlines_ms, [150, 900, 900, 900, 900, 900]);
}

#[test]
fn entries_after_the_snapshot_are_kept_and_persisted_again() {
    let mut raft = follower();
    assert!(!raft.needs_snapshot(3, 1), "the log already contains that entry");
    let out = install(&mut raft, 3, 1);
    assert_eq!(out.persist, [entry(4, 1), entry(5, 1)].map(Persist::Entry));
    assert_eq!((raft.compacted(), raft.commit(), raft.last_index()), ((3, 1), 3, 5));
    assert_eq!(raft.status().durable_index, 3, "kept entries are durable only after they are written again");
}

#[test]
fn entries_conflicting_with_the_snapshot_are_discarded() {
    let mut raft = follower();
    assert!(raft.needs_snapshot(3, 2));
    let out = install(&mut raft, 3, 2);
    assert!(out.persist.is_empty() && out.apply.is_empty());
    assert_eq!((raft.compacted(), raft.commit(), raft.last_index()), ((3, 2), 3, 3));
    assert_eq!(raft.status().uncommitted_bytes, 0);
}

#[test]
fn snapshot_at_or_below_the_commit_index_is_ignored() {
    let mut raft = follower();
    let mut out = Effects::default();
    let body = PeerBody::Heartbeat { round: 1, commit: 4 };
    let input = Input::Message { from: member(2), to: ReplicaId::INITIAL, term: 2, body };
    raft.step(Now { boot_ns: 2, wall_ms: 2 }, 0, input, &mut out);
    assert_eq!(out.apply.len(), 4);
    assert!(!raft.needs_snapshot(4, 2));
    install(&mut raft, 4, 2);
    assert_eq!((raft.compacted(), raft.last_index()), ((0, 0), 5));
}

#[test]
fn replica_with_inconsistent_initial_state_never_votes() {
    for corrupt in [
        |r: &mut InitialState| drop(r.entries.remove(1)),
        |r: &mut InitialState| r.applied = 9,
        |r: &mut InitialState| {
            r.entries[4].term = 0;
        },
    ] {
        let mut initial = InitialState {
            omitted: Vec::new(),
            me: member(1),
            shard: SHARD,
            generation: Generation(1),
            term: 2,
            vote: None,
            compacted_index: 0,
            compacted_term: 0,
            config: (0, config()),
            applied: 0,
            log_time_ms: 0,
            entries: (1..=5).map(|index| entry(index, 1)).collect(),
        };
        corrupt(&mut initial);
        let mut raft = Raft::new(initial, Now { boot_ns: 1, wall_ms: 1 }, 0);
        let mut out = Effects::default();
        let body = PeerBody::Vote { last_index: 9, last_term: 2, transfer: false };
        let input = Input::Message { from: member(2), to: ReplicaId::INITIAL, term: 3, body };
        raft.step(Now { boot_ns: 1_000_000_000, wall_ms: 1 }, 0, input, &mut out);
        assert_eq!(out, Effects::default());
        assert!(raft.status().stopped && raft.next_deadline_ns() == u64::MAX);
    }
}

#[test]
fn unapplied_entries_stay_in_memory() {
    for (applied, first_kept) in [(10, 11), (25, 25)] {
        let mut raft = follower();
        let mut out = Effects::default();
        let now = Now { boot_ns: 2, wall_ms: 2 };
        raft.set_applied(applied);
        let entries = (6..=25).map(|index| Entry { body: vec![0; 100 << 10].into(), ..entry(index, 2) }).collect();
        let body = PeerBody::Append { round: 1, prev_index: 5, prev_term: 1, commit: 25, entries };
        raft.step(now, 0, Input::Message { from: member(2), to: ReplicaId::INITIAL, term: 2, body }, &mut out);
        raft.step(now, 0, Input::Persisted { persist_seq: out.persist_seq }, &mut out);
        assert_eq!((1..=25).find(|index| raft.entry(*index).is_some()), Some(first_kept));
    }
}
