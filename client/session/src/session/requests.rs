//! Request building: batching the queued keys of each shard into requests.
//!
//! Each shard has one queue per [`Lane`]. A read or write request covers one store and has one part per shard.
//! Per-shard and per-connection windows limit the requests in flight, and keys accumulate in the queues while a window
//! is full.

use super::Session;
use super::eventual::EventualBatch;
use super::queries::PendingQuery;
use super::stale_reads::{Preference, StaleReads};
use crate::call::CallId;
use crate::call::queued_key::{Lane, QueuedKey, ShardBatch};
use crate::call::table::PendingWrite;
use crate::conns::coalesce::Coalescer;
use crate::conns::{Conn, ConnKey, ConnState, RequestBatch};
use crate::error::{Cause, Error};
use crate::group::SeenIndex;
use crate::session::sequence::{LogClock, Sequences};
use bytes::Bytes;
use ringkv_wire::command::Weight;
use ringkv_wire::entry::{OPERATION_HEADER_BYTES, Operation, Operations};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{Generation, Now, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::{ReadPartWriter, RequestHeader, StatusRequest, WriteRequest};
use ringkv_wire::prefetch::prefetch;
use std::collections::VecDeque;

/// Maximum number of requests in flight per shard, counted separately for each lane.
const SHARD_WINDOW: usize = 4;
/// A shard sends no further write request while this many bytes are in flight. Its leader would answer `Busy`, and the
/// request would have to be uploaded again.
const SHARD_WINDOW_BYTES: usize = 4 << 20;
/// A shard with large values sends no read on a connection that expects this many bytes. Other replies wait for them.
const LARGE_READS_WINDOW_BYTES: usize = 4 << 20;
/// Time for which a store's progress report postpones the attempt timeouts. Reports arrive every 500 ms.
const PROGRESS_NS: u64 = 1_500_000_000;
/// An empty queue keeps its buffer if it has at most this number of slots.
const QUEUE_RETAINED_CAPACITY: usize = 256;
/// Size limit for one shard's keys and values in a request. A single larger key or write is sent on its own.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Upper bound on the headers before the first operation of a write part.
const PART_HEADERS_BYTES_MAX: usize = 128;
/// A write request of this size gets no further part. A store keeps the whole buffer of a large part in its log.
const WRITE_BATCH_BYTES: usize = 64 << 10;

/// One shard's queue of either reads or writes.
#[derive(Debug, Default)]
pub(crate) struct KeyQueue {
    pub queue: VecDeque<QueuedKey>,
    pub in_flight: usize,
    /// Size of the write requests in flight. Always 0 for reads.
    in_flight_bytes: usize,
    /// Backoff for this queue: nothing is sent before this time. 0 means no backoff.
    pub ready_ns: u64,
}

impl KeyQueue {
    /// Releases the share of the windows that `part` holds.
    pub fn on_finished(&mut self, part: &ShardBatch) {
        self.in_flight -= 1;
        self.in_flight_bytes -= part.write_bytes;
    }

    /// Returns the time at which the backoff of the queued keys ends, or `u64::MAX` if there is none.
    fn due_ns(&self) -> u64 {
        if self.ready_ns > 0 && !self.queue.is_empty() { self.ready_ns } else { u64::MAX }
    }

    /// Frees the buffer of an empty queue that grew large during a burst.
    fn shrink(&mut self) {
        if self.queue.is_empty() && self.queue.capacity() > QUEUE_RETAINED_CAPACITY {
            self.queue = VecDeque::new();
        }
    }
}

/// The session's routing, queueing and retry state for one shard.
#[derive(Debug)]
pub(crate) struct ShardState {
    pub id: ShardId,
    pub generation: Generation,
    /// The stores that host a replica, the most likely leader first.
    pub replicas: Vec<StoreId>,
    /// The presumed leader: the store that last replied successfully or was named in a redirect.
    pub target: StoreId,
    pub reads: KeyQueue,
    pub writes: KeyQueue,
    /// The queues of bounded reads and of reads of any age. The shard's target and backoff do not apply to them.
    pub stale: [StaleReads; 2],
    /// The replicas, each with its suitability for stale reads.
    pub ranked_replicas: Vec<(Preference, StoreId)>,
    /// A bounded read must not return an older state than this index.
    pub seen_index: SeenIndex,
    /// The size per key of the shard's last read reply if that size was large, and otherwise 0.
    pub large_value_bytes: usize,
    /// The connection assigned to the shard's writes.
    pub writes_conn: Option<ConnKey>,
    pub sequences: Sequences,
    pub clock: LogClock,
    /// Failures since the last success. Determines the backoff.
    pub failures: u32,
    /// Redirects followed without a backoff since the last success.
    pub redirects: u32,
    /// Backoff for the whole shard: nothing is sent before this time. 0 means no backoff.
    pub ready_ns: u64,
    /// While a reconnect to a failing replica is in progress, the time at which another replica may be tried. Else 0.
    pub retry_ns: u64,
    /// The time at which the target or backoff last changed. Failures of older requests do not change them again.
    pub changed_ns: u64,
    /// The shard's ancestors that the session has known. Their writes in flight may still come to this shard.
    pub ancestors: Vec<usize>,
    /// True if the current map no longer lists the shard, or if the shard has split.
    pub removed: bool,
    /// True if the shard belongs to an eventual pool. The rest of this state is then unused.
    pub is_eventual: bool,
    /// True if the shard is in `Session::active_shards`.
    active: bool,
}

impl ShardState {
    /// Returns the state of a shard whose replicas are not known yet.
    pub fn new(id: ShardId) -> ShardState {
        ShardState {
            id,
            generation: Generation::default(),
            replicas: Vec::new(),
            target: StoreId::default(),
            reads: KeyQueue::default(),
            writes: KeyQueue::default(),
            stale: Default::default(),
            ranked_replicas: Vec::new(),
            seen_index: SeenIndex::default(),
            large_value_bytes: 0,
            writes_conn: None,
            sequences: Sequences::new(),
            clock: LogClock::default(),
            failures: 0,
            redirects: 0,
            ready_ns: 0,
            retry_ns: 0,
            changed_ns: 0,
            ancestors: Vec::new(),
            removed: true,
            is_eventual: false,
            active: false,
        }
    }

    /// Adds this shard, whose index is `s`, to the `active` list unless it is already there.
    pub fn mark_active(&mut self, s: usize, active: &mut Vec<usize>) {
        if !std::mem::replace(&mut self.active, true) {
            active.push(s);
        }
    }

    pub fn key_queue(&mut self, lane: Lane) -> &mut KeyQueue {
        match lane {
            Lane::Write => &mut self.writes,
            Lane::Linearizable => &mut self.reads,
            Lane::Bounded | Lane::Any => &mut self.stale_reads(lane).keys,
        }
    }

    /// Returns the state of a lane that followers may serve.
    pub fn stale_reads(&mut self, lane: Lane) -> &mut StaleReads {
        &mut self.stale[usize::from(lane == Lane::Any)]
    }

    /// Returns the store to which the lane's requests go.
    pub fn target_of(&self, lane: Lane) -> StoreId {
        if lane.is_stale() { self.stale[usize::from(lane == Lane::Any)].target } else { self.target }
    }

    pub fn queued_keys(&self) -> usize {
        self.reads.queue.len()
            + self.writes.queue.len()
            + self.stale[0].keys.queue.len()
            + self.stale[1].keys.queue.len()
    }

    /// Returns the time at which a backoff ends and queued keys may be sent, or `u64::MAX` if there is no backoff.
    pub fn due_ns(&self) -> u64 {
        let retry_ns = if self.retry_ns > 0 { self.retry_ns } else { u64::MAX };
        let leader_ns = match self.ready_ns {
            0 => self.reads.due_ns().min(self.writes.due_ns()).min(retry_ns),
            ready_ns => ready_ns,
        };
        leader_ns.min(self.stale[0].keys.due_ns()).min(self.stale[1].keys.due_ns())
    }

    /// Returns the expiry for a write that is first sent now. The expiry 0 only fetches the log time: a wrong guess
    /// whose reply is lost would leave the outcome unknown.
    pub fn first_expiry_ms(&self, now: Now, doubts_wall_clock: bool) -> u64 {
        if self.clock.is_known() || !doubts_wall_clock { self.clock.expiry_ms(now) } else { 0 }
    }

    /// Builds a request header for this shard.
    pub fn header(&self, epoch: u64, deadline_ms: u32, attempt: u16) -> RequestHeader {
        RequestHeader { shard: self.id, generation: self.generation, epoch, deadline_ms, attempt }
    }

    /// Returns the replica after `store` in round-robin order.
    pub fn next_replica(&self, store: StoreId) -> StoreId {
        let at = self.replicas.iter().position(|&r| r == store).map_or(0, |at| at + 1);
        self.replicas.get(at % self.replicas.len().max(1)).copied().unwrap_or(store)
    }
}

/// A request in flight.
#[derive(Debug)]
pub(crate) struct Request {
    pub conn: ConnKey,
    /// The store at the other end of `conn`, if it is known.
    pub store: StoreId,
    pub sent_ns: u64,
    deadline_ns: u64,
    bytes: usize,
    pub kind: RequestKind,
}

#[derive(Debug)]
pub(crate) enum RequestKind {
    /// One part per shard of the target store. Each part is removed when its reply arrives.
    Read(VecDeque<ShardBatch>),
    Write(VecDeque<ShardBatch>),
    /// A query, with the index of its shard unless it goes to given stores.
    Query(Option<usize>, Box<PendingQuery>),
    Eventual(Box<EventualBatch>),
    /// A map request that only checks whether the connection works.
    Probe,
    Map,
    Status(StoreId, CallId, StatusRequest),
}

impl RequestKind {
    /// Returns the count of requests in flight on `conn` to which this request belongs. A long poll has none.
    fn window<'c>(&self, conn: &'c mut Conn) -> Option<&'c mut usize> {
        match self {
            RequestKind::Query(..) => (self.wait_ms() == 0).then_some(&mut conn.queries),
            // A coordinator may wait for other nodes, and must not fill the window of the strong requests meanwhile.
            RequestKind::Eventual(_) | RequestKind::Probe => Some(&mut conn.queries),
            _ => Some(&mut conn.requests),
        }
    }

    /// Returns the longest time for which the store holds the request on purpose, ms.
    fn wait_ms(&self) -> u64 {
        match self {
            RequestKind::Query(_, pending) => pending.wait_ms(),
            RequestKind::Eventual(batch) => batch.wait_ms,
            _ => 0,
        }
    }

    /// Returns the coalescer of `conn` that tracks this request, and the number of keys that have no reply yet.
    fn coalescer_and_keys<'c>(&self, conn: &'c mut Conn) -> Option<(&'c mut Coalescer, usize)> {
        match self {
            RequestKind::Read(parts) => Some((&mut conn.reads, parts.iter().map(|part| part.items.len()).sum())),
            RequestKind::Write(parts) => Some((&mut conn.writes, parts.iter().map(|part| part.items.len()).sum())),
            RequestKind::Eventual(batch) if batch.is_write() => Some((&mut conn.writes, batch.op_count())),
            RequestKind::Eventual(batch) => Some((&mut conn.reads, batch.op_count())),
            RequestKind::Query(..) | RequestKind::Probe | RequestKind::Map | RequestKind::Status(..) => None,
        }
    }
}

