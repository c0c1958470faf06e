//! A leader's locks: the parts that hold them, and the requests that wait for them.
//!
//! Only the leader checks locks, before it proposes. A part holds its locks from the moment at which its `Prepare`
//! record is queued, until the record that ends it is in the log. Reads wait until that record is applied. Only the
//! coordinating shard ends a part; a participant never unlocks on a timeout of its own.

mod turns;

use super::locks::{Claim, LockTable, RANGE_BYTES};
use super::state::TransactionState;
use super::turns::{Turns, Writer};
use super::{MS, Output, RESEND_NS, Usage};
use crate::commit_time::{CommitTime, Timeout};
use ringkv_wire::command::{Check, Weight};
use ringkv_wire::ids::{KeyspaceId, Position, ShardId};
use ringkv_wire::limits::READ_VALUE_BYTES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Part, RecordKind};
use ringkv_wire::transaction::peer::{Body, PartResult, Vote};
use ringkv_wire::transaction::{RangeCondition, RowDigest};
use std::collections::{BTreeMap, BTreeSet};

/// The age from which the participant asks for the outcome of a part.
const INQUIRY_NS: u64 = 200 * MS;
/// The longest wait of a plain request for its keys. A lock lasts for a prepare, a decision and a resolution, and each
/// of these records may first wait for the commit of an earlier entry.
pub(super) const KEY_WAIT: Timeout = Timeout { min_ms: 250, commits: 8 };
/// A part is stuck once its coordinator has been silent for this time.
const STUCK_SILENCE: Timeout = Timeout { min_ms: 1_000, commits: 4 };
/// A part is also stuck once it has this age.
const STUCK_AGE: Timeout = Timeout { min_ms: 5_000, commits: 40 };
/// A waiting part is dropped if its coordinator does not repeat it for this time.
const UNREPEATED_NS: u64 = 10_000 * MS;
/// Approximate memory of a part or a waiter, without its keys and values.
const OVERHEAD_BYTES: usize = 1024;
/// Approximate memory of the lock on one key.
const LOCK_BYTES: usize = 256;

/// The event that a plain request waits for.
#[derive(Debug)]
pub enum Wait {
    /// No part holds a conflicting lock, and no earlier write waits for one of the keys. No further part gets such a
    /// lock meanwhile.
    Write(Claim),
    /// No applied part may write one of the keys. No further part gets such a lock meanwhile.
    Read(Claim),
    /// The parts that were prepared up to this index have ended.
    PartsUpTo(u64),
    /// No part holds a lock. The participant refuses all further parts meanwhile.
    Drain,
}

/// The part that has held its locks for the longest time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldestLock {
    /// The time for which this leader has known the part, ns.
    pub age_ns: u64,
    /// The ring position of its coordinator.
    pub home: Position,
    /// Whether requests that meet its locks are refused without a wait.
    pub is_stuck: bool,
}

/// A plain request whose wait has ended.
#[derive(Debug)]
pub struct Released<W> {
    /// The request.
    pub request: W,
    /// Whether its event has occurred. Otherwise it has timed out, or has met a stuck lock.
    pub is_ready: bool,
}

/// A `Prepare` record that the shard has applied.
#[derive(Debug)]
pub struct AppliedPrepare<'a> {
    /// The attempt.
    pub id: AttemptId,
    /// The result of the part's commands, or the status that refuses the part.
    pub result: Result<PartResult, Status>,
    /// The part's ranges, which are not read yet.
    pub ranges: &'a [RangeCondition],
    /// The memory that the part now takes in the shard's state.
    pub stored_bytes: usize,
    /// The earliest time of the vote, boot ns.
    pub vote_ns: u64,
}

/// The ranges that the caller must read before a part can vote.
#[derive(Debug)]
pub struct Scan {
    /// The attempt.
    pub id: AttemptId,
    /// The index of the entry that has prepared the part.
    pub index: u64,
    /// The part's ranges.
    pub ranges: Vec<RangeCondition>,
}

