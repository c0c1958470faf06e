//! Request building: batching the queued keys of each shard into requests.
//!
//! Each shard has one queue per [`Lane`]. A read or write request covers one store and has one part per shard.
//! Per-shard and per-connection windows limit the requests in flight, and keys accumulate in the queues while a window
//! is full.

use super::ShardState;
use crate::call::queued_key::{Lane, QueuedKey, ShardBatch};
use crate::call::table::PendingWrite;
use crate::conns::{Conn, ConnKey, RequestBatch};
use crate::session::handlers::BatchHandler;
use crate::session::requests::{Request, RequestKind};
use ringkv_wire::command::Weight;
use ringkv_wire::entry::{OPERATION_HEADER_BYTES, Operation, Operations};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::Now;
use ringkv_wire::limits;
use ringkv_wire::msg::client::{ReadFlags, ReadPartWriter, WriteRequest};
use ringkv_wire::prefetch::prefetch;
use ringkv_wire::protocol::Feature;

/// Maximum number of requests in flight per shard, counted separately for each lane.
const SHARD_WINDOW: usize = 4;
/// A shard sends no further write request while this many bytes are in flight. Its leader would answer `Busy`, and the
/// request would have to be uploaded again.
const SHARD_WINDOW_BYTES: usize = 4 << 20;
/// A shard with large values sends no read on a connection that expects this many bytes. Other replies wait for them.
const LARGE_READS_WINDOW_BYTES: usize = 4 << 20;
/// Size limit for one shard's keys and values in a request. A single larger key or write is sent on its own.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Upper bound on the headers before the first operation of a write part.
const PART_HEADERS_BYTES_MAX: usize = 128;
/// A write request of this size gets no further part. A store keeps the whole buffer of a large part in its log.
const WRITE_BATCH_BYTES: usize = 64 << 10;