impl Request {
    pub fn new(conn: ConnKey, now: Now, kind: RequestKind) -> Request {
        Request { conn, store: StoreId::default(), sent_ns: now.boot_ns, deadline_ns: 0, bytes: 0, kind }
    }
}

impl Session {
    /// Sends queued keys, as far as windows, backoffs and coalescing allow.
    pub(super) fn send_queued(&mut self, now: Now) {
        if self.send_active_shards(now) && self.coalesce_deadline_ns < u64::MAX {
            // A shard visited later may have sent a request after an earlier shard held its keys. Send the held keys
            // now, or they would have to wait for that new request.
            self.send_active_shards(now);
        }
        while let Some((key, write)) = self.batch_conns.pop() {
            self.send_assembled(now, key, write);
        }
    }

    /// Visits each shard that has queued keys. Returns true if any keys were sent or added to a request.
    fn send_active_shards(&mut self, now: Now) -> bool {
        let mut active = std::mem::take(&mut self.active_shards);
        let mut any = false;
        self.coalesce_deadline_ns = u64::MAX;
        // Start at a random shard for fairness, because shards share a connection's window.
        let start = (self.rng.next_u64() % active.len().max(1) as u64) as usize;
        active.rotate_left(start);
        active.retain(|&s| {
            if self.shards[s].retry_ns <= now.boot_ns {
                self.shards[s].retry_ns = 0;
            }
            if self.shards[s].ready_ns <= now.boot_ns {
                self.shards[s].ready_ns = 0;
            }
            let is_leader_ready = self.shards[s].ready_ns == 0;
            for lane in Lane::ALL.into_iter().filter(|lane| is_leader_ready || lane.is_stale()) {
                let key_queue = self.shards[s].key_queue(lane);
                if key_queue.ready_ns <= now.boot_ns {
                    key_queue.ready_ns = 0;
                    while !self.shards[s].key_queue(lane).queue.is_empty() && self.send_one(now, s, lane) {
                        any = true;
                    }
                }
            }
            let shard = &mut self.shards[s];
            shard.active = shard.queued_keys() > 0;
            shard.active
        });
        // Keep the shards that became active during the loop.
        active.append(&mut self.active_shards);
        self.active_shards = active;
        any
    }

