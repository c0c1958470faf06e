//! Transactions across shards: two-phase commit with presumed abort (Mohan, Lindsay and Obermarck 1986), in which the
//! coordinator and each participant is a Raft group. See `docs/design/transactions.md`.
//!
//! - [`TransactionState`] is the replicated state of a shard: its prepared parts and its commit records.
//! - [`Leader`] is the volatile state of a shard's leader in one term. It joins a [`Coordinator`] for the transactions
//!   that clients send to the shard, and a [`Participant`] for the locks on the shard's keys.
//! - [`Turns`] reserves keys for the clients that have had a conflict.
//! - [`Routes`] tracks the leaders of the other shards.
//! - [`Removals`] lets a read-only transaction confirm that a key has stayed absent.

mod coordinator;
mod locks;
mod participant;
mod removals;
mod routes;
mod state;
mod turns;
mod usage;

pub use coordinator::{AppliedDecision, Coordinator, Request};
pub use locks::{Claim, KeyLock};
pub use participant::{AppliedPrepare, OldestLock, Participant, Released, Scan, ScannedRows, Wait, part_bytes};
pub use removals::Removals;
pub use routes::{Origin, Route, Routes};
pub use state::{KeyWrite, PreparedWrite, PreparedWrites, TransactionState};
pub use turns::{Requester, TurnAnswer, Turns};
pub use usage::{Charge, Usage};

use crate::commit_time::CommitTime;
use ringkv_wire::command::Weight;
use ringkv_wire::ids::ShardId;
use ringkv_wire::limits::OPERATIONS_MAX;
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Record, RecordKind};
use ringkv_wire::transaction::peer::{Body, Message};
use std::collections::VecDeque;

const MS: u64 = 1_000_000;
/// The interval at which a leader with work checks its timeouts.
const TICK_NS: u64 = 20 * MS;
/// The time after which an unanswered message is sent again.
const RESEND_NS: u64 = 100 * MS;
/// The time for which a leader without work keeps its state.
const IDLE_NS: u64 = 10_000 * MS;
/// Maximum size of the parts that share an entry. A larger part is the only one of its entry.
const SHARED_ENTRY_BYTES_MAX: usize = 64 << 10;

/// The work that a [`Leader`] asks its caller to perform. `R` is the caller's handle of a client's request.
#[derive(Debug)]
pub struct Output<R> {
    shard: ShardId,
    /// Messages for the leaders of other shards, or of this one.
    pub messages: Vec<Message>,
    /// The records that are not proposed yet. They must enter the log in this order.
    records: VecDeque<Record>,
    /// The replies to clients.
    pub replies: Vec<Reply<R>>,
    /// The ranges that the caller must read for [`Participant::on_scanned`].
    pub scans: Vec<Scan>,
    /// Counts of events. The caller resets them.
    pub counts: Counts,
}

/// The reply to a client's transaction.
#[derive(Debug)]
pub struct Reply<R> {
    /// The caller's handle of the request.
    pub reply_to: R,
    /// The outcome of the transaction, or the status that rejects the request.
    pub result: Result<WriteResult, Status>,
}

/// Counts of a coordinator's events.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Transactions that have committed.
    pub committed: u64,
    /// Transactions in which a condition or a step has failed.
    pub failed: u64,
    /// Attempts that were started again after a lock conflict or an expiry.
    pub conflicts: u64,
    /// Attempts that were given up, so that the client must retry.
    pub abandoned: u64,
}

impl<R> Output<R> {
    fn new(shard: ShardId) -> Output<R> {
        Output {
            shard,
            messages: Vec::new(),
            records: VecDeque::new(),
            replies: Vec::new(),
            scans: Vec::new(),
            counts: Counts::default(),
        }
    }

    fn reject(&mut self, reply_to: R, status: Status) {
        self.replies.push(Reply { reply_to, result: Err(status) });
    }

    fn send(&mut self, to: ShardId, id: AttemptId, body: Body) {
        self.messages.push(Message { from: self.shard, to, id, body });
    }

    fn append(&mut self, id: AttemptId, kind: RecordKind) {
        debug_assert!(
            id.shard == self.shard || !matches!(kind, RecordKind::Decide(_)),
            "only the coordinating shard may decide an attempt"
        );
        self.records.push_back(Record { id, kind });
    }
}

/// The transactions of one shard's leader in one term.
///
/// `R` is the caller's handle of a client's transaction, and `W` a plain request that waits for a lock. The caller may
/// create a leader only while its log has no unapplied `Transactions` entry, and must then report each applied record.
#[derive(Debug)]
pub struct Leader<R, W> {
    /// The attempts that this leader decides.
    pub coordinator: Coordinator<R>,
    /// The locks on the shard's keys.
    pub participant: Participant<W>,
    /// The work for the caller.
    pub out: Output<R>,
    next_tick_ns: u64,
    /// The time of the last tick that found work.
    busy_ns: u64,
}

