//! Executes one simulation run.
//!
//! A run has three phases. First the clients run their workload while faults are injected. Then the faults are healed,
//! and the cluster must become available and converge. Finally the client history is checked for lost writes and
//! linearizability. A violation ends the first two phases early.

use crate::checker::lost_writes::lost_writes;
use crate::faults::{FaultInjector, InjectedFault};
use crate::plan::{Options, Plan};
use crate::report;
use crate::workload::Caller;
use crate::workload::client::LONG_ATTEMPT_TIMEOUT_MS;
use crate::workload::history::History;
use crate::workload::processes::Clients;
use crate::workload::stale_read_probe::{StaleReadProbe, key_per_shard};
use crate::world::cluster::{Cluster, StoreRunner, production_runner};
use crate::world::executor::{Executor, TaskGroup};
use lincheck::Op;
use ringkv_core::raft::Role;
use ringkv_session::ReadLevel;
use ringkv_wire::ids::StoreId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// Time after the last fault within which every shard must accept writes again.
const LIVENESS_TIMEOUT_MS: u64 = 10_000;
/// Time that the replicas then have to converge to the same state.
const CONVERGE_TIMEOUT_NS: u64 = 10_000 * MS;

/// Keys per request in the final read of all keys. Reading 1,000 keys one by one could time out on a store that is slow
/// but correct.
const AUDIT_BATCH_KEYS: usize = 50;
/// Interval between the periodic checks of stores and client sessions.
const CHECK_INTERVAL_NS: u64 = 1_000 * MS;

/// Interval between periodic digests of all replicas.
const DIGEST_INTERVAL_S: u64 = 10;
/// Interval between checks for convergence.
const CONVERGE_POLL_NS: u64 = 10 * MS;
/// Interval between digest attempts on a replica whose tree is being repaired.
const REPAIR_POLL_NS: u64 = 500 * MS;

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The trace hash, which covers task scheduling, network deliveries, faults, applied entries and replies.
    pub trace: u64,
    /// The violations found. Empty if the run passed.
    pub violations: Vec<String>,
    /// Number of operations attempted and acknowledged.
    pub operations: (usize, usize),
    /// Number of elections won.
    pub elections: usize,
    /// The faults that were injected.
    pub faults: Vec<InjectedFault>,
    /// Planned duration of the workload, in virtual nanoseconds.
    pub load_ns: u64,
    /// Number of operations attempted and acknowledged, counting only those that began during the workload.
    pub load_operations: (usize, usize),
    /// Number of workload clients.
    pub clients: usize,
    /// Counters of the stores, WALs, clients and disks, summed across restarts.
    pub counters: BTreeMap<String, u64>,
    /// For a failed run, the recent events of the nodes involved, one line each.
    pub events: Vec<String>,
    /// Number of task polls.
    pub polls: u64,
    /// Virtual time at the end of the run, in nanoseconds.
    pub virtual_ns: u64,
    /// All client operations and their results.
    pub history: Vec<Op>,
}

/// Runs a seed with the production store. A panic during the run is reported as a violation.
pub fn run(seed: u64, options: &Options) -> Outcome {
    run_with(seed, options, production_runner())
}

/// Like [`run`], but starts each store with `runner`.
pub fn run_with(seed: u64, options: &Options, runner: StoreRunner) -> Outcome {
    let plan = Plan::new(seed, options);
    let exec = Executor::new(seed);
    let sim_exec = exec.clone();
    CURRENT_EXECUTOR.set(Some(exec.clone()));
    let run = Simulation::new(sim_exec, plan, runner, options);
    let (cluster, faults) = (run.cluster.clone(), run.faults.clone());
    let result = catch_unwind(AssertUnwindSafe(move || run.execute()));
    CURRENT_EXECUTOR.set(None);
    match result {
        Ok(outcome) => outcome,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            let location = PANIC_LOCATION.take().unwrap_or_default();
            let message = format!("at {} ms: panic at {location}: {}", exec.now_ns() / MS, text.unwrap_or_default());
            Outcome {
                trace: exec.trace(),
                events: cluster.events.recent(&(0..cluster.plan.nodes).collect()),
                violations: vec![message],
                virtual_ns: exec.now_ns(),
                faults: faults.injected(),
                load_ns: cluster.plan.load_ns,
                clients: cluster.plan.workload.clients,
                ..Outcome::default()
            }
        }
    }
}

thread_local! {
    static PANIC_LOCATION: Cell<Option<String>> = const { Cell::new(None) };
    static CURRENT_EXECUTOR: RefCell<Option<Executor>> = const { RefCell::new(None) };
}