    /// Moves one batch from a nonempty queue of shard `s` into the request for the lane's store. Returns false if the
    /// queue must wait.
    fn send_one(&mut self, now: Now, s: usize, lane: Lane) -> bool {
        let key_queue = self.shards[s].key_queue(lane);
        let queued = key_queue.queue.len();
        let write = lane == Lane::Write;
        if key_queue.in_flight >= SHARD_WINDOW || key_queue.in_flight_bytes > SHARD_WINDOW_BYTES {
            return false;
        }
        let primary = if lane.is_stale() { self.pick_replica(now, s, lane) } else { self.pick_connection(now, s) };
        let Some(key) = primary.and_then(|primary| self.pick_from_pool(now, s, lane, primary)) else { return false };
        // Another lane of the shard may have a part in the request already, which must then leave first.
        let has_other_lanes = lane.is_stale() || self.shards[s].stale.iter().any(|reads| reads.keys.in_flight > 0);
        let has_part = |conn: &Conn| conn.read_batch.parts.iter().any(|part| part.shard == s);
        if !write && has_other_lanes && self.conns.table.get(&key).is_some_and(has_part) {
            self.send_assembled(now, key, false);
        }
        let window = self.config.window_requests;
        let Some(conn) = self.conns.table.get(&key) else { return false };
        // Keys that join a request being assembled need no window slot and no coalescing delay.
        let joins = if write { conn.write_batch.keys > 0 } else { conn.read_batch.keys > 0 };
        if !joins && (conn.requests >= window || (conn.requests > 0 && conn.bytes >= self.config.window_bytes)) {
            return false;
        }
        if !write && self.shards[s].large_value_bytes > 0 {
            let expected_bytes = self.conns.load_bytes(self.shards[s].target_of(lane), conn) - conn.bytes;
            if expected_bytes >= LARGE_READS_WINDOW_BYTES {
                return false;
            }
        }
        let coalescer = if write { &conn.writes } else { &conn.reads };
        if let Some(until_ns) = coalescer.delay_until_ns(now.boot_ns, queued).filter(|_| !joins) {
            self.coalesce_deadline_ns = self.coalesce_deadline_ns.min(until_ns);
            return false;
        }
        if write {
            self.add_write_part(now, s, key);
        } else {
            self.batch_reads(now, s, lane, key);
        }
        true
    }

