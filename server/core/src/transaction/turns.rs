//! Turns: short leases on keys, with which a client that has had a conflict runs again without another one.
//!
//! A turn delays the writes that arrive after it has begun. It is not replicated, and no result depends on it: the
//! holder's commit still has all its conditions. The leader may therefore end a turn at any time.
//!
//! Waiters go in the order of their places. Each shard proposes a place, and the client uses the highest in all shards
//! (Skeen's algorithm), so that they agree on the order. A client holds no keys while it waits. Times are boot ns.
//!
//! # Invariants
//!
//! - An owner has at most one turn per keyspace, which is queued or held, and has at most one unanswered request.
//! - A pause has no owner that could name it, and no request.
//! - The claim of a waiter is in the table `queued`, and that of a holder or a pause in `active`.
//! - The claims of two holders do not conflict.
//! - A holder gets its answer only once the earlier writes of its keys are in the log.
//! - No request extends a lease beyond `DURATION_MAX` from its start.
//! - A place is never 0, and never decreases.
//! - The tenants are charged for exactly the turns and pauses that exist.

#[cfg(test)]
mod tests;

use super::MS;
use super::locks::{Claim, ENTRY_BYTES, LockTable, Mode, RANGE_BYTES, Wanted};
use super::participant::KEY_WAIT;
use crate::commit_time::{CommitTime, Timeout};
use crate::lock_queue::GRACE;
use crate::share::{Shares, Tenant};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::lock::QueueReply;
use ringkv_wire::transaction::turn::{Reservation, TurnStep};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The least time for which a turn may last.
const DURATION_MIN: Timeout = Timeout { min_ms: 1_000, commits: 16 };
/// The longest turn, and the longest time for which the first waiter keeps others waiting without taking its turn.
const DURATION_MAX: Timeout = Timeout { min_ms: 5_000, commits: 32 };
/// The time within which a refused write returns.
const WRITE_RETRY: Timeout = Timeout { min_ms: 150, commits: 2 };
/// The time after the start of a reader's turn in which other readers join it, although a write waits.
const JOIN: Timeout = Timeout { min_ms: 150, commits: 2 };
/// The most by which one request advances the places, so that no client can exhaust them.
const PLACE_STEP_MAX: u64 = 1 << 24;
/// The locks that one call of [`Turns::advance`] examines before it stops, which takes a few milliseconds. Each waiter
/// may meet the locks of all others.
const EXAMINED_LOCKS_MAX: usize = 50_000;

/// The answer to a request for a turn.
#[derive(Debug)]
pub struct TurnAnswer<W> {
    /// The caller's handle of the request.
    pub request: W,
    /// The reply.
    pub reply: QueueReply,
    /// The index that the shard must apply first, so that the holder reads all earlier writes. It may be 0.
    pub index: u64,
}

/// The origin of a request for a turn.
#[derive(Clone, Copy, Debug)]
pub struct Requester {
    /// The tenant that is charged for the turn's memory.
    pub tenant: Tenant,
    /// The ID of the connection.
    pub conn: u64,
}

/// A write that may have to wait for turns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writer {
    /// The participant's ticket for the write.
    pub ticket: u64,
    /// The turn that the write names as its own.
    pub turn: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    since_ns: u64,
    /// The writes up to this ticket go first.
    ticket: u64,
    /// The index of the last plain write once those writes were in the log.
    index: Option<u64>,
    /// The time since which a write waits for this turn.
    delays_since_ns: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Queued,
    Holding(Lease),
    /// The keys of an ended turn are left to plain writes. From `writers_ns` on, that stops only turns that read.
    Pause {
        writers_ns: u64,
    },
}

#[derive(Clone, Debug)]
struct Turn {
    keyspace: KeyspaceId,
    owner: u64,
    from: Requester,
    bytes: usize,
    claim: Claim,
    writes: bool,
    is_alone: bool,
    place: u64,
    duration_ns: u64,
    stage: Stage,
    /// The start of a waiter's grace period or of a holder's duration, or the end of a pause.
    timer_ns: u64,
    /// The time since which the waiter is the first.
    first_ns: Option<u64>,
}

impl Turn {
    fn lease(&self) -> Option<Lease> {
        if let Stage::Holding(lease) = self.stage { Some(lease) } else { None }
    }

