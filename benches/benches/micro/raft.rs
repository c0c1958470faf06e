//! Benchmarks the CPU cost of a Raft leader with two followers: proposal to commit, and lease reads.

use crate::operations;
use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group};
use ringkv_core::effects::{Effects, Outgoing};
use ringkv_core::raft::{InitialState, Input, Raft, Role};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{Generation, MemberId, Now, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;

/// Proposals per iteration.
const ENTRIES: u64 = 64;

/// A leader and its pending effects.
struct Leader {
    raft: Raft,
    now: Now,
    out: Effects,
}

/// Returns the reply of a follower that accepts `message`.
fn accepting_reply(message: &PeerBody) -> Option<PeerBody> {
    Some(match message {
        PeerBody::PreVote { .. } => PeerBody::PreVoteReply { granted: true },
        PeerBody::Vote { .. } => PeerBody::VoteReply { granted: true },
        PeerBody::Append { round, prev_index, entries, .. } => {
            let index = prev_index + entries.len() as u64;
            PeerBody::AppendReply { round: *round, accepted: true, index, term: 0, wall_ms: 0 }
        }
        PeerBody::Heartbeat { round, .. } => PeerBody::HeartbeatReply { round: *round, follows: true, wall_ms: 0 },
        _ => return None,
    })
}

impl Leader {
    fn elected() -> Leader {
        let members = [1, 2, 3].map(|node| MemberId::initial(StoreId::new(node, 0)));
        let initial = InitialState {
            omitted: Vec::new(),
            me: members[0],
            shard: ShardId(1),
            generation: Generation(1),
            term: 0,
            vote: None,
            compacted_index: 0,
            compacted_term: 0,
            config: (0, Configuration::from_voters(&members)),
            applied: 0,
            log_time_ms: 0,
            entries: Vec::new(),
        };
        let now = Now { boot_ns: 1_000_000_000, wall_ms: 1_700_000_000_000 };
        let mut leader = Leader { raft: Raft::new(initial, now, 7), now, out: Effects::default() };
        leader.now.boot_ns = leader.raft.next_deadline_ns();
        leader.step(Input::Tick);
        for _ in 0..10 {
            leader.run_once();
        }
        assert_eq!(leader.raft.role(), Role::Leader);
        leader.out.apply.clear();
        leader
    }

    fn step(&mut self, input: Input) {
        self.raft.step(self.now, 7, input, &mut self.out);
    }

    /// Completes the pending WAL writes and delivers an accepting reply to each pending message.
    fn run_once(&mut self) {
        self.out.persist.clear();
        let mut messages = std::mem::take(&mut self.out.send);
        messages.append(&mut self.out.after_persist);
        self.step(Input::Persisted { persist_seq: self.out.persist_seq });
        for (from, Outgoing { term, body, .. }) in &messages {
            if let Some(body) = accepting_reply(body) {
                self.step(Input::Message { from: *from, to: ReplicaId::INITIAL, term: *term, body });
            }
        }
    }
}

fn commit(c: &mut Criterion) {
    let mut group = c.benchmark_group("leader");
    group.throughput(Throughput::Elements(ENTRIES));
    let mut body = Vec::new();
    operations(1).encode(&mut body);
    let body_crc = ringkv_wire::checksum(&body);
    let body = Bytes::from(body.clone());
    let mut leader = Leader::elected();
    let mut token = 0;
    group.bench_function("64 proposals to commit", |b| {
        b.iter(|| {
            for _ in 0..ENTRIES {
                token += 1;
                leader.step(Input::Propose { kind: EntryKind::Operations, body: body.clone(), body_crc, token });
            }
            while leader.out.apply.len() < ENTRIES as usize {
                leader.run_once();
            }
            let applied = leader.out.apply.len();
            leader.out.apply.clear();
            let index = leader.raft.commit();
            leader.step(Input::LogCompacted { index });
            applied
        });
    });
    group.throughput(Throughput::Elements(1));
    group.bench_function("lease read", |b| {
        b.iter(|| {
            token += 1;
            leader.step(Input::Read { token, read_index: false });
            leader.out.reads.drain(..).count()
        });
    });
    group.finish();
}

criterion_group!(benches, commit);
