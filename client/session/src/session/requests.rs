//! From queued keys to requests: one lane of reads and one of writes per shard, coalesced within windows.

use super::{Session, check_key};
use crate::call::CallId;
use crate::calls::Pending;
use crate::conns::{Conn, ConnKey, NextRead, Way};
use crate::error::{Cause, Error};
use crate::gather::Gather;
use crate::item::{Item, Part};
use crate::tokens::{LogClock, Sequences};
use ringkv_wire::entry::{OPERATION_HEADER_BYTES, Operation, Operations};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{Generation, KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::{PartWriter, ReadLevel, RequestHeader, WriteRequest};
use ringkv_wire::prefetch::prefetch;
use ringkv_wire::ring::topology::ShardInfo;
use std::collections::VecDeque;

/// Requests of one kind in flight for one shard: while they are, keys collect for the next.
const LANE_WINDOW: usize = 4;
/// Places of an empty queue that are kept for the next keys.
const QUEUE_KEPT: usize = 256;
/// A request is closed before it grows beyond this, unless one key alone is larger.
const REQUEST_BYTES: usize = 1 << 20;

/// Keys of one kind for one shard.
#[derive(Debug, Default)]
pub(crate) struct Lane {
    pub queue: VecDeque<Item>,
    pub in_flight: usize,
    /// Nothing of it is sent before this, ns; 0: no time to wait for.
    pub ready_ns: u64,
}

impl Lane {
    /// Lets go of the memory that many once needed.
    fn shrink(&mut self) {
        if self.queue.is_empty() && self.queue.capacity() > QUEUE_KEPT {
            self.queue = VecDeque::new();
        }
    }
}

/// What the session knows of one shard.
#[derive(Debug)]
pub(crate) struct Shard {
    pub id: ShardId,
    pub generation: Generation,
    pub replicas: Vec<StoreId>,
    /// Who is asked: the last to answer, or to be named as leader.
    pub target: StoreId,
    pub reads: Lane,
    pub writes: Lane,
    /// The connection that its writes take.
    pub writes_conn: Option<ConnKey>,
    pub sequences: Sequences,
    pub clock: LogClock,
    /// Failures since the last success.
    pub failures: u32,
    /// Redirects since the last success that were followed without waiting.
    pub redirects: u32,
    /// Nothing is sent before this, ns; 0: no time to wait for.
    pub ready_ns: u64,
    /// While a connect to a replica that failed before is under way: when the next of the others may be tried, ns; 0: none.
    pub retry_ns: u64,
    /// When target or waiting time last changed, ns: what was sent before says nothing new.
    pub changed_ns: u64,
    /// No longer in the map.
    pub gone: bool,
    /// In the session's list of those with something queued.
    busy: bool,
}

impl Shard {
    fn new(info: &ShardInfo) -> Shard {
        Shard {
            id: info.id,
            generation: info.generation,
            replicas: info.replicas.clone(),
            target: info.replicas.first().copied().unwrap_or_default(),
            reads: Lane::default(),
            writes: Lane::default(),
            writes_conn: None,
            sequences: Sequences::new(),
            clock: LogClock::default(),
            failures: 0,
            redirects: 0,
            ready_ns: 0,
            retry_ns: 0,
            changed_ns: 0,
            gone: false,
            busy: false,
        }
    }

    /// Something is queued at this shard, which is number `s`.
    fn mark(&mut self, s: usize, busy: &mut Vec<usize>) {
        if !std::mem::replace(&mut self.busy, true) {
            busy.push(s);
        }
    }

    pub fn lane(&mut self, write: bool) -> &mut Lane {
        if write { &mut self.writes } else { &mut self.reads }
    }

    /// When a queued key may be sent, if it only waits for time.
    pub fn due_ns(&self) -> u64 {
        let lanes = [&self.reads, &self.writes].into_iter().filter(|lane| !lane.queue.is_empty() && lane.ready_ns > 0);
        let retry = (self.retry_ns > 0).then_some(self.retry_ns);
        match self.ready_ns {
            0 => lanes.map(|lane| lane.ready_ns).chain(retry).min().unwrap_or(u64::MAX),
            ready_ns => ready_ns,
        }
    }

    /// What a request opens with.
    fn header(&self, epoch: u64, deadline_ms: u32, attempt: u16) -> RequestHeader {
        RequestHeader { shard: self.id, generation: self.generation, epoch, deadline_ms, attempt }
    }

    /// The replica after `store`.
    pub fn after(&self, store: StoreId) -> StoreId {
        let at = self.replicas.iter().position(|&r| r == store).map_or(0, |at| at + 1);
        self.replicas.get(at % self.replicas.len().max(1)).copied().unwrap_or(store)
    }
}

/// A request that waits for its answer.
#[derive(Debug)]
pub(crate) struct Request {
    pub conn: ConnKey,
    pub sent_ns: u64,
    due_ns: u64,
    bytes: usize,
    pub what: What,
}

#[derive(Debug)]
pub(crate) enum What {
    /// Keys of any shards of one store. A part goes when it is answered.
    Read(VecDeque<Part>),
    Write(Part),
    Map,
    Status(StoreId, CallId),
}

impl What {
    /// Where a connection counts its keys, and how many are not answered.
    fn keys_in<'c>(&self, conn: &'c mut Conn) -> Option<(&'c mut Gather, usize)> {
        match self {
            What::Read(parts) => Some((&mut conn.reads, parts.iter().map(|part| part.items.len()).sum())),
            What::Write(part) => Some((&mut conn.writes, part.items.len())),
            What::Map | What::Status(..) => None,
        }
    }
}

