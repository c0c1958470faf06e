//! The client side of a watch, as a state machine on top of a [`Session`](crate::Session).
//!
//! A [`Watcher`] keeps one long poll open at each shard of its range. It polls a shard again only after the application
//! has taken that shard's events, so it holds at most one reply or one entry per shard. Its driver repeats three steps:
//!
//! 1. It submits each call of [`Watcher::next_poll`] to the session.
//! 2. It passes each result to [`Watcher::on_reply`].
//! 3. It takes the output with [`Watcher::next_batch`] or [`Watcher::next_event`].
//!
//! A started watcher repeats a poll that has failed in an outage, and is [behind](Watcher::outage) until it succeeds.
//! Such a poll may fail at once, so the driver delays each error by [`RETRY_DELAY`].

mod cursor;

#[cfg(test)]
mod tests;

pub use cursor::Cursor;

use crate::Part;
use crate::call::{Call, Command, QueryReply};
use crate::error::{Advice, Error};
use crate::scan::malformed_reply;
use crate::scope::RingScope;
use bytes::Bytes;
use cursor::Position;
use ringkv_wire::codec::WireError;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::msg::watch::{Change, Changes, PollReply, PollRequest};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The time for which a driver holds back the error of a poll.
pub const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A watcher without events reports a moved cursor this many times per retention.
const PROGRESS_REPORTS_PER_RETENTION: u64 = 4;

/// One write to a watched key, or its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event<V = Bytes> {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` for a delete or an expiry.
    pub value: Option<V>,
    /// Whether the key is absent because its TTL has ended.
    pub is_expiry: bool,
    /// The version of the write. The writes of one atomic command share it. An expiry has a version of its own.
    pub version: u64,
    /// The time that the value had left when the watch returned the event, or `None` if it has no TTL. Zero means that
    /// the TTL has ended, and a later event of the key follows.
    pub ttl: Option<Duration>,
    /// The key's shard. Versions are comparable only within a shard, or for one key.
    #[doc(hidden)]
    pub shard: ShardId,
}

impl Event {
    /// Returns the event with its decoded `value`.
    #[doc(hidden)]
    pub fn with_value<V>(self, value: Option<V>) -> Event<V> {
        let Event { key, is_expiry, version, ttl, shard, .. } = self;
        Event { key, value, is_expiry, version, ttl, shard }
    }
}

/// Consecutive events of a watch. A batch never ends inside an atomic command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// The events, in version order within each shard. The list is empty if the batch has no new writes.
    pub events: Vec<Event>,
    /// The position after the events. Save it once they are handled.
    pub cursor: Cursor,
}

/// The state of one watch. See the [module documentation](self).
#[derive(Debug)]
pub struct Watcher {
    keyspace_name: String,
    range: KeyRange,
    /// The position after the events that the application has taken.
    cursor: Cursor,
    ring: RingScope,
    /// Parallel to the cursor's positions.
    shards: Vec<ShardWatch>,
    /// The index of each shard in `shards`.
    indexes: BTreeMap<ShardId, usize>,
    /// The number of shards whose first position is not known yet.
    starting: usize,
    /// The indexes of the shards to poll.
    due: Vec<usize>,
    /// The indexes of the shards whose events may be taken, in the order of arrival.
    ready: VecDeque<usize>,
    /// The error that has ended the watch or its start.
    error: Option<Error>,
    /// The errors of the shards whose last poll has failed in an outage.
    failures: BTreeMap<ShardId, Error>,
    /// Whether there were failures at the time of the last batch.
    was_behind: bool,
    retention_ms: u64,
    /// Whether the cursor has moved since the last batch.
    has_moved: bool,
    /// The time of the last batch, or of the first request for one, boot ns.
    reported_ns: Option<u64>,
}

#[derive(Debug)]
struct ShardWatch {
    id: ShardId,
    /// The position after `events`, from which the next poll reads. `None` until the shard has told its end.
    received: Option<Position>,
    /// `None` stands for a change of an ancestor to a key that another shard owns now, or to a key of another
    /// part. Positions count it too.
    events: VecDeque<Option<Buffered>>,
    is_polling: bool,
}

/// An event that the application has not taken.
#[derive(Debug)]
struct Buffered {
    event: Event,
    received_ns: u64,
}

