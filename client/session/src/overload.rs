//! Overload control: refuses the calls that would wait so long that they time out. See `docs/design/load.md`.
//!
//! The calls of one kind to one store form a [`Queue`], wherever they wait: in the client, the network or the store.
//! The session keeps queues only for a while after a slow call, so a fast call costs two comparisons.

pub(crate) mod key_window;
mod queue;
#[cfg(test)]
mod tests;

use crate::call::Admission;
use crate::call::table::CallTimes;
use crate::error::{Cause, Error};
use crate::stats::calls::{CallKind, KINDS};
use queue::{Queue, Sample};
use ringkv_wire::ids::StoreId;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::num::NonZeroU16;

/// A call is slow after its timeout divided by this. It is also the period of a queue's measurement.
const SLOW_DIVISOR: u64 = 8;
/// The session keeps its queues for half a timeout and this time after a slow call or a refusal, ns.
const WATCH_NS: u64 = 5_000_000_000;
/// The time for which a store counts as busy or crowded after it has said so, ns.
const BUSY_NS: u64 = 5_000_000_000;
/// A store is *crowded* from this number of waiting connections. One call from each may then be too many.
pub(crate) const CROWD_MIN: u64 = 64;

/// Refusals begin only at this number of pending calls. Fewer are slow for another reason than their number.
const PENDING_MIN: usize = 32;
/// The same for the calls of one queue.
const QUEUE_CALLS_MIN: usize = 8;
/// The time that a request gets after a refusal or a slow reply, ns. It may be in a queue of the network.
const PATIENCE_NS: u64 = 2_500_000_000;
/// Each scan that is refused with its calls to all shards lets this many be refused earlier, which costs far less.
const EARLY_REFUSALS: u32 = 8;

/// A position in [`Overload::queues`], from 1.
pub(crate) type QueueId = NonZeroU16;

/// The way in which a call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// A store has done the work.
    Served,
    TimedOut,
    Other,
}

impl End {
    #[inline]
    pub fn of(error: Option<&Error>) -> End {
        match error {
            None | Some(Error::Aborted(_) | Error::Underreplicated { .. } | Error::ResultLimit) => End::Served,
            Some(Error::Deadline(_)) => End::TimedOut,
            Some(_) => End::Other,
        }
    }
}

/// The queues of a session. All points in time are in boot ns.
#[derive(Debug)]
pub(crate) struct Overload {
    /// Whether no call is ever refused.
    is_patient: bool,
    /// The least latency that each kind of call has had, ns.
    fastest_ns: [u64; KINDS],
    /// The time until which new calls join a queue, or 0.
    watched_until_ns: u64,
    /// Whether calls from before that watch have yet to join theirs.
    pub needs_census: bool,
    /// Whether a queue may have unsent calls that can no longer succeed.
    pub needs_shedding: bool,
    busy_until_ns: u64,
    crowded_until_ns: u64,
    /// The time at which a failure has last delayed a call that is in no queue.
    failed_ns: u64,
    patient_until_ns: u64,
    /// The time until which a refusal limits the keys in flight of all shards.
    pub overloaded_until_ns: u64,
    /// The number of calls in all queues.
    pending: usize,
    queues: Vec<Queue>,
    ids: BTreeMap<(usize, Option<StoreId>), QueueId>,
    /// The refusal of the first call of the latest scan, for those [beside](Admission::Beside) it.
    scan_refusal: Option<Error>,
    /// The number of scans to refuse before they make a call for each shard, and the time until which that holds.
    early_refusals: (u32, u64),
    /// The refusals that no store has been told of.
    pub unreported: u64,
    pub next_report_ns: u64,
}

impl Overload {
    pub fn new(is_patient: bool) -> Overload {
        Overload {
            is_patient,
            fastest_ns: [u64::MAX; KINDS],
            watched_until_ns: 0,
            needs_census: false,
            needs_shedding: false,
            busy_until_ns: 0,
            crowded_until_ns: 0,
            failed_ns: 0,
            patient_until_ns: 0,
            overloaded_until_ns: 0,
            pending: 0,
            queues: Vec::new(),
            ids: BTreeMap::new(),
            scan_refusal: None,
            early_refusals: (0, 0),
            unreported: 0,
            next_report_ns: 0,
        }
    }

    #[inline]
    pub fn is_watching(&self) -> bool {
        self.watched_until_ns > 0
    }

    /// Forgets the queues once the load has passed, and no pending call refers to them.
    pub fn end_watch_if_due(&mut self, now_ns: u64) {
        if now_ns >= self.watched_until_ns && self.pending == 0 {
            *self = Overload { fastest_ns: self.fastest_ns, ..Overload::new(self.is_patient) };
        }
    }

