//! From queued keys to requests: one lane of reads and one of writes per shard, coalesced within windows.

use super::{Session, check_key};
use crate::call::CallId;
use crate::call::queued_key::{QueuedKey, ShardBatch};
use crate::call::table::PendingWrite;
use crate::coalesce::Coalescer;
use crate::conns::{Conn, ConnKey, ConnState, ReadBatch};
use crate::error::{Cause, Error};
use crate::sequence::{LogClock, Sequences};
use ringkv_wire::entry::{OPERATION_HEADER_BYTES, Operation, Operations};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{Generation, KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::{ReadLevel, ReadPartWriter, RequestHeader, WriteRequest};
use ringkv_wire::prefetch::prefetch;
use ringkv_wire::ring::topology::ShardInfo;
use std::collections::VecDeque;

/// Requests of one kind in flight for one shard: while they are, keys collect for the next.
const SHARD_WINDOW: usize = 4;
/// Places of an empty queue that are kept for the next keys.
const QUEUE_RETAINED_CAPACITY: usize = 256;
/// A request is closed before it grows beyond this, unless one key alone is larger.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Keys of one kind for one shard.
#[derive(Debug, Default)]
pub(crate) struct KeyQueue {
    pub queue: VecDeque<QueuedKey>,
    pub in_flight: usize,
    /// Nothing of it is sent before this, ns; 0: no time to wait for.
    pub ready_ns: u64,
}

impl KeyQueue {
    /// Lets go of the memory that many once needed.
    fn shrink(&mut self) {
        if self.queue.is_empty() && self.queue.capacity() > QUEUE_RETAINED_CAPACITY {
            self.queue = VecDeque::new();
        }
    }
}

/// What the session knows of one shard.
#[derive(Debug)]
pub(crate) struct ShardState {
    pub id: ShardId,
    pub generation: Generation,
    pub replicas: Vec<StoreId>,
    /// Who is asked: the last to answer, or to be named as leader.
    pub target: StoreId,
    pub reads: KeyQueue,
    pub writes: KeyQueue,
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
    pub removed: bool,
    /// In the session's list of those with something queued.
    active: bool,
}

impl ShardState {
    fn new(info: &ShardInfo) -> ShardState {
        ShardState {
            id: info.id,
            generation: info.generation,
            replicas: info.replicas.clone(),
            target: info.replicas.first().copied().unwrap_or_default(),
            reads: KeyQueue::default(),
            writes: KeyQueue::default(),
            writes_conn: None,
            sequences: Sequences::new(),
            clock: LogClock::default(),
            failures: 0,
            redirects: 0,
            ready_ns: 0,
            retry_ns: 0,
            changed_ns: 0,
            removed: false,
            active: false,
        }
    }

    /// Something is queued at this shard, which is number `s`.
    fn mark_active(&mut self, s: usize, active: &mut Vec<usize>) {
        if !std::mem::replace(&mut self.active, true) {
            active.push(s);
        }
    }

    pub fn key_queue(&mut self, write: bool) -> &mut KeyQueue {
        if write { &mut self.writes } else { &mut self.reads }
    }

    /// When a queued key may be sent, if it only waits for time.
    pub fn due_ns(&self) -> u64 {
        let queues = [&self.reads, &self.writes]
            .into_iter()
            .filter(|key_queue| !key_queue.queue.is_empty() && key_queue.ready_ns > 0);
        let retry = (self.retry_ns > 0).then_some(self.retry_ns);
        match self.ready_ns {
            0 => queues.map(|key_queue| key_queue.ready_ns).chain(retry).min().unwrap_or(u64::MAX),
            ready_ns => ready_ns,
        }
    }

    /// What a request opens with.
    fn header(&self, epoch: u64, deadline_ms: u32, attempt: u16) -> RequestHeader {
        RequestHeader { shard: self.id, generation: self.generation, epoch, deadline_ms, attempt }
    }

    /// The replica after `store`.
    pub fn next_replica(&self, store: StoreId) -> StoreId {
        let at = self.replicas.iter().position(|&r| r == store).map_or(0, |at| at + 1);
        self.replicas.get(at % self.replicas.len().max(1)).copied().unwrap_or(store)
    }
}

/// A request that waits for its answer.
#[derive(Debug)]
pub(crate) struct Request {
    pub conn: ConnKey,
    pub sent_ns: u64,
    deadline_ns: u64,
    bytes: usize,
    pub kind: RequestKind,
}

#[derive(Debug)]
pub(crate) enum RequestKind {
    /// Keys of any shards of one store. A part goes when it is answered.
    Read(VecDeque<ShardBatch>),
    Write(ShardBatch),
    Map,
    Status(StoreId, CallId),
}

impl RequestKind {
    /// Where a connection counts its keys, and how many are not answered.
    fn coalescer_and_keys<'c>(&self, conn: &'c mut Conn) -> Option<(&'c mut Coalescer, usize)> {
        match self {
            RequestKind::Read(parts) => Some((&mut conn.reads, parts.iter().map(|part| part.items.len()).sum())),
            RequestKind::Write(part) => Some((&mut conn.writes, part.items.len())),
            RequestKind::Map | RequestKind::Status(..) => None,
        }
    }
}

