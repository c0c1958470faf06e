//! Checks Raft's persist-before-send rule.
//!
//! A store may send a vote request, a granted vote or an append acknowledgement only after the state behind it is
//! durable. The checker decodes the bytes that the store hands to the network and compares them with the disk's durable
//! state. It does not rely on the store's own view of durability.

use super::durability::DiskState;
use super::group::RaftGroup;
use bytes::Bytes;
use ringkv_core::raft::Role;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;
use ringkv_wire::frame::{FRAME_HEADER_BYTES, Kind};
use ringkv_wire::ids::{MemberId, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};

/// Offsets of the kind and the body length in a frame header (`wire/PROTOCOL.md` §3).
const KIND_OFFSET: usize = 5;
const BODY_LEN_OFFSET: usize = 8;
/// Size of a peer message's header, and the offsets of its kind and body length (`wire/PROTOCOL.md` §6.4).
const MESSAGE_HEADER_BYTES: usize = 48;
const MESSAGE_KIND_OFFSET: usize = 16;
const MESSAGE_LEN_OFFSET: usize = 20;
/// The wire kinds of `Vote`, `VoteReply` and `AppendReply`, the messages that depend on durable state.
const VOTE_AND_ACK_KINDS: [u8; 3] = [3, 4, 6];

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    let four = bytes.get(at..at + 4)?.try_into().ok()?;
    usize::try_from(u32::from_le_bytes(four)).ok()
}

/// Decodes the vote requests, vote replies and append replies in a sequence of complete frames. Other messages are
/// skipped without decoding.
pub fn votes_and_acks(bytes: &Bytes) -> Vec<PeerMessage> {
    let mut found = Vec::new();
    for_each_frame(bytes, Kind::Peer, |frame| collect_from_frame(&frame, &mut found));
    found
}

/// Calls `visit` with the body of each frame of the kind `wanted` in a sequence of complete frames.
pub fn for_each_frame(bytes: &Bytes, wanted: Kind, mut visit: impl FnMut(Bytes)) {
    let mut at = 0;
    while let (Some(&kind), Some(body_bytes)) = (bytes.get(at + KIND_OFFSET), u32_at(bytes, at + BODY_LEN_OFFSET)) {
        let body = at + FRAME_HEADER_BYTES;
        let end = (body + body_bytes).min(bytes.len());
        if kind == wanted as u8 {
            visit(bytes.slice(body.min(end)..end));
        }
        at = body + body_bytes;
    }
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

/// Returns a violation if `message`, sent by `me` to `to`, depends on state that is not yet durable.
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
    let durable_log = disk_state.durable_state(message.shard, message.from).unwrap_or(&empty);
    let term = message.term;
    let HardState { term: durable, vote } = durable_log.hard;
    let sender = MemberId { store: me, replica: message.from };
    let receiver = MemberId { store: to, replica: message.to };
    let action = match &message.body {
        PeerBody::VoteReply { granted: true } if durable < term || (durable == term && vote != Some(receiver)) => {
            format!("sent a vote for {to} in term {term}")
        }
        PeerBody::Vote { .. } if durable < term || (durable == term && vote != Some(sender)) => {
            format!("sent a vote request in term {term}")
        }
        // The advertised entry may be gone if the winner of this election replaced it after the request was created.
        PeerBody::Vote { last_index, last_term, .. }
            if durable == term
                && !has_entry(durable_log, *last_index, Some(*last_term))
                && !lost_election(sender, term, durable_log, group) =>
        {
            format!("sent a vote request with last entry {last_index} of term {last_term}")
        }
        PeerBody::AppendReply { accepted: true, .. } if durable < term => {
            format!("sent an acknowledgement in term {term}")
        }
        // With a higher durable term there is nothing to check: a later leader may have replaced the entry since.
        PeerBody::AppendReply { accepted: true, index, .. } if durable == term => {
            let expected = leader_term_at(group, term, *index);
            if has_entry(durable_log, *index, expected) {
                return None;
            }
            format!("sent an acknowledgement of entry {index} (term {expected:?} on the leader)")
        }
        _ => return None,
    };
    let last = durable_log.last_index();
    let last_term = durable_log.last_term();
    Some(format!(
        "Persist before send: {me} {}: {action} to {to}, but its disk holds term {durable}, vote {vote:?} \
         and last entry {last} of term {last_term}",
        message.shard
    ))
}

fn has_entry(durable_log: &DurableLog, index: u64, term: Option<u64>) -> bool {
    durable_log.compacted.0 >= index
        || durable_log.term_at(index).is_some_and(|found| term.is_none_or(|term| term == found))
}

/// Returns whether another replica won `term` and has already replicated entries of that term to `me`.
fn lost_election(me: MemberId, term: u64, durable_log: &DurableLog, group: &RaftGroup) -> bool {
    durable_log.last_term() == term && group.leaders.get(&term).is_some_and(|leader| leader.0 != me)
}

/// Returns the term at `index` in the log of the leader of `term`, or `None` if that leader has stepped down or no
/// longer has the entry.
fn leader_term_at(group: &RaftGroup, term: u64, index: u64) -> Option<u64> {
    let leader = group.replicas.get(&group.leaders.get(&term)?.0)?;
    let leads = leader.state.role == Role::Leader && leader.state.hard_state.0 == term;
    leader.log.term_at(index).filter(|_| leads && leader.log.compacted.0 < index)
}
