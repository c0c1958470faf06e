//! Flaws of elections and of leading: votes, acknowledgements and commit indices that are not what they say.

use crate::flaw::{Flaw, StoreContext};
use ringkv_shard::host::Host;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Votes for everybody who asks in a term in which it has voted.
#[derive(Default)]
pub struct VotesTwice {
    /// The term in which each candidate asked.
    requested_terms: RefCell<BTreeMap<(ShardId, StoreId), u64>>,
    /// Terms in which this store has voted, for itself or another.
    voted: RefCell<BTreeSet<(ShardId, u64)>>,
}

impl Flaw for VotesTwice {
    fn on_receive(&self, from: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages.iter().filter(|message| matches!(message.body, PeerBody::Vote { .. })) {
            self.requested_terms.borrow_mut().insert((message.shard, from), message.term);
        }
    }

    fn on_send(&self, to: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            let term = (message.shard, message.term);
            match &mut message.body {
                PeerBody::Vote { .. } | PeerBody::VoteReply { granted: true } => {
                    self.voted.borrow_mut().insert(term);
                }
                PeerBody::VoteReply { granted } => {
                    let requested = self.requested_terms.borrow().get(&(message.shard, to)) == Some(&message.term);
                    *granted = requested && self.voted.borrow().contains(&term);
                }
                _ => {}
            }
        }
    }
}

/// Votes for candidates whose log is behind its own (Raft §5.4.1 forbids it).
pub struct VotesForAnyLog;

impl Flaw for VotesForAnyLog {
    fn on_receive(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            if let PeerBody::PreVote { last_term, .. } | PeerBody::Vote { last_term, .. } = &mut message.body {
                *last_term = u64::MAX;
            }
        }
    }
}

/// Counts a follower's acknowledgement when the entries leave.
pub struct ForgesAcks {
    ctx: StoreContext,
    acknowledged: RefCell<Vec<(StoreId, PeerMessage)>>,
}

impl ForgesAcks {
    /// In this life.
    pub fn new(ctx: StoreContext) -> ForgesAcks {
        ForgesAcks { ctx, acknowledged: RefCell::default() }
    }
}

impl Flaw for ForgesAcks {
    fn on_send(&self, to: StoreId, messages: &mut Vec<PeerMessage>) {
        let wall_ms = self.ctx.host.now().wall_ms;
        for message in messages {
            let PeerBody::Append { round, entries, .. } = &message.body else { continue };
            let Some(last) = entries.last() else { continue };
            let body = PeerBody::AppendReply { round: *round, accepted: true, index: last.index, term: 0, wall_ms };
            self.acknowledged.borrow_mut().push((to, PeerMessage { body, ..message.clone() }));
            self.ctx.host.wake();
        }
    }

    fn take_forged(&self) -> Vec<(StoreId, PeerMessage)> {
        self.acknowledged.take()
    }
}

/// Tells followers its own commit index, whatever they have acknowledged.
#[derive(Default)]
pub struct CommitsUnmatched {
    /// The highest commit index that was told, by shard and term.
    commit: RefCell<BTreeMap<(ShardId, u64), u64>>,
}

impl Flaw for CommitsUnmatched {
    fn on_send(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            let mut max_commit = self.commit.borrow_mut();
            let max_commit = max_commit.entry((message.shard, message.term)).or_default();
            match &mut message.body {
                PeerBody::Append { commit, .. } => *max_commit = (*max_commit).max(*commit),
                PeerBody::Heartbeat { commit, .. } => *commit = (*commit).max(*max_commit),
                _ => {}
            }
        }
    }
}

/// One node takes two operations that travel together in the other order.
#[derive(Clone, Copy)]
pub struct SwapsAdjacentEntries;

impl Flaw for SwapsAdjacentEntries {
    fn on_receive(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            let PeerBody::Append { entries, .. } = &mut message.body else { continue };
            let [.., a, b] = &mut entries[..] else { continue };
            if a.kind == b.kind {
                std::mem::swap(&mut a.body, &mut b.body);
                std::mem::swap(&mut a.body_crc, &mut b.body_crc);
            }
        }
    }
}

/// Hears each message of a peer twice. A right store bears it.
pub struct DuplicatesMessages;

impl Flaw for DuplicatesMessages {
    fn on_receive(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        let repeated = messages.clone();
        messages.extend(repeated);
    }
}

/// What a store heard last, over all its lives.
pub type ReceivedMessages = std::rc::Rc<RefCell<BTreeMap<StoreId, Vec<(StoreId, PeerMessage)>>>>;

/// Hears again, after a restart, what it had heard before.
pub struct ReplaysOldMessages {
    me: StoreId,
    received: ReceivedMessages,
    to_replay: RefCell<Vec<(StoreId, PeerMessage)>>,
}

/// Messages of a life that come again in the next one.
const REPLAYED_MESSAGES: usize = 300;

impl ReplaysOldMessages {
    /// A store that begins a life.
    pub fn new(ctx: &StoreContext, received: &ReceivedMessages) -> ReplaysOldMessages {
        let me = ctx.config.id;
        let past = received.borrow_mut().remove(&me).unwrap_or_default();
        ReplaysOldMessages { me, received: received.clone(), to_replay: RefCell::new(past) }
    }
}

impl Flaw for ReplaysOldMessages {
    fn on_receive(&self, from: StoreId, messages: &mut Vec<PeerMessage>) {
        let mut received = self.received.borrow_mut();
        let kept = received.entry(self.me).or_default();
        kept.extend(messages.iter().map(|message| (from, message.clone())));
        kept.drain(..kept.len().saturating_sub(REPLAYED_MESSAGES));
        // One old message behind each frame of that peer.
        let mut repeated = self.to_replay.borrow_mut();
        if let Some(at) = repeated.iter().position(|(past, _)| *past == from) {
            messages.push(repeated.remove(at).1);
        }
    }
}
