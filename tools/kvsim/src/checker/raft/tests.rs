//! Unit tests of the checkers: valid histories pass, and each kind of invalid step is reported.

use super::persist_before_send;
use super::replica_view::{ReplicaSummary, ReplicaView};
use crate::checker::{RaftGroup, ReplicaRun, State};
use crate::model::{HashRange, Location};
use crate::plan::{Options, Plan};
use crate::world::cluster::{Cluster, StoreRunner};
use crate::world::executor::Executor;
use ringkv_core::raft::Role;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, Generation, KeyspaceId, MemberId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use ringkv_wire::status::Status;

const SHARD: ShardId = ShardId::new(1, 0);

fn store(n: u32) -> StoreId {
    StoreId::new(n, 0)
}

/// A replica whose state the test sets directly.
#[derive(Clone)]
struct FakeReplica {
    role: Role,
    hard_state: (u64, Option<MemberId>),
    commit: u64,
    compacted: (u64, u64),
    /// Term and checksum of each entry after the compacted index.
    log: Vec<(u64, u32)>,
    config: Configuration,
    /// The index of the entry that holds `config`, or 0.
    config_index: u64,
}

impl FakeReplica {
    fn new(role: Role, term: u64, vote: u32, commit: u64, log: &[(u64, u32)]) -> FakeReplica {
        let config = Configuration::from_voters(&[1, 2, 3].map(store).map(MemberId::initial));
        let vote = (vote != 0).then(|| MemberId::initial(store(vote)));
        FakeReplica {
            role,
            hard_state: (term, vote),
            commit,
            compacted: (0, 0),
            log: log.to_vec(),
            config,
            config_index: 0,
        }
    }
}

impl ReplicaView for FakeReplica {
    fn summary(&self) -> ReplicaSummary {
        let last = self.compacted.0 + self.log.len() as u64;
        let last = (last, self.term_at(last).unwrap_or_default());
        ReplicaSummary {
            role: self.role,
            hard_state: self.hard_state,
            commit: self.commit,
            compacted: self.compacted,
            last,
            is_joint: !self.config.outgoing.is_empty(),
        }
    }
    fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.compacted.0)? {
            0 => Some(self.compacted.1),
            at => self.log.get(at as usize - 1).map(|entry| entry.0),
        }
    }
    fn crc_at(&self, index: u64) -> Option<u32> {
        self.log.get((index - self.compacted.0) as usize - 1).map(|entry| entry.1)
    }
    fn config_at(&self, index: u64) -> Option<Configuration> {
        (index == self.config_index).then(|| self.config.clone())
    }
    fn config(&self) -> &Configuration {
        &self.config
    }
}

/// Checker state for a group of three stores, whose durable state the test sets directly.
struct Harness(State);

impl Harness {
    /// Store 1 leads term 1 with three entries, two of them committed. Store 2 has all three; store 3 has the first.
    fn new() -> Harness {
        let mut harness = Harness(State::default());
        for n in 1..=3 {
            harness.0.disk_states.on_store_start(store(n), [0; 16]);
            assert_eq!(harness.open(n, &FakeReplica::new(Role::Follower, 0, 0, 0, &[])), Vec::<String>::new());
        }
        let log = [(1, 11), (1, 12), (1, 13)];
        harness.set_durable(1, (1, 1), &[1, 1, 1]);
        harness.set_durable(2, (1, 1), &[1, 1, 1]);
        harness.set_durable(3, (1, 0), &[1]);
        let valid = [
            (1, FakeReplica::new(Role::Candidate, 1, 1, 0, &[])),
            (1, FakeReplica::new(Role::Leader, 1, 1, 0, &log[..1])),
            (1, FakeReplica::new(Role::Leader, 1, 1, 0, &log)),
            (2, FakeReplica::new(Role::Follower, 1, 1, 0, &log)),
            (3, FakeReplica::new(Role::Follower, 1, 0, 0, &log[..1])),
            (1, FakeReplica::new(Role::Leader, 1, 1, 2, &log)),
            (2, FakeReplica::new(Role::Follower, 1, 1, 2, &log)),
        ];
        for (n, fake) in &valid {
            assert_eq!(harness.step(*n, fake), Vec::<String>::new());
        }
        harness
    }