impl Request {
    pub fn new(conn: ConnKey, now: Now, what: What) -> Request {
        Request { conn, sent_ns: now.boot_ns, due_ns: 0, bytes: 0, what }
    }
}

impl Session {
    /// The session's own record of a shard of the map.
    pub(super) fn shard_for(&mut self, info: &ShardInfo) -> usize {
        if let Some(&s) = self.shard_of_id.get(&info.id) {
            let shard = &mut self.shards[s];
            (shard.generation, shard.gone) = (info.generation, false);
            shard.replicas.clone_from(&info.replicas);
            if !shard.replicas.contains(&shard.target) {
                shard.target = info.replicas.first().copied().unwrap_or_default();
            }
            return s;
        }
        self.shards.push(Shard::new(info));
        self.shard_of_id.insert(info.id, self.shards.len() - 1);
        self.shards.len() - 1
    }

    /// Marks the shards that a new map no longer has, and finds their keys another place.
    pub(super) fn reroute_gone(&mut self) {
        let live: std::collections::BTreeSet<usize> = self.route.iter().copied().collect();
        for s in (0..self.shards.len()).filter(|s| !live.contains(s)) {
            self.shards[s].gone = true;
            for write in [true, false] {
                let queue = std::mem::take(&mut self.shards[s].lane(write).queue);
                queue.into_iter().for_each(|item| self.requeue(s, [item].into()));
            }
        }
    }

    /// Queues the keys of a read that has just begun at their shards, unless there is no room for them.
    pub(super) fn route_read(&mut self, call: CallId, keyspace: KeyspaceId, level: ReadLevel, full: Option<&Error>) {
        let has_map = self.map.current.is_some();
        let mut refused = Vec::new();
        for (at, (key, progress)) in self.calls.all_sought(call).enumerate() {
            let item = Item::read(call, at as u32, level);
            if let Some(error) = check_key(key).err().or_else(|| full.cloned()) {
                refused.push((at, error));
            } else if !has_map {
                self.unrouted.push(item);
            } else if let Some(&s) = self.finder.find(keyspace, key).and_then(|at| self.route.get(at)) {
                let shard = &mut self.shards[s];
                progress.shard = shard.id;
                shard.reads.queue.push_back(item);
                shard.mark(s, &mut self.busy);
            } else {
                refused.push((at, no_keyspace(keyspace)));
                self.map.want(true);
            }
        }
        refused.into_iter().for_each(|(at, error)| self.calls.fail(call, at as u32, error));
    }

