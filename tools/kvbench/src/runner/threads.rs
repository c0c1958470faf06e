//! The threads that make the calls, and a run of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::Context;
use rustix::thread::{CpuSet, sched_setaffinity};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::oneshot;

use crate::runner::Runner;
use crate::runner::worker::{Worker, WorkerHandle};
use crate::target::Connector;
use crate::{Environment, Recorder, Report, RunOptions, Workload, WorkloadError};

/// Tasks that a thread runs before it looks at its sockets again: looking costs a system call, and a caller that is woken meanwhile
/// travels with the others.
const EVENT_INTERVAL: u32 = 256;

/// How many threads and clients there shall be.
#[derive(Debug, Clone)]
pub struct ThreadConfig {
    /// Threads, at least 1, each with a runtime and clients of its own.
    pub threads: usize,
    /// Clients over all threads; each thread has at least one.
    pub clients: usize,
    /// CPUs to which the threads are pinned in turn; none when empty.
    pub pin: Vec<usize>,
}

/// Lanes that wait for work, with their clients connected.
pub struct Bench {
    workers: Vec<WorkerHandle>,
    clients: usize,
    threads: Vec<JoinHandle<()>>,
}

impl Bench {
    pub(crate) fn from_workers(workers: Vec<WorkerHandle>, clients: usize) -> Bench {
        Bench { workers, clients, threads: Vec::new() }
    }

    /// Starts the threads and connects their clients.
    ///
    /// # Errors
    /// When a thread cannot be started or pinned, or a client does not connect.
    pub async fn start<S: Connector>(source: &S, thread_config: &ThreadConfig) -> anyhow::Result<Bench> {
        let mut starting = Vec::new();
        for number in 0..thread_config.threads.max(1) {
            let (ready_tx, ready_rx) = oneshot::channel();
            let (source, thread_config) = (source.clone(), thread_config.clone());
            let named = thread::Builder::new().name(format!("kvbench-{number}"));
            let thread = named
                .spawn(move || worker_main(number, &source, &thread_config, ready_tx))
                .context("starting a thread")?;
            starting.push((thread, ready_rx));
        }
        let clients = thread_config.clients.max(thread_config.threads);
        let mut bench = Bench { workers: Vec::new(), clients, threads: Vec::new() };
        for (thread, ready_rx) in starting {
            bench.workers.push(ready_rx.await.context("a thread ended early")??);
            bench.threads.push(thread);
        }
        Ok(bench)
    }

    /// Runs the phases of `workload` and gives what was measured.
    ///
    /// Failing calls are counted, not errors of the run. `recorder` receives every call when it is given.
    pub async fn run(
        &self,
        workload: &Workload,
        options: &RunOptions,
        recorder: Option<&mut Recorder>,
    ) -> Result<Report, WorkloadError> {
        workload.validate()?;
        if workload.tasks < self.workers.len() {
            return Err(WorkloadError::TooFewTasks { tasks: workload.tasks, threads: self.workers.len() });
        }
        let shared = Arc::new(workload.clone());
        let mut runner = Runner {
            workers: &self.workers,
            workload: shared,
            options,
            recorder,
            interval_id: 0,
            stalls: Arc::default(),
        };
        let mut phases = Vec::new();
        for phase in &workload.phases {
            phases.push(runner.run_phase(phase).await);
        }
        let conditions = Environment::detect(self.clients, self.workers.len(), workload, options);
        Ok(Report { phases, history: None, conditions })
    }

    /// Ends the threads, and waits for them.
    pub fn shutdown(self) {
        drop(self.workers);
        for thread in self.threads {
            // One that panicked has been missed, and counted, while it had work.
            drop(thread.join());
        }
    }
}

/// One thread: pins itself, connects, and serves.
fn worker_main<S: Connector>(
    number: usize,
    source: &S,
    thread_config: &ThreadConfig,
    ready_tx: oneshot::Sender<anyhow::Result<WorkerHandle>>,
) {
    // Not a `LocalSet`, which runs 61 tasks between two looks at anything else, the client's own included: calls of more callers than
    // that would never travel together.
    let mut settings = Builder::new_current_thread();
    let settings = settings.enable_all().event_interval(EVENT_INTERVAL);
    let runtime = pin(number, thread_config).and_then(|()| Ok(settings.build_local(LocalOptions::default())?));
    let runtime = match runtime {
        Ok(runtime) => runtime,
        // Nobody waits for an answer when another thread has failed before.
        Err(error) => return drop(ready_tx.send(Err(error))),
    };
    let threads = thread_config.threads.max(1);
    let client_count = (0..thread_config.clients.max(threads)).skip(number).step_by(threads).count();
    let serve = async move {
        let mut targets = Vec::new();
        for _ in 0..client_count {
            match source.connect().await {
                Ok(target) => targets.push(target),
                Err(error) => return drop(ready_tx.send(Err(error))),
            }
        }
        let (handle, mut worker) = Worker::new(number, threads, targets);
        worker.has_own_cpu = thread_config.pin.iter().take(threads).collect::<BTreeSet<_>>().len() == threads;
        drop(ready_tx.send(Ok(handle)));
        worker.serve().await;
    };
    runtime.block_on(serve);
}

fn pin(number: usize, thread_config: &ThreadConfig) -> anyhow::Result<()> {
    let Some(cpu) = thread_config.pin.iter().cycle().nth(number).copied() else { return Ok(()) };
    let mut cpu_set = CpuSet::new();
    anyhow::ensure!(cpu < CpuSet::MAX_CPU, "there is no CPU {cpu}");
    cpu_set.set(cpu);
    sched_setaffinity(None, &cpu_set).with_context(|| format!("pinning a thread to CPU {cpu}"))
}