    fn run(n: u32) -> ReplicaRun {
        (MemberId::initial(store(n)), 0)
    }

    fn open(&mut self, n: u32, fake: &FakeReplica) -> Vec<String> {
        self.0.on_open(Harness::run(n), SHARD, fake)
    }

    fn step(&mut self, n: u32, fake: &FakeReplica) -> Vec<String> {
        self.0.on_step(Harness::run(n), SHARD, fake)
    }

    fn set_durable(&mut self, n: u32, (term, vote): (u64, u32), terms: &[u64]) {
        let hard = HardState { term, vote: (vote != 0).then(|| MemberId::initial(store(vote))) };
        let durable_log = DurableLog::new(hard, (0, 0), terms.iter().copied());
        self.0.disk_states.dir(store(n), 0).set_recovered(SHARD, durable_log);
    }

    fn check_send(&self, n: u32, to: u32, term: u64, body: PeerBody) -> Option<String> {
        let message = PeerMessage {
            shard: SHARD,
            generation: Generation(1),
            from: ReplicaId::INITIAL,
            to: ReplicaId::INITIAL,
            term,
            body,
        };
        let disk_state = self.0.disk_states.of(Harness::run(n).0).unwrap();
        let group = &self.0.groups[&SHARD];
        persist_before_send::check_persisted(store(n), store(to), &message, disk_state, group)
    }
}

#[test]
fn each_invalid_step_is_reported() {
    use Role::{Candidate, Follower, Leader};
    let all = [(1, 11), (1, 12), (1, 13)];
    let cases: [(&str, u32, FakeReplica); 17] = [
        ("Election Safety", 2, FakeReplica::new(Leader, 1, 1, 2, &all)),
        (
            "without a majority's durable votes",
            2,
            FakeReplica::new(Leader, 2, 2, 2, &[all[0], all[1], all[2], (2, 21)]),
        ),
        ("Leader Append-Only", 1, FakeReplica::new(Leader, 1, 1, 2, &all[..2])),
        ("Log Matching", 3, FakeReplica::new(Follower, 1, 0, 0, &[all[0], (1, 99)])),
        ("not created by a leader", 3, FakeReplica::new(Follower, 1, 0, 0, &[all[0], all[1], all[2], (1, 14)])),
        ("Leader Completeness", 3, FakeReplica::new(Leader, 2, 3, 0, &[all[0], (2, 21)])),
        ("was truncated", 2, FakeReplica::new(Follower, 2, 0, 2, &all[..1])),
        ("durable on less than a majority", 1, FakeReplica::new(Leader, 1, 1, 4, &[all[0], all[1], all[2], (1, 14)])),
        ("no leader has committed", 2, FakeReplica::new(Follower, 1, 1, 3, &all)),
        ("term decreased", 2, FakeReplica::new(Follower, 0, 0, 2, &all)),
        ("vote changed", 2, FakeReplica::new(Follower, 1, 3, 2, &all)),
        ("vote changed", 2, FakeReplica::new(Follower, 1, 0, 2, &all)),
        ("commit index decreased", 2, FakeReplica::new(Follower, 1, 1, 1, &all)),
        ("does not hold", 3, FakeReplica::new(Follower, 1, 0, 2, &all[..1])),
        ("commits conflicting entry 2", 3, FakeReplica::new(Follower, 2, 0, 2, &[all[0], (2, 22)])),
        ("follows term", 3, FakeReplica::new(Candidate, 1, 3, 0, &[all[0], (2, 22)])),
        ("log is compacted to", 2, FakeReplica { compacted: (2, 9), ..FakeReplica::new(Follower, 1, 1, 2, &all[2..]) }),
    ];
    for (expected, n, fake) in cases {
        let violations = Harness::new().step(n, &fake);
        assert!(violations.iter().any(|w| w.contains(expected)), "{expected}: {violations:?}");
    }
}

