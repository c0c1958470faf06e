//! Raft messages between stores (PROTOCOL.md §6.4). One frame can batch the messages of many groups.

use crate::codec::{Put, Reader, WireError, decode_exact, ensure};
use crate::entry::{ENTRY_HEADER_BYTES, Entry};
use crate::ids::{Generation, ReplicaId, ShardId};
use bytes::Bytes;

/// A Raft message of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerMessage {
    /// The shard that the group replicates.
    pub shard: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// The sending replica. The connection identifies its store.
    pub from: ReplicaId,
    /// The replica for which the message is meant. Any other replica on the receiving store ignores it.
    pub to: ReplicaId,
    /// The sender's term. A pre-vote request, and a reply that grants it, carry the term of the proposed election.
    pub term: u64,
    /// The message type and its fields.
    pub body: PeerBody,
}

/// The type and fields of a Raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerBody {
    /// Asks whether the receiver would grant a vote, without changing its state (Raft dissertation §9.6).
    PreVote {
        /// Index of the candidate's last entry.
        last_index: u64,
        /// Term of that entry.
        last_term: u64,
        /// Set for a leadership transfer: the receiver must not reject the request just because it has a live leader.
        transfer: bool,
    },
    /// The reply to a pre-vote.
    PreVoteReply {
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Requests a vote (`RequestVote`, Raft §5.2).
    Vote {
        /// Index of the candidate's last entry.
        last_index: u64,
        /// Term of that entry.
        last_term: u64,
        /// Set for a leadership transfer: the receiver must not ignore the request just because it has a live leader.
        transfer: bool,
    },
    /// The reply to a vote request. A granted vote is durable before the reply is sent.
    VoteReply {
        /// Whether the vote was granted.
        granted: bool,
    },
    /// Replicates entries (`AppendEntries`, Raft §5.3). Without entries, it only checks whether the logs match.
    Append {
        /// The leader's current heartbeat round, echoed in the reply.
        round: u64,
        /// Index of the entry that precedes `entries`.
        prev_index: u64,
        /// Term of that entry.
        prev_term: u64,
        /// The leader's commit index.
        commit: u64,
        /// Consecutive entries.
        entries: Vec<Entry>,
    },
    /// The reply to an append. Accepted entries are durable before the reply is sent.
    AppendReply {
        /// The round of the append; 0 if the append came from an older term.
        round: u64,
        /// Whether the logs matched at `prev_index`.
        accepted: bool,
        /// If accepted, the index up to which the logs match and are durable. Otherwise, the last index at which they
        /// may match.
        index: u64,
        /// If rejected, the term of the follower's entry at `index`. Otherwise 0.
        term: u64,
        /// The follower's wall clock, in ms since the Unix epoch.
        wall_ms: u64,
    },
    /// Asserts leadership (Raft §5.2). Each broadcast is a numbered round, used for ReadIndex and the leader lease.
    Heartbeat {
        /// The round number, echoed in the reply.
        round: u64,
        /// The leader's commit index, capped at the index that this follower has acknowledged.
        commit: u64,
    },
    /// The reply to a heartbeat.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
        /// Whether the sender accepts the receiver as the leader of this term.
        follows: bool,
        /// The follower's wall clock, in ms since the Unix epoch. The leader uses it to compute log time.
        wall_ms: u64,
    },
    /// Tells the target of a leadership transfer to start an election immediately (Raft dissertation §3.10).
    TimeoutNow,
    /// A follower asks its leader for a read index, in order to serve reads (Raft dissertation §6.4).
    ReadIndex {
        /// A random number, echoed in the reply. It also tells the requests of different process lifetimes apart.
        id: u64,
    },
    /// The leader's reply, sent after it has confirmed its leadership. A leader that cannot do so sends nothing.
    ReadIndexReply {
        /// The ID of the request.
        id: u64,
        /// The leader's commit index at some time after the request arrived. That entry has the message's term.
        index: u64,
        /// The log time that the leader would stamp now, in ms.
        log_time_ms: u64,
    },
}

const HEADER_BYTES: usize = 48;

