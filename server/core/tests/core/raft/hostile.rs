//! Robustness tests: a replica may ignore invalid messages and inputs, but must never panic on them. Also contains
//! regression tests for unusual message sequences.

use crate::raft::replica::member;
use bytes::Bytes;
use proptest::prelude::*;
use ringkv_core::effects::Effects;
use ringkv_core::raft::{InitialState, Input, Raft, Role};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, MemberId, Now, ReplicaId, ShardId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;

/// Returns the empty initial state of store 1 in a group of `voters`.
fn initial_state(voters: &[MemberId]) -> InitialState {
    InitialState {
        omitted: Vec::new(),
        me: member(1),
        shard: ShardId(1),
        generation: Generation(1),
        term: 0,
        vote: None,
        compacted_index: 0,
        compacted_term: 0,
        config: (0, Configuration::from_voters(voters)),
        applied: 0,
        log_time_ms: 0,
        entries: Vec::new(),
    }
}

/// Generates mostly small numbers, which hit real terms and indexes, and some extreme ones.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0..8u64, 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1), 1 => Just(1 << 60), 1 => any::<u64>()]
}

fn kind() -> impl Strategy<Value = EntryKind> {
    prop_oneof![Just(EntryKind::Empty), Just(EntryKind::Operations), Just(EntryKind::Configuration)]
}

fn body() -> impl Strategy<Value = Bytes> {
    let config = |voters: &[u32]| {
        let mut out = Vec::new();
        Configuration::from_voters(&voters.iter().map(|&n| member(n)).collect::<Vec<_>>()).encode(&mut out);
        Bytes::from(out)
    };
    prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(b"value")), Just(config(&[1, 2, 3, 4])), Just(config(&[])),]
}

fn entries() -> BoxedStrategy<Vec<Entry>> {
    let any = (number(), number(), number(), kind(), body());
    let chained = (number(), number(), prop::collection::vec((0..2u64, kind(), body()), 0..5));
    prop_oneof![
        prop::collection::vec(any, 0..4).prop_map(|list| {
            list.into_iter().map(|(index, term, time, kind, body)| entry(index, term, time, kind, body)).collect()
        }),
        chained.prop_map(|(first, mut term, list)| {
            let next = |(i, (step, kind, body)): (usize, (u64, EntryKind, Bytes))| {
                term = term.saturating_add(step);
                entry(first.saturating_add(i as u64), term, 5, kind, body)
            };
            list.into_iter().enumerate().map(next).collect()
        }),
    ]
    .boxed()
}

fn entry(index: u64, term: u64, log_time_ms: u64, kind: EntryKind, body: Bytes) -> Entry {
    Entry { shard: ShardId(1), generation: Generation(1), term, index, log_time_ms, kind, body, body_crc: 0 }
}

fn message() -> BoxedStrategy<PeerBody> {
    prop_oneof![
        (number(), number(), any::<bool>()).prop_map(|(last_index, last_term, transfer)| PeerBody::PreVote {
            last_index,
            last_term,
            transfer
        }),
        any::<bool>().prop_map(|granted| PeerBody::PreVoteReply { granted }),
        (number(), number(), any::<bool>()).prop_map(|(last_index, last_term, transfer)| PeerBody::Vote {
            last_index,
            last_term,
            transfer
        }),
        any::<bool>().prop_map(|granted| PeerBody::VoteReply { granted }),
        (number(), number(), number(), number(), entries()).prop_map(
            |(round, prev_index, prev_term, commit, entries)| PeerBody::Append {
                round,
                prev_index,
                prev_term,
                commit,
                entries
            }
        ),
        (number(), any::<bool>(), number(), number(), number()).prop_map(|(round, accepted, index, term, wall_ms)| {
            PeerBody::AppendReply { round, accepted, index, term, wall_ms }
        }),
        (number(), number()).prop_map(|(round, commit)| PeerBody::Heartbeat { round, commit }),
        (number(), any::<bool>(), number()).prop_map(|(round, follows, wall_ms)| PeerBody::HeartbeatReply {
            round,
            follows,
            wall_ms
        }),
        Just(PeerBody::TimeoutNow),
    ]
    .boxed()
}

