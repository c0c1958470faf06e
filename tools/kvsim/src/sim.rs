//! Executes one simulation run.
//!
//! A run has four phases. First the clients run their workload while faults are injected. In the [`progress`] phase
//! only a majority is healed, which must serve. Then all faults end, and the cluster must settle and converge. Finally
//! the client history is checked for lost writes and linearizability. A violation ends the first three phases early.

pub mod accidents;
mod contended;
pub mod disk_space;
mod eventual;
mod overload;
pub mod progress;
mod recovery;

use crate::checker::lost_writes::lost_writes;
use crate::faults::{FaultInjector, InjectedFault};
use crate::plan::{Feature, Features, Options, Plan};
use crate::report;
use crate::workload::history::History;
use crate::workload::processes::Clients;
use crate::workload::stale_read_probe::StaleReadProbe;
use crate::workload::watch::set_retentions;
use crate::world::admin::AdminClient;
use crate::world::cluster::{Cluster, StoreRunner, production_runner};
use crate::world::executor::{Executor, TaskGroup};
use lincheck::Op;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// Interval between the periodic checks of stores and client sessions.
const CHECK_INTERVAL_NS: u64 = 1_000 * MS;

/// Interval between periodic digests of all replicas.
const DIGEST_INTERVAL_S: u64 = 10;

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
    /// The features that the seed has drawn.
    pub features: Features,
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
    /// The operations on registers, and their results.
    pub history: Vec<Op>,
}

impl Outcome {
    /// Returns the value of the counter `name`.
    ///
    /// # Panics
    /// Panics if no counter has that name.
    #[track_caller]
    pub fn counter(&self, name: &str) -> u64 {
        report::counters::get(&self.counters, name)
    }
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
    let cluster = run.cluster.clone();
    let faults = run.faults.clone();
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
                events: cluster.events.recent(&(0..cluster.map().next_node.0 as usize).collect()),
                violations: vec![message],
                virtual_ns: exec.now_ns(),
                faults: faults.injected(),
                load_ns: cluster.plan.load_ns,
                features: cluster.plan.features.clone(),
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
        let cluster = Cluster::new(exec.clone(), plan, runner);
        let history = Rc::new(History::new(exec, cluster.checker.clone()));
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
                if seconds % DIGEST_INTERVAL_S == DIGEST_INTERVAL_S - 1 && self.cluster.is_observed() {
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
        let cluster = &self.cluster;
        let exec = &self.cluster.exec;
        let plan = &cluster.plan;
        let small_disks = self.start_small_disks();
        (0..plan.nodes).for_each(|n| cluster.start(n));
        (0..plan.workload.clients).for_each(|n| self.clients.start(n));
        exec.spawn(self.harness_group, self.faults.clone().run(plan.load_ns));
        if !plan.workload.watch.retentions_ms.is_empty() {
            let host = cluster.tool_host(cluster.net.add_machine(), self.harness_group);
            exec.spawn(self.harness_group, set_retentions(cluster.clone(), AdminClient::new(host, cluster.seeds())));
        }
        if let Some(eventual) = plan.eventual.clone() {
            let host = cluster.tool_host(cluster.net.add_machine(), self.harness_group);
            let admin = AdminClient::new(host, cluster.seeds());
            exec.spawn(self.harness_group, eventual.create_keyspaces(cluster.clone(), admin));
        }
        let has_progress_phase = plan.has(Feature::Progress) && !plan.beyond_fault_model;
        if has_progress_phase {
            self.prepare_progress();
        }
        self.run_until(plan.load_ns, || false);
        let may_go_on = !cluster.checker.has_violations() && !self.is_stopped();
        if may_go_on && (!has_progress_phase || self.check_progress()) {
            exec.kill(small_disks);
            self.faults.heal_all_but(&BTreeSet::new());
            if plan.beyond_fault_model { self.read_surviving_keys() } else { self.check_recovery() }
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

    fn build_outcome(&self) -> Outcome {
        let cluster = &self.cluster;
        let plan = &self.cluster.plan;
        let [operations, load_operations] = [u64::MAX, plan.load_ns].map(|ns| self.history.count_operations(ns));
        let history = self.history.take();
        let mut violations = cluster.checker.take_violations();
        if !self.is_stopped() {
            violations.extend(lost_writes(&history));
            let reports = [lincheck::check(&history), lincheck::check_lists(&self.history.take_lists())];
            violations.extend(reports.iter().flat_map(|report| &report.findings).map(|finding| finding.to_string()));
        }
        let events =
            if violations.is_empty() { Vec::new() } else { report::recent_events(cluster, &history, &violations) };
        Outcome {
            trace: cluster.exec.trace(),
            violations,
            operations,
            elections: cluster.checker.elections(),
            faults: self.faults.injected(),
            load_ns: plan.load_ns,
            load_operations,
            features: plan.features.clone(),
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
    let map = cluster.map();
    for node in &map.nodes {
        let is_up = cluster.index_of(node.id).is_some_and(|n| cluster.nodes[n].is_up());
        tracing::info!(target: "kvsim", "{}: {}, {}", node.id, node.state, if is_up { "up" } else { "down" });
    }
    for shard in &map.shards {
        let replicas: Vec<String> = shard.replicas.iter().map(|r| format!("{} {:?}", r.member(), r.role)).collect();
        tracing::info!(target: "kvsim", "epoch {}: {} {:?}: {}", map.epoch, shard.id, shard.state, replicas.join(", "));
    }
    for view in cluster.views() {
        let shards = view.shards.iter().map(|s| {
            let leader = s.leader.map_or("-".to_owned(), |leader| leader.to_string());
            let commit = s.commit;
            let last = s.last_index;
            format!("{} {:?} t{} leader {leader} {}/{commit}/{last}", s.shard, s.role, s.term, s.applied)
        });
        let eventual = view.eventual.replicas.iter().map(|r| {
            format!("{} {:?} root {:x} agreed {:?} damage {:?}", r.shard, r.phase, r.root, r.agreed_ms, r.damage)
        });
        let hints = (view.eventual.hints > 0).then(|| format!("{} hints", view.eventual.hints));
        let shards: Vec<String> = shards.chain(eventual).chain(hints).collect();
        let epoch = view.map.epoch;
        let failed = view.failed;
        let corrupt = view.awaiting_reset;
        tracing::info!(
            target: "kvsim",
            "{}: epoch {epoch} failed {failed} awaiting reset {corrupt} memtables {}: {}",
            view.id, view.memtable_bytes, shards.join("; ")
        );
    }
}