#[test]
fn valid_steps_pass() {
    use Role::{Follower, Leader};
    let all = [(1, 11), (1, 12), (1, 13)];
    let mut harness = Harness::new();
    // A later leader replaces an uncommitted tail, and then a log is compacted below the commit index.
    harness.set_durable(3, (2, 3), &[1, 1, 2]);
    harness.set_durable(2, (2, 3), &[1, 1, 2]);
    let valid = [
        (3, FakeReplica::new(Follower, 1, 0, 2, &all[..2])),
        (3, FakeReplica::new(Leader, 2, 3, 2, &[all[0], all[1], (2, 21)])),
        (2, FakeReplica::new(Follower, 2, 3, 2, &[all[0], all[1], (2, 21)])),
        (3, FakeReplica::new(Leader, 2, 3, 3, &[all[0], all[1], (2, 21)])),
        (2, FakeReplica { compacted: (2, 1), ..FakeReplica::new(Follower, 2, 3, 3, &[(2, 21)]) }),
    ];
    for (n, fake) in &valid {
        assert_eq!(harness.step(*n, fake), Vec::<String>::new());
    }
    // The deposed leader may lack the entry committed in term 2, but it must not become leader without it.
    assert_eq!(harness.step(1, &FakeReplica::new(Follower, 2, 3, 2, &all)), Vec::<String>::new());
    harness.set_durable(1, (3, 1), &[1, 1, 1]);
    harness.set_durable(2, (3, 1), &[1, 1, 2]);
    let violations = harness.step(1, &FakeReplica::new(Leader, 3, 1, 2, &all));
    assert!(violations.iter().any(|w| w.contains("Leader Completeness")), "{violations:?}");
}

#[test]
fn durable_state_must_survive_a_restart() {
    let all = [(1, 11), (1, 12), (1, 13)];
    let cases = [
        ("but recovery found", FakeReplica::new(Role::Follower, 1, 0, 2, &all)),
        ("entry 2 of term 1 was durable", FakeReplica::new(Role::Follower, 1, 1, 1, &all[..1])),
        ("Log Matching", FakeReplica::new(Role::Follower, 1, 1, 2, &[all[0], (1, 99), all[2]])),
        ("no leader has committed", FakeReplica::new(Role::Follower, 1, 1, 3, &all)),
        ("flushed up to index 2", FakeReplica::new(Role::Follower, 1, 1, 1, &all)),
    ];
    let reopened = |fake: &FakeReplica, corrupt: bool| {
        let mut harness = Harness::new();
        let disk_state = harness.0.disk_states.dir(store(2), 0);
        disk_state.on_flush(SHARD, ReplicaId::INITIAL, 2);
        disk_state.corrupt = corrupt;
        disk_state.on_store_start();
        harness.open(2, fake)
    };
    for (expected, fake) in &cases {
        let violations = reopened(fake, false);
        assert!(violations.iter().any(|w| w.contains(expected)), "{expected}: {violations:?}");
    }
    assert_eq!(reopened(&FakeReplica::new(Role::Follower, 1, 1, 2, &all), false), Vec::<String>::new());
    // A corrupt disk may lose a flush that the log repeats, but must not open with lost or altered entries.
    assert_eq!(reopened(&cases[4].1, true), Vec::<String>::new());
    assert!(!reopened(&cases[1].1, true).is_empty());
    assert!(!reopened(&cases[2].1, true).is_empty());
}

