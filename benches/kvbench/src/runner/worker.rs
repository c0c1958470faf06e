//! A worker: one thread's clients, callers and counters. Workers share nothing during a phase.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use ringkv::stats::SessionStats;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep_until;

use crate::history::Recorder;
use crate::measure::counters::Counters;
use crate::measure::latency::Latencies;
use crate::measure::stalls::Stalls;
use crate::target::Target;
use crate::workload::{Phase, Workload};

mod caller;
mod pacer;
mod phase_state;
mod schedule;

use caller::CallerId;
use phase_state::PhaseState;
use schedule::Schedule;

/// One worker's share of an interval.
pub(crate) struct WorkerCommand {
    pub workload: Arc<Workload>,
    pub phase: Phase,
    /// Index of this worker's first key in the phase. The worker handles `keys` keys from there.
    pub first_key: u64,
    pub keys: u64,
    pub started: Instant,
    pub deadline: Option<Instant>,
    /// Open loop only: the total rate of all workers, in keys/s.
    pub rate: Option<f64>,
    pub history: Option<Arc<Recorder>>,
    pub stalls: Arc<Stalls>,
    /// Unique per interval, which keeps the values in a history unique.
    pub interval_id: u64,
    /// Channel for the worker's reports.
    pub report_tx: mpsc::UnboundedSender<WorkerReport>,
}

/// A message from a worker to the runner.
pub(crate) enum WorkerReport {
    /// The counters since the previous report. `second` is the 0-based index of the second that just ended.
    Second { worker: usize, second: u64, counters: Counters },
    /// The worker has finished the interval. `remainder` holds the counters since the previous report.
    Done { remainder: Counters, open_loop: OpenLoopStats },
}

/// Statistics that only an open loop has.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenLoopStats {
    /// Delay from each call's scheduled start to its actual start.
    pub start_delay: Latencies,
    /// Calls that were due but never started, because all callers were busy until the deadline. Each is recorded with
    /// the latency from its scheduled start to the deadline.
    pub unsent: u64,
}

/// The runner's handle to a worker.
#[derive(Clone)]
pub(crate) struct WorkerHandle {
    pub commands: mpsc::UnboundedSender<WorkerCommand>,
    /// Keys completed in the current interval, for the progress bar.
    pub keys_completed: Arc<AtomicU64>,
}

/// Runs one thread's share of the callers.
pub(crate) struct Worker<T> {
    index: usize,
    worker_count: usize,
    /// Whether this thread is pinned to a CPU that no other worker uses.
    pub has_own_cpu: bool,
    targets: Vec<T>,
    commands: mpsc::UnboundedReceiver<WorkerCommand>,
    keys_completed: Arc<AtomicU64>,
}

impl<T: Target> Worker<T> {
    /// Creates worker `index` of `worker_count`. `targets` holds its clients and must not be empty.
    pub fn new(index: usize, worker_count: usize, targets: Vec<T>) -> (WorkerHandle, Worker<T>) {
        assert!(!targets.is_empty(), "a worker needs at least one client");
        assert!(index < worker_count, "the worker index must be below the worker count");
        let (sender, commands) = mpsc::unbounded_channel();
        let keys_completed = Arc::new(AtomicU64::new(0));
        let handle = WorkerHandle { commands: sender, keys_completed: keys_completed.clone() };
        (handle, Worker { index, worker_count, has_own_cpu: false, targets, commands, keys_completed })
    }

    /// Executes commands until all handles are dropped. Must run on a runtime that supports `spawn_local`.
    pub async fn serve(mut self) {
        while let Some(command) = self.commands.recv().await {
            self.execute(command).await;
        }
    }

    /// Returns the statistics of each client that provides them.
    async fn stats(&self) -> Vec<SessionStats> {
        let mut all = Vec::new();
        for target in &self.targets {
            all.extend(target.stats().await);
        }
        all
    }

    async fn execute(&self, command: WorkerCommand) {
        let report_tx = command.report_tx.clone();
        let started = command.started;
        let before = self.stats().await;
        let state = Rc::new(PhaseState::new(command, (self.index, self.worker_count), self.keys_completed.clone()));
        let mut callers = JoinSet::new();
        let own_tasks = (0..state.workload.tasks).skip(self.index).step_by(self.worker_count);
        for (position, number) in own_tasks.enumerate() {
            let client = position % self.targets.len();
            let Some(target) = self.targets.get(client) else { continue };
            let id = CallerId { number: number as u64, client: (client * self.worker_count + self.index) as u64 };
            callers.spawn_local(caller::run(state.clone(), target.clone(), id));
        }
        let pacer = match &state.schedule {
            Schedule::Open(_) => Some(spawn_local(pacer::run_pacer(state.clone(), self.has_own_cpu))),
            Schedule::Closed(_) => None,
        };
        // Report the counters once per second until all callers have finished.
        let mut second = 0;
        loop {
            tokio::select! {
                biased;
                ended = callers.join_next() => match ended {
                    None => break,
                    Some(Ok(())) => {}
                    Some(Err(_panic)) => state.counters.borrow_mut().errors.lost_callers += 1,
                },
                () = sleep_until((started + Duration::from_secs(second + 1)).into()) => {
                    let passed = started.elapsed().as_secs().max(second + 1);
                    // The send fails only if the runner is gone.
                    drop(report_tx.send(WorkerReport::Second {
                        worker: self.index,
                        second: passed - 1,
                        counters: state.counters.take(),
                    }));
                    second = passed;
                    state.stop_if_requested();
                }
            }
        }
        if let Some(pacer) = pacer {
            pacer.abort();
        }
        let open_loop = state.finish();
        for (before, after) in before.into_iter().zip(self.stats().await) {
            let retries = after.retries - before.retries;
            state.counters.borrow_mut().add_stages(after.stages.since(before.stages), retries);
        }
        drop(report_tx.send(WorkerReport::Done { remainder: state.counters.take(), open_loop }));
    }
}
