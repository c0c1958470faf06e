//! What leaves a store: a vote, a candidacy or an acknowledgement is a promise, and its disk must hold it already.
//!
//! The bytes are read as they go to the network and compared with what the disk has made durable; what the store believes
//! of itself does not come into it.

use super::durability::DiskState;
use super::group::RaftGroup;
use bytes::Bytes;
use ringkv_core::raft::Role;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;
use ringkv_wire::frame::{FRAME_HEADER_BYTES, Kind};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};

/// Where a frame's header says its kind and the length of its body (PROTOCOL.md §3).
const KIND_OFFSET: usize = 5;
const BODY_LEN_OFFSET: usize = 8;
/// Bytes before a peer message's body, where they say its kind, and its body's length (PROTOCOL.md §6.4).
const MESSAGE_HEADER_BYTES: usize = 32;
const MESSAGE_KIND_OFFSET: usize = 16;
const MESSAGE_LEN_OFFSET: usize = 20;
/// A candidacy, a vote, an answer to an append: the kinds of peer messages that promise something.
const VOTE_AND_ACK_KINDS: [u8; 3] = [3, 4, 6];

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    let four = bytes.get(at..at + 4)?.try_into().ok()?;
    usize::try_from(u32::from_le_bytes(four)).ok()
}

/// The promises in whole frames. Everything else is stepped over by its length, unread.
pub fn votes_and_acks(bytes: &Bytes) -> Vec<PeerMessage> {
    let (mut found, mut at) = (Vec::new(), 0);
    while let (Some(&kind), Some(body_bytes)) = (bytes.get(at + KIND_OFFSET), u32_at(bytes, at + BODY_LEN_OFFSET)) {
        let body = at + FRAME_HEADER_BYTES;
        let end = (body + body_bytes).min(bytes.len());
        if kind == Kind::Peer as u8 {
            collect_from_frame(&bytes.slice(body.min(end)..end), &mut found);
        }
        at = body + body_bytes;
    }
    found
}

fn collect_from_frame(frame: &Bytes, found: &mut Vec<PeerMessage>) {
    let mut at = 0;
    while let (Some(kind), Some(body)) = (frame.get(at + MESSAGE_KIND_OFFSET), u32_at(frame, at + MESSAGE_LEN_OFFSET)) {
        let end = (at + MESSAGE_HEADER_BYTES + body).min(frame.len());
        if VOTE_AND_ACK_KINDS.contains(kind) {
            found.extend(PeerMessage::decode_all(frame.slice(at..end)).unwrap_or_default());
        }
        at = end;
    }
}

/// Whether a promise by `me` to `to` is durable; what is wrong when it is not.
pub fn check_persisted(
    me: StoreId,
    to: StoreId,
    message: &PeerMessage,
    disk_state: &DiskState,
    group: &RaftGroup,
) -> Option<String> {
    if disk_state.corrupt {
        return None;
    }
    let empty = DurableLog::default();
    let durable_log = disk_state.durable_state(message.shard).unwrap_or(&empty);
    let term = message.term;
    let HardState { term: durable, vote } = durable_log.hard;
    let action = match &message.body {
        PeerBody::VoteReply { granted: true } if durable < term || (durable == term && vote != Some(to)) => {
            format!("gave {to} its vote of term {term}")
        }
        PeerBody::Vote { .. } if durable < term || (durable == term && vote != Some(me)) => {
            format!("stands for election in term {term}")
        }
        // What the winner of that very election has replaced was there when the question was made.
        PeerBody::Vote { last_index, last_term, .. }
            if durable == term
                && !has_entry(durable_log, *last_index, Some(*last_term))
                && !lost_election(me, term, durable_log, group) =>
        {
            format!("stands for election with entry {last_index} of term {last_term}")
        }
        PeerBody::AppendReply { accepted: true, .. } if durable < term => format!("acknowledged in term {term}"),
        // What a later leader has replaced was there when the answer was made.
        PeerBody::AppendReply { accepted: true, index, .. } if durable == term => {
            let expected = leader_term_at(group, term, *index);
            if has_entry(durable_log, *index, expected) {
                return None;
            }
            format!("acknowledged up to {index}, where the leader has term {expected:?},")
        }
        _ => return None,
    };
    let (last, last_term) = (durable_log.last_index(), durable_log.last_term());
    Some(format!(
        "Durable before answered: {me} {}: {action} to {to} while its disk holds term {durable}, vote {vote:?}, a log to {last} of term {last_term}",
        message.shard
    ))
}

fn has_entry(durable_log: &DurableLog, index: u64, term: Option<u64>) -> bool {
    durable_log.compacted.0 >= index
        || durable_log.term_at(index).is_some_and(|found| term.is_none_or(|term| term == found))
}

/// Whether another leads `term`, and its entries stand in the log: the election that `me` still asks for is over.
fn lost_election(me: StoreId, term: u64, durable_log: &DurableLog, group: &RaftGroup) -> bool {
    durable_log.last_term() == term && group.leaders.get(&term).is_some_and(|leader| leader.0 != me)
}

/// The term of an entry in the log of the leader of `term`, while it still leads.
fn leader_term_at(group: &RaftGroup, term: u64, index: u64) -> Option<u64> {
    let leader = group.replicas.get(&group.leaders.get(&term)?.0)?;
    let leads = leader.state.role == Role::Leader && leader.state.hard_state.0 == term;
    leader.log.term_at(index).filter(|_| leads && leader.log.compacted.0 < index)
}
