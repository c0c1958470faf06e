//! One thread's part in a run: its clients, its callers, its own figures. Lanes share nothing while a phase runs.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use ringkv::SessionStats;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep_until;

use crate::history::WorkerHistory;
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

/// What a lane shall do: its share of a stretch of one phase.
pub(crate) struct WorkerCommand {
    pub workload: Arc<Workload>,
    pub phase: Phase,
    /// Of this lane: place of its first key, and how many keys.
    pub first_key: u64,
    pub keys: u64,
    pub started: Instant,
    pub deadline: Option<Instant>,
    /// In an open loop: keys a second, of all lanes.
    pub rate: Option<f64>,
    pub history: Option<WorkerHistory>,
    pub stalls: Arc<Stalls>,
    /// Differs from stretch to stretch, so that values under a history do.
    pub interval_id: u64,
    /// Where it tells what it did.
    pub report_tx: mpsc::UnboundedSender<WorkerReport>,
}

/// What a lane tells.
pub(crate) enum WorkerReport {
    /// What it counted since it told last; the `second`th second is over, counted from 0.
    Second { worker: usize, second: u64, counters: Counters },
    /// It is done.
    Done { remainder: Counters, open_loop: OpenLoopStats, history: Option<WorkerHistory> },
}

/// What only an open loop has to tell.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenLoopStats {
    /// How late calls were made.
    pub start_delay: Latencies,
    /// Calls that were due and never made, since all callers were waiting until the end. Their latencies count as the time
    /// from when they were due to the end.
    pub unsent: u64,
}

/// What the conductor holds of a lane.
#[derive(Clone)]
pub(crate) struct WorkerHandle {
    pub commands: mpsc::UnboundedSender<WorkerCommand>,
    /// Keys answered in the present stretch.
    pub keys_completed: Arc<AtomicU64>,
}

/// A lane.
pub(crate) struct Worker<T> {
    index: usize,
    /// Lanes in all.
    worker_count: usize,
    /// Its thread is pinned, and no other lane's to the same CPU.
    pub has_own_cpu: bool,
    targets: Vec<T>,
    commands: mpsc::UnboundedReceiver<WorkerCommand>,
    keys_completed: Arc<AtomicU64>,
}

impl<T: Target> Worker<T> {
    /// Lane `number` of `lanes`, with its clients, at least one.
    pub fn new(index: usize, worker_count: usize, targets: Vec<T>) -> (WorkerHandle, Worker<T>) {
        assert!(!targets.is_empty(), "a lane needs a client");
        assert!(index < worker_count, "lanes are counted from 0");
        let (sender, commands) = mpsc::unbounded_channel();
        let keys_completed = Arc::new(AtomicU64::new(0));
        let handle = WorkerHandle { commands: sender, keys_completed: keys_completed.clone() };
        (handle, Worker { index, worker_count, has_own_cpu: false, targets, commands, keys_completed })
    }

    /// Carries out orders until nobody is left who could give one. Needs a runtime that takes tasks of one thread.
    pub async fn serve(mut self) {
        while let Some(command) = self.commands.recv().await {
            self.execute(command).await;
        }
    }

    /// Of each client that knows.
    async fn stats(&self) -> Vec<SessionStats> {
        let mut all = Vec::new();
        for target in &self.targets {
            all.extend(target.stats().await);
        }
        all
    }

    async fn execute(&self, command: WorkerCommand) {
        let (report_tx, started) = (command.report_tx.clone(), command.started);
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
                    // A conductor that is gone needs no telling.
                    drop(report_tx.send(WorkerReport::Second { worker: self.index, second: passed - 1, counters: state.counters.take() }));
                    second = passed;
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
        drop(report_tx.send(WorkerReport::Done {
            remainder: state.counters.take(),
            open_loop,
            history: state.history.take(),
        }));
    }
}
