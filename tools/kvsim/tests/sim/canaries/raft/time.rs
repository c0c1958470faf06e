//! Flaws in leases and clocks.

use kvsim::world::flaw::{Flaw, StoreContext};
use ringkv_shard::host::Host;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

/// The delay added to heartbeat replies. It is longer than a lease.
const REPLY_DELAY_NS: u64 = 200_000_000;

/// Delays heartbeat replies. A correct store then never holds a lease, but stays correct.
pub struct LateReplies {
    ctx: StoreContext,
    /// Whether a delayed reply keeps its round or claims the latest one.
    lease: LeaseStart,
    /// The latest heartbeat round, by shard and term.
    latest_round: RefCell<BTreeMap<(ShardId, u64), u64>>,
    /// The delayed replies, each with its virtual delivery time in nanoseconds and its sender.
    delayed: RefCell<VecDeque<(u64, StoreId, PeerMessage)>>,
}

/// The time from which a lease is measured.
#[derive(Clone, Copy, PartialEq)]
pub enum LeaseStart {
    /// From when the acknowledged heartbeat was sent. This is correct.
    AtSend,
    /// From when the reply arrives. The flaw relabels the reply with the latest round.
    AtReply,
}

impl LateReplies {
    /// Creates the flaw for one store lifetime.
    pub fn new(ctx: StoreContext, lease: LeaseStart) -> LateReplies {
        LateReplies { ctx, lease, latest_round: RefCell::default(), delayed: RefCell::default() }
    }
}

impl Flaw for LateReplies {
    fn on_receive(&self, from: StoreId, messages: &mut Vec<PeerMessage>) {
        let exec = self.ctx.host.exec();
        let due_ns = exec.now_ns() + REPLY_DELAY_NS;
        messages.retain(|message| {
            let reply = matches!(message.body, PeerBody::HeartbeatReply { .. });
            if reply {
                self.delayed.borrow_mut().push_back((due_ns, from, message.clone()));
                let host = self.ctx.host.clone();
                exec.run_at(due_ns, move || host.wake());
            }
            !reply
        });
    }

    fn on_send(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            if let PeerBody::Heartbeat { round, .. } = message.body {
                self.latest_round.borrow_mut().insert((message.shard, message.term), round);
            }
        }
    }

    fn take_forged(&self) -> Vec<(StoreId, PeerMessage)> {
        let now_ns = self.ctx.host.exec().now_ns();
        let mut out = Vec::new();
        let mut waiting = self.delayed.borrow_mut();
        while let Some((_, from, mut message)) = waiting.pop_front_if(|(due_ns, ..)| *due_ns <= now_ns) {
            let newest = self.latest_round.borrow().get(&(message.shard, message.term)).copied();
            if let (PeerBody::HeartbeatReply { round, .. }, Some(newest)) = (&mut message.body, newest)
                && self.lease == LeaseStart::AtReply
            {
                *round = newest;
            }
            out.push((from, message));
        }
        out
    }
}

/// Forges a reply to every heartbeat from the follower's last real reply, so that the leader's lease never expires.
pub struct EndlessLease {
    ctx: StoreContext,
    replies: RefCell<BTreeMap<(StoreId, ShardId), PeerMessage>>,
    due: RefCell<Vec<(StoreId, PeerMessage)>>,
}

impl EndlessLease {
    /// Creates the flaw for one store lifetime.
    pub fn new(ctx: StoreContext) -> EndlessLease {
        EndlessLease { ctx, replies: RefCell::default(), due: RefCell::default() }
    }
}

impl Flaw for EndlessLease {
    fn on_receive(&self, from: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            if matches!(message.body, PeerBody::HeartbeatReply { follows: true, .. }) {
                self.replies.borrow_mut().insert((from, message.shard), message.clone());
            }
        }
    }

    fn on_send(&self, to: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            let PeerBody::Heartbeat { round: newest, .. } = message.body else { continue };
            let replies = self.replies.borrow();
            let reply = replies.get(&(to, message.shard)).filter(|reply| reply.term == message.term);
            let Some(PeerBody::HeartbeatReply { wall_ms, .. }) = reply.map(|reply| reply.body.clone()) else {
                continue;
            };
            let body = PeerBody::HeartbeatReply { round: newest, follows: true, wall_ms };
            let reply = PeerMessage { body, from: message.to, to: message.from, ..message.clone() };
            self.due.borrow_mut().push((to, reply));
            self.ctx.host.wake();
        }
    }

    fn take_forged(&self) -> Vec<(StoreId, PeerMessage)> {
        self.due.take()
    }
}

/// A longer gap between two clock readings indicates a pause. A running store reads its clock every 10 ms.
const PAUSE_THRESHOLD_NS: u64 = 100_000_000;

/// After a pause, delivers client input before peer input. A correct store serves no lease read in between.
#[derive(Default)]
pub struct ClientsFirst {
    last_ns: Cell<u64>,
    resumed: Cell<bool>,
}

impl Flaw for ClientsFirst {
    fn now(&self, now: Now) -> Now {
        let last = self.last_ns.replace(now.boot_ns);
        if last != 0 && now.boot_ns.saturating_sub(last) > PAUSE_THRESHOLD_NS {
            self.resumed.set(true);
        }
        now
    }

    fn delay_peers(&self) -> bool {
        self.resumed.take()
    }
}

/// Hides the progress of the clients' clocks, so that only the store's own clock ends a lease.
pub struct IgnoresClientClocks;

impl Flaw for IgnoresClientClocks {
    fn client_clock_ns(&self, _: u64) -> u64 {
        0
    }
}

/// Slows one node's boot-time clock, and its view of the clients' clocks, far beyond the drift that leases tolerate.
pub struct SlowClock {
    start_ns: u64,
    divisor: u64,
}

impl SlowClock {
    /// Divides the clock rate of node 1 by `divisor`. The other nodes are unaffected.
    pub fn new(ctx: &StoreContext, divisor: u64) -> SlowClock {
        let divisor = if ctx.config.id.node.0 == 1 { divisor } else { 1 };
        SlowClock { start_ns: ctx.host.now().boot_ns, divisor }
    }
}

impl Flaw for SlowClock {
    fn now(&self, now: Now) -> Now {
        Now { boot_ns: self.start_ns + (now.boot_ns - self.start_ns) / self.divisor, ..now }
    }

    fn client_clock_ns(&self, reading_ns: u64) -> u64 {
        reading_ns / self.divisor
    }

    fn real_deadline_ns(&self, local_ns: u64) -> u64 {
        self.start_ns.saturating_add(local_ns.saturating_sub(self.start_ns).saturating_mul(self.divisor))
    }
}