    /// Moves queued writes of shard `s` into the write request that connection `key` is assembling.
    fn add_write_part(&mut self, now: Now, s: usize, key: ConnKey) {
        let (items, deadline_ns, queued_ns) = self.batch_writes(now, s);
        if items.is_empty() {
            return;
        }
        let attempt = items.iter().map(|i| i.attempts).max().unwrap_or(0);
        let header = self.shards[s].header(self.map.epoch(), self.config.remaining_ms(now, deadline_ns), attempt);
        let first_open_seq = self.first_open_seq(s);
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let mut ops: Vec<&Operation> = Vec::with_capacity(items.len());
        ops.extend(items.iter().filter_map(|item| self.calls.operation(item.call, item.index)));
        let shard = &mut self.shards[s];
        let batch = &mut conn.write_batch;
        let start = batch.body.len();
        // The room for the headers keeps a large value from being moved after it was copied.
        let op_bytes: usize = ops.iter().map(|op| OPERATION_HEADER_BYTES + op.key.len() + op.value.len()).sum();
        batch.body.reserve(PART_HEADERS_BYTES_MAX + op_bytes);
        WriteRequest::encode_with(&header, &mut batch.body, |out| {
            Operations::encode_from_iter(self.config.client, first_open_seq, ops.into_iter(), out);
        });
        let write_bytes = batch.body.len() - start;
        shard.writes.in_flight += 1;
        shard.writes.in_flight_bytes += write_bytes;
        shard.writes_conn = Some(key);
        if batch.keys == 0 {
            self.batch_conns.push((key, true));
        }
        batch.keys += items.len();
        batch.parts.push_back(ShardBatch { shard: s, lane: Lane::Write, items, queued_ns, write_bytes });
        // A request may hold only one part per shard, because a reply identifies its part by the shard ID.
        if batch.body.len() >= WRITE_BATCH_BYTES || !shard.writes.queue.is_empty() {
            self.send_assembled(now, key, true);
        }
    }

