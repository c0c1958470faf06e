//! The progress check of contention: after the faults, every closure and every plain write on busy keys succeeds.
//!
//! Every second seed has slow disks, and every third one a client that abandons its turns.

use super::progress::TURN_MS;
use super::{MS, Simulation};
use crate::checker::promise::BOUND_MS;
use crate::faults::lasting::LastingFault;
use crate::workload::client::LONG_ATTEMPT_TIMEOUT_MS;
use crate::workload::contended::{self, Phase};
use crate::workload::mix::Job;
use crate::world::rng::{SimRng, Stream};
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::rc::Rc;

const CLIENTS: usize = 4;
const TASKS_PER_CLIENT: usize = 4;
const CLOSURES_PER_TASK: usize = 4;
/// The time for a closure, which may wait for all other tasks before each of its runs.
const CLOSURE_TIMEOUT_MS: u64 = 50_000;
/// The time for a plain write: the default timeout of a client, unless abandoned turns take most of it.
const WRITE_TIMEOUT_MS: u64 = 10_000;
const SLOW_DISKS_NS: u64 = 10_000 * MS;

impl Simulation {
    /// Returns whether the run may go on.
    pub(super) fn check_contention(&self) -> bool {
        let cluster = &self.cluster;
        let exec = &cluster.exec;
        let slow_until_ns = exec.now_ns() + SLOW_DISKS_NS;
        for n in (0..cluster.nodes.len()).filter(|&n| cluster.plan.seed % 2 == 1 && cluster.nodes[n].is_up()) {
            exec.spawn(self.harness_group, LastingFault::SlowDisk(30).inject(cluster.clone(), n, slow_until_ns));
        }
        let abandoned_turns = if cluster.plan.seed.is_multiple_of(3) { 2 } else { 0 };
        if abandoned_turns > 0 {
            let hostile = self.new_contender(CLOSURE_TIMEOUT_MS);
            exec.spawn(self.harness_group, async move {
                for _ in 0..abandoned_turns {
                    contended::abandon_turn(&hostile).await;
                }
            });
        }
        let clients = Vec::from_iter((0..CLIENTS).map(|_| self.new_contender(CLOSURE_TIMEOUT_MS)));
        let writer = self.new_contender(WRITE_TIMEOUT_MS.max(BOUND_MS + abandoned_turns * TURN_MS));
        let finished = Rc::new(Cell::new(false));
        let done = finished.clone();
        exec.spawn(self.harness_group, async move {
            contend(&clients, &writer).await;
            done.set(true);
        });
        let deadline_ns = slow_until_ns + 2 * CLOSURES_PER_TASK as u64 * CLOSURE_TIMEOUT_MS * MS;
        self.expect_by(deadline_ns, 100 * MS, || {
            let has_ended = finished.get() && exec.now_ns() > slow_until_ns;
            (!has_ended).then(|| "Turns: the closures did not end".to_owned())
        })
    }

    fn new_contender(&self, timeout_ms: u64) -> Job {
        let plan = &self.cluster.plan;
        let caller = self.clients.new_caller(self.cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let rng = SimRng::new(plan.seed, Stream::Transactions, caller.number);
        Job { caller, rng, workload: Rc::new(plan.workload.clone()), timeout_ms }
    }
}

async fn contend(clients: &[Job], writer: &Job) {
    let is_done = Cell::new(false);
    let closures = async {
        join_all(clients.iter().cycle().take(CLIENTS * TASKS_PER_CLIENT).map(run_closures)).await;
        is_done.set(true);
    };
    join(closures, join_all((0..3).map(|_| write_until(writer, &is_done)))).await;
}

async fn run_closures(job: &Job) {
    for _ in 0..CLOSURES_PER_TASK {
        if let Err(error) = contended::play(job, Phase::Calm).await {
            job.report_violation(format!("Turns: a closure failed after all faults ended: {error}"));
        }
    }
}

async fn write_until(job: &Job, is_done: &Cell<bool>) {
    while !is_done.get() {
        if !contended::write_blindly(job).await {
            return job.report_violation("Turns: a plain write starved".to_owned());
        }
    }
}