#[test]
fn votes_and_acks_must_be_durable_before_sending() {
    let harness = Harness::new();
    let ack = |index| PeerBody::AppendReply { round: 1, accepted: true, index, term: 0, wall_ms: 0 };
    let vote = |last_index| PeerBody::Vote { last_index, last_term: 1, transfer: false };
    let violations = [
        harness.check_send(3, 1, 1, ack(2)),
        harness.check_send(2, 1, 2, ack(3)),
        harness.check_send(2, 3, 1, PeerBody::VoteReply { granted: true }),
        harness.check_send(3, 1, 2, PeerBody::VoteReply { granted: true }),
        harness.check_send(3, 1, 1, vote(1)),
        harness.check_send(1, 2, 1, vote(4)),
    ];
    for (at, violations) in violations.iter().enumerate() {
        assert!(violations.as_ref().is_some_and(|w| w.starts_with("Persist before send")), "case {at}: {violations:?}");
    }
    let valid = [
        harness.check_send(2, 1, 1, ack(3)),
        harness.check_send(3, 1, 1, ack(1)),
        harness.check_send(2, 1, 1, PeerBody::VoteReply { granted: true }),
        harness.check_send(3, 1, 9, PeerBody::VoteReply { granted: false }),
        harness.check_send(1, 2, 1, vote(3)),
        harness.check_send(1, 2, 1, vote(2)),
        harness.check_send(2, 1, 0, ack(9)),
    ];
    assert_eq!(valid.map(|violations| violations.is_some()), [false; 7], "a valid message was reported");
}

/// Regression test (seed 10056): the election's winner replaced the candidate's log after the request was created.
#[test]
fn vote_request_sent_after_a_lost_election_is_allowed() {
    let mut harness = Harness::new();
    let vote = PeerBody::Vote { last_index: 4, last_term: 1, transfer: false };
    harness.set_durable(2, (1, 2), &[1, 1, 1]);
    assert_eq!(harness.check_send(2, 3, 1, vote.clone()), None);
    // If the term has no leader, the same request is a violation.
    harness.set_durable(2, (2, 2), &[1, 1, 1]);
    assert!(harness.check_send(2, 3, 2, vote).is_some());
}

/// The durable entry must have the same term as the leader's entry at that index.
#[test]
fn ack_of_a_conflicting_entry_is_reported() {
    let mut harness = Harness::new();
    harness.set_durable(3, (1, 0), &[1, 0]);
    let ack = PeerBody::AppendReply { round: 1, accepted: true, index: 2, term: 0, wall_ms: 0 };
    assert!(harness.check_send(3, 1, 1, ack).is_some());
}

#[test]
fn votes_and_acks_are_extracted_from_frames() {
    use ringkv_wire::frame::{Kind, encode};
    let message = |body| PeerMessage {
        shard: SHARD,
        generation: Generation(1),
        from: ReplicaId::INITIAL,
        to: ReplicaId::INITIAL,
        term: 4,
        body,
    };
    let vote = message(PeerBody::VoteReply { granted: true });
    let mut body = Vec::new();
    message(PeerBody::Heartbeat { round: 3, commit: 9 }).encode(&mut body);
    vote.encode(&mut body);
    let mut frames = Vec::new();
    let mut second_frame = Vec::new();
    encode(Kind::Snapshot, 0, &[3; 100], &mut frames);
    encode(Kind::Peer, 0, &body, &mut frames);
    encode(Kind::Peer, 0, &body, &mut second_frame);
    frames.extend_from_slice(&second_frame);
    assert_eq!(persist_before_send::votes_and_acks(&frames.clone().into()), [vote.clone(), vote]);
    // Malformed input must not cause a panic.
    (0..frames.len()).for_each(|cut| drop(persist_before_send::votes_and_acks(&frames[cut..].to_vec().into())));
}

