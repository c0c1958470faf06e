//! Sends the queued operations of eventual shards, as far as windows, backoffs and coalescing allow.

use super::owners::{Choice, Route};
use super::queue::{OpKind, Queue, QueuedOp, Settings};
use crate::call::eventual::EventualOp;
use crate::conns::ConnKey;
use crate::error::{Cause, Error};
use crate::session::discovery::Refresh;
use crate::session::handlers::EventualBatchHandler;
use crate::session::requests::{Request, RequestKind};
use ringkv_wire::eventual::request::{self, Operations};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::limits::ATTEMPT_MS_MAX;
use ringkv_wire::limits::QUORUM_WAIT_MS;
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::status::Status;

/// Maximum number of requests in flight per connection. Queries share the count, and keep room beyond this limit.
const CONN_WINDOW: usize = 256;
/// An increment or a scan is sent only to a store that has shown its fitness within this time, and otherwise waits for
/// a probe. An increment whose reply is lost cannot be sent again, and an unfit store does not decline a scan.
pub(super) const IDLE_MAX_NS: u64 = 1_000_000_000;
/// Maximum time for which the session waits for the reply to an increment, beyond the attempt timeout.
const INCREMENT_WAIT_MAX_MS: u64 = 60_000;
/// The least time that a coordinator gets for its quorum. It outlasts a retransmission of TCP in each direction.
const QUORUM_WAIT_MS_MIN: u64 = 600;

/// The operations of a request in flight.
#[derive(Debug)]
pub(crate) struct EventualBatch {
    pub(super) queue: (ShardId, Route),
    pub(super) settings: Settings,
    pub(super) ops: Vec<QueuedOp>,
    /// The time that the operations have waited before they were sent, in total.
    pub(super) queued_ns: u64,
    /// The time by which the request's timeout exceeds the attempt timeout.
    pub wait_ms: u64,
    /// The random part of the IDs of the attempts.
    pub(super) salt: u64,
    /// The boot time by which the request has expired at the store.
    pub(super) expiry_ns: u64,
    /// Whether an unfit store would decline the request, so that a result shows its fitness.
    pub(super) may_be_declined: bool,
}

impl EventualBatch {
    pub fn is_write(&self) -> bool {
        self.settings.kind.is_write()
    }

    pub fn is_increment(&self) -> bool {
        self.settings.kind == OpKind::Increment
    }

    pub fn op_count(&self) -> usize {
        self.ops.len()
    }
}