    /// Returns the time at which the stage ends, and the turn with it. It follows the present commit time, or a dead
    /// client would keep the long limits of a stall that has passed.
    fn end_ns(&self, commit_time: CommitTime) -> u64 {
        match self.stage {
            Stage::Queued => self.timer_ns + GRACE.ns(commit_time),
            Stage::Holding(lease) => {
                let duration_ns = self.duration_ns.max(DURATION_MIN.ns(commit_time));
                (self.timer_ns + duration_ns).min(lease.since_ns + DURATION_MAX.ns(commit_time))
            }
            Stage::Pause { .. } => self.timer_ns,
        }
    }

    /// Returns whether others pass the waiter, because it has been the first for too long.
    fn is_overdue(&self, now_ns: u64, commit_time: CommitTime) -> bool {
        self.first_ns.is_some_and(|first_ns| now_ns >= first_ns + DURATION_MAX.ns(commit_time))
    }
}

/// Returns the memory of a turn. Its claim keeps the first request, and a repetition waits for its reply.
/// The turn itself counts like a range, because turns are also searched linearly.
fn charged_bytes(asked: &Reservation) -> usize {
    let bounds = asked.ranges.iter().flat_map(|range| range.end.iter().chain([&range.start]));
    let keys = asked.keys.iter().map(|(key, _)| key).chain(bounds);
    keys.map(|key| 2 * key.len() + ENTRY_BYTES).sum::<usize>() + RANGE_BYTES * (1 + asked.ranges.len())
}

#[derive(Debug)]
struct Pending<W> {
    request: W,
    step: TurnStep,
    until_ns: u64,
    /// The place that the client knows.
    place: u64,
    /// Whether a holder of the keys has sent its writes during this request.
    has_seen_commit: bool,
}

/// The facts about the shard that [`Turns::advance`] needs.
pub(super) trait Writes {
    /// Returns the ticket of the latest write.
    fn last_ticket(&self) -> u64;

    /// Returns whether a write to `claim` holds a lock, or waits with at most this `ticket`.
    fn has_unlogged(&self, claim: &Claim, ticket: u64) -> bool;

    /// Returns whether a part that has waited for a turn now writes to `claim`.
    fn has_delayed_part(&self, claim: &Claim) -> bool;
}

/// The turns of one shard's leader. `W` is the caller's handle of a request.
#[derive(Debug)]
pub struct Turns<W> {
    turns: BTreeMap<u64, Turn>,
    /// The ID of each turn that is queued or held, by keyspace and owner.
    ids: BTreeMap<(KeyspaceId, u64), u64>,
    queued: LockTable<u64>,
    /// The claims of the holders and of the pauses.
    active: LockTable<u64>,
    pending: BTreeMap<u64, Pending<W>>,
    /// The requests that the present pass over `pending` has not reached, the next one last.
    unexamined: Vec<u64>,
    answers: Vec<TurnAnswer<W>>,
    last_id: u64,
    last_place: u64,
    bytes: Shares,
    /// The end of the next pause, which may be much shorter than a tick.
    pub(super) due_ns: u64,
    pub(super) commit_time: CommitTime,
}

impl<W> Turns<W> {
    pub(super) fn new() -> Turns<W> {
        Turns {
            turns: BTreeMap::new(),
            ids: BTreeMap::new(),
            queued: LockTable::default(),
            active: LockTable::default(),
            pending: BTreeMap::new(),
            unexamined: Vec::new(),
            answers: Vec::new(),
            last_id: 0,
            last_place: 0,
            bytes: Shares::default(),
            due_ns: u64::MAX,
            commit_time: CommitTime::default(),
        }
    }