impl BatchHandler<'_> {
    /// Sends queued keys, as far as windows, backoffs and coalescing allow.
    pub(in crate::session) fn send_queued(&mut self, now: Now) {
        self.shards.unpark_due(now);
        if self.send_active_shards(now) && self.shards.coalesce_deadline_ns < u64::MAX {
            // A shard visited later may have sent a request after an earlier shard held its keys. Send the held keys
            // now, or they would have to wait for that new request.
            self.send_active_shards(now);
        }
        while let Some((key, write)) = self.shards.batch_conns.pop() {
            self.send_assembled(now, key, write);
        }
        self.shards.park_waiting(self.conns);
    }

    /// Visits each shard that has queued keys. Returns true if any keys were sent or added to a request.
    fn send_active_shards(&mut self, now: Now) -> bool {
        let pipelines_reads = self.shards.should_pipeline_reads();
        let mut active = std::mem::take(&mut self.shards.active);
        let mut any = false;
        self.shards.coalesce_deadline_ns = u64::MAX;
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
                    let may_hold = !(pipelines_reads && lane == Lane::Linearizable);
                    while !self.shards[s].key_queue(lane).queue.is_empty() && self.send_one(now, s, lane, may_hold) {
                        any = true;
                    }
                }
            }
            let shard = &mut self.shards[s];
            shard.active = shard.queued_keys() > 0;
            shard.active
        });
        // Keep the shards that became active during the loop.
        active.append(&mut self.shards.active);
        self.shards.active = active;
        any
    }

    /// Moves one batch from a nonempty queue of shard `s` into the request for the lane's store. Returns false if the
    /// queue must wait. With `may_hold`, it also waits to coalesce.
    fn send_one(&mut self, now: Now, s: usize, lane: Lane, may_hold: bool) -> bool {
        let key_queue = self.shards[s].key_queue(lane);
        let queued = key_queue.queue.len();
        let write = lane == Lane::Write;
        let window =
            if key_queue.turn_commit.is_some() { self.config.window_requests.max(SHARD_WINDOW) } else { SHARD_WINDOW };
        if key_queue.in_flight >= window || key_queue.in_flight_bytes > SHARD_WINDOW_BYTES {
            return false;
        }
        let is_idle = key_queue.in_flight == 0;
        let Some(key) = self.targets().pick_from_pool(now, s, lane) else { return false };
        // Another lane of the shard may have a part in the request already, which must then leave first.
        let ShardState { uncached, stale, .. } = &self.shards[s];
        let has_other_lanes =
            lane != Lane::Linearizable || uncached.in_flight > 0 || stale.iter().any(|reads| reads.keys.in_flight > 0);
        let has_part = |conn: &Conn| conn.read_batch.parts.iter().any(|part| part.shard == s);
        if !write && has_other_lanes && self.conns.table.get(&key).is_some_and(has_part) {
            self.send_assembled(now, key, false);
        }
        let window = self.config.window_requests;
        let Some(conn) = self.conns.table.get(&key) else { return false };
        // Keys that join a request being assembled need no window slot and no coalescing delay.
        let joins = if write { conn.write_batch.keys > 0 } else { conn.read_batch.keys > 0 };
        let is_full = conn.requests >= window || (conn.requests > 0 && conn.bytes >= self.config.window_bytes);
        let may_pass = || is_idle && conn.admits_idle_shard(now.boot_ns, self.first_value_bytes(s, lane));
        if !joins && is_full && !may_pass() {
            return false;
        }
        if !write && self.shards[s].large_value_bytes > 0 {
            let expected_bytes = self.conns.load_bytes(self.shards[s].target_of(lane), conn) - conn.bytes;
            if expected_bytes >= LARGE_READS_WINDOW_BYTES {
                return false;
            }
        }
        let coalescer = if write { &conn.writes } else { &conn.reads };
        let held_until_ns = coalescer.delay_until_ns(now.boot_ns, queued, self.requests.count());
        if let Some(until_ns) = held_until_ns.filter(|_| may_hold && !joins) {
            self.shards.coalesce_deadline_ns = self.shards.coalesce_deadline_ns.min(until_ns);
            return false;
        }
        if write {
            self.add_write_part(now, s, key);
        } else {
            self.batch_reads(now, s, lane, key);
        }
        true
    }

    fn first_value_bytes(&self, s: usize, lane: Lane) -> usize {
        let first = self.shards[s].writes.queue.front().filter(|_| lane == Lane::Write);
        first.and_then(|it| self.calls.operation(it.call, it.index)).map_or(0, |op| op.value.len())
    }

    /// Moves queued writes of shard `s` into the write request that connection `key` is assembling.
    fn add_write_part(&mut self, now: Now, s: usize, key: ConnKey) {
        let (items, deadline_ns, queued_ns) = self.batch_writes(now, s);
        if items.is_empty() {
            return;
        }
        let attempt = items.iter().map(|i| i.attempts).max().unwrap_or(0);
        let header = self.shards[s].header(self.map.epoch(), self.config.remaining_ms(now, deadline_ns), attempt);
        let first_open_seq = self.shards.first_open_seq(s);
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let mut ops: Vec<&Operation> = Vec::with_capacity(items.len());
        ops.extend(items.iter().filter_map(|item| self.calls.operation(item.call, item.index)));
        let shard = &mut self.shards.states[s];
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
            self.shards.batch_conns.push((key, true));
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
        let is_lone_key = conn.reads.in_flight_keys() == 0 && self.shards[s].reads.queue.len() == 1;
        let has_feature = |feature| self.map.current.as_ref().is_some_and(|map| map.has_feature(feature));
        let is_cached_only = lane == Lane::Linearizable
            && !is_lone_key
            && conn.reads.is_store_slow(now.boot_ns)
            && has_feature(Feature::CachedReads);
        let mut omits_values = true;
        let shard = &mut self.shards.states[s];
        let batch = &mut conn.read_batch;
        let fitting_keys = REQUEST_BYTES_MAX.checked_div(shard.large_value_bytes).unwrap_or(usize::MAX).max(1);
        let room = shard.key_queue(lane).key_window.room(now.boot_ns, self.calls.overload.overloaded_until_ns);
        let max_keys = fitting_keys.min(room).min(limits::OPERATIONS_MAX - batch.keys);
        let target = shard.target_of(lane);
        let queue = &mut shard.key_queue(lane).queue;
        self.calls.prefetch(queue.iter().take(max_keys));
        let mut items: Vec<QueuedKey> = Vec::with_capacity(queue.len().min(max_keys));
        let mut latest_ns = 0;
        let mut queued_ns = 0;
        let mut attempt = 0;
        let mut timeout_ns = 0;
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
            // A part of their own for the keys that need no value would break up the batches of a mixed load.
            omits_values &= read.times.omits_values;
            latest_ns = read.times.deadline_ns.max(latest_ns);
            timeout_ns = read.times.timeout_ns();
            queued_ns += now.boot_ns - read.times.start_ns;
            item.attempts = read.progress.begin_attempt(target);
            self.stats.retries += u64::from(item.attempts > u16::from(lane == Lane::Uncached));
            attempt = item.attempts.max(attempt);
            part.add(read.keyspace, read.key);
            items.push(item);
        }
        shard.key_queue(lane).shrink();
        let keys = items.len();
        let header = shard.header(epoch, self.config.remaining_ms(now, latest_ns), attempt);
        let (level, min_index) = shard.seen_index.constrain(now, level.unwrap_or_default());
        let flags = ReadFlags { is_cached_only, omits_values: omits_values && has_feature(Feature::OmittedValues) };
        part.end(&header, level, min_index, flags);
        if keys == 0 {
            return;
        }
        if batch.keys == 0 {
            self.shards.batch_conns.push((key, false));
        }
        batch.keys += keys;
        batch.parts.push_back(ShardBatch { shard: s, lane, items, queued_ns, write_bytes: 0 });
        shard.key_queue(lane).in_flight += 1;
        shard.key_queue(lane).key_window.on_sent(keys, timeout_ns);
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
                return self.requests.send_shared(self.config, self.conns, now, request, kind, body.into());
            }
            self.requests.send(self.config, self.conns, now, request, kind, &body);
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
        let shard = &mut self.shards.states[s];
        let target = shard.target;
        let expiry_ms = shard.first_expiry_ms(now, self.shards.doubts_wall_clock);
        // The requests in flight may be waiting for a turn whose commit is queued.
        let room = if shard.writes.turn_commit.is_some() {
            usize::MAX
        } else {
            shard.writes.key_window.room(now.boot_ns, self.calls.overload.overloaded_until_ns)
        };
        let queue = &mut shard.writes.queue;
        let mut items = Vec::with_capacity(queue.len().min(limits::OPERATIONS_MAX));
        let mut latest_ns = 0;
        let mut queued_ns = 0;
        let mut timeout_ns = 0;
        let mut bytes = 0;
        let mut weight = Weight::default();
        self.calls.prefetch(queue.iter().take(limits::OPERATIONS_MAX));
        while let Some(mut item) = queue.pop_front() {
            // The commit of a turn goes alone, because the leader would refuse the other writes of its keys.
            let is_turn_commit = shard.writes.turn_commit == Some(item.call);
            if is_turn_commit && !items.is_empty() {
                queue.push_front(item);
                break;
            }
            shard.writes.turn_commit.take_if(|_| is_turn_commit);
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
            timeout_ns = times.timeout_ns();
            queued_ns += now.boot_ns - times.start_ns;
            item.attempts = progress.begin_attempt(target);
            self.stats.retries += u64::from(item.attempts > 0);
            if item.seq == 0 {
                item.seq = shard.sequences.allocate();
                op.seq = item.seq;
                op.expiry_ms = expiry_ms.min(shard.clock.latest_expiry_ms(&times));
            }
            items.push(item);
            if is_turn_commit || items.len() == room {
                break;
            }
        }
        if !items.is_empty() {
            shard.writes.key_window.on_sent(items.len(), timeout_ns);
        }
        shard.writes.shrink();
        (items, latest_ns, queued_ns)
    }
}