impl Buffered {
    fn take(self, now: Now) -> Event {
        let age = Duration::from_millis(now.boot_ns.saturating_sub(self.received_ns) / 1_000_000);
        Event { ttl: self.event.ttl.map(|ttl| ttl.saturating_sub(age)), ..self.event }
    }
}

impl ShardWatch {
    fn new(id: ShardId, received: Option<Position>) -> ShardWatch {
        ShardWatch { id, received, events: VecDeque::new(), is_polling: false }
    }

    fn has_events(&self) -> bool {
        self.events.iter().any(Option::is_some)
    }
}

impl Watcher {
    /// Creates a watcher that starts at the current end of each shard's change log. It reports every write that begins
    /// after [`Watcher::is_started`] has become true.
    ///
    /// # Errors
    /// [`Error::InvertedRange`] or [`Error::KeyspaceDropped`].
    pub fn new(map: &ClusterMap, keyspace: KeyspaceId, range: KeyRange) -> Result<Watcher, Error> {
        Watcher::of_part(map, keyspace, range, Part::WHOLE)
    }

    /// Like [`Watcher::new`], for the keys of `range` that are in `part`.
    ///
    /// # Errors
    /// Those of [`Watcher::new`].
    pub fn of_part(map: &ClusterMap, keyspace: KeyspaceId, range: KeyRange, part: Part) -> Result<Watcher, Error> {
        let ring = RingScope::new(map, keyspace, &range)?.in_part(part);
        let ids = ring.shards(map);
        let info = map.keyspace_by_id(keyspace);
        let mut scope = Vec::new();
        range.encode(&mut scope);
        part.extend_scope(&mut scope);
        let scope = key_hash(keyspace, &scope);
        let positions = ids.iter().map(|id| (id.range_index(), Position::default())).collect();
        Ok(Watcher {
            keyspace_name: info.map(|info| info.name.clone()).unwrap_or_default(),
            range,
            cursor: Cursor { cluster: map.cluster, keyspace, scope, since_epoch: 0, positions },
            ring,
            shards: ids.iter().map(|&id| ShardWatch::new(id, None)).collect(),
            indexes: ids.iter().copied().zip(0..).collect(),
            starting: ids.len(),
            due: (0..ids.len()).collect(),
            ready: VecDeque::new(),
            error: None,
            failures: BTreeMap::new(),
            was_behind: false,
            retention_ms: 0,
            has_moved: false,
            reported_ns: None,
        })
    }

    /// Makes a watcher that has not polled yet report the writes after `cursor`.
    ///
    /// # Errors
    /// [`Error::WatchCursor`] if the cursor is from another watch.
    pub fn after(self, cursor: &Cursor) -> Result<Watcher, Error> {
        if cursor.cluster != self.cursor.cluster {
            return Err(Error::WatchCursor("it belongs to another cluster"));
        }
        if cursor.keyspace != self.cursor.keyspace {
            return Err(Error::WatchCursor("it belongs to another keyspace, or to a dropped one of the same name"));
        }
        let pool = self.shards.first().map_or(0, |shard| shard.id.pool());
        let shard = |&(index, at): &(u32, Position)| ShardWatch::new(ShardId::new(pool, index), Some(at));
        let shards: Vec<_> = cursor.positions.iter().map(shard).collect();
        let indexes: BTreeMap<_, _> = shards.iter().map(|shard| shard.id).zip(0..).collect();
        let has_valid_shards = indexes.len() == shards.len() && indexes.keys().all(|&id| self.ring.includes(id));
        if cursor.scope != self.cursor.scope || !has_valid_shards {
            return Err(Error::WatchCursor("it belongs to another key range, or to another part I/N"));
        }
        let due = (0..shards.len()).collect();
        Ok(Watcher { cursor: cursor.clone(), shards, indexes, due, starting: 0, ..self })
    }

    /// Returns whether the watcher has a position in every shard.
    pub fn is_started(&self) -> bool {
        self.starting == 0
    }

    /// Returns the error of a shard that has not answered its last poll, and whose writes may therefore be missing.
    pub fn outage(&self) -> Option<&Error> {
        self.failures.values().next()
    }