    /// Queues a key at its shard.
    pub(super) fn route(&mut self, item: Item) {
        if self.map.current.is_none() {
            self.unrouted.push(item);
            return;
        }
        let found = match item.is_write() {
            true => self.calls.operation(item.call, item.at).map(|op| (op.keyspace, &op.key[..])),
            false => self.calls.sought(item.call, item.at).map(|of| (of.keyspace, of.key)),
        };
        let Some((keyspace, key)) = found else { return };
        let Some(&s) = self.finder.find(keyspace, key).and_then(|at| self.route.get(at)) else {
            self.map.want(true);
            return self.calls.fail(item.call, item.at, no_keyspace(keyspace));
        };
        let shard = &mut self.shards[s];
        if let Some(progress) = self.calls.progress(item.call, item.at) {
            progress.shard = shard.id;
            if progress.cause == Cause::NoMap {
                progress.cause = Cause::NotSent;
            }
        }
        shard.lane(item.is_write()).queue.push_back(item);
        shard.mark(s, &mut self.busy);
    }

    /// Puts keys back at the head of their queue, in their order.
    pub(super) fn requeue(&mut self, s: usize, items: Vec<Item>) {
        for mut item in items.into_iter().rev() {
            if self.calls.progress(item.call, item.at).is_none() {
                self.shards[s].sequences.finish(item.seq);
                continue;
            }
            let shard = &mut self.shards[s];
            if !shard.gone {
                let queue = &mut shard.lane(item.is_write()).queue;
                // A request's sequences increase (PROTOCOL.md §4): what was sent before stands first, in order.
                let place = queue.partition_point(|i| (1..item.seq).contains(&i.seq));
                queue.insert(place, item);
                shard.mark(s, &mut self.busy);
                continue;
            }
            // A token holds for its shard alone: only what is surely not applied may get another.
            shard.sequences.finish(item.seq);
            if item.undecided {
                self.calls.refuse(item.call, item.at, Error::Refused);
                continue;
            }
            item.seq = 0;
            self.route(item);
        }
    }

    /// Sends what is queued, as far as windows and waiting times allow.
    pub(super) fn send_queued(&mut self, now: Now) {
        if self.send_lanes(now) && self.gathered_ns < u64::MAX {
            // Keys that gathered leave beside those of a shard that was looked at after theirs: else they would wait anew behind these.
            self.send_lanes(now);
        }
        while let Some(key) = self.reading.pop() {
            self.send_read(now, key);
        }
    }

    /// Looks at each shard that has something queued; whether any of it left.
    fn send_lanes(&mut self, now: Now) -> bool {
        let (mut busy, mut any) = (std::mem::take(&mut self.busy), false);
        self.gathered_ns = u64::MAX;
        // Not always the same shard first: a connection's window is shared by all of them.
        let start = (self.chance.next() % busy.len().max(1) as u64) as usize;
        busy.rotate_left(start);
        busy.retain(|&s| {
            if self.shards[s].retry_ns <= now.boot_ns {
                self.shards[s].retry_ns = 0;
            }
            if self.shards[s].ready_ns <= now.boot_ns {
                self.shards[s].ready_ns = 0;
                for write in [true, false] {
                    let lane = self.shards[s].lane(write);
                    if lane.ready_ns <= now.boot_ns {
                        lane.ready_ns = 0;
                        while self.send_one(now, s, write) {
                            any = true;
                        }
                    }
                }
            }
            let shard = &mut self.shards[s];
            shard.busy = !shard.reads.queue.is_empty() || !shard.writes.queue.is_empty();
            shard.busy
        });
        // What was put back meanwhile.
        busy.append(&mut self.busy);
        self.busy = busy;
        any
    }