impl Request {
    pub fn new(conn: ConnKey, now: Now, kind: RequestKind) -> Request {
        Request { conn, sent_ns: now.boot_ns, deadline_ns: 0, bytes: 0, kind }
    }
}

impl Session {
    /// The session's own record of a shard of the map.
    pub(super) fn shard_for(&mut self, info: &ShardInfo) -> usize {
        if let Some(&s) = self.shard_of_id.get(&info.id) {
            let shard = &mut self.shards[s];
            (shard.generation, shard.removed) = (info.generation, false);
            shard.replicas.clone_from(&info.replicas);
            if !shard.replicas.contains(&shard.target) {
                shard.target = info.replicas.first().copied().unwrap_or_default();
            }
            return s;
        }
        self.shards.push(ShardState::new(info));
        self.shard_of_id.insert(info.id, self.shards.len() - 1);
        self.shards.len() - 1
    }

    /// Marks the shards that a new map no longer has, and finds their keys another place.
    pub(super) fn reroute_removed_shards(&mut self) {
        let live: std::collections::BTreeSet<usize> = self.shard_slots.iter().copied().collect();
        for s in (0..self.shards.len()).filter(|s| !live.contains(s)) {
            self.shards[s].removed = true;
            for write in [true, false] {
                let queue = std::mem::take(&mut self.shards[s].key_queue(write).queue);
                queue.into_iter().for_each(|item| self.requeue(s, [item].into()));
            }
        }
    }

    /// Queues the keys of a read that has just begun at their shards, unless there is no room for them.
    pub(super) fn route_read(
        &mut self,
        call: CallId,
        keyspace: KeyspaceId,
        level: ReadLevel,
        overloaded: Option<&Error>,
    ) {
        let has_map = self.map.current.is_some();
        let mut rejected = Vec::new();
        for (at, (key, progress)) in self.calls.pending_reads(call).enumerate() {
            let item = QueuedKey::read(call, at as u32, level);
            if let Some(error) = check_key(key).err().or_else(|| overloaded.cloned()) {
                rejected.push((at, error));
            } else if !has_map {
                self.unrouted.push(item);
            } else if let Some(&s) = self.finder.find(keyspace, key).and_then(|at| self.shard_slots.get(at)) {
                let shard = &mut self.shards[s];
                progress.shard = shard.id;
                shard.reads.queue.push_back(item);
                shard.mark_active(s, &mut self.active_shards);
            } else {
                rejected.push((at, no_keyspace(keyspace)));
                self.map.refresh_if(true);
            }
        }
        rejected.into_iter().for_each(|(at, error)| self.calls.fail(call, at as u32, error));
    }