    /// Records that a store works, but keeps `waiting_conns` connections waiting. A timeout then shows
    /// overload, and not a failure.
    pub fn on_busy(&mut self, now_ns: u64, waiting_conns: u64) {
        self.busy_until_ns = now_ns + BUSY_NS;
        if waiting_conns >= CROWD_MIN {
            self.crowded_until_ns = now_ns + BUSY_NS;
            self.watch(now_ns, 0);
        }
    }

    /// Records a slow reply beside `pending` calls. Many of them may queue in the network, which no store reports.
    pub fn on_slow_reply(&mut self, now_ns: u64, pending: usize) {
        if pending >= PENDING_MIN {
            self.on_busy(now_ns, 0);
            self.patient_until_ns = now_ns + PATIENCE_NS;
        }
    }

    /// Records that an attempt has ended with `cause`. Refusing other calls would not help one that a failure delays.
    pub fn on_failed_attempt(&mut self, now_ns: u64, times: &mut CallTimes, bytes: usize, cause: Cause) {
        let shows_load =
            matches!(cause, Cause::NotSent | Cause::Replied(Status::Busy | Status::Expired | Status::Locked));
        let is_prompt = now_ns.saturating_sub(times.start_ns) <= times.timeout_ns() / SLOW_DIVISOR;
        if shows_load || (is_prompt && cause != Cause::TimedOut) {
            return;
        }
        let Some(id) = times.queue else {
            self.failed_ns = now_ns;
            return;
        };
        self.queue(id).on_failure(now_ns);
        // The call is no longer ahead of those for sound shards. A silent store may just be overloaded, though.
        if cause != Cause::TimedOut {
            self.measure(now_ns, times, bytes, End::Other);
            times.queue = None;
        }
    }

    pub fn is_crowded(&self, now_ns: u64) -> bool {
        now_ns < self.crowded_until_ns
    }

    /// Returns the queue for a call whose first key is at `store`, or `None` if the call is exempt.
    pub fn queue_for(&mut self, now_ns: u64, times: &CallTimes, store: Option<StoreId>) -> Option<QueueId> {
        let kind = limited_kind(times).filter(|_| now_ns < self.watched_until_ns)? as usize;
        // One call to each store, from each client of a crowd, would still be too many.
        let key = (kind, store.filter(|_| times.admission == Admission::Checked && !self.is_crowded(now_ns)));
        if let Some(&id) = self.ids.get(&key) {
            return Some(id);
        }
        let id = QueueId::new(u16::try_from(self.queues.len() + 1).ok()?)?;
        let base_ns = Some(self.fastest_ns[kind]).filter(|&ns| ns < u64::MAX).unwrap_or(0);
        self.queues.push(Queue::new(now_ns, times.timeout_ns(), base_ns, self.failed_ns));
        self.ids.insert(key, id);
        Some(id)
    }

    fn queue(&mut self, id: QueueId) -> &mut Queue {
        &mut self.queues[usize::from(id.get()) - 1]
    }

    fn may_refuse(&mut self, now_ns: u64, id: QueueId) -> bool {
        let are_many = self.pending >= PENDING_MIN && self.queue(id).pending_calls >= QUEUE_CALLS_MIN;
        are_many || self.is_crowded(now_ns) || self.queue(id).is_refusing(now_ns)
    }

    /// Returns the time before which a request from `sent_ns` is not repeated, because that would add to the load.
    pub fn patience_ns(&self, now_ns: u64, sent_ns: u64) -> u64 {
        if now_ns < self.patient_until_ns { sent_ns + PATIENCE_NS } else { 0 }
    }

    /// Decides about a new call for the queue `id`.
    pub fn admit(&mut self, now_ns: u64, id: QueueId, times: &CallTimes) -> Result<(), Error> {
        match times.admission {
            Admission::Checked | Admission::First => {
                let is_crowded = self.is_crowded(now_ns);
                let may_refuse = self.may_refuse(now_ns, id);
                let has_room = self.queue(id).admit(now_ns, times.timeout_ns(), is_crowded, may_refuse);
                let refusal = (!has_room).then(|| self.refuse(now_ns, times));
                if times.kind == Some(CallKind::Scan) {
                    self.scan_refusal.clone_from(&refusal);
                    self.owe_early_refusals(now_ns, times, if has_room { 0 } else { EARLY_REFUSALS });
                }
                refusal.map_or(Ok(()), Err)
            }
            Admission::Beside => self.scan_refusal.clone().map_or(Ok(()), Err),
            Admission::Ahead | Admission::Later | Admission::Exempt => Ok(()),
        }
    }