/// Returns the virtual time in nanoseconds of the run on this thread, or 0 if there is none.
pub fn virtual_now_ns() -> u64 {
    CURRENT_EXECUTOR.with_borrow(|exec| exec.as_ref().map_or(0, Executor::now_ns))
}

/// Installs a process-wide panic hook that prints nothing. It saves the panic's location for the run's outcome.
pub fn silence_panics() {
    std::panic::set_hook(Box::new(|info| PANIC_LOCATION.set(info.location().map(|location| location.to_string()))));
}

struct Simulation {
    cluster: Rc<Cluster>,
    history: Rc<History>,
    harness_group: TaskGroup,
    clients: Rc<Clients>,
    faults: Rc<FaultInjector>,
    /// Virtual time of the next periodic check.
    next_check_ns: Cell<u64>,
    /// Virtual time of the next status log.
    next_status_ns: Cell<u64>,
    /// Virtual time at which the run stops without its final checks.
    stop_ns: u64,
}

impl Simulation {
    fn new(exec: Executor, plan: Plan, runner: StoreRunner, options: &Options) -> Simulation {
        let harness_group = exec.new_group();
        let cluster = Rc::new(Cluster::new(exec.clone(), plan, runner));
        let history = Rc::new(History::new(exec, cluster.map.clone(), cluster.checker.clone()));
        let clients = Rc::new(Clients::new(cluster.clone(), history.clone()));
        let faults = FaultInjector::new(cluster.clone(), clients.clone());
        StaleReadProbe::start(&cluster, &clients, history.clone());
        let next_status_ns = Cell::new(if options.verbose { options.quiet_until_ns } else { u64::MAX });
        cluster.events.set_tracing(options.trace_events);
        let stop_ns = options.until_ns.unwrap_or(u64::MAX);
        let next_check_ns = Cell::new(0);
        Simulation { cluster, history, harness_group, clients, faults, next_check_ns, next_status_ns, stop_ns }
    }

    /// Advances the simulation until `done` returns true, a violation is found, or `until_ns` is reached. Returns true
    /// only in the first case.
    fn run_until(&self, until_ns: u64, done: impl Fn() -> bool) -> bool {
        let exec = &self.cluster.exec;
        loop {
            exec.run_ready();
            self.cluster.net.transmit_all();
            if exec.now_ns() >= self.next_check_ns.get() {
                self.next_check_ns.set(exec.now_ns() + CHECK_INTERVAL_NS);
                self.cluster.check_stores();
                self.history.check_sessions();
                let seconds = exec.now_ns() / CHECK_INTERVAL_NS;
                if seconds % DIGEST_INTERVAL_S == DIGEST_INTERVAL_S - 1 {
                    self.start_digests(None);
                }
            }
            if exec.now_ns() >= self.next_status_ns.get() {
                self.next_status_ns.set(exec.now_ns() + 1_000 * MS);
                log_status(&self.cluster);
            }
            if done() {
                return true;
            }
            if self.cluster.checker.has_violations() || !exec.advance(until_ns.min(self.stop_ns)) {
                return false;
            }
        }
    }

    fn execute(self) -> Outcome {
        let (cluster, exec) = (&self.cluster, &self.cluster.exec);
        let plan = &cluster.plan;
        (0..plan.nodes).for_each(|n| cluster.start(n));
        (0..plan.workload.clients).for_each(|n| self.clients.start(n));
        exec.spawn(self.harness_group, self.faults.clone().run(plan.load_ns));
        self.run_until(plan.load_ns, || false);
        // Outside the fault model the cluster need not recover, but the history must still be correct.
        if !cluster.checker.has_violations() && !self.is_stopped() && !plan.beyond_fault_model {
            self.faults.stop();
            self.check_recovery();
        }
        if self.is_stopped() {
            log_status(cluster);
        }
        let mut outcome = self.build_outcome();
        cluster.clear();
        let counts = cluster.counters().into_iter().chain(self.history.counters());
        outcome.counters = counts.map(|(name, n)| (name.to_owned(), n)).collect();
        outcome
    }

    fn is_stopped(&self) -> bool {
        self.cluster.exec.now_ns() >= self.stop_ns
    }