    /// Queues a key at its shard.
    pub(super) fn route(&mut self, item: QueuedKey) {
        if self.map.current.is_none() {
            self.unrouted.push(item);
            return;
        }
        let found = match item.is_write() {
            true => self.calls.operation(item.call, item.index).map(|op| (op.keyspace, &op.key[..])),
            false => self.calls.pending_read(item.call, item.index).map(|read| (read.keyspace, read.key)),
        };
        let Some((keyspace, key)) = found else { return };
        let Some(&s) = self.finder.find(keyspace, key).and_then(|at| self.shard_slots.get(at)) else {
            self.map.refresh_if(true);
            return self.calls.fail(item.call, item.index, no_keyspace(keyspace));
        };
        let shard = &mut self.shards[s];
        if let Some(progress) = self.calls.progress(item.call, item.index) {
            progress.shard = shard.id;
            if progress.cause == Cause::NoMap {
                progress.cause = Cause::NotSent;
            }
        }
        shard.key_queue(item.is_write()).queue.push_back(item);
        shard.mark_active(s, &mut self.active_shards);
    }

    /// Puts keys back at the head of their queue, in their order.
    pub(super) fn requeue(&mut self, s: usize, items: Vec<QueuedKey>) {
        for mut item in items.into_iter().rev() {
            if self.calls.progress(item.call, item.index).is_none() {
                self.shards[s].sequences.finish(item.seq);
                continue;
            }
            let shard = &mut self.shards[s];
            if !shard.removed {
                let queue = &mut shard.key_queue(item.is_write()).queue;
                // A request's sequences increase (PROTOCOL.md §4): what was sent before stands first, in order.
                let position = queue.partition_point(|i| (1..item.seq).contains(&i.seq));
                queue.insert(position, item);
                shard.mark_active(s, &mut self.active_shards);
                continue;
            }
            // A token holds for its shard alone: only what is surely not applied may get another.
            shard.sequences.finish(item.seq);
            if item.maybe_applied {
                self.calls.fail_with(item.call, item.index, Error::Rejected);
                continue;
            }
            item.seq = 0;
            self.route(item);
        }
    }

    /// Sends what is queued, as far as windows and waiting times allow.
    pub(super) fn send_queued(&mut self, now: Now) {
        if self.send_active_shards(now) && self.coalesce_deadline_ns < u64::MAX {
            // Keys that gathered leave beside those of a shard that was looked at after theirs: else they would wait anew behind these.
            self.send_active_shards(now);
        }
        while let Some(key) = self.read_batch_conns.pop() {
            self.send_read(now, key);
        }
    }

    /// Looks at each shard that has something queued; whether any of it left.
    fn send_active_shards(&mut self, now: Now) -> bool {
        let (mut active, mut any) = (std::mem::take(&mut self.active_shards), false);
        self.coalesce_deadline_ns = u64::MAX;
        // Not always the same shard first: a connection's window is shared by all of them.
        let start = (self.rng.next_u64() % active.len().max(1) as u64) as usize;
        active.rotate_left(start);
        active.retain(|&s| {
            if self.shards[s].retry_ns <= now.boot_ns {
                self.shards[s].retry_ns = 0;
            }
            if self.shards[s].ready_ns <= now.boot_ns {
                self.shards[s].ready_ns = 0;
                for write in [true, false] {
                    let key_queue = self.shards[s].key_queue(write);
                    if key_queue.ready_ns <= now.boot_ns {
                        key_queue.ready_ns = 0;
                        while self.send_one(now, s, write) {
                            any = true;
                        }
                    }
                }
            }
            let shard = &mut self.shards[s];
            shard.active = !shard.reads.queue.is_empty() || !shard.writes.queue.is_empty();
            shard.active
        });
        // What was put back meanwhile.
        active.append(&mut self.active_shards);
        self.active_shards = active;
        any
    }

