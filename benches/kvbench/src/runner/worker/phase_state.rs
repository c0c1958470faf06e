//! State that the callers of one worker share during an interval. They run on one thread, so it needs no locks.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::schedule::{Quota, RateSchedule, Schedule};
use super::{OpenLoopStats, WorkerCommand};
use crate::history::Recorder;
use crate::measure::counters::Counters;
use crate::measure::latency::Latencies;
use crate::measure::stalls::{StallEnd, Stalls};
use crate::workload::distribution::{InsertStride, KeyChooser};
use crate::workload::keys::KeyFormatter;
use crate::workload::values::Values;
use crate::workload::{PhaseKind, Workload, WorkloadOp};

/// One worker's schedule, key chooser and counters for an interval.
pub struct PhaseState {
    pub workload: Arc<Workload>,
    pub kind: PhaseKind,
    pub schedule: Schedule,
    pub chooser: RefCell<KeyChooser>,
    pub formatter: KeyFormatter,
    pub values: Values,
    pub counters: RefCell<Counters>,
    pub history: Option<Arc<Recorder>>,
    stalls: Arc<Stalls>,
    newest_stall: Cell<Option<StallEnd>>,
    /// Whether a read may find its key absent without counting as an error.
    pub allow_absent: bool,
    /// Whether the values are counters.
    pub has_counters: bool,
    /// Whether the values are lists.
    pub has_lists: bool,
    /// For the `cas` phase: the version of each key that this worker saw last, or `None` if the key was absent.
    pub versions: RefCell<HashMap<u64, Option<u64>>>,
    /// Unique per interval.
    pub interval_id: u64,
    start_delay: RefCell<Latencies>,
    /// The latest clock reading on this worker.
    cached_now: Cell<Instant>,
    keys_completed: Cell<u64>,
    shared_progress: Arc<AtomicU64>,
}

impl PhaseState {
    /// Creates the state for worker `number` of `workers`. The count of completed keys is published in
    /// `shared_progress`.
    pub fn new(
        command: WorkerCommand,
        (number, workers): (usize, usize),
        shared_progress: Arc<AtomicU64>,
    ) -> PhaseState {
        let workload = command.workload;
        let kind = command.phase.kind;
        let number = number as u64;
        let workers = workers as u64;
        let batch = if kind.uses_batches() { workload.batch as u64 } else { 1 };
        let quota = Quota::new(command.first_key, command.keys, batch, command.deadline);
        let schedule = match command.rate {
            None => Schedule::Closed(quota),
            Some(rate) => {
                // Each worker runs at an equal share of the rate, offset so that the workers' calls interleave.
                let interval_ns = 1e9 * batch as f64 * workers as f64 / rate;
                let offset = Duration::from_nanos((interval_ns * number as f64 / workers as f64) as u64);
                Schedule::Open(RateSchedule::new(quota, command.started + offset, interval_ns))
            }
        };
        let stride = InsertStride { offset: number, step: workers };
        let stream = number * 16 + stream(kind);
        let keys = KeyChooser::new(workload.distribution_of(kind), workload.keys, workload.seed, stream, stride);
        PhaseState {
            kind,
            schedule,
            chooser: RefCell::new(keys),
            formatter: KeyFormatter::new(&workload.prefix),
            values: match workload.has_accounts() {
                true => Values::with_buffer(1, 1, |_, _| b'0'),
                false if workload.is_compressible => Values::compressible(workload.value_bytes),
                false => Values::new(workload.value_bytes),
            },
            counters: RefCell::default(),
            history: command.history,
            stalls: command.stalls,
            newest_stall: Cell::new(None),
            allow_absent: workload.has_deletes(),
            has_counters: workload.has_phase(PhaseKind::Increment),
            has_lists: workload.has_phase(PhaseKind::ListAppend),
            versions: RefCell::default(),
            interval_id: command.interval_id,
            start_delay: RefCell::default(),
            cached_now: Cell::new(command.started),
            keys_completed: Cell::new(0),
            shared_progress,
            workload,
        }
    }

    /// Chooses the operation of the next call.
    #[inline]
    pub fn next_op(&self) -> WorkloadOp {
        self.kind.pick_op(self.workload.deletes_percent, || self.chooser.borrow_mut().percent())
    }

    /// Returns the number of keys that this worker has completed in the interval.
    pub fn keys_completed(&self) -> u64 {
        self.keys_completed.get()
    }

    /// Ends the schedule if the workload's stop file exists.
    pub fn stop_if_requested(&self) {
        if !self.kind.is_sequential() && self.workload.stop_file.as_ref().is_some_and(|file| file.exists()) {
            self.schedule.stop();
        }
    }

    /// Reads the clock and caches the result.
    pub fn refresh_now(&self) -> Instant {
        self.cached_now.set(Instant::now());
        self.cached_now.get()
    }

    /// Records the start delay of a call and returns its start time. This uses the cached time, which the pacer or
    /// another caller has just updated, and saves one clock read per call.
    pub fn on_started(&self, scheduled: Instant) -> Instant {
        let now = self.cached_now.get().max(scheduled);
        self.start_delay.borrow_mut().record(now.saturating_duration_since(scheduled));
        now
    }

    /// Records a completed call of `keys` keys, with its latency measured from `scheduled`.
    #[inline]
    pub fn on_completed(&self, keys: u64, scheduled: Instant, completed: Instant) {
        self.cached_now.set(completed);
        let mut counters = self.counters.borrow_mut();
        counters.record_latency(completed.saturating_duration_since(scheduled), self.stalled(scheduled, completed));
        counters.calls += 1;
        counters.keys += keys;
        self.keys_completed.set(self.keys_completed.get() + keys);
        self.show_progress(self.keys_completed.get());
    }

    /// Returns the time of host stalls within a call. Most calls start after the latest stall, and a comparison of two
    /// instants is much cheaper than the subtraction in [`Stalls::overlap`].
    #[inline]
    fn stalled(&self, from: Instant, to: Instant) -> Duration {
        if from >= self.stalls.newest_end(&self.newest_stall) { Duration::ZERO } else { self.stalls.overlap(from, to) }
    }

    /// Raises this worker's share of the progress bar to `keys`.
    pub fn show_progress(&self, keys: u64) {
        self.shared_progress.store(keys.max(self.shared_progress.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Records the latencies of the calls that were never sent, and returns the open-loop statistics.
    pub fn finish(&self) -> OpenLoopStats {
        let mut unsent = 0;
        if let Schedule::Open(schedule) = &self.schedule
            && let Some(deadline) = schedule.deadline()
        {
            // The stop file can end a phase long before its deadline.
            let end = deadline.min(Instant::now());
            let mut counters = self.counters.borrow_mut();
            for scheduled in schedule.unsent() {
                counters.record_latency(end.saturating_duration_since(scheduled), self.stalls.overlap(scheduled, end));
                unsent += 1;
            }
        }
        OpenLoopStats { start_delay: self.start_delay.take(), unsent }
    }
}

/// Returns the RNG stream of a phase kind, so that different kinds choose keys independently.
fn stream(kind: PhaseKind) -> u64 {
    match kind {
        PhaseKind::Load | PhaseKind::Verify => 0,
        PhaseKind::Get => 1,
        PhaseKind::Put => 2,
        PhaseKind::Mixed { .. } => 3,
        PhaseKind::Delete => 4,
        PhaseKind::Ycsb(_) => 5,
        PhaseKind::Cas | PhaseKind::Increment | PhaseKind::Lock => 6,
        PhaseKind::Scan => 7,
        PhaseKind::Transfer { .. } | PhaseKind::Total | PhaseKind::ListAppend => 8,
    }
}