    /// Sends keys of a shard's lane: writes in a request of their own, reads in one with those of other shards of the same store.
    /// False when there is nothing to send or no way.
    fn send_one(&mut self, now: Now, s: usize, write: bool) -> bool {
        let lane = self.shards[s].lane(write);
        let queued = lane.queue.len();
        if queued == 0 || lane.in_flight >= LANE_WINDOW {
            return false;
        }
        let Some(key) = self.way_for(now, s).and_then(|first| self.spread(now, s, write, first)) else { return false };
        let window = self.config.window_requests;
        let Some(conn) = self.conns.table.get(&key) else { return false };
        let joins = !write && conn.next_read.keys > 0;
        if !joins && (conn.requests >= window || (conn.requests > 0 && conn.bytes >= self.config.window_bytes)) {
            return false;
        }
        let gather = if write { &conn.writes } else { &conn.reads };
        if let Some(until_ns) = gather.until_ns(now.boot_ns, queued).filter(|_| !joins) {
            self.gathered_ns = self.gathered_ns.min(until_ns);
            return false;
        }
        if write {
            self.send_write(now, s, key);
        } else {
            self.gather_read(now, s, key);
        }
        true
    }

    /// Sends writes of a shard in a request of their own.
    fn send_write(&mut self, now: Now, s: usize, key: ConnKey) {
        let (items, deadline_ns, queued_ns) = self.gather_writes(now, s);
        if items.is_empty() {
            return;
        }
        let attempt = items.iter().map(|i| i.attempts).max().unwrap_or(0);
        let header = self.shards[s].header(self.epoch(), self.config.left_ms(now, deadline_ns), attempt);
        let mut body = std::mem::take(&mut self.scratch);
        body.clear();
        WriteRequest::encode_header(&header, &mut body);
        let mut ops: Vec<&Operation> = Vec::with_capacity(items.len());
        ops.extend(items.iter().filter_map(|item| self.calls.operation(item.call, item.at)));
        let shard = &mut self.shards[s];
        Operations::encode_each(self.config.client, shard.sequences.floor(), ops.into_iter(), &mut body);
        shard.writes.in_flight += 1;
        shard.writes_conn = Some(key);
        let part = Part { shard: s, items, queued_ns };
        self.send_request(now, Request::new(key, now, What::Write(part)), Kind::Write, &body);
        self.scratch = body;
    }

    /// Adds keys of a shard to the next read of a connection, as many as it may hold, and notes in their calls that they are under way.
    fn gather_read(&mut self, now: Now, s: usize, key: ConnKey) {
        let epoch = self.epoch();
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let (shard, next) = (&mut self.shards[s], &mut conn.next_read);
        let (target, queue) = (shard.target, &mut shard.reads.queue);
        let most = limits::OPERATIONS_MAX - next.keys;
        self.calls.prefetch(queue.iter().take(most));
        let mut items: Vec<Item> = Vec::with_capacity(queue.len().min(most));
        let (mut latest_ns, mut queued_ns, mut attempt, mut level) = (0, 0, 0, None);
        let mut part = PartWriter::begin(&mut next.body);
        while let Some(mut item) = queue.pop_front() {
            let Some(sought) = self.calls.sought(item.call, item.at) else { continue };
            let fits = items.len() < most && item.level == level && part.bytes() + sought.key.len() <= REQUEST_BYTES;
            if !fits && !items.is_empty() {
                queue.push_front(item);
                break;
            }
            level = item.level;
            latest_ns = sought.times.deadline_ns.max(latest_ns);
            queued_ns += now.boot_ns - sought.times.since_ns;
            item.attempts = sought.progress.send(target);
            self.stats.retries += u64::from(item.attempts > 0);
            attempt = item.attempts.max(attempt);
            part.add(sought.keyspace, sought.key);
            items.push(item);
        }
        shard.reads.shrink();
        let keys = items.len();
        part.end(&shard.header(epoch, self.config.left_ms(now, latest_ns), attempt), level.unwrap_or_default());
        if keys == 0 {
            return;
        }
        if next.keys == 0 {
            self.reading.push(key);
        }
        next.keys += keys;
        next.parts.push_back(Part { shard: s, items, queued_ns });
        shard.reads.in_flight += 1;
        // What is left of the shard may not get into the same read: an answer names its shard alone.
        if next.keys == limits::OPERATIONS_MAX || next.body.len() >= REQUEST_BYTES || !shard.reads.queue.is_empty() {
            self.send_read(now, key);
        }
    }