    /// Returns the position after the events that were taken. It has a meaning only once the watcher is started.
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Returns a call that the driver must submit, with the shard under which it reports the result.
    pub fn next_poll(&mut self) -> Option<(ShardId, Call)> {
        if self.error.is_some() {
            return None;
        }
        let shard = &mut self.shards[self.due.pop()?];
        shard.is_polling = true;
        let (since_epoch, from) = shard.received.map_or((0, 0), |at| (self.cursor.since_epoch, at.record));
        let mut payload = Vec::new();
        let may_wait = shard.events.is_empty() && !self.failures.contains_key(&shard.id);
        PollRequest { since_epoch, from, may_wait, range: self.range.clone() }.encode(&mut payload);
        let shard = shard.id;
        let keyspace = self.cursor.keyspace;
        let call =
            Call::new(Command::Query(Query { shard, keyspace, kind: QueryKind::Watch, payload: payload.into() }));
        // The client's default level may allow a follower, whose log ends too early.
        Some((shard, Call { level: Some(ReadLevel::Linearizable), ..call }))
    }

    /// Reports that the driver has cancelled all its calls. [`Watcher::next_poll`] returns them again.
    pub fn on_polls_cancelled(&mut self) {
        for (at, shard) in self.shards.iter_mut().enumerate().filter(|(_, shard)| shard.is_polling) {
            shard.is_polling = false;
            self.due.push(at);
        }
    }

    /// Takes the result of the poll of `shard`. An empty payload says that the shard has split.
    pub fn on_reply(&mut self, shard: ShardId, reply: Result<QueryReply, Error>) {
        let Some(&at) = self.indexes.get(&shard) else { return };
        if !std::mem::take(&mut self.shards[at].is_polling) {
            return;
        }
        self.failures.remove(&shard);
        if reply.as_ref().is_ok_and(|reply| reply.payload.is_empty()) && !self.ring.children(shard).is_empty() {
            return self.on_split(at);
        }
        let result =
            reply.and_then(|reply| match PollReply::decode(reply.payload).map_err(|_| malformed_reply(shard))? {
                PollReply::Changes(changes) => {
                    self.on_changes(at, &changes, reply.received_ns).map_err(|_| malformed_reply(shard))
                }
                PollReply::Disabled => Err(Error::WatchDisabled(self.keyspace_name.clone())),
                PollReply::Compacted => Err(Error::Compacted { shard }),
                PollReply::UnknownPosition => Err(Error::WatchCursor("the cluster has never had its position")),
            });
        if let Err(error) = result {
            self.due.push(at);
            if self.is_started() && !is_final(&error) {
                self.failures.insert(shard, error);
            } else {
                self.error.get_or_insert(error);
            }
        }
    }

    /// Replaces a shard by its children. They have its change log, so each goes on from the application's position.
    fn on_split(&mut self, at: usize) {
        let parent = self.shards[at].id;
        let position = self.cursor.positions[at].1;
        let received = self.shards[at].received.map(|_| position);
        self.indexes.remove(&parent);
        for (child, at) in self.ring.children(parent).into_iter().zip([at, self.shards.len()]) {
            if at == self.shards.len() {
                self.shards.push(ShardWatch::new(child, received));
                self.cursor.positions.push((child.range_index(), position));
                self.starting += usize::from(received.is_none());
            } else {
                self.shards[at] = ShardWatch::new(child, received);
                self.cursor.positions[at].0 = child.range_index();
            }
            self.indexes.insert(child, at);
            self.due.push(at);
        }
    }

    fn on_changes(&mut self, at: usize, changes: &Changes, received_ns: u64) -> Result<(), WireError> {
        self.retention_ms = changes.setting.retention_ms;
        let shard = &mut self.shards[at];
        let Some(received) = &mut shard.received else {
            self.on_log_end(at, changes);
            return Ok(());
        };
        let events = decode_events(shard.id, &changes.encoded)?;
        let repeated = received.delivered.min(events.len() as u64);
        *received = Position { record: changes.next, delivered: received.delivered - repeated };
        let own = |event: Event| self.ring.owns(event.shard, &event.key).then_some(Buffered { event, received_ns });
        shard.events.extend(events.into_iter().skip(repeated as usize).map(own));
        match (changes.is_partial, !shard.has_events()) {
            (true, _) => self.due.push(at),
            (false, true) => self.on_events_taken(at),
            (false, false) => self.ready.push_back(at),
        }
        Ok(())
    }