/// The result of a [`Scan`].
#[derive(Debug)]
pub struct ScannedRows {
    /// The rows of each range.
    pub digests: Vec<RowDigest>,
    /// The earliest expiry among all rows, in ms of log time.
    pub expiry_ms: u64,
}

/// A vote that the write throttle holds back. The earliest sorts first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedVote {
    due_ns: u64,
    id: AttemptId,
}

#[derive(Debug)]
enum Stage {
    /// The `Prepare` record is not applied yet.
    Preparing,
    /// The caller reads the part's ranges.
    Scanning(PartResult),
    /// The vote is sent, unless it is listed as delayed.
    Voted(Vote),
}

#[derive(Debug)]
struct Holder {
    claim: Claim,
    home: Position,
    stage: Stage,
    bytes: usize,
    since_ns: u64,
    /// The time of the last sign that the coordinating shard has a leader.
    heard_ns: u64,
    inquiry_ns: u64,
    /// The earliest time of the vote, which the write throttle sets.
    vote_ns: u64,
    /// Whether the part has waited for a turn.
    was_delayed: bool,
}

impl Holder {
    fn new(now_ns: u64, claim: Claim, home: Position, stage: Stage, bytes: usize) -> Holder {
        let inquiry_ns = now_ns + INQUIRY_NS;
        Holder {
            claim,
            home,
            stage,
            bytes,
            since_ns: now_ns,
            heard_ns: now_ns,
            inquiry_ns,
            vote_ns: 0,
            was_delayed: false,
        }
    }

    fn is_stuck(&self, now_ns: u64, commit_time: CommitTime) -> bool {
        let is_silent = now_ns >= self.heard_ns + STUCK_SILENCE.ns(commit_time);
        is_silent || now_ns >= self.since_ns + STUCK_AGE.ns(commit_time)
    }
}

#[derive(Debug)]
struct WaitingPart {
    id: AttemptId,
    part: Part,
    claim: Claim,
    heard_ns: u64,
    /// The time of arrival, if the part has met a turn.
    delayed_ns: Option<u64>,
}

#[derive(Debug)]
struct WaitingRequest<W> {
    request: W,
    wait: Wait,
    bytes: usize,
    received_ns: u64,
}

/// The owner of a claim that waits. Tickets rise in the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Waiter {
    Part(u64),
    Write(u64),
    Read(u64),
}

/// The lock table of a shard's leader. `W` is a plain request.
#[derive(Debug)]
pub struct Participant<W> {
    holders: BTreeMap<AttemptId, Holder>,
    /// The locks of the holders whose end is not in the log yet.
    held: LockTable<AttemptId>,
    /// The attempts whose `Resolve` record is not applied yet, each with the shard that awaits an acknowledgment.
    resolving: BTreeMap<AttemptId, Option<ShardId>>,
    /// The attempts whose `CheckExpiry` record is not applied yet.
    checking: BTreeSet<AttemptId>,
    delayed_votes: BTreeSet<DelayedVote>,
    /// The parts that wait, by ticket.
    parts: BTreeMap<u64, WaitingPart>,
    /// The ticket of each of those parts.
    tickets: BTreeMap<AttemptId, u64>,
    /// The plain requests that wait, by ticket.
    requests: BTreeMap<u64, WaitingRequest<W>>,
    /// The claims of all that wait.
    awaited: LockTable<Waiter>,
    last_ticket: u64,
    /// The number of requests with [`Wait::Drain`].
    drains: usize,
    /// Whether a waiter may be able to go on.
    has_changed: bool,
    pub(super) turns: Turns<W>,
    /// Whether a request for a turn may be able to go on.
    may_grant_turns: bool,
    usage: Usage,
    pub(super) commit_time: CommitTime,
}

/// Returns the most memory that `part` may take until it is evaluated, in bytes.
pub fn part_bytes(part: &Part) -> usize {
    let Weight { keys, value_reads } = part.weight();
    let lock_bytes = keys * LOCK_BYTES + part.ranges.len() * RANGE_BYTES;
    OVERHEAD_BYTES + part.bytes() + lock_bytes + value_reads * READ_VALUE_BYTES_MAX
}