fn entry(index: u64, term: u64, seq: u64) -> Entry {
    let op = Operation {
        kind: OpKind::Put,
        seq,
        expiry_ms: 9_000,
        keyspace: KeyspaceId(1),
        key: "k".into(),
        value: "v".into(),
    };
    let mut body = Vec::new();
    Operations { client: ClientId([5; 16]), first_open_seq: 0, ops: vec![op] }.encode(&mut body);
    let body_crc = ringkv_wire::checksum(&body);
    let generation = Generation(1);
    let kind = EntryKind::Operations;
    Entry { shard: SHARD, generation, term, index, log_time_ms: 100 + term, kind, body: body.into(), body_crc }
}

fn ok_result(index: u64) -> [WriteResult; 1] {
    [WriteResult::new(Status::Ok, ringkv_wire::version::new(index, 0))]
}

#[test]
fn entries_apply_identically_and_exactly_once() {
    type Case<'a> = (&'a str, &'a [(u32, Entry, [WriteResult; 1])]);
    let cases: [Case; 7] = [
        ("State Machine Safety", &[(1, entry(1, 1, 1), ok_result(1)), (2, entry(1, 2, 1), ok_result(1))]),
        ("State Machine Safety", &[(1, entry(1, 1, 1), ok_result(1)), (2, entry(1, 1, 2), ok_result(1))]),
        // The results differ: one replica executes a retry that the other recognizes as a duplicate.
        ("State Machine Safety", &[(1, entry(9, 1, 1), ok_result(9)), (2, entry(9, 1, 1), ok_result(4))]),
        ("Exactly-once", &[(1, entry(1, 1, 1), ok_result(1)), (1, entry(2, 1, 1), ok_result(2))]),
        ("decreased", &[(1, entry(1, 2, 1), ok_result(1)), (1, entry(2, 1, 2), ok_result(2))]),
        ("again", &[(1, entry(1, 1, 1), ok_result(1)), (1, entry(1, 1, 1), ok_result(1))]),
        (
            "",
            &[(1, entry(1, 1, 1), ok_result(1)), (1, entry(2, 1, 1), ok_result(1)), (2, entry(1, 1, 1), ok_result(1))],
        ),
    ];
    for (expected, applied) in cases {
        let mut state = State::default();
        let violations: Vec<String> =
            applied.iter().flat_map(|(n, entry, results)| state.on_apply(store(*n), entry, results)).collect();
        let valid =
            if expected.is_empty() { violations.is_empty() } else { violations.iter().any(|w| w.contains(expected)) };
        assert!(valid, "{expected}: {violations:?}");
    }
}

#[test]
fn each_key_has_one_owner_and_each_write_applies_once_across_a_split() {
    let plan = Plan::new(1, &Options { shards: Some(1), ..Options::only([]) });
    // The production runner would compile the whole store into the unit tests, which takes over a minute.
    let runner: StoreRunner = std::rc::Rc::new(|_, _, _| unreachable!("the test starts no node"));
    let mut map = ClusterMap::clone(&Cluster::new(Executor::new(1), plan, runner).map());
    let parent = map.shard(SHARD).unwrap().clone();
    let [lower, upper] = map.children_of(SHARD).unwrap();
    map.shards.extend([lower, upper].map(|id| ShardInfo { id, ..parent.clone() }));
    let key = Location::of(&map, KeyspaceId(1), b"k").unwrap();
    let is_lower = HashRange::of(&map, lower).unwrap().contains(key);
    let (owner, sibling) = if is_lower { (lower, upper) } else { (upper, lower) };
    // Each case has the expected violation, whether the parent is sealed, and the shard and sequence number of a write.
    let cases = [
        ("", true, owner, 2),
        ("after its seal", true, SHARD, 2),
        ("before its parent", false, owner, 2),
        ("outside its range", true, sibling, 2),
        ("Exactly-once", true, owner, 1),
    ];
    for (expected, is_sealed, shard, seq) in cases {
        let mut state = State::default();
        let kind = if is_sealed { EntryKind::Split } else { EntryKind::AdvanceTime };
        state.maps.record(store(1), &map);
        let mut violations = state.on_apply(store(1), &entry(1, 1, 1), &ok_result(1));
        violations.extend(state.on_apply(store(1), &Entry { kind, ..entry(2, 1, 0) }, &[]));
        violations.extend(state.on_apply(store(1), &Entry { shard, ..entry(3, 1, seq) }, &ok_result(3)));
        assert_eq!(violations.len(), usize::from(!expected.is_empty()), "{expected}: {violations:?}");
        assert!(violations.iter().all(|violation| violation.contains(expected)), "{expected}: {violations:?}");
    }
}

