//! Calls to eventual keyspaces, whose shards have no leader: any replica can coordinate a request.
//!
//! This module checks a call and appends it to a queue. `queue` forms batches, `owners` chooses their coordinator,
//! `requests` sends them, `replies` completes or retries their operations, and `probes` detects silent connections.
//! `attempts` makes an unanswered update harmless.

mod attempts;
mod owners;
mod probes;
mod queue;
mod replies;
mod requests;

use super::discovery::Refresh;
use super::handlers::EventualRouteHandler;
use super::strong::routing::unknown_keyspace;
use crate::call::CallId;
use crate::call::eventual::EventualOp;
use crate::call::table::CallTable;
use crate::error::{Cause, Error};
pub(crate) use attempts::ConnClock;
use attempts::{StampClock, Unanswered};
use owners::{Owners, Route};
use queue::{OpKind, Queue, QueuedOp, Settings, UpdateState};
pub(super) use requests::EventualBatch;
use ringkv_wire::access::Right;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Attempt;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::limits::EVENTUAL_KEY_BYTES_MAX;
use ringkv_wire::prefetch::prefetch_ahead;
use ringkv_wire::status::{Outcome, Status};
use std::collections::BTreeMap;

/// The state of the calls to eventual keyspaces.
#[derive(Debug, Default)]
pub(super) struct Eventual {
    /// The queues that have operations waiting or in flight, or had some in the last polls.
    queues: BTreeMap<(ShardId, Route), Queue>,
    /// The operations that wait for the first cluster map.
    unrouted: Vec<(QueuedOp, Route)>,
    owners: Owners,
    unanswered: Unanswered,
    stamps: StampClock,
    /// The number of calls so far.
    submitted: u64,
    /// Counts the polls with waiting operations, to rotate the queue that sends first.
    rotation: usize,
    /// The time at which a waiting operation needs the next poll.
    send_ns: Option<u64>,
    /// The time of the next search for silent connections.
    probe_ns: Option<u64>,
}

impl Eventual {
    pub fn due_ns(&self) -> u64 {
        self.send_ns.unwrap_or(u64::MAX).min(self.probe_ns.unwrap_or(u64::MAX))
    }

    pub fn queued_ops(&self) -> usize {
        self.unrouted.len() + self.queues.values().map(|queue| queue.ops.len()).sum::<usize>()
    }

    /// Drops the queued operations of cancelled and expired calls.
    pub fn purge(&mut self, calls: &mut CallTable) {
        self.unrouted.retain(|(op, _)| calls.progress(op.call, 0).is_some());
        self.queues.values_mut().for_each(|queue| queue.ops.retain(|op| calls.progress(op.call, 0).is_some()));
    }

    /// Returns the attempt with which `op` leaves on the connection of `clock`, in the request with `salt`.
    fn begin_attempt(&mut self, now: Now, op: &mut QueuedOp, clock: &ConnClock, salt: u64) -> Attempt {
        let Some(UpdateState { subject, first, .. }) = op.update.as_deref_mut() else { return Attempt::default() };
        if !first.is_unanswered {
            first.timestamp = self.stamps.next(now, clock);
            first.sent_ns = now.boot_ns;
        }
        self.unanswered.attempt(*subject, op.number, salt, first.stamp(now))
    }

    fn wake_at(&mut self, at_ns: u64) {
        self.send_ns = Some(self.send_ns.map_or(at_ns, |before_ns| before_ns.min(at_ns)));
    }

    /// Returns whether there is no queue and no timer, so that a poll has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty() && self.send_ns.is_none() && self.probe_ns.is_none()
    }
}