/// Returns whether an applied part may write a key that `part` has read. Once the end of that part is applied too,
/// `part` can fail without a lock or an entry.
fn may_fail_soon(state: &TransactionState, part: &Part) -> bool {
    part.commands().any(|(keyspace, command)| {
        let mut reads = command.conditions.iter().filter(|it| matches!(it.check, Check::Version(_) | Check::Absent));
        reads.any(|read| state.blocks_read(keyspace, &read.key))
    })
}

impl<W> Participant<W> {
    pub(super) fn new(now_ns: u64, state: &TransactionState) -> Participant<W> {
        let mut participant = Participant {
            holders: BTreeMap::new(),
            held: state.locks.clone(),
            resolving: BTreeMap::new(),
            checking: BTreeSet::new(),
            delayed_votes: BTreeSet::new(),
            parts: BTreeMap::new(),
            tickets: BTreeMap::new(),
            requests: BTreeMap::new(),
            awaited: LockTable::default(),
            last_ticket: 0,
            drains: 0,
            has_changed: false,
            turns: Turns::new(),
            may_grant_turns: false,
            usage: Usage::default(),
            commit_time: CommitTime::default(),
        };
        for (&id, part) in &state.parts {
            // The vote has gone with the previous leader. A coordinator that lacks it gives up the attempt.
            let stage = Stage::Voted(Vote::Refused(Status::Busy));
            let bytes = OVERHEAD_BYTES + state.bytes_of(id);
            let holder = Holder::new(now_ns, part.claim.clone(), part.home, stage, bytes);
            participant.usage.add(holder.claim.keyspace(), bytes);
            participant.holders.insert(id, Holder { inquiry_ns: now_ns, ..holder });
        }
        participant
    }

    pub(super) fn is_idle(&self) -> bool {
        self.len() == 0 && self.resolving.is_empty() && self.checking.is_empty() && self.turns.is_empty()
    }

    /// Returns the number of parts and plain requests that hold or await locks.
    #[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
    pub fn len(&self) -> usize {
        self.holders.len() + self.parts.len() + self.requests.len()
    }

    /// Returns the approximate memory of those parts and requests.
    pub fn usage(&self) -> Usage {
        self.usage.clone()
    }

    /// Returns the keyspace and the bytes that [`Participant::usage`] counts for the part of `id`, if there is one.
    pub fn charge_of(&self, id: AttemptId) -> Option<(KeyspaceId, usize)> {
        if let Some(holder) = self.holders.get(&id) {
            return Some((holder.claim.keyspace(), holder.bytes));
        }
        let waiting = self.parts.get(self.tickets.get(&id)?)?;
        Some((waiting.claim.keyspace(), part_bytes(&waiting.part)))
    }