    /// Checks that, after the faults have ended, every shard accepts writes, every key is readable, and the replicas
    /// converge. The reads enter the history, where they expose any lost write.
    fn check_recovery(&self) {
        let (cluster, exec) = (&self.cluster, &self.cluster.exec);
        let auditor = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let (finished, violations) = (Rc::new(Cell::new(false)), Rc::new(RefCell::new(Vec::new())));
        let (done, task_violations, caller) = (finished.clone(), violations.clone(), auditor.clone());
        let (probes, keys) = (key_per_shard(&cluster.map, "probe"), cluster.plan.workload.keys);
        // Reads that need a corrupt table are allowed to fail.
        let corrupt = cluster.nodes.iter().any(|node| node.corruption().tables);
        let timeout_ms = if corrupt { 200 } else { LIVENESS_TIMEOUT_MS };
        exec.spawn(self.harness_group, async move {
            let started = exec_now(&caller);
            for (shard, key) in probes {
                let left_ms = LIVENESS_TIMEOUT_MS.saturating_sub((exec_now(&caller) - started) / MS);
                if !caller.put(&key, 1, left_ms.max(1)).await {
                    task_violations
                        .borrow_mut()
                        .push(format!("{shard} accepts no writes {LIVENESS_TIMEOUT_MS} ms after the last fault"));
                    break;
                }
            }
            let keys: Vec<String> = (0..keys).map(|n| format!("k{n}")).collect();
            for keys in keys.chunks(AUDIT_BATCH_KEYS) {
                let got = caller.get_many(keys, timeout_ms, ReadLevel::Linearizable).await;
                if let Some(at) = got.iter().position(|got| !got && !corrupt) {
                    task_violations.borrow_mut().push(format!("{} is unreadable after all faults ended", keys[at]));
                    break;
                }
            }
            done.set(true);
        });
        let deadline_ns = exec.now_ns() + 3 * LIVENESS_TIMEOUT_MS * MS;
        if !self.run_until(deadline_ns, || finished.get()) && !cluster.checker.has_violations() && !self.is_stopped() {
            cluster.checker.report_violation("the final writes and reads timed out".to_owned());
        }
        violations.borrow_mut().drain(..).for_each(|message| cluster.checker.report_violation(message));
        if !cluster.checker.has_violations() && !self.is_stopped() {
            self.check_convergence();
        }
    }

    /// Checks that all replicas reach the same applied index, that the idle WALs shrink to their bound, and that the
    /// replicas' digests are equal.
    fn check_convergence(&self) {
        let (exec, checker, next_ns) = (&self.cluster.exec, &self.cluster.checker, Cell::new(0));
        let deadline_ns = exec.now_ns() + CONVERGE_TIMEOUT_NS;
        let converged = || {
            let due = exec.now_ns() >= next_ns.get();
            if due {
                next_ns.set(exec.now_ns() + CONVERGE_POLL_NS);
            }
            due && self.divergence().is_none()
        };
        if !self.run_until(deadline_ns, converged) {
            if !checker.has_violations() && !self.is_stopped() {
                let message = self.divergence().unwrap_or_default();
                checker.report_violation(format!("replicas did not converge: {message}"));
            }
            return;
        }
        next_ns.set(0);
        let wal_bounded = || {
            let due = exec.now_ns() >= next_ns.get();
            if due {
                next_ns.set(exec.now_ns() + CONVERGE_POLL_NS);
            }
            due && self.cluster.oversized_wal().is_none()
        };
        if !self.run_until(deadline_ns, wal_bounded) {
            let message = self.cluster.oversized_wal().filter(|_| !checker.has_violations() && !self.is_stopped());
            return message.into_iter().for_each(|message| checker.report_violation(message));
        }
        let remaining = self.start_digests(Some(deadline_ns - REPAIR_POLL_NS));
        if !self.run_until(deadline_ns, || remaining.get() == 0) && !checker.has_violations() && !self.is_stopped() {
            checker.report_violation("the final digests timed out".to_owned());
        }
    }

    /// Starts a digest of every replica, and returns a counter of the digests still running.
    ///
    /// During the fault phase `repair_deadline_ns` is `None`, and errors are ignored. Otherwise a failed digest is
    /// retried until the deadline, because its tree may be under repair. An error after the deadline is a violation
    /// unless the node's disk was corrupted.
    fn start_digests(&self, repair_deadline_ns: Option<u64>) -> Rc<Cell<usize>> {
        let digests = self.cluster.digests();
        let remaining = Rc::new(Cell::new(digests.len()));
        for (store, shard, digesting) in digests {
            let (cluster, remaining) = (self.cluster.clone(), remaining.clone());
            self.cluster.exec.spawn(self.harness_group, async move {
                let (exec, checker) = (&cluster.exec, &cluster.checker);
                let mut digest = digesting.await;
                while digest.is_err() && repair_deadline_ns.is_some_and(|deadline_ns| exec.now_ns() < deadline_ns) {
                    exec.sleep(REPAIR_POLL_NS).await;
                    let Some(digesting) = cluster.digest(store, shard) else { continue };
                    digest = digesting.await;
                }
                match digest {
                    Ok(digest) => checker.on_digest(store, shard, digest),
                    Err(error) if repair_deadline_ns.is_some() && !cluster.corruption_of(store).any => {
                        checker.report_violation(format!("{store} {shard}: digest failed: {error}"));
                    }
                    Err(_) => {}
                }
                remaining.set(remaining.get() - 1);
            });
        }
        remaining
    }