impl EventualBatchHandler<'_> {
    pub(in crate::session) fn send_queued(&mut self, now: Now) {
        self.probe_silent_connections(now);
        self.eventual.send_ns = None;
        if self.eventual.queues.is_empty() {
            return;
        }
        let mut queues = std::mem::take(&mut self.eventual.queues);
        let mut waiting: Vec<_> = queues.iter_mut().filter(|(_, queue)| queue.may_send()).collect();
        // The queues alternate in going first, because they share a connection's window.
        self.eventual.rotation = self.eventual.rotation.wrapping_add(1);
        let first = self.eventual.rotation % waiting.len().max(1);
        waiting.rotate_left(first);
        // Operations that were held for coalescing join a request that a later queue has sent, in a second pass.
        for _ in 0..2 {
            self.eventual.send_ns = None;
            if !waiting.iter_mut().fold(false, |any, (id, queue)| self.send_queue(now, id, queue) | any) {
                break;
            }
        }
        queues.retain(|_, queue| queue.end_poll());
        self.eventual.queues = queues;
    }

    /// Sends batches from one queue. Returns whether there was any.
    fn send_queue(&mut self, now: Now, id: &(ShardId, Route), queue: &mut Queue) -> bool {
        let Some(next) = queue.ops.front().filter(|_| queue.may_send()) else { return false };
        let (store, key) = match self.choose_owner(now, id.0, &id.1, next) {
            Choice::Send(store, key) => (store, key),
            Choice::Wait(until_ns) => {
                self.eventual.wake_at(until_ns);
                return false;
            }
            Choice::Exhausted => {
                queue.ops.drain(..).for_each(|op| self.fail_without_owner(op, id));
                return false;
            }
        };
        let mut any = false;
        while queue.may_send() {
            let ops = self.take_ready_batch(now, queue, key);
            if ops.is_empty() {
                break;
            }
            any |= self.send_batch(now, (id, queue), ops, (store, key)).is_some();
        }
        any
    }

    /// Takes the next batch that may leave on connection `key`. If none may, arranges for the end of the wait.
    fn take_ready_batch(&mut self, now: Now, queue: &mut Queue, key: ConnKey) -> Vec<QueuedOp> {
        let Some(conn) = self.conns.table.get(&key) else { return Vec::new() };
        let is_full = conn.bytes > 0 && conn.bytes >= self.config.window_bytes;
        let may_pass = || queue.in_flight == 0 && conn.admits_idle_shard(now.boot_ns, queue.ops[0].bytes);
        if conn.queries >= CONN_WINDOW || (is_full && !may_pass()) {
            return Vec::new();
        }
        let ready_ns = OpKind::ALL.map(|kind| {
            let coalescer = if kind.is_write() { &conn.writes } else { &conn.reads };
            let held_until_ns = coalescer.delay_until_ns(now.boot_ns, queue.ops.len(), self.requests.count());
            held_until_ns.unwrap_or(0).max(queue.backoff(kind).ready_ns)
        });
        let is_confirmed = now.boot_ns < conn.confirmed_until_ns;
        let mut wake_ns = u64::MAX;
        let mut needs_probe = false;
        let room = queue.key_window.room(now.boot_ns, self.calls.overload.overloaded_until_ns);
        let ops = queue.take_batch(room, |kind| {
            let ready_ns = ready_ns[kind as usize];
            let is_unsafe = matches!(kind, OpKind::Increment | OpKind::Scan) && !is_confirmed;
            needs_probe |= is_unsafe;
            if ready_ns > now.boot_ns {
                wake_ns = wake_ns.min(ready_ns);
            }
            ready_ns <= now.boot_ns && !is_unsafe
        });
        self.eventual.wake_at(wake_ns);
        if needs_probe {
            self.requests.probe(self.config, self.conns, now, key, self.map.epoch());
        }
        ops
    }

    /// Sends those of `ops` whose calls are still pending. Returns `None` if there are none.
    fn send_batch(
        &mut self,
        now: Now,
        (id, queue): (&(ShardId, Route), &mut Queue),
        mut ops: Vec<QueuedOp>,
        (store, key): (StoreId, ConnKey),
    ) -> Option<()> {
        let settings = ops.first()?.settings;
        let generation = self.map.current.as_ref()?.shard(id.0)?.generation;
        let mut latest_ns = 0;
        let mut queued_ns = 0;
        let mut timeout_ns = 0;
        let mut attempt = 0;
        // On this route, an owner that declines gets no second attempt.
        let mut declines = if let Route::Except(tried, _) = &id.1 { tried.len() as u8 } else { 0 };
        ops.iter().for_each(|op| self.calls.prefetch_call(op.call));
        ops.retain(|op| {
            let Some((times, progress)) = self.calls.times_and_progress(op.call) else { return false };
            let earlier_attempts = progress.begin_attempt(store);
            self.stats.retries += u64::from(earlier_attempts > 0);
            latest_ns = latest_ns.max(times.deadline_ns);
            timeout_ns = times.timeout_ns();
            attempt = attempt.max(earlier_attempts);
            declines = op.declines.max(declines);
            queued_ns += now.boot_ns - times.start_ns;
            true
        });
        let first_call = ops.first()?.call;
        // The coordinator waits for other replicas during half of the request's time, which is the quorum wait.
        let attempt_ms = self.config.attempt_timeout_ms;
        let least_ms = if self.exceeds_majority(id.0, settings) { QUORUM_WAIT_MS } else { QUORUM_WAIT_MS_MIN };
        let quorum_ms = attempt_ms.max(least_ms);
        let left_ms = latest_ns.saturating_sub(now.boot_ns) / 1_000_000;
        let deadline_ms = left_ms.min(2 * quorum_ms).max(1) as u32;
        let header =
            RequestHeader { shard: id.0, generation, epoch: self.map.epoch(), deadline_ms, attempt: declines.into() };
        let (operations, wait_ms) = match settings.kind {
            OpKind::Get => (Operations::Get(Vec::new()), quorum_ms),
            OpKind::Inspect => (Operations::Inspect(Vec::new()), 0),
            OpKind::Scan => {
                let (.., call) = self.calls.pending_eventual(first_call)?;
                let EventualOp::Scan(read) = &call.op else { return None };
                (Operations::Scan(Box::new(read.request.clone())), attempt_ms)
            }
            OpKind::Update => (Operations::Update(Vec::new()), quorum_ms),
            // A timeout could only make the outcome unknown.
            OpKind::Increment => (Operations::Update(Vec::new()), left_ms.min(INCREMENT_WAIT_MAX_MS)),
        };
        // A retry gets more time, so that a slow network or store is only slow.
        let conn = self.conns.table.get(&key)?;
        let valid_ms = match settings.kind {
            OpKind::Update => (attempt_ms.max(conn.timeout_ns / 1_000_000) << attempt.min(8)).min(ATTEMPT_MS_MAX),
            _ => INCREMENT_WAIT_MAX_MS,
        };
        let salt = self.rng.next_u64();
        let expiry_ns = now.boot_ns + valid_ms * 1_250_000;
        let each = ops.iter_mut().map(|op| self.eventual.begin_attempt(now, op, &conn.clock, salt));
        let attempts =
            settings.kind.is_write().then(|| conn.clock.validity(now, valid_ms.min(left_ms + 1), each.collect()));
        let Settings { keyspace, quorum, is_strict, .. } = settings;
        let mut body = std::mem::take(&mut self.requests.scratch);
        body.clear();
        let borrow = |op: &QueuedOp| self.calls.key_and_update(op.call).unwrap_or_default();
        let request = request::Request { header, keyspace, quorum, is_strict, operations, attempts };
        request.encode_with(ops.iter().map(borrow), &mut body);
        queue.on_sent(&ops, timeout_ns);
        let may_be_declined = declines == 0 && !matches!(settings.kind, OpKind::Scan | OpKind::Inspect);
        let batch =
            EventualBatch { queue: id.clone(), settings, ops, queued_ns, wait_ms, salt, expiry_ns, may_be_declined };
        let request = Request::new(key, now, RequestKind::Eventual(Box::new(batch)));
        self.requests.send(self.config, self.conns, now, request, Kind::Eventual, &body);
        self.requests.scratch = body;
        self.eventual.schedule_probes(self.config, now);
        Some(())
    }

    /// Returns whether a request needs more than a majority of the owners. It depends on the slow ones, whichever
    /// owner coordinates it, so an early end of its wait gains nothing.
    fn exceeds_majority(&self, shard: ShardId, settings: Settings) -> bool {
        let Some(map) = &self.map.current else { return false };
        let setting = map.keyspace_by_id(settings.keyspace).and_then(|keyspace| keyspace.eventual);
        let default = setting.and_then(|it| if settings.kind.is_write() { it.write_quorum } else { it.read_quorum });
        let quorum = settings.quorum.or(default);
        quorum.zip(map.eventual_pool(shard)).is_some_and(|(quorum, pool)| quorum > pool.majority())
    }

    /// Fails an operation whose route has no owner left.
    fn fail_without_owner(&mut self, op: QueuedOp, (shard, route): &(ShardId, Route)) {
        let Some(progress) = self.calls.progress(op.call, 0) else { return };
        match route {
            Route::Any | Route::Others(_) => {}
            &Route::Node(node) => {
                self.map.refresh(Refresh::Urgent);
                return self.eventual_routes().fail(op.call, Error::NoReplica { node, shard: *shard });
            }
            &Route::Store(store) => {
                progress.set_store(store);
                let map = self.map.current.as_ref();
                if map.and_then(|map| map.replica_on(map.shard(*shard)?, store)).is_none() {
                    progress.cause = Cause::Replied(Status::Moved);
                }
            }
            // The first refusal is the cause, whatever became of the later attempts.
            Route::Except(tried, status) => {
                tried.first().into_iter().for_each(|&store| progress.set_store(store));
                progress.cause = Cause::Replied(*status);
            }
        }
        self.calls.fail_with(op.call, 0, Error::Rejected);
    }
}