    /// Adds `count` early refusals. They lapse after one period, before the queue can run dry.
    fn owe_early_refusals(&mut self, now_ns: u64, times: &CallTimes, count: u32) {
        if now_ns >= self.early_refusals.1 {
            self.early_refusals = (0, now_ns + times.timeout_ns() / SLOW_DIVISOR);
        }
        self.early_refusals.0 = self.early_refusals.0.saturating_add(count);
    }

    /// Decides about a call for the map, which may be [ahead](Admission::Ahead) of a scan.
    pub fn admit_ahead(&mut self, now_ns: u64, times: &CallTimes) -> Result<(), Error> {
        let (count, until_ns) = &mut self.early_refusals;
        if times.admission != Admission::Ahead || *count == 0 || now_ns >= *until_ns {
            return Ok(());
        }
        *count -= 1;
        Err(self.refuse(now_ns, times))
    }

    /// Counts a refusal, and returns its error.
    pub fn refuse(&mut self, now_ns: u64, times: &CallTimes) -> Error {
        self.unreported += 1;
        self.overloaded_until_ns = now_ns + PATIENCE_NS;
        self.patient_until_ns = now_ns + PATIENCE_NS;
        // A store that the refusals have relieved no longer reports its crowd, which would return all at once.
        if self.is_crowded(now_ns) {
            self.crowded_until_ns = now_ns + BUSY_NS;
        }
        self.watch(now_ns, times.timeout_ns());
        Error::Congested { timeout_ms: times.timeout_ns() / 1_000_000 }
    }

    /// Adds a pending call to the queue `id`.
    pub fn join(&mut self, id: QueueId, times: &CallTimes, bytes: usize) {
        self.pending += 1;
        self.queue(id).add(times.start_ns, bytes);
    }

    /// Returns whether an unsent call would time out behind the `sent_bytes` of its queue `id`.
    pub fn is_hopeless(&mut self, now_ns: u64, id: QueueId, times: &CallTimes, sent_bytes: usize) -> bool {
        self.may_refuse(now_ns, id) && self.queue(id).is_hopeless(times.deadline_ns.saturating_sub(now_ns), sent_bytes)
    }

    #[inline]
    pub fn on_ended(&mut self, now_ns: u64, times: &CallTimes, bytes: usize, end: End) {
        let latency_ns = now_ns.saturating_sub(times.start_ns);
        if let (End::Served, Some(kind)) = (end, times.kind) {
            self.fastest_ns[kind as usize] = self.fastest_ns[kind as usize].min(latency_ns);
        }
        if times.queue.is_some() || latency_ns > times.timeout_ns() / SLOW_DIVISOR {
            self.measure(now_ns, times, bytes, end);
        }
    }

    #[cold]
    fn measure(&mut self, now_ns: u64, times: &CallTimes, bytes: usize, end: End) {
        let latency_ns = now_ns.saturating_sub(times.start_ns);
        let end = if end == End::TimedOut && now_ns >= self.busy_until_ns { End::Other } else { end };
        let is_slow = end != End::Other && latency_ns > times.timeout_ns() / SLOW_DIVISOR;
        if is_slow && limited_kind(times).is_some() {
            self.watch(now_ns, times.timeout_ns());
        }
        if let Some(id) = times.queue {
            self.pending -= 1;
            let is_crowded = self.is_crowded(now_ns);
            let sample = Sample { start_ns: times.start_ns, bytes, end, is_crowded };
            self.needs_shedding |= self.queue(id).remove(now_ns, sample);
        }
    }

    fn watch(&mut self, now_ns: u64, timeout_ns: u64) {
        if self.is_patient {
            return;
        }
        self.needs_census |= now_ns >= self.watched_until_ns;
        self.watched_until_ns = self.watched_until_ns.max((now_ns + WATCH_NS).saturating_add(timeout_ns / 2));
    }
}

/// Returns the kind in whose queue a call counts. Calls that wait on purpose, and those of operators, have none.
fn limited_kind(times: &CallTimes) -> Option<CallKind> {
    match (times.admission, times.kind?) {
        (Admission::Ahead | Admission::Exempt, _) => None,
        (_, CallKind::Scan) => Some(CallKind::Scan),
        (Admission::First, _) => Some(CallKind::Atomic),
        (_, CallKind::Watch | CallKind::LockWait | CallKind::Snapshot | CallKind::RefreshMap | CallKind::Status) => {
            None
        }
        (Admission::Later | Admission::Beside, _) => Some(CallKind::Atomic),
        (Admission::Checked, kind) => Some(kind),
    }
}