/// The strategy is boxed because its value tree would otherwise overflow the stack of a test thread.
fn input() -> BoxedStrategy<Input> {
    prop_oneof![
        3 => Just(Input::Tick),
        12 => (1..5u32, number(), message()).prop_map(|(from, term, body)| Input::Message {
            from: member(from), to: ReplicaId::INITIAL,
            term,
            body
        }),
        2 => (kind(), body(), 1..100u64).prop_map(|(kind, body, token)| Input::Propose { kind, body, body_crc: 0, token }),
        1 => (1..100u64, any::<bool>()).prop_map(|(token, read_index)| Input::Read { token, read_index }),
        4 => number().prop_map(|persist_seq| Input::Persisted { persist_seq }),
        1 => (1..5u32, entries()).prop_map(|(to, entries)| Input::Fetched { to: member(to), entries }),
        1 => number().prop_map(|index| Input::LogCompacted { index }),
        1 => (1..5u32, number()).prop_map(|(to, index)| Input::SnapshotDone { to: member(to), index }),
        1 => prop::option::of(1..5u32).prop_map(|to| Input::TransferLeader { to: to.map(member) }),
        1 => (number(), number(), number()).prop_map(|(index, term, log_time_ms)| Input::SnapshotInstalled {
            index: index.min(1 << 60),
            term: term.min(1 << 60),
            log_time_ms,
            config: (index.min(1 << 60), Configuration::from_voters(&[member(1), member(2), member(3)])),
        }),
    ]
    .boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn arbitrary_inputs_never_panic(inputs in prop::collection::vec((input(), 0..200u64, any::<u64>()), 0..120), single_voter in any::<bool>()) {
        let voters: Vec<_> = if single_voter { vec![member(1)] } else { vec![member(1), member(2), member(3)] };
        let mut boot_ns = 1_000_000_000;
        let mut raft = Raft::new(initial_state(&voters), Now { boot_ns, wall_ms: 0 }, 0);
        let mut applied = 0;
        let mut term = 0;
        let mut log_time_ms = Some(0);
        for (input, ms, random) in inputs {
            boot_ns += ms * 1_000_000;
            let installed = if let Input::SnapshotInstalled { index, .. } = &input { *index } else { 0 };
            let mut out = Effects::default();
            raft.step(Now { boot_ns, wall_ms: random }, random, input, &mut out);
            prop_assert!(raft.term() >= term);
            term = raft.term();
            applied = if raft.commit() == installed && installed > applied { installed } else { applied };
            // The replica trusts a snapshot's log time, which is arbitrary here, so stop checking monotonicity.
            log_time_ms = log_time_ms.filter(|_| installed == 0);
            for committed in &out.apply {
                prop_assert_eq!(committed.entry.index, applied + 1);
                applied += 1;
                prop_assert!(log_time_ms.is_none_or(|before| before <= committed.entry.log_time_ms));
                log_time_ms = log_time_ms.map(|_| committed.entry.log_time_ms);
            }
            prop_assert_eq!(raft.commit(), applied);
            prop_assert!(raft.commit() <= raft.last_index());
            let _ = (raft.status(), raft.next_deadline_ns(), raft.log_time_now(Now { boot_ns, wall_ms: random }));
        }
    }
}

/// A snapshot that raises the term must discard the votes of the older term. Otherwise one unsolicited vote in the new
/// term would elect a leader that never persisted its own vote in that term.
#[test]
fn snapshot_of_a_later_term_ends_a_candidacy() {
    let voters = [member(1), member(2), member(3)];
    let mut now = Now { boot_ns: 1_000_000_000, wall_ms: 0 };
    let mut raft = Raft::new(initial_state(&voters), now, 0);
    let mut out = Effects::default();
    let installed = |index, term| Input::SnapshotInstalled {
        index,
        term,
        log_time_ms: 0,
        config: (index, Configuration::from_voters(&voters)),
    };
    let from_second = |term, body| Input::Message { from: member(2), to: ReplicaId::INITIAL, term, body };
    for _ in 0..100 {
        now.boot_ns += 10_000_000;
        raft.step(now, 0, Input::Tick, &mut out);
    }
    assert_eq!(raft.role(), Role::PreCandidate);
    raft.step(now, 0, from_second(raft.term() + 1, PeerBody::PreVoteReply { granted: true }), &mut out);
    assert_eq!((raft.role(), raft.term()), (Role::Candidate, 1));
    raft.step(now, 0, Input::Persisted { persist_seq: out.persist_seq }, &mut out);
    raft.step(now, 0, installed(2, 6), &mut out);
    assert_eq!((raft.role(), raft.term()), (Role::Follower, 6));
    raft.step(now, 0, from_second(6, PeerBody::VoteReply { granted: true }), &mut out);
    assert_eq!(raft.role(), Role::Follower);
}