    /// Returns whether any part holds a lock whose end is not in the log.
    pub fn has_locks(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns whether a request waits with [`Wait::Drain`].
    pub fn is_draining(&self) -> bool {
        self.drains > 0
    }

    /// Returns the time at which the first of the waiting plain requests arrived, boot ns.
    pub fn oldest_request_ns(&self) -> Option<u64> {
        self.requests.values().next().map(|waiting| waiting.received_ns)
    }

    /// Returns the oldest part, or a stuck one.
    pub fn oldest_lock(&self, now_ns: u64) -> Option<OldestLock> {
        let locks = self.holders.values().map(|holder| OldestLock {
            age_ns: now_ns.saturating_sub(holder.since_ns),
            home: holder.home,
            is_stuck: holder.is_stuck(now_ns, self.commit_time),
        });
        locks.max_by_key(|lock| (lock.is_stuck, lock.age_ns))
    }

    /// Returns whether a part holds a lock that conflicts with one on `key`.
    pub fn is_locked(&self, keyspace: KeyspaceId, key: &[u8], is_exclusive: bool) -> bool {
        self.held.conflicts_on(keyspace, key, is_exclusive).next().is_some()
    }

    /// Returns whether a plain write must wait, because of a lock on `key` or an earlier write that waits for it.
    pub fn blocks_write(&self, keyspace: KeyspaceId, key: &[u8], is_exclusive: bool) -> bool {
        self.is_locked(keyspace, key, is_exclusive)
            || self.awaited.conflicts_on(keyspace, key, is_exclusive).any(|it| matches!(it, Waiter::Write(_)))
    }

    fn meets_stuck_lock(&self, now_ns: u64, claim: &Claim) -> bool {
        let mut holders = self.held.conflicts(claim).filter_map(|id| self.holders.get(&id));
        holders.any(|holder| holder.is_stuck(now_ns, self.commit_time))
    }

    /// Queues a plain request of `bytes` that arrived at `received_ns`. [`Participant::pop_request`] returns it.
    pub fn wait(&mut self, received_ns: u64, request: W, wait: Wait, bytes: usize) {
        self.last_ticket += 1;
        let mut bytes = OVERHEAD_BYTES + bytes;
        self.drains += usize::from(matches!(wait, Wait::Drain));
        if let Some((waiter, claim)) = wait.claim(self.last_ticket) {
            self.awaited.insert(waiter, claim);
            bytes += claim.bytes();
        }
        if let Wait::Write(claim) = &wait {
            self.turns.on_write(received_ns, Writer { ticket: self.last_ticket, turn: None }, claim);
        }
        self.usage.add(wait.keyspace(), bytes);
        self.has_changed = true;
        self.requests.insert(self.last_ticket, WaitingRequest { request, wait, bytes, received_ns });
    }

    /// Removes the first request after `ticket` that need not wait any longer, and advances `ticket` to it.
    ///
    /// The caller starts with the ticket 0, and handles each request at once. It then calls [`Participant::grant`].
    pub fn pop_request(&mut self, now_ns: u64, state: &TransactionState, ticket: &mut u64) -> Option<Released<W>> {
        if !self.has_changed {
            return None;
        }
        let (found, is_ready) = self.requests.range(*ticket + 1..).find_map(|(&own, waiting)| {
            let is_ready = self.is_ready(state, own, &waiting.wait);
            (is_ready || self.gives_up(now_ns, waiting)).then_some((own, is_ready))
        })?;
        let WaitingRequest { request, wait, bytes, .. } = self.requests.remove(&found)?;
        wait.claim(found).into_iter().for_each(|(waiter, claim)| self.awaited.remove(waiter, claim));
        self.drains -= usize::from(matches!(wait, Wait::Drain));
        self.usage.remove(wait.keyspace(), bytes);
        *ticket = found;
        Some(Released { request, is_ready })
    }

    /// Returns whether the event has occurred for which the request with `ticket` waits.
    fn is_ready(&self, state: &TransactionState, ticket: u64, wait: &Wait) -> bool {
        match wait {
            Wait::Write(claim) => {
                let is_unlocked =
                    self.held.conflicts(claim).next().is_none() && !self.awaits_turn(Waiter::Write(ticket));
                // The writes of one key keep their order of arrival.
                let is_earlier_write = |waiter| matches!(waiter, Waiter::Write(other) if other < ticket);
                is_unlocked && !self.awaited.conflicts(claim).any(is_earlier_write)
            }
            // A read sees only applied writes, so it is not enough that the end of a part is in the log.
            Wait::Read(claim) => state.locks.conflicts(claim).next().is_none(),
            Wait::PartsUpTo(index) => state.parts.values().all(|part| part.index > *index),
            Wait::Drain => self.held.is_empty(),
        }
    }

    fn gives_up(&self, now_ns: u64, waiting: &WaitingRequest<W>) -> bool {
        match &waiting.wait {
            // The request's other keys must not depend for long on the coordinator of a locked one.
            Wait::Write(claim) | Wait::Read(claim) => {
                let has_timed_out = now_ns >= waiting.received_ns + KEY_WAIT.ns(self.commit_time);
                has_timed_out || self.meets_stuck_lock(now_ns, claim)
            }
            // No new part lengthens this wait, and each present one ends or becomes stuck.
            Wait::PartsUpTo(_) | Wait::Drain => self.oldest_lock(now_ns).is_some_and(|lock| lock.is_stuck),
        }
    }

    /// Answers the repetition of a `Prepare`. Returns false if the participant does not know the attempt.
    pub fn on_repeated_prepare<R>(&mut self, now_ns: u64, id: AttemptId, out: &mut Output<R>) -> bool {
        let reply = if let Some(holder) = self.holders.get_mut(&id) {
            holder.heard_ns = now_ns;
            match &holder.stage {
                Stage::Voted(vote) if now_ns >= holder.vote_ns => Body::Vote(vote.clone()),
                _ => Body::Pending,
            }
        } else if let Some(waiting) = self.tickets.get(&id).and_then(|ticket| self.parts.get_mut(ticket)) {
            waiting.heard_ns = now_ns;
            Body::Pending
        } else {
            // The attempt is decided, so this is a delayed copy.
            return self.resolving.contains_key(&id);
        };
        out.send(id.shard, id, reply);
        true
    }

    /// Takes a new part. With `waits`, it waits for conflicting locks, and otherwise gets the vote `Conflict`.
    ///
    /// `early_failure` returns a result if a condition of the part is known to fail, so that it needs no lock or entry.
    pub fn on_prepare<R>(
        &mut self,
        now_ns: u64,
        id: AttemptId,
        part: Part,
        waits: bool,
        early_failure: impl Fn(&Part) -> Option<PartResult>,
        out: &mut Output<R>,
    ) {
        debug_assert!(!self.tickets.contains_key(&id), "a repeated part must keep its place in the queue");
        debug_assert!(!self.resolving.contains_key(&id), "a part must not be prepared while its end is unapplied");
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let claim = Claim::of_part(&part);
        let is_delayed = !self.turns.is_empty() && self.turns.on_write(now_ns, turns::writer_of(ticket, &part), &claim);
        let delayed_ns = is_delayed.then_some(now_ns);
        if self.is_draining() {
            // A steady flow of new parts would never let the drain end.
            out.send(id.shard, id, Body::Vote(Vote::Refused(Status::Busy)));
        } else if is_delayed && let Some(result) = early_failure(&part) {
            out.send(id.shard, id, Body::Vote(Vote::Evaluated(result)));
        } else if !is_delayed && !self.blocks_part(ticket, &claim) {
            let waiting = WaitingPart { id, part, claim, heard_ns: now_ns, delayed_ns };
            let is_locked = self.lock(now_ns, waiting, &early_failure, out);
            // Only a coordinator that locks its shards one by one needs the grant.
            if is_locked && waits {
                out.send(id.shard, id, Body::Granted);
            }
        } else if self.meets_stuck_lock(now_ns, &claim) {
            // A long wait here would keep the keys of the attempt locked in its other shards.
            out.send(id.shard, id, Body::Vote(Vote::Refused(Status::Locked)));
        } else if waits {
            self.usage.add(claim.keyspace(), part_bytes(&part));
            self.awaited.insert(Waiter::Part(ticket), &claim);
            self.tickets.insert(id, ticket);
            self.parts.insert(ticket, WaitingPart { id, part, claim, heard_ns: now_ns, delayed_ns });
        } else {
            out.send(id.shard, id, Body::Vote(Vote::Conflict));
        }
    }

    /// A part passes no earlier part and no plain request, which could time out behind a long queue of parts. It need
    /// not wait for a holder whose `Resolve` is queued, because its own record follows that one.
    fn blocks_part(&self, ticket: u64, claim: &Claim) -> bool {
        let is_held = self.held.conflicts(claim).any(|id| !self.resolving.contains_key(&id));
        let goes_first = |waiter| match waiter {
            Waiter::Part(other) => other < ticket,
            Waiter::Write(_) | Waiter::Read(_) => true,
        };
        // A waiter appears once for each common key, and the search for its turn reads all its keys.
        let mut seen = BTreeSet::new();
        let mut earlier = self.awaited.conflicts(claim).filter(|&waiter| goes_first(waiter) && seen.insert(waiter));
        // The turn for which another request waits may be that of this part.
        is_held || earlier.any(|waiter| !self.awaits_turn(waiter))
    }

    /// Gives a part its locks, and queues its `Prepare` record. Returns false if it has failed without a lock.
    fn lock<R>(
        &mut self,
        now_ns: u64,
        WaitingPart { id, part, claim, delayed_ns, .. }: WaitingPart,
        early_failure: &impl Fn(&Part) -> Option<PartResult>,
        out: &mut Output<R>,
    ) -> bool {
        debug_assert!(!self.is_draining(), "no part may take locks during a drain");
        debug_assert!(!self.holders.contains_key(&id), "an attempt has at most one part in a shard");
        debug_assert!(
            self.held.conflicts(&claim).all(|other| self.resolving.contains_key(&other)),
            "the end of each conflicting part must precede this part in the log"
        );
        if let Some(result) = early_failure(&part) {
            out.send(id.shard, id, Body::Vote(Vote::Evaluated(result)));
            return false;
        }
        for (keyspace, command) in part.commands() {
            command.turn().into_iter().for_each(|owner| self.turns.on_commit(keyspace, owner));
        }
        let bytes = part_bytes(&part);
        self.usage.add(claim.keyspace(), bytes);
        self.held.insert(id, &claim);
        let holder = Holder::new(now_ns, claim, part.home, Stage::Preparing, bytes);
        self.holders.insert(id, Holder { was_delayed: delayed_ns.is_some(), ..holder });
        out.append(id, RecordKind::Prepare(part));
        true
    }

    /// Gives the waiting parts the locks that have become free, in the order of their arrival. Refuses them if a
    /// snapshot `is_holding` the log.
    pub fn grant<R>(
        &mut self,
        now_ns: u64,
        is_holding: bool,
        state: &TransactionState,
        early_failure: impl Fn(&Part) -> Option<PartResult>,
        out: &mut Output<R>,
    ) {
        if !std::mem::take(&mut self.has_changed) && !is_holding {
            return;
        }
        self.may_grant_turns = true;
        let mut next = 0;
        while let Some((&ticket, waiting)) = self.parts.range(next..).next() {
            next = ticket + 1;
            let is_abandoned = now_ns >= waiting.heard_ns + UNREPEATED_NS;
            // A part that waited for a snapshot could block its other shards, which the same snapshot drains.
            let is_refused = is_holding || self.is_draining() || is_abandoned;
            let awaits_turn = self.awaits_turn(Waiter::Part(ticket));
            let is_due = if awaits_turn {
                self.must_restart(now_ns, waiting)
            } else {
                !self.blocks_part(ticket, &waiting.claim) && !may_fail_soon(state, &waiting.part)
            };
            let leaves_queue = is_refused || is_due;
            if leaves_queue && let Some(waiting) = self.remove_waiting(waiting.id) {
                let id = waiting.id;
                if is_refused {
                    out.send(id.shard, id, Body::Vote(Vote::Refused(Status::Busy)));
                } else if awaits_turn {
                    out.send(id.shard, id, Body::Vote(Vote::Conflict));
                } else if self.lock(now_ns, waiting, &early_failure, out) {
                    out.send(id.shard, id, Body::Granted);
                }
            }
        }
    }

    fn remove_waiting(&mut self, id: AttemptId) -> Option<WaitingPart> {
        let ticket = self.tickets.remove(&id)?;
        let waiting = self.parts.remove(&ticket)?;
        self.awaited.remove(Waiter::Part(ticket), &waiting.claim);
        self.usage.remove(waiting.claim.keyspace(), part_bytes(&waiting.part));
        Some(waiting)
    }

    /// Reports an applied `Prepare` record. The part votes, unless its ranges must be read first.
    pub fn on_prepared<R>(&mut self, now_ns: u64, applied: AppliedPrepare<'_>, out: &mut Output<R>) {
        let AppliedPrepare { id, result, ranges, stored_bytes, vote_ns } = applied;
        let Some(holder) = self.holders.get_mut(&id) else { return };
        // The part was charged for the largest values that it could read. Now their sizes are known.
        let outputs = result.iter().flat_map(|result| result.commands.iter().flatten());
        self.usage.remove(holder.claim.keyspace(), holder.bytes);
        holder.bytes = OVERHEAD_BYTES + stored_bytes + outputs.map(|output| output.len()).sum::<usize>();
        self.usage.add(holder.claim.keyspace(), holder.bytes);
        holder.vote_ns = vote_ns;
        match result {
            Ok(result) if !ranges.is_empty() => {
                out.scans.push(Scan { id, index: result.index, ranges: ranges.to_vec() });
                holder.stage = Stage::Scanning(result);
            }
            result => self.vote(now_ns, id, result, out),
        }
    }

    /// Reports the result of a scan from [`Output::scans`].
    pub fn on_scanned<R>(&mut self, now_ns: u64, scan: &Scan, rows: Result<ScannedRows, Status>, out: &mut Output<R>) {
        let Some(Holder { stage: Stage::Scanning(result), .. }) = self.holders.get(&scan.id) else { return };
        // The part may have ended and been prepared again during the scan. Its ranges had no locks in between.
        if result.index != scan.index {
            return;
        }
        let joined = rows.map(|rows| {
            debug_assert_eq!(rows.digests.len(), scan.ranges.len(), "a vote needs the rows of each range");
            PartResult { ranges: rows.digests, expiry_ms: result.expiry_ms.min(rows.expiry_ms), ..result.clone() }
        });
        self.vote(now_ns, scan.id, joined, out);
    }

    fn vote<R>(&mut self, now_ns: u64, id: AttemptId, result: Result<PartResult, Status>, out: &mut Output<R>) {
        let Some(holder) = self.holders.get_mut(&id) else { return };
        let vote = result.map_or_else(Vote::Refused, Vote::Evaluated);
        if holder.vote_ns > now_ns {
            self.delayed_votes.insert(DelayedVote { due_ns: holder.vote_ns, id });
        } else {
            out.send(id.shard, id, Body::Vote(vote.clone()));
        }
        holder.stage = Stage::Voted(vote);
    }

    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.next_vote_ns().min(self.turns.due_ns)
    }