    /// Moves queued reads of shard `s` into the read request that connection `key` is assembling, and marks them as in
    /// flight. All keys of a part have the same read level.
    fn batch_reads(&mut self, now: Now, s: usize, lane: Lane, key: ConnKey) {
        let epoch = self.map.epoch();
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let shard = &mut self.shards[s];
        let batch = &mut conn.read_batch;
        let fitting_keys = REQUEST_BYTES_MAX.checked_div(shard.large_value_bytes).unwrap_or(usize::MAX).max(1);
        let max_keys = fitting_keys.min(limits::OPERATIONS_MAX - batch.keys);
        let target = shard.target_of(lane);
        let queue = &mut shard.key_queue(lane).queue;
        self.calls.prefetch(queue.iter().take(max_keys));
        let mut items: Vec<QueuedKey> = Vec::with_capacity(queue.len().min(max_keys));
        let mut latest_ns = 0;
        let mut queued_ns = 0;
        let mut attempt = 0;
        let mut level = None;
        let mut part = ReadPartWriter::begin(&mut batch.body);
        while let Some(mut item) = queue.pop_front() {
            let Some(read) = self.calls.pending_read(item.call, item.index) else { continue };
            let fits = items.len() < max_keys
                && Some(read.level) == level
                && part.bytes() + read.key.len() <= REQUEST_BYTES_MAX;
            if !fits && !items.is_empty() {
                queue.push_front(item);
                break;
            }
            level = Some(read.level);
            latest_ns = read.times.deadline_ns.max(latest_ns);
            queued_ns += now.boot_ns - read.times.start_ns;
            item.attempts = read.progress.begin_attempt(target);
            self.stats.retries += u64::from(item.attempts > 0);
            attempt = item.attempts.max(attempt);
            part.add(read.keyspace, read.key);
            items.push(item);
        }
        shard.key_queue(lane).shrink();
        let keys = items.len();
        let header = shard.header(epoch, self.config.remaining_ms(now, latest_ns), attempt);
        let (level, min_index) = shard.seen_index.constrain(now, level.unwrap_or_default());
        part.end(&header, level, min_index);
        if keys == 0 {
            return;
        }
        if batch.keys == 0 {
            self.batch_conns.push((key, false));
        }
        batch.keys += keys;
        batch.parts.push_back(ShardBatch { shard: s, lane, items, queued_ns, write_bytes: 0 });
        shard.key_queue(lane).in_flight += 1;
        if lane.is_stale() {
            shard.stale_reads(lane).on_sent();
        }
        // Send now if the request is full or the shard has more keys. A request may hold only one part per shard,
        // because a reply identifies its part by the shard ID.
        if batch.keys == limits::OPERATIONS_MAX
            || batch.body.len() >= REQUEST_BYTES_MAX
            || !shard.key_queue(lane).queue.is_empty()
        {
            self.send_assembled(now, key, false);
        }
    }

