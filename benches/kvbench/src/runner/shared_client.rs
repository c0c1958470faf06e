//! A worker whose callers are tasks of a multi-thread runtime and share one client, as in a typical application.
//!
//! The callers of the usual worker cannot leave their thread. These can, so they take their keys and counters from
//! the [`Stripe`] of the thread that currently runs them. The client is thus the only point of contention.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use ringkv::Client;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::worker::{OpenLoopStats, WorkerCommand, WorkerHandle, WorkerReport};
use crate::workload::WorkloadOp;
use crate::{Counters, InsertStride, KeyChooser, KeyFormatter, LoadMode, PhaseKind, Target, Values, Workload, Ycsb};

static NEXT_THREAD_NUMBER: AtomicUsize = AtomicUsize::new(0);
thread_local!(static THREAD_NUMBER: usize = NEXT_THREAD_NUMBER.fetch_add(1, Ordering::Relaxed));

/// Returns whether `workload` is a plain closed loop of single gets and puts.
pub fn supports(workload: &Workload) -> bool {
    use PhaseKind::{Get, Load, Mixed, Put, Verify};
    let is_plain =
        |kind| matches!(kind, Load | Verify | Get | Put | Mixed { .. } | PhaseKind::Ycsb(Ycsb::A | Ycsb::B | Ycsb::C));
    matches!(workload, Workload { batch: 1, deletes_percent: 0, load_mode: LoadMode::Closed, stop_file: None, .. })
        && workload.think_time.is_zero()
        && workload.phases.iter().all(|phase| is_plain(phase.kind))
}

/// The runtime and its client.
pub struct Worker {
    client: Client,
    runtime: Runtime,
    commands: mpsc::UnboundedReceiver<WorkerCommand>,
}

impl Worker {
    /// Starts a runtime with `threads` threads, and connects the client on it.
    pub fn connect(builder: ringkv::Builder, threads: usize) -> anyhow::Result<(WorkerHandle, Worker)> {
        let mut settings = if threads > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
        let runtime = settings.worker_threads(threads.max(1)).enable_all().build()?;
        let client = runtime.block_on(builder.connect())?;
        let (sender, commands) = mpsc::unbounded_channel();
        Ok((WorkerHandle { commands: sender, keys_completed: Arc::default() }, Worker { client, runtime, commands }))
    }

    /// Executes commands until all handles are dropped.
    pub fn serve(mut self) {
        while let Some(command) = self.runtime.block_on(self.commands.recv()) {
            self.runtime.block_on(self.execute(command));
        }
    }

    async fn execute(&self, command: WorkerCommand) {
        let Workload { keys, seed, value_bytes, tasks, .. } = *command.workload;
        let distribution = command.workload.distribution_of(command.phase.kind);
        let stride = InsertStride { offset: 0, step: 1 };
        let stripe = |number| {
            let chooser = KeyChooser::new(distribution, keys, seed, command.interval_id << 16 | number, stride);
            Mutex::new(Stripe { chooser, values: Values::new(value_bytes), counters: Counters::default() })
        };
        let stripes = (0..self.runtime.metrics().num_workers() as u64).map(stripe).collect();
        let interval = Arc::new(Interval { stripes, formatter: KeyFormatter::new(&command.workload.prefix), command });
        let mut callers: JoinSet<()> =
            (0..tasks as u64).map(|number| interval.clone().call(self.client.clone(), number)).collect();
        let mut remainder = Counters::default();
        while let Some(ended) = callers.join_next().await {
            remainder.errors.lost_callers += u64::from(ended.is_err());
        }
        (0..interval.stripes.len()).for_each(|number| remainder.merge(&interval.stripe(number).counters));
        drop(interval.command.report_tx.send(WorkerReport::Done { remainder, open_loop: OpenLoopStats::default() }));
    }
}

/// The state of one thread. The alignment prevents false sharing.
#[repr(align(128))]
struct Stripe {
    chooser: KeyChooser,
    values: Values,
    counters: Counters,
}

struct Interval {
    command: WorkerCommand,
    formatter: KeyFormatter,
    stripes: Vec<Mutex<Stripe>>,
}

impl Interval {
    fn stripe(&self, number: usize) -> MutexGuard<'_, Stripe> {
        self.stripes[number % self.stripes.len()].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the calls of one caller, and checks their results.
    async fn call(self: Arc<Self>, client: Client, caller: u64) {
        let WorkerCommand { workload, phase, keys, deadline, stalls, .. } = &self.command;
        let own_stripe = || THREAD_NUMBER.with(|number| self.stripe(*number));
        let mut now = Instant::now();
        for position in (caller..*keys).step_by(workload.tasks) {
            let (number, value) = {
                let Stripe { chooser, values, .. } = &mut *own_stripe();
                let number = if phase.kind.is_sequential() { position % workload.keys } else { chooser.choose() };
                let is_put = phase.kind.pick_op(0, || chooser.percent()) == WorkloadOp::Put;
                (number, is_put.then(|| values.for_key(number)))
            };
            let key = self.formatter.key(number);
            let is_put = value.is_some();
            let reply = match value {
                Some(value) => Target::put(&client, key, value).await.map(|_| None),
                None => Target::get(&client, key).await,
            };
            let invoked = std::mem::replace(&mut now, Instant::now());
            let Stripe { values, counters, .. } = &mut *own_stripe();
            counters.record_latency(now - invoked, stalls.overlap(invoked, now));
            counters.calls += 1;
            counters.keys += 1;
            if is_put {
                counters.write_latencies.record(now - invoked);
            }
            match reply {
                Err(failure) => {
                    counters.failed_latencies.record(now - invoked);
                    counters.count(failure);
                }
                Ok(_) if is_put => {}
                Ok(None) => counters.errors.absent += 1,
                Ok(Some(found)) => {
                    counters.errors.wrong += u64::from(!values.matches_key(&found.bytes, number, || key))
                }
            }
            if deadline.is_some_and(|deadline| now >= deadline) {
                break;
            }
        }
    }
}