    /// Sends the read that a connection's turn has gathered, if any is left.
    fn send_read(&mut self, now: Now, key: ConnKey) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let NextRead { parts, keys, mut body } = std::mem::take(&mut conn.next_read);
        if keys > 0 {
            self.send_request(now, Request::new(key, now, What::Read(parts)), Kind::Read, &body);
        }
        if let Some(conn) = self.conns.table.get_mut(&key) {
            body.clear();
            conn.next_read.body = body;
        }
    }

    /// Takes writes off a lane for one request, and notes in each call that they are under way. Gives the latest of their
    /// deadlines, and how long they all waited, ns.
    fn gather_writes(&mut self, now: Now, s: usize) -> (Vec<Item>, u64, u64) {
        let shard = &mut self.shards[s];
        let (target, expiry_ms) = (shard.target, shard.clock.expiry_ms(now));
        let queue = &mut shard.writes.queue;
        let mut items = Vec::with_capacity(queue.len().min(limits::OPERATIONS_MAX));
        let (mut latest_ns, mut queued_ns, mut bytes) = (0, 0, 0);
        self.calls.prefetch(queue.iter().take(limits::OPERATIONS_MAX));
        while let Some(mut item) = queue.pop_front() {
            let Some(Pending { times, progress, op }) = self.calls.pending(item.call, item.at) else {
                shard.sequences.finish(item.seq);
                continue;
            };
            bytes += OPERATION_HEADER_BYTES + op.key.len() + op.value.len();
            if items.len() == limits::OPERATIONS_MAX || (bytes > REQUEST_BYTES && !items.is_empty()) {
                queue.push_front(item);
                break;
            }
            [op.key.first(), op.value.first()].into_iter().for_each(prefetch);
            latest_ns = latest_ns.max(times.deadline_ns);
            queued_ns += now.boot_ns - times.since_ns;
            item.attempts = progress.send(target);
            self.stats.retries += u64::from(item.attempts > 0);
            if item.seq == 0 {
                item.seq = shard.sequences.take();
                (op.seq, op.expiry_ms) = (item.seq, expiry_ms);
            }
            items.push(item);
        }
        shard.writes.shrink();
        (items, latest_ns, queued_ns)
    }

    /// An open connection to the shard's target, or to the next replica that can be reached.
    fn way_for(&mut self, now: Now, s: usize) -> Option<ConnKey> {
        let (mut earliest_ns, mut coming) = (u64::MAX, false);
        let mut target = self.shards[s].target;
        for _ in 0..self.shards[s].replicas.len().max(1) {
            match self.reach(now, target) {
                Way::Open(key) => {
                    (self.shards[s].target, self.shards[s].retry_ns) = (target, 0);
                    return Some(key);
                }
                // One that failed before may fail again: meanwhile the others are asked.
                Way::Coming if !self.conns.failing(target) => return None,
                Way::Coming => coming = true,
                Way::Down(until_ns) => earliest_ns = earliest_ns.min(until_ns),
            }
            target = self.shards[s].after(target);
        }
        let shard = &mut self.shards[s];
        match coming {
            true if earliest_ns < u64::MAX => shard.retry_ns = earliest_ns,
            true => {}
            false => shard.ready_ns = earliest_ns,
        }
        None
    }

    /// Writes a request's frame into its connection's buffer and remembers it until it is answered.
    pub(super) fn send_request(&mut self, now: Now, mut request: Request, kind: Kind, body: &[u8]) {
        let Some(conn) = self.conns.table.get_mut(&request.conn) else { return };
        request.bytes = body.len();
        conn.requests += 1;
        conn.bytes += body.len();
        // It gets the time that it takes at 20 Mbit/s on top, with all that goes there before it.
        request.due_ns = now.boot_ns + self.config.attempt_timeout_ms * 1_000_000 + conn.bytes as u64 * 400;
        let due_ns = request.due_ns;
        let id = self.requests.insert(request);
        self.timeouts.insert((due_ns, id));
        frame::encode(kind, id, body, &mut conn.out);
        if let Some(request) = self.requests.get(id)
            && let Some((gather, keys)) = request.what.keys_in(conn)
        {
            gather.sent(now.boot_ns, id, keys);
        }
    }

    /// Takes an answered or failed request out of the tables.
    pub(super) fn end_request(&mut self, id: u64) -> Option<Request> {
        let request = self.requests.remove(id)?;
        self.timeouts.remove(&(request.due_ns, id));
        if let Some(conn) = self.conns.table.get_mut(&request.conn) {
            conn.requests -= 1;
            conn.bytes -= request.bytes;
            if let Some((gather, keys)) = request.what.keys_in(conn) {
                gather.ended(id, keys);
            }
        }
        match &request.what {
            What::Write(part) => self.shards[part.shard].writes.in_flight -= 1,
            What::Read(parts) => parts.iter().for_each(|part| self.shards[part.shard].reads.in_flight -= 1),
            What::Map | What::Status(..) => {}
        }
        Some(request)
    }

    /// Attempts whose time is up, unless their answer is coming in: it would have to come once more, and take as long. A store that has
    /// said nothing at all since, on any connection, loses them: everything under way there is tried elsewhere at once.
    pub(super) fn expire_attempts(&mut self, now: Now) {
        let attempt_ns = self.config.attempt_timeout_ms * 1_000_000;
        while let Some(&(due_ns, id)) = self.timeouts.first() {
            if due_ns > now.boot_ns {
                return;
            }
            let Some(request) = self.requests.get_mut(id) else {
                self.timeouts.pop_first();
                continue;
            };
            let (key, sent_ns) = (request.conn, request.sent_ns);
            let conn = self.conns.table.get(&key);
            let amid = conn.filter(|conn| matches!(request.what, What::Read(..)) && conn.decoder.is_amid());
            let more_by_ns = amid.map_or(0, |conn| conn.heard_ns + attempt_ns);
            if more_by_ns > now.boot_ns {
                request.due_ns = more_by_ns;
                self.timeouts.pop_first();
                self.timeouts.insert((more_by_ns, id));
                continue;
            }
            let beside = conn.and_then(|conn| conn.store).into_iter().flat_map(|store| self.conns.open_to(store));
            let heard_ns = beside.map(|(_, other)| other).chain(conn).map(|conn| conn.heard_ns).max();
            if heard_ns.is_some_and(|heard_ns| heard_ns <= sent_ns) {
                self.drop_conn(now, key, Cause::TimedOut);
            }
            self.fail(now, id, Cause::TimedOut);
        }
    }

    /// Drops queued keys that nobody waits for any more.
    pub(super) fn sweep(&mut self) {
        let calls = &mut self.calls;
        self.unrouted.retain(|item| calls.progress(item.call, item.at).is_some());
        self.map_calls.retain(|&call| calls.progress(call, 0).is_some());
        for &s in &self.busy {
            let shard = &mut self.shards[s];
            for lane in [&mut shard.reads, &mut shard.writes] {
                lane.queue.retain(|item| {
                    let waits = calls.progress(item.call, item.at).is_some();
                    if !waits {
                        shard.sequences.finish(item.seq);
                    }
                    waits
                });
            }
        }
    }

    /// Sends status calls on their way.
    pub(super) fn send_asks(&mut self, now: Now) {
        if self.map.current.is_none() {
            return;
        }
        for (store, call) in std::mem::take(&mut self.asks) {
            if self.calls.progress(call, 0).is_none() {
                continue;
            }
            if self.map.current.as_ref().is_some_and(|m| m.address(store).is_none()) {
                self.calls.refuse(call, 0, Error::Refused);
                continue;
            }
            let Way::Open(key) = self.reach(now, store) else {
                self.asks.push((store, call));
                continue;
            };
            if let Some(progress) = self.calls.progress(call, 0) {
                progress.send(store);
            }
            self.send_request(now, Request::new(key, now, What::Status(store, call)), Kind::Status, &[]);
        }
    }
}

fn no_keyspace(keyspace: KeyspaceId) -> Error {
    Error::NoKeyspace(format!("number {}", keyspace.0))
}