    /// Describes the first shard whose intact replicas are not all open and at the same applied index.
    fn divergence(&self) -> Option<String> {
        let views = self.cluster.views();
        for shard in &self.cluster.map.shards {
            let of = views.iter().flat_map(|view| view.shards.iter().map(move |s| (view.id, s)));
            let replicas: Vec<_> = of.filter(|(_, s)| s.shard == shard.id).collect();
            // A corrupt replica may be down, and a corrupt leader may be unable to bring its followers up to date.
            let is_corrupt = |store: StoreId| self.cluster.corruption_of(store).any;
            if replicas.iter().any(|(id, s)| is_corrupt(*id) && s.role == Role::Leader) {
                continue;
            }
            let replicas: Vec<_> = replicas.into_iter().filter(|(id, _)| !is_corrupt(*id)).collect();
            let expected = shard.replicas.iter().filter(|id| !is_corrupt(**id)).count();
            let applied: BTreeSet<u64> = replicas.iter().map(|(_, s)| s.applied).collect();
            if replicas.len() != expected || applied.len() != 1 {
                let text: Vec<String> = replicas
                    .iter()
                    .map(|(id, s)| format!("{id} {:?} t{} applied {}/{}", s.role, s.term, s.applied, s.last_index))
                    .collect();
                return Some(format!("{}: {}", shard.id, text.join(", ")));
            }
        }
        None
    }

    fn build_outcome(&self) -> Outcome {
        let (cluster, plan) = (&self.cluster, &self.cluster.plan);
        let history = self.history.take();
        let mut violations = cluster.checker.take_violations();
        if !self.is_stopped() {
            violations.extend(lost_writes(&history));
            violations.extend(lincheck::check(&history).findings.iter().map(|finding| finding.to_string()));
        }
        let acknowledged = |ops: &mut dyn Iterator<Item = &Op>| {
            ops.fold((0, 0), |(n, ok), op| (n + 1, ok + usize::from(op.outcome == lincheck::Outcome::Ok)))
        };
        let events =
            if violations.is_empty() { Vec::new() } else { report::recent_events(cluster, &history, &violations) };
        Outcome {
            trace: cluster.exec.trace(),
            violations,
            operations: acknowledged(&mut history.iter()),
            elections: cluster.checker.elections(),
            faults: self.faults.injected(),
            load_ns: plan.load_ns,
            load_operations: acknowledged(&mut history.iter().filter(|op| op.call < plan.load_ns)),
            clients: plan.workload.clients,
            counters: BTreeMap::new(),
            events,
            polls: cluster.exec.polls(),
            virtual_ns: cluster.exec.now_ns(),
            history,
        }
    }
}

/// Logs the status of every store. This is not a task, because a task would change the schedule and the trace hash.
fn log_status(cluster: &Cluster) {
    tracing::info!(target: "kvsim", "{} connections", cluster.net.connections());
    for (n, _) in cluster.nodes.iter().enumerate().filter(|(_, node)| !node.is_up()) {
        tracing::info!(target: "kvsim", "n{}: down", n + 1);
    }
    for view in cluster.views() {
        let shards = view.shards.iter().map(|s| {
            let leader = s.leader.map_or("-".to_owned(), |leader| leader.to_string());
            let (commit, last) = (s.commit, s.last_index);
            format!("{} {:?} t{} leader {leader} {}/{commit}/{last}", s.shard, s.role, s.term, s.applied)
        });
        let shards: Vec<String> = shards.collect();
        let (admitted, failed, memtables) = (view.admitted, view.failed, view.memtable_bytes);
        tracing::info!(
            target: "kvsim",
            "{}: admitted {admitted} failed {failed} memtables {memtables}: {}", view.id, shards.join("; ")
        );
    }
}

fn exec_now(caller: &Caller) -> u64 {
    caller.client.host().exec().now_ns()
}