#[test]
fn committed_terms_are_indexed_from_one() {
    let mut group = RaftGroup::new(SHARD);
    group.committed = vec![(1, 1), (3, 3)];
    assert_eq!([0, 1, 2, 3].map(|index| group.committed_term(index)), [None, Some(1), Some(3), None]);
}

/// The log of [`Harness::new`], and a fourth entry.
const FOUR_ENTRIES: [(u64, u32); 4] = [(1, 11), (1, 12), (1, 13), (1, 14)];

/// Makes store 1 append and commit a configuration with `voters` and `outgoing` as entry 4.
fn commit_config(harness: &mut Harness, voters: &[u32], outgoing: &[u32]) -> Vec<String> {
    let members = |nodes: &[u32]| nodes.iter().map(|n| MemberId::initial(store(*n))).collect();
    let config = Configuration { voters: members(voters), outgoing: members(outgoing), ..Configuration::default() };
    (1..=2).for_each(|n| harness.set_durable(n, (1, 1), &[1; 4]));
    harness.step(1, &FakeReplica { config, config_index: 4, ..FakeReplica::new(Role::Leader, 1, 1, 4, &FOUR_ENTRIES) })
}

#[test]
fn voters_must_change_through_a_joint_configuration() {
    assert_eq!(commit_config(&mut Harness::new(), &[1, 2], &[1, 2, 3]), Vec::<String>::new());
    for (voters, outgoing) in [(&[1, 2][..], &[][..]), (&[1, 2, 3], &[1, 2])] {
        let violations = commit_config(&mut Harness::new(), voters, outgoing);
        assert!(violations.len() == 1 && violations[0].contains("Joint consensus"), "{violations:?}");
    }
}

#[test]
fn restarted_replica_must_use_the_last_configuration() {
    let in_log = FakeReplica::new(Role::Follower, 1, 1, 2, &FOUR_ENTRIES);
    let compacted = FakeReplica { compacted: (4, 1), ..FakeReplica::new(Role::Follower, 1, 1, 4, &[]) };
    for fake in [in_log, compacted] {
        let mut harness = Harness::new();
        commit_config(&mut harness, &[1, 2], &[1, 2, 3]);
        let violations = harness.open(2, &fake);
        assert!(violations.len() == 1 && violations[0].contains("Stale configuration"), "{violations:?}");
    }
}

#[test]
fn quorum_of_a_joint_configuration_needs_both_voter_sets() {
    let violations = commit_config(&mut Harness::new(), &[1, 3], &[1, 2, 3]);
    assert!(violations.iter().any(|w| w.contains("durable on less than a majority")), "{violations:?}");
}

#[test]
fn voter_must_not_be_deleted_and_deleted_replica_must_not_act() {
    let mut harness = Harness::new();
    let fake = FakeReplica::new(Role::Follower, 1, 0, 0, &[(1, 11)]);
    assert!(harness.0.on_delete(SHARD, Harness::run(3).0).is_some_and(|w| w.contains("Premature deletion")));
    assert_eq!(harness.0.on_delete(SHARD, Harness::run(4).0), None);
    for violations in [harness.step(3, &fake), harness.open(3, &fake)] {
        assert!(violations.len() == 1 && violations[0].contains("Deleted replica"), "{violations:?}");
    }
}