impl<R, W> Leader<R, W> {
    /// Creates the leader of `shard` in `term`, which takes over the parts and commit records of `state`.
    pub fn new(now_ns: u64, shard: ShardId, term: u64, state: &TransactionState) -> Leader<R, W> {
        Leader {
            coordinator: Coordinator::new(term, state),
            participant: Participant::new(now_ns, state),
            out: Output::new(shard),
            next_tick_ns: now_ns,
            busy_ns: now_ns,
        }
    }

    /// Handles any message but a `Prepare`, for which the caller calls [`Participant::on_prepare`].
    ///
    /// `state` is the applied state. `is_current` tells whether it includes an entry of this leader's term.
    pub fn on_message(
        &mut self,
        now_ns: u64,
        map: &ClusterMap,
        state: &TransactionState,
        is_current: bool,
        message: Message,
    ) {
        debug_assert_eq!(message.to, self.out.shard, "a leader must get only the messages for its shard");
        let Message { from, id, body, .. } = message;
        let out = &mut self.out;
        match body {
            Body::Probe => out.send(from, id, Body::Pending),
            Body::CheckExpiry { expiry_ms } => self.participant.on_check_expiry(id, expiry_ms, out),
            Body::Resolve { commit_index } => self.participant.on_resolve(from, id, commit_index, out),
            // An entry of an earlier term may still commit until one of this term has.
            Body::Inquire if is_current => self.coordinator.on_inquiry(map, state, from, id, out),
            Body::Inquire | Body::Prepare { .. } | Body::Relay { .. } | Body::Relayed { .. } => {}
            Body::NoLink { .. } => {}
            body => {
                // `Pending` answers both the participant's inquiries and the coordinator's requests.
                if body == Body::Pending {
                    self.participant.on_pending(now_ns, id);
                }
                self.coordinator.on_reply(now_ns, from, id, body, out);
            }
        }
    }

    /// Fires the timeouts that are due. They follow `commit_time` from now on.
    pub fn tick(&mut self, now_ns: u64, map: &ClusterMap, commit_time: CommitTime) {
        self.coordinator.commit_time = commit_time;
        self.participant.commit_time = commit_time;
        self.participant.turns.commit_time = commit_time;
        if now_ns >= self.next_deadline_ns() && !self.is_idle() {
            self.next_tick_ns = now_ns + TICK_NS;
            self.busy_ns = now_ns;
            self.coordinator.tick(now_ns, map, &mut self.out);
            self.participant.tick(now_ns, map, &mut self.out);
        }
    }

    /// Returns the time at which [`Leader::tick`] or [`Leader::has_ended`] is due, boot ns.
    pub fn next_deadline_ns(&self) -> u64 {
        if self.is_idle() { self.busy_ns + IDLE_NS } else { self.next_tick_ns.min(self.participant.next_deadline_ns()) }
    }

    /// Returns whether the leader has no attempt, commit record, lock, waiter or unapplied record.
    pub fn is_idle(&self) -> bool {
        self.coordinator.is_idle() && self.participant.is_idle() && self.out.records.is_empty()
    }

    /// Returns whether the caller should drop the leader, because it has been idle for long.
    pub fn has_ended(&self, now_ns: u64) -> bool {
        self.is_idle() && now_ns >= self.busy_ns + IDLE_NS
    }

    /// Returns the records of the next entry, which is empty if there are none.
    pub fn next_entry(&mut self) -> &[Record] {
        // Nobody waits for a `Forget`, and its own WAL write would delay the commit of a turn.
        let has_turns = !self.participant.turns().is_empty();
        if has_turns && self.out.records.iter().all(|record| matches!(record.kind, RecordKind::Forget)) {
            return &[];
        }
        let mut weight = Weight::default();
        let mut bytes = 0;
        let records = self.out.records.make_contiguous();
        let fitting = records.iter().take(OPERATIONS_MAX).take_while(|record| {
            bytes += record.part().map_or(0, |part| part.bytes());
            let own = record.part().map_or(Weight::PLAIN, |part| part.weight());
            weight.add_and_check(own) && bytes <= SHARED_ENTRY_BYTES_MAX
        });
        // A record that exceeds the limits by itself gets its own entry.
        let count = fitting.count().max(1).min(records.len());
        &records[..count]
    }

    /// Reports that the first `count` records are in the log. A later entry sees their effects, so the parts that they
    /// end no longer block writes.
    pub fn on_proposed(&mut self, count: usize) {
        debug_assert!((1..=OPERATIONS_MAX).contains(&count), "followers must be able to decode the entry");
        for Record { id, kind } in self.out.records.drain(..count) {
            if matches!(kind, RecordKind::Resolve { .. } | RecordKind::Decide(_)) {
                self.participant.unlock(id);
            }
        }
    }

    /// Ends the leadership. The output then answers all clients, and aborts the attempts that have no decision. Returns
    /// the plain requests that were waiting.
    pub fn step_down(&mut self) -> Vec<W> {
        self.coordinator.step_down(&mut self.out);
        self.participant.step_down()
    }
}