/// The leader of term 1 leads again in term 3, where round numbers restart. The rejection of an append from term 1 must
/// not acknowledge the round with the same number in term 3, because that could start a lease.
#[test]
fn round_of_an_older_term_is_not_acknowledged() {
    let now = Now { boot_ns: 1_000_000_000, wall_ms: 0 };
    let mut raft = Raft::new(initial_state(&[member(1), member(2), member(3)]), now, 0);
    let mut out = Effects::default();
    let from_second = |term, body| Input::Message { from: member(2), to: ReplicaId::INITIAL, term, body };
    raft.step(now, 0, from_second(3, PeerBody::Heartbeat { round: 1, commit: 0 }), &mut out);
    out.send.clear();
    let old = PeerBody::Append { round: 5, prev_index: 0, prev_term: 0, commit: 0, entries: Vec::new() };
    raft.step(now, 0, from_second(1, old), &mut out);
    let [(_, reply)] = &out.send[..] else { panic!("expected exactly one reply, got {:?}", out.send) };
    assert!(matches!(reply.body, PeerBody::AppendReply { round: 0, accepted: false, .. }), "{reply:?}");
    assert_eq!(reply.term, 3);
}

/// If log time could decrease, data that has expired on one replica could be live on another.
#[test]
fn append_with_decreasing_log_time_is_rejected() {
    let now = Now { boot_ns: 1_000_000_000, wall_ms: 0 };
    let mut raft = Raft::new(initial_state(&[member(1), member(2), member(3)]), now, 0);
    let mut out = Effects::default();
    for (index, log_time_ms, last) in [(1, 10, 1), (2, 9, 1), (2, 10, 2)] {
        let entries = vec![entry(index, 1, log_time_ms, EntryKind::Empty, Bytes::new())];
        let prev_term = u64::from(index > 1);
        let body = PeerBody::Append { round: index, prev_index: index - 1, prev_term, commit: 0, entries };
        raft.step(now, 0, Input::Message { from: member(2), to: ReplicaId::INITIAL, term: 1, body }, &mut out);
        assert_eq!(raft.last_index(), last, "entry {index} with log time {log_time_ms} ms");
    }
}

#[test]
fn entry_that_is_older_than_the_committed_one_shows_another_history() {
    let now = Now { boot_ns: 1_000_000_000, wall_ms: 0 };
    let mut raft = Raft::new(initial_state(&[member(1), member(2), member(3)]), now, 0);
    let at = |index, log_time_ms| entry(index, 1, log_time_ms, EntryKind::Empty, Bytes::new());
    for commit in [0, 1] {
        let body = PeerBody::Append { round: 1, prev_index: 0, prev_term: 0, commit, entries: vec![at(1, 10)] };
        let message = Input::Message { from: member(2), to: ReplicaId::INITIAL, term: 1, body };
        raft.step(now, 0, message, &mut Effects::default());
        assert_eq!(raft.is_too_old(1, &at(2, 9)), commit == 1);
    }
    assert!(!raft.is_too_old(1, &at(2, 10)) && !raft.is_too_old(0, &at(2, 9)));
}

/// The candidate's vote and then a voter's vote each take 200 ms to persist, which exceeds the initial election
/// timeout. The timeout must back off until an election completes.
#[test]
fn slow_disks_eventually_elect_a_leader() {
    let mut now = Now { boot_ns: 1_000_000_000, wall_ms: 0 };
    let voters = [member(1), member(2), member(3)];
    let mut raft = Raft::new(initial_state(&voters), now, 0);
    let mut scheduled: Vec<(u64, Input)> = Vec::new();
    for _ in 0..500 {
        now.boot_ns += 10_000_000;
        let (due, later) = scheduled.into_iter().partition(|(at_ns, _)| *at_ns <= now.boot_ns);
        scheduled = later;
        let due: Vec<(u64, Input)> = due;
        let mut out = Effects::default();
        for input in due.into_iter().map(|(_, input)| input).chain([Input::Tick]) {
            raft.step(now, now.boot_ns, input, &mut out);
        }
        if raft.role() == Role::Leader {
            return;
        }
        let slow_ns = now.boot_ns + 200_000_000;
        if !out.persist.is_empty() {
            scheduled.push((slow_ns, Input::Persisted { persist_seq: out.persist_seq }));
        }
        for (from, request) in out.send.into_iter().chain(out.after_persist) {
            let (at_ns, body) = match request.body {
                PeerBody::PreVote { .. } => (0, PeerBody::PreVoteReply { granted: true }),
                PeerBody::Vote { .. } => (slow_ns + 200_000_000, PeerBody::VoteReply { granted: true }),
                _ => continue,
            };
            scheduled.push((at_ns, Input::Message { from, to: ReplicaId::INITIAL, term: request.term, body }));
        }
    }
    panic!("no leader after 5 s");
}