    /// Returns whether there is no turn, pause or answer.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.turns.is_empty() && self.answers.is_empty()
    }

    /// Returns the memory that is charged to each tenant.
    pub fn bytes(&self) -> &Shares {
        &self.bytes
    }

    /// Returns the memory that is charged for the turn of `owner`, if it has one.
    pub fn bytes_of(&self, keyspace: KeyspaceId, owner: u64) -> Option<usize> {
        self.ids.get(&(keyspace, owner)).map(|id| self.turns[id].bytes)
    }

    /// Returns whether `owner` holds a turn.
    pub fn is_held_by(&self, keyspace: KeyspaceId, owner: u64) -> bool {
        self.ids.get(&(keyspace, owner)).is_some_and(|id| self.turns[id].lease().is_some())
    }

    /// Returns whether nobody holds or awaits the keys of `reservation`.
    pub fn is_free(&self, keyspace: KeyspaceId, reservation: &Reservation) -> bool {
        let claim = Claim::of_reservation(keyspace, reservation);
        let is_held = self.active.overlaps(&claim).any(|it| self.turns[&it.owner].lease().is_some());
        !is_held && self.queued.overlaps(&claim).next().is_none()
    }

    /// Takes a request to take or await a turn. A repetition changes neither the keys nor the end of a held turn.
    pub fn request(&mut self, now_ns: u64, from: Requester, keyspace: KeyspaceId, asked: &Reservation, request: W) {
        let known = self.ids.get(&(keyspace, asked.owner)).copied();
        let id = known.unwrap_or_else(|| self.join(from, keyspace, asked));
        // Each request needs a reply, including one that its repetition replaces.
        self.answer(id, false);
        assert!(!self.pending.contains_key(&id), "a turn has at most one unanswered request");
        // A client that waits for another shard gives up its keys here, or two clients could wait for each other.
        if asked.step == TurnStep::Wait && self.release(now_ns, id) {
            self.requeue_if_overdue(now_ns, id);
        }
        // Later waiters must queue behind the place on which the client's shards have agreed.
        self.last_place = asked.place.clamp(self.last_place, self.last_place.saturating_add(PLACE_STEP_MAX));
        let until_ns = now_ns + u64::from(asked.wait_ms) * MS;
        self.pending
            .insert(id, Pending { request, step: asked.step, until_ns, place: asked.place, has_seen_commit: false });
        if let Some(turn) = self.turns.get_mut(&id).filter(|turn| turn.lease().is_none()) {
            turn.place = turn.place.max(asked.place);
            turn.is_alone = asked.is_alone;
            turn.timer_ns = until_ns;
        }
    }

    fn join(&mut self, from: Requester, keyspace: KeyspaceId, asked: &Reservation) -> u64 {
        debug_assert!(!self.ids.contains_key(&(keyspace, asked.owner)), "an owner has one turn per keyspace");
        self.last_place = self.last_place.saturating_add(1);
        let id = self.insert(Turn {
            keyspace,
            owner: asked.owner,
            from,
            bytes: charged_bytes(asked),
            claim: Claim::of_reservation(keyspace, asked),
            writes: asked.writes,
            is_alone: asked.is_alone,
            place: self.last_place,
            duration_ns: u64::from(asked.duration_ms) * MS,
            stage: Stage::Queued,
            timer_ns: 0,
            first_ns: None,
        });
        self.ids.insert((keyspace, asked.owner), id);
        id
    }

    fn insert(&mut self, turn: Turn) -> u64 {
        assert!(turn.lease().is_none(), "a turn must pass the queue to get a lease");
        self.last_id += 1;
        let table = if matches!(turn.stage, Stage::Queued) { &mut self.queued } else { &mut self.active };
        table.insert(self.last_id, &turn.claim);
        self.bytes.add(turn.from.tenant, turn.bytes);
        self.turns.insert(self.last_id, turn);
        self.last_id
    }

    /// Records for the waiters behind `owner` that its commit enters the log.
    pub fn on_commit(&mut self, keyspace: KeyspaceId, owner: u64) {
        let turn = self.ids.get(&(keyspace, owner)).map(|id| &self.turns[id]);
        let Some(turn) = turn.filter(|turn| turn.writes && turn.lease().is_some()) else { return };
        for overlap in self.queued.overlaps(&turn.claim).filter(|overlap| overlap.is_conflict()) {
            self.pending.entry(overlap.owner).and_modify(|pending| pending.has_seen_commit = true);
        }
    }

    /// Ends the turn of `owner`, or removes it from the queue.
    pub fn end(&mut self, now_ns: u64, keyspace: KeyspaceId, owner: u64) {
        if let Some(&id) = self.ids.get(&(keyspace, owner)) {
            self.remove(now_ns, id);
        }
    }

    fn remove(&mut self, now_ns: u64, id: u64) {
        self.answer(id, false);
        self.release(now_ns, id);
        let Some(turn) = self.turns.remove(&id) else { return };
        assert!(turn.lease().is_none(), "a holder must be released first, so that its pause begins");
        self.bytes.remove(turn.from.tenant, turn.bytes);
        if matches!(turn.stage, Stage::Queued) {
            self.queued.remove(id, &turn.claim);
            self.ids.remove(&(turn.keyspace, turn.owner));
        } else {
            self.active.remove(id, &turn.claim);
        }
    }

    /// Moves a holder back to the queue. Returns false if `id` is no holder.
    fn release(&mut self, now_ns: u64, id: u64) -> bool {
        let Some(turn) = self.turns.get_mut(&id) else { return false };
        let Some(lease) = turn.lease() else { return false };
        turn.stage = Stage::Queued;
        self.active.remove(id, &turn.claim);
        self.queued.insert(id, &turn.claim);
        let delay_ns = lease.delays_since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns));
        // A write that still waits precedes the next turn. One that was refused needs the time to return.
        let has_refused = delay_ns >= KEY_WAIT.ns(self.commit_time);
        let writers_ns = now_ns + if has_refused { WRITE_RETRY.ns(self.commit_time).max(delay_ns / 4) } else { 0 };
        // Turns that only read must not take more than half of the time from the writers.
        let until_ns = if turn.writes { writers_ns } else { writers_ns.max(now_ns + delay_ns) };
        if until_ns > now_ns {
            let pause = Turn { stage: Stage::Pause { writers_ns }, timer_ns: until_ns, ..turn.clone() };
            self.insert(pause);
            self.due_ns = self.due_ns.min(until_ns);
        }
        true
    }

    fn requeue_if_overdue(&mut self, now_ns: u64, id: u64) {
        if self.turns.get(&id).is_some_and(|turn| turn.is_overdue(now_ns, self.commit_time)) {
            self.requeue(id);
        }
    }

    /// Moves a waiter behind all others.
    fn requeue(&mut self, id: u64) {
        let Some(turn) = self.turns.get_mut(&id) else { return };
        self.last_place = self.last_place.saturating_add(1);
        turn.place = turn.place.max(self.last_place);
        turn.first_ns = None;
    }

    /// Moves the waiters of `conn` behind all others, and keeps their order.
    fn requeue_all_of(&mut self, conn: u64) {
        let waiters = self.turns.iter().filter(|(_, it)| it.from.conn == conn && matches!(it.stage, Stage::Queued));
        let mut places = Vec::from_iter(waiters.map(|(&id, turn)| (turn.place, id)));
        places.sort_unstable();
        places.into_iter().for_each(|(_, id)| self.requeue(id));
    }

    fn answer(&mut self, id: u64, may_proceed: bool) {
        let Some(Pending { request, place, has_seen_commit, .. }) = self.pending.remove(&id) else { return };
        let turn = &self.turns[&id];
        assert_ne!(turn.place, 0, "the place 0 has its own meaning in a reply");
        let index = turn.lease().filter(|_| may_proceed).and_then(|lease| lease.index).unwrap_or(0);
        // The place 0 tells a waiter that it keeps its place, and that a run without a turn would have a conflict.
        let should_stay = !may_proceed && has_seen_commit && place == turn.place;
        let place = if should_stay { 0 } else { turn.place };
        self.answers.push(TurnAnswer { request, reply: QueueReply { place, may_proceed }, index });
    }

    fn delays(&self, id: u64, writer: Writer) -> bool {
        let turn = &self.turns[&id];
        // The holder waits for the earlier writes, so those must not wait for the holder.
        writer.turn != Some(turn.owner) && turn.lease().is_some_and(|lease| lease.ticket < writer.ticket)
    }

    /// Returns whether an access to `key` must wait for a turn.
    pub(super) fn delays_key(&self, writer: Writer, keyspace: KeyspaceId, key: &[u8], writes: bool) -> bool {
        self.active.conflicts_on(keyspace, key, writes).any(|id| self.delays(id, writer))
    }

    /// Iterates over the turns for which the keys of `claim` must wait.
    pub(super) fn delaying(&self, writer: Writer, claim: &Claim) -> impl Iterator<Item = u64> {
        let overlaps = self.active.search(claim, Wanted::WithWriter);
        let on_keys = overlaps.filter(|it| it.has_writer() && it.asked != Mode::Range);
        on_keys.map(|it| it.owner).filter(move |&id| self.delays(id, writer))
    }

    /// Records that a write has arrived. Returns whether it must wait for a turn.
    pub(super) fn on_write(&mut self, now_ns: u64, writer: Writer, claim: &Claim) -> bool {
        let ids = Vec::from_iter(self.delaying(writer, claim));
        ids.iter().for_each(|&id| self.record_delay(now_ns, id));
        !ids.is_empty()
    }

    fn record_delay(&mut self, now_ns: u64, id: u64) {
        if let Some(Turn { stage: Stage::Holding(lease), .. }) = self.turns.get_mut(&id) {
            lease.delays_since_ns.get_or_insert(now_ns);
        }
    }

    /// Returns a holder, a pause or an earlier waiter for which `turn` must wait. Adds its work to `examined_locks`.
    fn obstacle(&self, now_ns: u64, turn: &Turn, examined_locks: &mut usize) -> Option<u64> {
        let mut are_readers_paused = false;
        *examined_locks += turn.bytes / ENTRY_BYTES;
        for overlap in self.active.overlaps(&turn.claim).chain(self.queued.overlaps(&turn.claim)) {
            *examined_locks += 1;
            let other = &self.turns[&overlap.owner];
            let excludes = overlap.is_conflict() || turn.is_alone || other.is_alone;
            let must_wait = match other.stage {
                // A chain of turns that share a key would otherwise keep its writers out.
                Stage::Holding(lease) => {
                    let may_join = !turn.writes && !other.writes && now_ns < lease.since_ns + JOIN.ns(self.commit_time);
                    excludes || (lease.delays_since_ns.is_some() && !may_join)
                }
                Stage::Pause { writers_ns } => {
                    are_readers_paused = true;
                    !turn.writes || now_ns < writers_ns
                }
                Stage::Queued => {
                    // The owner breaks ties, because it is the same in all shards.
                    let is_earlier = (other.place, other.owner) < (turn.place, turn.owner);
                    // Neither a stuck client nor a reader that must sit out a pause may keep the keys unused.
                    let is_passed = other.is_overdue(now_ns, self.commit_time) || (are_readers_paused && !other.writes);
                    excludes && is_earlier && !is_passed
                }
            };
            if must_wait {
                return Some(overlap.owner);
            }
        }
        None
    }

    /// Begins the turns that are due, and returns the answers. All admitted plain writes must be in the log, at
    /// `last_index` or earlier. A long pass continues in the next call, which is then due at once.
    pub(super) fn advance(&mut self, now_ns: u64, last_index: u64, writes: &impl Writes) -> Vec<TurnAnswer<W>> {
        self.unexamined.retain(|id| self.pending.contains_key(id));
        if self.unexamined.is_empty() {
            self.unexamined.extend(self.pending.keys());
            self.unexamined.sort_by_cached_key(|id| Reverse((self.turns[id].place, *id)));
        }
        let mut examined_locks = 0;
        while examined_locks < EXAMINED_LOCKS_MAX
            && let Some(id) = self.unexamined.pop()
        {
            if self.turns[&id].lease().is_none() {
                self.advance_waiter(now_ns, id, writes, &mut examined_locks);
            }
            self.advance_holder(now_ns, id, last_index, writes);
        }
        if !self.unexamined.is_empty() {
            self.due_ns = now_ns;
        }
        self.check_indexes();
        std::mem::take(&mut self.answers)
    }

    fn advance_waiter(&mut self, now_ns: u64, id: u64, writes: &impl Writes, examined_locks: &mut usize) {
        let Pending { step, until_ns, .. } = self.pending[&id];
        let turn = &self.turns[&id];
        assert!(matches!(turn.stage, Stage::Queued), "only a waiter can get a lease");
        let obstacle = self.obstacle(now_ns, turn, examined_locks);
        // A delayed part still needs its other shards, which the same client could take first.
        if obstacle.is_some() || writes.has_delayed_part(&turn.claim) {
            // A waiting writer counts as a delayed write, or a series of readers could keep it out.
            if let Some(reader) = obstacle.filter(|other| turn.writes && !self.turns[other].writes) {
                self.record_delay(now_ns, reader);
            }
            if now_ns >= until_ns {
                self.requeue_if_overdue(now_ns, id);
                self.answer(id, false);
            }
            return;
        }
        debug_assert!(
            self.active.overlaps(&turn.claim).all(|it| !it.is_conflict() || self.turns[&it.owner].lease().is_none()),
            "the claims of two holders must not conflict"
        );
        // A reader that joins others takes over their start, so that the waiting writes precede none of them.
        let shared = self.active.overlaps(&turn.claim).filter_map(|overlap| self.turns[&overlap.owner].lease());
        let joined = shared.filter(|lease| lease.delays_since_ns.is_some()).min_by_key(|lease| lease.ticket);
        let Some(turn) = self.turns.get_mut(&id) else { return };
        turn.first_ns.get_or_insert(now_ns);
        if step == TurnStep::Wait {
            return self.answer(id, true);
        }
        let own = Lease { since_ns: now_ns, ticket: writes.last_ticket(), index: None, delays_since_ns: None };
        let lease = Lease { index: None, ..joined.unwrap_or(own) };
        turn.stage = Stage::Holding(lease);
        turn.timer_ns = lease.since_ns;
        self.queued.remove(id, &turn.claim);
        self.active.insert(id, &turn.claim);
    }

    /// Answers a holder once the earlier writes of its keys are in the log.
    fn advance_holder(&mut self, now_ns: u64, id: u64, last_index: u64, writes: &impl Writes) {
        let Some(turn) = self.turns.get_mut(&id) else { return };
        let Stage::Holding(lease) = &mut turn.stage else { return };
        if lease.index.is_none() {
            // A holder that read before those writes would have another conflict.
            if writes.has_unlogged(&turn.claim, lease.ticket) {
                return;
            }
            lease.index = Some(last_index);
            // The wait for those writes must not use up the time that the client needs for its run.
            turn.timer_ns = now_ns;
        }
        self.answer(id, true);
    }

    /// Removes the silent waiters, and the turns and pauses whose time has ended.
    pub(super) fn expire(&mut self, now_ns: u64) {
        let ended = self.turns.iter().filter(|(_, turn)| now_ns >= turn.end_ns(self.commit_time)).map(|(&id, _)| id);
        for id in Vec::from_iter(ended) {
            // The other closures of that client may hang too, and their turns must not add up for the later waiters.
            if let Some(holder) = self.turns.get(&id).filter(|turn| turn.lease().is_some()) {
                self.requeue_all_of(holder.from.conn);
            }
            self.remove(now_ns, id);
        }
        self.due_ns = self.turns.values().map(|turn| turn.end_ns(self.commit_time)).min().unwrap_or(u64::MAX);
        self.check_indexes();
    }

    /// Asserts that the indexes and the charges agree with the turns. It takes linear time, so release builds skip it.
    fn check_indexes(&self) {
        debug_assert!(
            self.turns.iter().all(|(id, turn)| {
                let is_named = self.ids.get(&(turn.keyspace, turn.owner)) == Some(id);
                is_named != matches!(turn.stage, Stage::Pause { .. })
            }),
            "an owner must name its waiter or holder, and never a pause"
        );
        debug_assert!(self.ids.values().all(|id| self.turns.contains_key(id)), "an ended turn must free its owner");
        debug_assert!(
            self.pending.keys().all(|id| !matches!(self.turns[id].stage, Stage::Pause { .. })),
            "a request must belong to a waiter or a holder"
        );
        debug_assert_eq!(
            self.bytes.total(),
            self.turns.values().map(|turn| turn.bytes).sum::<usize>(),
            "the charges must equal the memory of the turns"
        );
        debug_assert!(!self.ids.is_empty() || self.queued.is_empty(), "a claim must not outlast its waiter");
        debug_assert!(!self.turns.is_empty() || self.active.is_empty(), "a claim must not outlast its lease or pause");
    }

    /// Returns the requests without a reply.
    pub(super) fn into_requests(self) -> impl Iterator<Item = W> {
        self.pending.into_values().map(|it| it.request).chain(self.answers.into_iter().map(|it| it.request))
    }
}