impl EventualRouteHandler<'_> {
    /// Gives a new call its place in the order of submission, and routes it.
    pub(super) fn start(&mut self, call: CallId) {
        let Some((.., request)) = self.calls.pending_eventual(call) else { return };
        let route = match (&request.op, request.via) {
            (EventualOp::Inspect(store), _) => Route::Store(*store),
            (EventualOp::Scan(read), _) if let Some(store) = read.only => Route::Store(store),
            (EventualOp::Scan(read), via) if via.is_none() || !read.except.is_empty() => {
                Route::Others(read.except.clone())
            }
            (_, Some(node)) => Route::Node(node),
            (_, None) => Route::Any,
        };
        self.eventual.submitted += 1;
        let op = QueuedOp::new(call, request, self.eventual.submitted);
        self.route(op, route);
    }

    /// Returns the shard of the get of a last-writer-wins value, if [`Self::route`] would accept that get.
    #[inline]
    pub(super) fn shard_of_valid_last_write(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
        quorum: Option<u8>,
    ) -> Option<ShardId> {
        let map = self.map.current.as_ref()?;
        let info = map.keyspaces.iter().find(|info| info.id == keyspace)?;
        let replicas = map.pool(info.pool)?.replicas;
        let is_valid = info.eventual?.resolve == Resolve::Lww
            && (1..=EVENTUAL_KEY_BYTES_MAX).contains(&key.len())
            && quorum.is_none_or(|wanted| (1..=replicas).contains(&wanted))
            && self.map.check_right(keyspace, Right::Read).is_ok();
        let shard = map.shards.get(self.shards.finder.find(keyspace, key)?)?;
        is_valid.then_some(shard.id)
    }

    /// Like [`Self::start`] for a valid get in its compact form, which holds `bytes`.
    #[inline]
    pub(super) fn start_last_write(
        &mut self,
        call: CallId,
        shard: ShardId,
        keyspace: KeyspaceId,
        quorum: Option<u8>,
        bytes: usize,
    ) {
        self.eventual.submitted += 1;
        let number = self.eventual.submitted;
        let settings = Settings { keyspace, kind: OpKind::Get, quorum, is_strict: false };
        let queue = self.eventual.queues.entry((shard, Route::Any)).or_default();
        queue.ops.push_back(QueuedOp {
            call,
            number,
            settings,
            bytes,
            is_last_write: true,
            declines: 0,
            tried: Default::default(),
            has_expired: false,
            update: None,
        });
        prefetch_ahead(queue.ops.back());
    }

    /// Checks a new or retried operation against the current map, and queues it at its shard.
    fn route(&mut self, op: QueuedOp, route: Route) {
        let Some(map) = &self.map.current else { return self.eventual.unrouted.push((op, route)) };
        self.calls.expand_last_write(op.call, op.settings.quorum);
        let Some((_, progress, request)) = self.calls.pending_eventual(op.call) else { return };
        let info = map.keyspaces.iter().find(|info| info.id == request.keyspace);
        let shard = match &request.op {
            EventualOp::Scan(read) => map.shard(read.shard),
            _ => self.shards.finder.find(request.keyspace, &request.key).and_then(|at| map.shards.get(at)),
        };
        let Some((info, shard)) = info.zip(shard) else {
            let error = unknown_keyspace(self.map, request.keyspace);
            return self.fail(op.call, error);
        };
        let right = if matches!(request.op, EventualOp::Update(_)) { Right::Write } else { Right::Read };
        if let Err(error) = self.map.check_right(info.id, right).and_then(|()| request.check(map, info)) {
            if matches!(error, Error::BadQuorum { .. }) {
                // The keyspace may have more replicas by now.
                self.map.refresh(Refresh::Urgent);
            }
            return self.fail(op.call, error);
        }
        progress.shard = shard.id;
        if progress.cause == Cause::NoMap {
            progress.cause = Cause::NotSent;
        }
        // If no further owner becomes reachable, the error of the scan names the quorum.
        if progress.cause == Cause::NotSent && matches!(&route, Route::Others(read) if !read.is_empty()) {
            progress.cause = Cause::Replied(Status::NoQuorum);
        }
        self.eventual.queues.entry((shard.id, route)).or_default().insert(op);
    }

    /// Fails a call with an `error` whose outcome is "not applied", unless an earlier attempt may have been applied.
    fn fail(&mut self, call: CallId, error: Error) {
        let maybe_applied = self.calls.progress(call, 0).is_some_and(|progress| progress.maybe_applied);
        match error {
            error if !maybe_applied => self.calls.fail(call, 0, error),
            Error::KeyspaceDropped { keyspace, .. } => {
                self.calls.fail(call, 0, Error::KeyspaceDropped { keyspace, outcome: Outcome::Unknown })
            }
            _ => self.calls.fail_with(call, 0, Error::Rejected),
        }
    }

    /// Checks and routes all waiting operations again, because the session has a new map.
    pub(super) fn reroute_all(&mut self) {
        let Some(map) = &self.map.current else { return };
        self.eventual.owners.retain_listed(map);
        let mut waiting = std::mem::take(&mut self.eventual.unrouted);
        for ((_, route), queue) in &mut self.eventual.queues {
            waiting.extend(queue.ops.drain(..).map(|op| (op, route.clone())));
        }
        waiting.into_iter().for_each(|(op, route)| self.route(op, route));
    }
}