    fn next_vote_ns(&self) -> u64 {
        self.delayed_votes.first().map_or(u64::MAX, |vote| vote.due_ns)
    }

    pub(super) fn on_check_expiry<R>(&mut self, id: AttemptId, expiry_ms: u64, out: &mut Output<R>) {
        if !self.holders.contains_key(&id) {
            return;
        }
        // A repeated request needs no second record.
        match self.checking.insert(id) {
            true => out.append(id, RecordKind::CheckExpiry { expiry_ms }),
            false => out.send(id.shard, id, Body::Pending),
        }
    }

    /// Reports an applied `CheckExpiry` record, and whether the log time of its entry has reached the expiry.
    pub fn on_expiry_checked<R>(&mut self, id: AttemptId, has_expired: bool, out: &mut Output<R>) {
        self.checking.remove(&id);
        out.send(id.shard, id, Body::ExpiryChecked { has_expired });
    }

    pub(super) fn on_resolve<R>(&mut self, from: ShardId, id: AttemptId, commit_index: u64, out: &mut Output<R>) {
        self.has_changed |= self.remove_waiting(id).is_some();
        let is_commit = commit_index > 0;
        // A leader that lacks the part may be outdated, so it too commits a record before it acknowledges a commit.
        let needs_record = is_commit || self.holders.contains_key(&id);
        if needs_record && !self.resolving.contains_key(&id) {
            // The coordinator keeps no record of an abort, so it awaits no acknowledgment of one.
            self.resolving.insert(id, is_commit.then_some(from));
            self.has_changed = true;
            out.append(id, RecordKind::Resolve { commit_index });
        }
    }