    /// Sends keys of a shard's lane: writes in a request of their own, reads in one with those of other shards of the same store.
    /// False when there is nothing to send or no way.
    fn send_one(&mut self, now: Now, s: usize, write: bool) -> bool {
        let key_queue = self.shards[s].key_queue(write);
        let queued = key_queue.queue.len();
        if queued == 0 || key_queue.in_flight >= SHARD_WINDOW {
            return false;
        }
        let Some(key) = self.pick_connection(now, s).and_then(|first| self.pick_from_pool(now, s, write, first)) else {
            return false;
        };
        let window = self.config.window_requests;
        let Some(conn) = self.conns.table.get(&key) else { return false };
        let joins = !write && conn.read_batch.keys > 0;
        if !joins && (conn.requests >= window || (conn.requests > 0 && conn.bytes >= self.config.window_bytes)) {
            return false;
        }
        let coalescer = if write { &conn.writes } else { &conn.reads };
        if let Some(until_ns) = coalescer.delay_until_ns(now.boot_ns, queued).filter(|_| !joins) {
            self.coalesce_deadline_ns = self.coalesce_deadline_ns.min(until_ns);
            return false;
        }
        if write {
            self.send_write(now, s, key);
        } else {
            self.batch_reads(now, s, key);
        }
        true
    }

    /// Sends writes of a shard in a request of their own.
    fn send_write(&mut self, now: Now, s: usize, key: ConnKey) {
        let (items, deadline_ns, queued_ns) = self.batch_writes(now, s);
        if items.is_empty() {
            return;
        }
        let attempt = items.iter().map(|i| i.attempts).max().unwrap_or(0);
        let header = self.shards[s].header(self.epoch(), self.config.remaining_ms(now, deadline_ns), attempt);
        let mut body = std::mem::take(&mut self.scratch);
        body.clear();
        WriteRequest::encode_header(&header, &mut body);
        let mut ops: Vec<&Operation> = Vec::with_capacity(items.len());
        ops.extend(items.iter().filter_map(|item| self.calls.operation(item.call, item.index)));
        let shard = &mut self.shards[s];
        Operations::encode_from_iter(self.config.client, shard.sequences.first_open_seq(), ops.into_iter(), &mut body);
        shard.writes.in_flight += 1;
        shard.writes_conn = Some(key);
        let part = ShardBatch { shard: s, items, queued_ns };
        self.send_request(now, Request::new(key, now, RequestKind::Write(part)), Kind::Write, &body);
        self.scratch = body;
    }

    /// Adds keys of a shard to the next read of a connection, as many as it may hold, and notes in their calls that they are under way.
    fn batch_reads(&mut self, now: Now, s: usize, key: ConnKey) {
        let epoch = self.epoch();
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let (shard, batch) = (&mut self.shards[s], &mut conn.read_batch);
        let (target, queue) = (shard.target, &mut shard.reads.queue);
        let max_keys = limits::OPERATIONS_MAX - batch.keys;
        self.calls.prefetch(queue.iter().take(max_keys));
        let mut items: Vec<QueuedKey> = Vec::with_capacity(queue.len().min(max_keys));
        let (mut latest_ns, mut queued_ns, mut attempt, mut level) = (0, 0, 0, None);
        let mut part = ReadPartWriter::begin(&mut batch.body);
        while let Some(mut item) = queue.pop_front() {
            let Some(read) = self.calls.pending_read(item.call, item.index) else { continue };
            let fits =
                items.len() < max_keys && item.level == level && part.bytes() + read.key.len() <= REQUEST_BYTES_MAX;
            if !fits && !items.is_empty() {
                queue.push_front(item);
                break;
            }
            level = item.level;
            latest_ns = read.times.deadline_ns.max(latest_ns);
            queued_ns += now.boot_ns - read.times.start_ns;
            item.attempts = read.progress.begin_attempt(target);
            self.stats.retries += u64::from(item.attempts > 0);
            attempt = item.attempts.max(attempt);
            part.add(read.keyspace, read.key);
            items.push(item);
        }
        shard.reads.shrink();
        let keys = items.len();
        part.end(&shard.header(epoch, self.config.remaining_ms(now, latest_ns), attempt), level.unwrap_or_default());
        if keys == 0 {
            return;
        }
        if batch.keys == 0 {
            self.read_batch_conns.push(key);
        }
        batch.keys += keys;
        batch.parts.push_back(ShardBatch { shard: s, items, queued_ns });
        shard.reads.in_flight += 1;
        // What is left of the shard may not get into the same read: an answer names its shard alone.
        if batch.keys == limits::OPERATIONS_MAX
            || batch.body.len() >= REQUEST_BYTES_MAX
            || !shard.reads.queue.is_empty()
        {
            self.send_read(now, key);
        }
    }

