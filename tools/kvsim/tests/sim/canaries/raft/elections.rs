//! Flaws in elections and replication: false votes, acknowledgements and commit indexes. The module also has two benign
//! flaws, which duplicate and replay messages.

use kvsim::world::flaw::{Flaw, StoreContext};
use ringkv_shard::host::Host;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Grants a vote to every candidate of a term in which the store has already voted.
#[derive(Default)]
pub struct VotesTwice {
    /// The term of each candidate's latest vote request.
    requested_terms: RefCell<BTreeMap<(ShardId, StoreId), u64>>,
    /// The terms in which this store has voted, for itself or for another candidate.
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

/// Votes for candidates whose logs are less up to date than its own, which Raft §5.4.1 forbids.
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

/// Forges a follower's acknowledgement as soon as the leader sends it entries.
pub struct ForgesAcks {
    ctx: StoreContext,
    acknowledged: RefCell<Vec<(StoreId, PeerMessage)>>,
}

impl ForgesAcks {
    /// Creates the flaw for one store lifetime.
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
            let reply = PeerMessage { body, from: message.to, to: message.from, ..message.clone() };
            self.acknowledged.borrow_mut().push((to, reply));
            self.ctx.host.wake();
        }
    }

    fn take_forged(&self) -> Vec<(StoreId, PeerMessage)> {
        self.acknowledged.take()
    }
}

/// Sends the leader's full commit index in heartbeats, even beyond the follower's match index.
#[derive(Default)]
pub struct CommitsUnmatched {
    /// The highest commit index sent in an append, by shard and term.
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

/// Swaps the bodies of the last two entries in each received append, if they are of the same kind.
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

/// Delivers every peer message twice. A correct store tolerates this.
pub struct DuplicatesMessages;

impl Flaw for DuplicatesMessages {
    fn on_receive(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        let repeated = messages.clone();
        messages.extend(repeated);
    }
}

/// The most recent peer messages that each store has received, kept across restarts.
pub type ReceivedMessages = std::rc::Rc<RefCell<BTreeMap<StoreId, Vec<(StoreId, PeerMessage)>>>>;

/// After a restart, redelivers messages that the store received before it. A correct store tolerates this.
pub struct ReplaysOldMessages {
    me: StoreId,
    received: ReceivedMessages,
    to_replay: RefCell<Vec<(StoreId, PeerMessage)>>,
}

/// Maximum number of messages redelivered after a restart.
const REPLAYED_MESSAGES: usize = 300;

impl ReplaysOldMessages {
    /// Creates the flaw for a starting store, taking its earlier messages from `received`.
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
        // Append one old message to each frame from the same peer.
        let mut repeated = self.to_replay.borrow_mut();
        if let Some(at) = repeated.iter().position(|(past, _)| *past == from) {
            messages.push(repeated.remove(at).1);
        }
    }
}