    /// Releases the locks of `id` for plain writes, because the record that ends its part is in the log.
    pub(super) fn unlock(&mut self, id: AttemptId) {
        if let Some(holder) = self.holders.get(&id) {
            self.held.remove(id, &holder.claim);
            self.has_changed = true;
        }
    }

    /// Reports an applied `Resolve` record.
    pub fn on_resolved<R>(&mut self, id: AttemptId, out: &mut Output<R>) {
        self.on_ended(id);
        if let Some(home) = self.resolving.remove(&id).flatten() {
            out.send(home, id, Body::Resolved);
        }
    }

    /// Reports an applied `Decide` record, which ends the coordinator's own part.
    pub fn on_ended(&mut self, id: AttemptId) {
        if let Some(holder) = self.holders.remove(&id) {
            self.usage.remove(holder.claim.keyspace(), holder.bytes);
            self.has_changed = true;
        }
    }

    pub(super) fn on_pending(&mut self, now_ns: u64, id: AttemptId) {
        self.holders.entry(id).and_modify(|holder| holder.heard_ns = now_ns);
    }

    pub(super) fn tick<R>(&mut self, now_ns: u64, map: &ClusterMap, out: &mut Output<R>) {
        self.debug_assert_accounting();
        self.turns.expire(now_ns);
        // A waiter may have timed out.
        self.has_changed = true;
        while self.next_vote_ns() <= now_ns
            && let Some(DelayedVote { id, .. }) = self.delayed_votes.pop_first()
        {
            if let Some(Holder { stage: Stage::Voted(vote), .. }) = self.holders.get(&id) {
                out.send(id.shard, id, Body::Vote(vote.clone()));
            }
        }
        for (&id, holder) in self.holders.iter_mut().filter(|(_, holder)| now_ns >= holder.inquiry_ns) {
            holder.inquiry_ns = now_ns + RESEND_NS;
            // The coordinating shard may have split. The child that owns its position has the commit record.
            if let Some(home) = map.shard_at(id.shard.pool(), holder.home) {
                out.send(home.id, id, Body::Inquire);
            }
        }
    }