    /// Sends the write or read request assembled for connection `key`, unless it is empty.
    fn send_assembled(&mut self, now: Now, key: ConnKey, write: bool) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let RequestBatch { parts, keys, mut body } = std::mem::take(conn.batch(write));
        if keys > 0 {
            let (request, kind) =
                if write { (RequestKind::Write(parts), Kind::Write) } else { (RequestKind::Read(parts), Kind::Read) };
            let request = Request::new(key, now, request);
            if body.len() > frame::FRAME_BODY_BYTES_MAX {
                return self.send_shared(now, request, kind, body.into());
            }
            self.send_request(now, request, kind, &body);
        }
        // Each connection keeps its buffer for reuse.
        if let Some(conn) = self.conns.table.get_mut(&key) {
            body.clear();
            conn.batch(write).body = body;
        }
    }

    /// Takes the writes for one request from the queue, marks them as in flight, and assigns tokens to the new ones.
    ///
    /// Returns the writes, their latest deadline (ns) and their total queueing time (ns).
    fn batch_writes(&mut self, now: Now, s: usize) -> (Vec<QueuedKey>, u64, u64) {
        let shard = &mut self.shards[s];
        let target = shard.target;
        let expiry_ms = shard.first_expiry_ms(now, self.doubts_wall_clock);
        let queue = &mut shard.writes.queue;
        let mut items = Vec::with_capacity(queue.len().min(limits::OPERATIONS_MAX));
        let mut latest_ns = 0;
        let mut queued_ns = 0;
        let mut bytes = 0;
        let mut weight = Weight::default();
        self.calls.prefetch(queue.iter().take(limits::OPERATIONS_MAX));
        while let Some(mut item) = queue.pop_front() {
            let Some(PendingWrite { times, progress, op }) = self.calls.pending_write(item.call, item.index) else {
                shard.sequences.finish(item.seq);
                continue;
            };
            bytes += OPERATION_HEADER_BYTES + op.key.len() + op.value.len();
            if !weight.add_and_check(op.weight()) || (bytes > REQUEST_BYTES_MAX && !items.is_empty()) {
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
                op.seq = item.seq;
                op.expiry_ms = expiry_ms.min(shard.clock.latest_expiry_ms(&times));
            }
            items.push(item);
        }
        shard.writes.shrink();
        (items, latest_ns, queued_ns)
    }

    /// Encodes a request into its connection's output buffer, records it as in flight, and starts its attempt timeout.
    pub(super) fn send_request(&mut self, now: Now, request: Request, kind: Kind, body: &[u8]) {
        let key = request.conn;
        let Some((id, out)) = self.begin_request(now, request, body.len()) else { return };
        let is_first = out.is_empty();
        out.reserve(body.len() + frame::FRAME_HEADER_BYTES * body.len().div_ceil(frame::FRAME_BODY_BYTES_MAX));
        frame::encode(kind, id, body, out);
        self.conns.with_output.extend(is_first.then_some(key));
    }

    /// Like [`Session::send_request`], but passes slices of a large `body` to the driver instead of a copy.
    fn send_shared(&mut self, now: Now, request: Request, kind: Kind, body: Bytes) {
        let key = request.conn;
        let Some((id, out)) = self.begin_request(now, request, body.len()) else { return };
        let mut parts = Vec::from_iter((!out.is_empty()).then(|| std::mem::take(out).into()));
        frame::encode_shared(kind, id, &mut [body], &mut parts);
        self.conns.with_output.retain(|&other| other != key);
        self.out.send.extend(parts.into_iter().map(|part| (key, part)));
    }

    /// Records a request as in flight. Returns its ID and the output buffer of its connection.
    fn begin_request(&mut self, now: Now, mut request: Request, body_bytes: usize) -> Option<(u64, &mut Vec<u8>)> {
        let conn = self.conns.table.get_mut(&request.conn)?;
        request.store = conn.store.unwrap_or_default();
        if let Some(in_flight) = request.kind.window(conn) {
            *in_flight += 1;
            request.bytes = body_bytes;
            conn.bytes += body_bytes;
        }
        // Extend the timeout by the time to transmit all of the connection's bytes in flight at 20 Mbit/s.
        let timeout_ms = self.config.attempt_timeout_ms.max(conn.timeout_ns / 1_000_000) + request.kind.wait_ms();
        request.deadline_ns = now.boot_ns + timeout_ms * 1_000_000 + conn.bytes as u64 * 400;
        let due_ns = request.deadline_ns;
        let id = self.requests.insert(request);
        self.timeouts.insert((due_ns, id));
        if let Some(request) = self.requests.get(id)
            && let Some((coalescer, keys)) = request.kind.coalescer_and_keys(conn)
        {
            coalescer.on_sent(now.boot_ns, id, keys);
        }
        Some((id, &mut conn.out))
    }

    /// Removes a completed or failed request, and releases its share of the windows.
    pub(super) fn finish_request(&mut self, id: u64) -> Option<Request> {
        let request = self.requests.remove(id)?;
        self.timeouts.remove(&(request.deadline_ns, id));
        if let Some(conn) = self.conns.table.get_mut(&request.conn) {
            request.kind.window(conn).into_iter().for_each(|in_flight| *in_flight -= 1);
            conn.bytes -= request.bytes;
            if let Some((coalescer, keys)) = request.kind.coalescer_and_keys(conn) {
                coalescer.on_finished(id, keys);
            }
        }
        if let RequestKind::Read(parts) | RequestKind::Write(parts) = &request.kind {
            parts.iter().for_each(|part| self.shards[part.shard].key_queue(part.lane).on_finished(part));
        }
        Some(request)
    }

    /// Fails the requests whose attempt timeout has passed.
    ///
    /// A request gets more time while a large reply is arriving on its connection or the store reports progress,
    /// because a retry would only add to the transfer. If the store has sent nothing on any connection since the
    /// request was sent, its connections are closed. All of its requests then fail over together.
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
            let key = request.conn;
            let sent_ns = request.sent_ns;
            let conn = self.conns.table.get(&key);
            let receiving = conn.filter(|conn| conn.decoder.has_partial_message());
            let reported_ns = conn.and_then(|conn| conn.progress_ns).map_or(0, |at_ns| at_ns + PROGRESS_NS);
            let extended_ns = receiving.map_or(0, |conn| conn.last_received_ns + attempt_ns).max(reported_ns);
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

    /// Drops the queued keys of cancelled and expired calls.
    pub(super) fn purge_abandoned_keys(&mut self) {
        let calls = &mut self.calls;
        self.unrouted.retain(|item| calls.progress(item.call, item.index).is_some());
        self.eventual.purge(calls);
        self.large_writes.purge(calls);
        self.map_calls.retain(|waiting| calls.progress(waiting.call, 0).is_some());
        for &s in &self.active_shards {
            let shard = &mut self.shards[s];
            let stale = shard.stale.iter_mut().map(|reads| &mut reads.keys);
            for key_queue in [&mut shard.reads, &mut shard.writes].into_iter().chain(stale) {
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

    /// Sends the waiting status calls whose store is connected, and starts connecting for the others.
    pub(super) fn send_status_calls(&mut self, now: Now) {
        if self.map.current.is_none() {
            return;
        }
        for (store, call, part) in std::mem::take(&mut self.status_calls) {
            if self.calls.progress(call, 0).is_none() {
                continue;
            }
            if self.map.current.as_ref().is_some_and(|m| m.address(store).is_none()) {
                self.calls.progress(call, 0).into_iter().for_each(|progress| progress.cause = Cause::NoSuchStore);
                self.calls.fail_with(call, 0, Error::Rejected);
                continue;
            }
            let ConnState::Open(key) = self.ensure_connected(now, store) else {
                self.status_calls.push((store, call, part));
                continue;
            };
            if let Some(progress) = self.calls.progress(call, 0) {
                progress.begin_attempt(store);
            }
            let request = Request::new(key, now, RequestKind::Status(store, call, part));
            self.send_request(now, request, Kind::Status, part.body());
        }
    }
}