    /// Sends the read that a connection's turn has gathered, if any is left.
    fn send_read(&mut self, now: Now, key: ConnKey) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let ReadBatch { parts, keys, mut body } = std::mem::take(&mut conn.read_batch);
        if keys > 0 {
            self.send_request(now, Request::new(key, now, RequestKind::Read(parts)), Kind::Read, &body);
        }
        if let Some(conn) = self.conns.table.get_mut(&key) {
            body.clear();
            conn.read_batch.body = body;
        }
    }

    /// Takes writes off a lane for one request, and notes in each call that they are under way. Gives the latest of their
    /// deadlines, and how long they all waited, ns.
    fn batch_writes(&mut self, now: Now, s: usize) -> (Vec<QueuedKey>, u64, u64) {
        let shard = &mut self.shards[s];
        let (target, expiry_ms) = (shard.target, shard.clock.expiry_ms(now));
        let queue = &mut shard.writes.queue;
        let mut items = Vec::with_capacity(queue.len().min(limits::OPERATIONS_MAX));
        let (mut latest_ns, mut queued_ns, mut bytes) = (0, 0, 0);
        self.calls.prefetch(queue.iter().take(limits::OPERATIONS_MAX));
        while let Some(mut item) = queue.pop_front() {
            let Some(PendingWrite { times, progress, op }) = self.calls.pending_write(item.call, item.index) else {
                shard.sequences.finish(item.seq);
                continue;
            };
            bytes += OPERATION_HEADER_BYTES + op.key.len() + op.value.len();
            if items.len() == limits::OPERATIONS_MAX || (bytes > REQUEST_BYTES_MAX && !items.is_empty()) {
                queue.push_front(item);
                break;
            }
            [op.key.first(), op.value.first()].into_iter().for_each(prefetch);
            latest_ns = latest_ns.max(times.deadline_ns);
            queued_ns += now.boot_ns - times.start_ns;
            item.attempts = progress.begin_attempt(target);
            self.stats.retries += u64::from(item.attempts > 0);
            if item.seq == 0 {
                item.seq = shard.sequences.allocate();
                (op.seq, op.expiry_ms) = (item.seq, expiry_ms);
            }
            items.push(item);
        }
        shard.writes.shrink();
        (items, latest_ns, queued_ns)
    }

    /// An open connection to the shard's target, or to the next replica that can be reached.
    fn pick_connection(&mut self, now: Now, s: usize) -> Option<ConnKey> {
        let (mut earliest_ns, mut connecting) = (u64::MAX, false);
        let mut target = self.shards[s].target;
        for _ in 0..self.shards[s].replicas.len().max(1) {
            match self.ensure_connected(now, target) {
                ConnState::Open(key) => {
                    (self.shards[s].target, self.shards[s].retry_ns) = (target, 0);
                    return Some(key);
                }
                // One that failed before may fail again: meanwhile the others are asked.
                ConnState::Connecting if !self.conns.is_failing(target) => return None,
                ConnState::Connecting => connecting = true,
                ConnState::Down(until_ns) => earliest_ns = earliest_ns.min(until_ns),
            }
            target = self.shards[s].next_replica(target);
        }
        let shard = &mut self.shards[s];
        match connecting {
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
        request.deadline_ns = now.boot_ns + self.config.attempt_timeout_ms * 1_000_000 + conn.bytes as u64 * 400;
        let due_ns = request.deadline_ns;
        let id = self.requests.insert(request);
        self.timeouts.insert((due_ns, id));
        frame::encode(kind, id, body, &mut conn.out);
        if let Some(request) = self.requests.get(id)
            && let Some((coalescer, keys)) = request.kind.coalescer_and_keys(conn)
        {
            coalescer.on_sent(now.boot_ns, id, keys);
        }
    }

    /// Takes an answered or failed request out of the tables.
    pub(super) fn finish_request(&mut self, id: u64) -> Option<Request> {
        let request = self.requests.remove(id)?;
        self.timeouts.remove(&(request.deadline_ns, id));
        if let Some(conn) = self.conns.table.get_mut(&request.conn) {
            conn.requests -= 1;
            conn.bytes -= request.bytes;
            if let Some((coalescer, keys)) = request.kind.coalescer_and_keys(conn) {
                coalescer.on_finished(id, keys);
            }
        }
        match &request.kind {
            RequestKind::Write(part) => self.shards[part.shard].writes.in_flight -= 1,
            RequestKind::Read(parts) => parts.iter().for_each(|part| self.shards[part.shard].reads.in_flight -= 1),
            RequestKind::Map | RequestKind::Status(..) => {}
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
            let receiving =
                conn.filter(|conn| matches!(request.kind, RequestKind::Read(..)) && conn.decoder.has_partial_message());
            let extended_ns = receiving.map_or(0, |conn| conn.last_received_ns + attempt_ns);
            if extended_ns > now.boot_ns {
                request.deadline_ns = extended_ns;
                self.timeouts.pop_first();
                self.timeouts.insert((extended_ns, id));
                continue;
            }
            let store_conns = conn.and_then(|conn| conn.store).into_iter().flat_map(|store| self.conns.open_to(store));
            let received_ns = store_conns.map(|(_, other)| other).chain(conn).map(|conn| conn.last_received_ns).max();
            if received_ns.is_some_and(|received_ns| received_ns <= sent_ns) {
                self.close_conn(now, key, Cause::TimedOut);
            }
            self.fail_request(now, id, Cause::TimedOut);
        }
    }

    /// Drops queued keys that nobody waits for any more.
    pub(super) fn purge_abandoned_keys(&mut self) {
        let calls = &mut self.calls;
        self.unrouted.retain(|item| calls.progress(item.call, item.index).is_some());
        self.map_calls.retain(|&call| calls.progress(call, 0).is_some());
        for &s in &self.active_shards {
            let shard = &mut self.shards[s];
            for key_queue in [&mut shard.reads, &mut shard.writes] {
                key_queue.queue.retain(|item| {
                    let pending = calls.progress(item.call, item.index).is_some();
                    if !pending {
                        shard.sequences.finish(item.seq);
                    }
                    pending
                });
            }
        }
    }

    /// Sends status calls on their way.
    pub(super) fn send_status_calls(&mut self, now: Now) {
        if self.map.current.is_none() {
            return;
        }
        for (store, call) in std::mem::take(&mut self.status_calls) {
            if self.calls.progress(call, 0).is_none() {
                continue;
            }
            if self.map.current.as_ref().is_some_and(|m| m.address(store).is_none()) {
                self.calls.fail_with(call, 0, Error::Rejected);
                continue;
            }
            let ConnState::Open(key) = self.ensure_connected(now, store) else {
                self.status_calls.push((store, call));
                continue;
            };
            if let Some(progress) = self.calls.progress(call, 0) {
                progress.begin_attempt(store);
            }
            self.send_request(now, Request::new(key, now, RequestKind::Status(store, call)), Kind::Status, &[]);
        }
    }
}

fn no_keyspace(keyspace: KeyspaceId) -> Error {
    Error::NoKeyspace(format!("number {}", keyspace.0))
}