impl PeerMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if let Some(tail) = self.encode_head(out) {
            out.put(tail);
        }
    }

    /// Like [`PeerMessage::encode`], but omits the body of the last entry, which ends the message, and returns it.
    pub fn encode_head(&self, out: &mut Vec<u8>) -> Option<&Bytes> {
        let tail = match &self.body {
            PeerBody::Append { entries, .. } => entries.last().map(|entry| &entry.body),
            _ => None,
        };
        let start = out.len();
        let (kind, flag, round) = self.body.header_fields();
        out.put_u32(self.shard.0);
        out.put_u32(self.generation.0);
        out.put_u64(self.term);
        out.put_u8(kind);
        out.put_u8(u8::from(flag));
        out.put_u16(0);
        out.put_u32(0);
        out.put_u64(round);
        out.put_u64(self.from.0);
        out.put_u64(self.to.0);
        self.body.encode_head(out);
        // Fill in the header's body length, which is known only now.
        let bytes = (out.len() - start - HEADER_BYTES + tail.map_or(0, Bytes::len)) as u32;
        out[start + 20..start + 24].copy_from_slice(&bytes.to_le_bytes());
        tail
    }

    /// Returns an upper bound on the number of bytes that [`PeerMessage::encode`] appends.
    pub fn encoded_bytes(&self) -> usize {
        let entries = match &self.body {
            PeerBody::Append { entries, .. } => entries.iter().map(Entry::encoded_bytes).sum(),
            _ => 0,
        };
        HEADER_BYTES + 32 + entries
    }

    /// Decodes all Raft messages in the body of a [`Kind::Peer`](crate::frame::Kind::Peer) message.
    pub fn decode_all(body: Bytes) -> Result<Vec<PeerMessage>, WireError> {
        let mut r = Reader::new(body);
        let mut messages = Vec::with_capacity(4);
        while r.remaining() > 0 {
            messages.push(PeerMessage::decode(&mut r)?);
        }
        Ok(messages)
    }

    fn decode(r: &mut Reader) -> Result<PeerMessage, WireError> {
        let shard = ShardId(r.u32()?);
        let generation = Generation(r.u32()?);
        let term = r.u64()?;
        let kind = r.u8()?;
        let flags = r.u8()?;
        r.expect_zeros(2)?;
        let bytes = r.u32()? as usize;
        let round = r.u64()?;
        let from = ReplicaId(r.u64()?);
        let to = ReplicaId(r.u64()?);
        ensure(flags <= 1, "peer flags", flags.into())?;
        let body = decode_exact(r.take(bytes)?, |r| PeerBody::decode(kind, flags == 1, round, r))?;
        // The flag and the round must be zero in message kinds that do not use them.
        let (_, flag, kept) = body.header_fields();
        ensure((flag, kept) == (flags == 1, round), "flag or round for peer message kind", kind.into())?;
        Ok(PeerMessage { shard, generation, from, to, term, body })
    }
}

impl PeerBody {
    fn header_fields(&self) -> (u8, bool, u64) {
        match *self {
            PeerBody::PreVote { transfer, .. } => (1, transfer, 0),
            PeerBody::PreVoteReply { granted } => (2, granted, 0),
            PeerBody::Vote { transfer, .. } => (3, transfer, 0),
            PeerBody::VoteReply { granted } => (4, granted, 0),
            PeerBody::Append { round, .. } => (5, false, round),
            PeerBody::AppendReply { round, accepted, .. } => (6, accepted, round),
            PeerBody::Heartbeat { round, .. } => (7, false, round),
            PeerBody::HeartbeatReply { round, follows, .. } => (8, follows, round),
            PeerBody::TimeoutNow => (9, false, 0),
            PeerBody::ReadIndex { id } => (10, false, id),
            PeerBody::ReadIndexReply { id, .. } => (11, false, id),
        }
    }

    fn encode_head(&self, out: &mut Vec<u8>) {
        match self {
            PeerBody::PreVote { last_index, last_term, .. } | PeerBody::Vote { last_index, last_term, .. } => {
                out.put_u64(*last_index);
                out.put_u64(*last_term);
            }
            PeerBody::Append { prev_index, prev_term, commit, entries, .. } => {
                out.put_u64(*prev_index);
                out.put_u64(*prev_term);
                out.put_u64(*commit);
                out.put_u32(entries.len() as u32);
                out.put_u32(0);
                if let Some((last, others)) = entries.split_last() {
                    others.iter().for_each(|entry| entry.encode(out));
                    out.put(&last.header());
                }
            }
            PeerBody::AppendReply { index, term, wall_ms, .. } => {
                out.put_u64(*index);
                out.put_u64(*term);
                out.put_u64(*wall_ms);
            }
            PeerBody::Heartbeat { commit, .. } => out.put_u64(*commit),
            PeerBody::HeartbeatReply { wall_ms, .. } => out.put_u64(*wall_ms),
            PeerBody::ReadIndexReply { index, log_time_ms, .. } => {
                out.put_u64(*index);
                out.put_u64(*log_time_ms);
            }
            PeerBody::PreVoteReply { .. }
            | PeerBody::VoteReply { .. }
            | PeerBody::TimeoutNow
            | PeerBody::ReadIndex { .. } => {}
        }
    }

    fn decode(kind: u8, flag: bool, round: u64, r: &mut Reader) -> Result<PeerBody, WireError> {
        Ok(match kind {
            1 => PeerBody::PreVote { last_index: r.u64()?, last_term: r.u64()?, transfer: flag },
            2 => PeerBody::PreVoteReply { granted: flag },
            3 => PeerBody::Vote { last_index: r.u64()?, last_term: r.u64()?, transfer: flag },
            4 => PeerBody::VoteReply { granted: flag },
            5 => {
                let prev_index = r.u64()?;
                let prev_term = r.u64()?;
                let commit = r.u64()?;
                let count = r.u32()? as usize;
                r.expect_zeros(4)?;
                ensure(count <= r.remaining() / ENTRY_HEADER_BYTES, "entries", count as u64)?;
                let entries = (0..count).map(|_| Entry::decode(r)).collect::<Result<_, _>>()?;
                PeerBody::Append { round, prev_index, prev_term, commit, entries }
            }
            6 => PeerBody::AppendReply { round, accepted: flag, index: r.u64()?, term: r.u64()?, wall_ms: r.u64()? },
            7 => PeerBody::Heartbeat { round, commit: r.u64()? },
            8 => PeerBody::HeartbeatReply { round, follows: flag, wall_ms: r.u64()? },
            9 => PeerBody::TimeoutNow,
            10 => PeerBody::ReadIndex { id: round },
            11 => PeerBody::ReadIndexReply { id: round, index: r.u64()?, log_time_ms: r.u64()? },
            got => return Err(WireError::invalid("peer message kind", got)),
        })
    }
}