    /// Takes the first position of a shard. The shards disagree if the logs are turned off and on during the start.
    fn on_log_end(&mut self, at: usize, changes: &Changes) {
        if changes.setting.since_epoch < self.cursor.since_epoch {
            return self.due.push(at);
        }
        if changes.setting.since_epoch > self.cursor.since_epoch {
            self.cursor.since_epoch = changes.setting.since_epoch;
            self.starting = self.shards.len();
            let outdated = self.shards.iter_mut().enumerate().filter_map(|(at, it)| it.received.take().map(|_| at));
            self.due.extend(outdated);
        }
        self.cursor.positions[at].1 = Position { record: changes.next, delivered: 0 };
        self.shards[at].received = Some(self.cursor.positions[at].1);
        self.starting -= 1;
        if self.is_started() {
            self.due.extend(0..self.shards.len());
        }
    }

    fn on_events_taken(&mut self, at: usize) {
        let received = self.shards[at].received.unwrap_or_default();
        self.has_moved |= std::mem::replace(&mut self.cursor.positions[at].1, received) != received;
        self.shards[at].events = VecDeque::new();
        self.due.push(at);
    }

    /// Returns the error that has ended the watch, once all events before it were taken. Any failed poll ends a watch
    /// that has not started.
    pub fn error(&self) -> Option<Error> {
        self.error.clone().filter(|_| self.ready.is_empty())
    }

    /// Returns the next event or [error](Watcher::error), or `None` if the driver must wait for a reply.
    pub fn next_event(&mut self, now: Now) -> Option<Result<Event, Error>> {
        if let Some(error) = self.error() {
            return Some(Err(error));
        }
        let at = *self.ready.front()?;
        let events = &mut self.shards[at].events;
        let position = &mut self.cursor.positions[at].1;
        let event = std::iter::from_fn(|| events.pop_front()).inspect(|_| position.delivered += 1).flatten().next()?;
        if !self.shards[at].has_events() {
            self.ready.pop_front();
            self.on_events_taken(at);
        }
        Some(Ok(event.take(now)))
    }

    /// Returns all events that have arrived or an [error](Watcher::error), or `None` if the driver must wait for a
    /// reply.
    ///
    /// Writes to other keys move the cursor too. After a quarter of the retention with only such writes, the result is
    /// an empty batch, so that the application's saved cursor stays within the retention. A batch also
    /// reports the start and the end of an [outage](Watcher::outage).
    pub fn next_batch(&mut self, now: Now) -> Option<Result<Batch, Error>> {
        if let Some(error) = self.error() {
            return Some(Err(error));
        }
        let quiet_ms = now.boot_ns.saturating_sub(*self.reported_ns.get_or_insert(now.boot_ns)) / 1_000_000;
        let is_progress_due = self.has_moved && quiet_ms >= self.retention_ms / PROGRESS_REPORTS_PER_RETENTION;
        let is_behind = self.outage().is_some();
        if self.ready.is_empty() && !is_progress_due && is_behind == self.was_behind {
            return None;
        }
        self.was_behind = is_behind;
        let mut events = Vec::new();
        while let Some(at) = self.ready.pop_front() {
            events.extend(self.shards[at].events.drain(..).flatten().map(|event| event.take(now)));
            self.on_events_taken(at);
        }
        self.has_moved = false;
        self.reported_ns = Some(now.boot_ns);
        Some(Ok(Batch { events, cursor: self.cursor.clone() }))
    }
}

/// Returns whether `error` ends a watch.
fn is_final(error: &Error) -> bool {
    let is_cluster_replaced = error.failure().is_some_and(|failure| failure.is_cluster_replaced);
    is_cluster_replaced || error.advice() != Advice::Retry || matches!(error, Error::Closed { .. })
}

fn decode_events(shard: ShardId, encoded: &Bytes) -> Result<Vec<Event>, WireError> {
    let mut rest = &encoded[..];
    let mut events = Vec::new();
    while !rest.is_empty() {
        let change = Change::decode(&mut rest)?;
        let value = change.take_value(&mut rest)?.map(|value| encoded.slice_ref(value));
        let key = encoded.slice_ref(change.key);
        let ttl = change.ttl_ms.map(Duration::from_millis);
        events.push(Event { key, value, is_expiry: change.is_expiry, version: change.version, ttl, shard });
    }
    Ok(events)
}