    /// Checks in debug builds that the indexes and the counts match the holders and the waiters.
    fn debug_assert_accounting(&self) {
        if cfg!(debug_assertions) {
            assert_eq!(self.tickets.len(), self.parts.len(), "each waiting part must have one ticket");
            let has_waiters = !self.parts.is_empty() || !self.requests.is_empty();
            assert!(has_waiters || self.awaited.is_empty(), "a claim must leave with its waiter");
            let drains = self.requests.values().filter(|waiting| matches!(waiting.wait, Wait::Drain));
            assert_eq!(self.drains, drains.count(), "a drain must end with its request");
            let of_holders: usize = self.holders.values().map(|holder| holder.bytes).sum();
            let of_parts: usize = self.parts.values().map(|waiting| part_bytes(&waiting.part)).sum();
            let of_requests: usize = self.requests.values().map(|waiting| waiting.bytes).sum();
            assert_eq!(self.usage.total_bytes(), of_holders + of_parts + of_requests, "the usage must match its items");
        }
    }

    pub(super) fn step_down(&mut self) -> Vec<W> {
        let for_turns = std::mem::replace(&mut self.turns, Turns::new()).into_requests();
        std::mem::take(&mut self.requests).into_values().map(|waiting| waiting.request).chain(for_turns).collect()
    }
}

impl Wait {
    /// Returns the keyspace to which the memory of the waiting request is charged.
    pub fn keyspace(&self) -> KeyspaceId {
        self.claim(0).map_or_else(KeyspaceId::default, |(_, claim)| claim.keyspace())
    }

    fn claim(&self, ticket: u64) -> Option<(Waiter, &Claim)> {
        match self {
            Wait::Write(claim) => Some((Waiter::Write(ticket), claim)),
            Wait::Read(claim) => Some((Waiter::Read(ticket), claim)),
            Wait::PartsUpTo(_) | Wait::Drain => None,
        }
    }
}
