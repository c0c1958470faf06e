//! Starts the worker threads, each with its own tokio runtime and clients, and runs workloads on them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::Context;
use rustix::thread::{CpuSet, sched_setaffinity};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::oneshot;

use crate::runner::worker::{Worker, WorkerHandle};
use crate::runner::{Runner, shared_client};
use crate::target::Connector;
use crate::{Environment, Report, RunOptions, Workload, WorkloadError};

/// Number of tasks that a thread polls between two checks for I/O events. A high value saves system calls and lets the
/// client batch the calls of more callers.
const EVENT_INTERVAL: u32 = 256;

/// Thread and client counts of a benchmark.
#[derive(Debug, Clone)]
pub struct ThreadConfig {
    /// Number of worker threads, at least 1. Each has its own runtime and clients.
    pub threads: usize,
    /// Number of clients across all threads. Each thread gets at least one.
    pub clients: usize,
    /// CPUs to pin the threads to, assigned round-robin. If empty, threads are not pinned.
    pub pin: Vec<usize>,
}

/// A set of workers with connected clients, ready to run workloads.
pub struct Bench {
    workers: Vec<WorkerHandle>,
    clients: usize,
    threads: Vec<JoinHandle<()>>,
    /// The number of threads that share the only client, after [`Bench::start_shared`].
    sharing_threads: Option<usize>,
}

impl Bench {
    /// Starts the threads and connects their clients.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be started or pinned, or if a client cannot connect.
    pub async fn start<S: Connector>(connector: &S, thread_config: &ThreadConfig) -> anyhow::Result<Bench> {
        let mut starting = Vec::new();
        for number in 0..thread_config.threads.max(1) {
            let (ready_tx, ready_rx) = oneshot::channel();
            let connector = connector.clone();
            let thread_config = thread_config.clone();
            let named = thread::Builder::new().name(format!("kvbench-{number}"));
            let thread = named
                .spawn(move || worker_main(number, &connector, &thread_config, ready_tx))
                .context("starting a thread")?;
            starting.push((thread, ready_rx));
        }
        let clients = thread_config.clients.max(thread_config.threads);
        let mut bench = Bench { workers: Vec::new(), clients, threads: Vec::new(), sharing_threads: None };
        for (thread, ready_rx) in starting {
            bench.workers.push(ready_rx.await.context("a worker thread exited during startup")??);
            bench.threads.push(thread);
        }
        Ok(bench)
    }

    /// Starts one tokio runtime with its default settings and `threads` threads, whose tasks share one client. A single
    /// thread gets the current-thread runtime. Each thread may use all of `cpus`, or any CPU if that list is empty.
    ///
    /// # Errors
    /// As [`Bench::start`].
    pub async fn start_shared(builder: &ringkv::Builder, threads: usize, cpus: &[usize]) -> anyhow::Result<Bench> {
        let (ready_tx, ready_rx) = oneshot::channel();
        let builder = builder.clone();
        let cpus = cpus.to_vec();
        let main = move || match pin(&cpus).and_then(|()| shared_client::Worker::connect(builder, threads)) {
            Ok((handle, worker)) => {
                drop(ready_tx.send(Ok(handle)));
                worker.serve();
            }
            Err(error) => drop(ready_tx.send(Err(error))),
        };
        let thread = thread::Builder::new().name("kvbench-shared".into()).spawn(main).context("starting a thread")?;
        let workers = vec![ready_rx.await.context("a worker thread exited during startup")??];
        Ok(Bench { workers, clients: 1, threads: vec![thread], sharing_threads: Some(threads) })
    }

    /// Runs the phases of `workload` and returns the report.
    ///
    /// Failed calls are counted in the report and do not fail the run.
    ///
    /// # Errors
    /// Returns an error if the workload is invalid, has fewer tasks than there are threads, or does not suit a
    /// shared client.
    pub async fn run(&self, workload: &Workload, options: &RunOptions) -> Result<Report, WorkloadError> {
        workload.validate()?;
        if workload.tasks < self.workers.len() {
            return Err(WorkloadError::TooFewTasks { tasks: workload.tasks, threads: self.workers.len() });
        }
        if self.sharing_threads.is_some() && (options.history.is_some() || !shared_client::supports(workload)) {
            return Err(WorkloadError::SharedClient);
        }
        let shared = Arc::new(workload.clone());
        let mut runner =
            Runner { workers: &self.workers, workload: shared, options, interval_id: 0, stalls: Arc::default() };
        let mut phases = Vec::new();
        for phase in &workload.phases {
            phases.push(runner.run_phase(phase).await);
        }
        let threads = self.sharing_threads.unwrap_or(self.workers.len());
        let conditions = Environment::detect(self.clients, threads, workload, options);
        Ok(Report { phases, history: None, conditions })
    }

    /// Stops and joins the threads.
    pub fn shutdown(self) {
        drop(self.workers);
        for thread in self.threads {
            // A worker that panicked during a phase is already counted in that phase's errors.
            drop(thread.join());
        }
    }
}

/// Body of a worker thread: pins the thread, connects its clients, and executes commands.
fn worker_main<S: Connector>(
    number: usize,
    connector: &S,
    thread_config: &ThreadConfig,
    ready_tx: oneshot::Sender<anyhow::Result<WorkerHandle>>,
) {
    // Use a local runtime, not a `LocalSet`. A `LocalSet` yields to the client's driver task after every 61 tasks,
    // which would limit a batch to the calls of 61 callers.
    let mut settings = Builder::new_current_thread();
    let settings = settings.enable_all().event_interval(EVENT_INTERVAL);
    let cpu = thread_config.pin.iter().cycle().nth(number).copied();
    let runtime = pin(cpu.as_slice()).and_then(|()| Ok(settings.build_local(LocalOptions::default())?));
    let runtime = match runtime {
        Ok(runtime) => runtime,
        // The send fails if startup was already abandoned because another thread failed.
        Err(error) => return drop(ready_tx.send(Err(error))),
    };
    let threads = thread_config.threads.max(1);
    let client_count = (0..thread_config.clients.max(threads)).skip(number).step_by(threads).count();
    let serve = async move {
        let mut targets = Vec::new();
        for _ in 0..client_count {
            match connector.connect().await {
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

/// Confines this thread and the threads that it starts to `cpus`, unless the list is empty.
///
/// # Errors
/// Returns an error if the thread may use none of these CPUs.
pub fn pin(cpus: &[usize]) -> anyhow::Result<()> {
    let Some(&cpu) = cpus.iter().max() else { return Ok(()) };
    let mut cpu_set = CpuSet::new();
    anyhow::ensure!(cpu < CpuSet::MAX_CPU, "CPU {cpu} does not exist; check --pin");
    cpus.iter().for_each(|cpu| cpu_set.set(*cpu));
    sched_setaffinity(None, &cpu_set).with_context(|| format!("pinning a thread to CPU {cpu}"))
}
