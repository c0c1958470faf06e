//! The third phase of a run: after the last fault, the cluster must become available, settle and converge.

use super::{MS, Simulation};
use crate::checker::settled::find_unsettled;
use crate::plan::Feature;
use crate::workload::client::LONG_ATTEMPT_TIMEOUT_MS;
use crate::workload::mix::Job;
use crate::workload::snapshot::SnapshotReader;
use crate::workload::stale_read_probe::key_per_shard;
use crate::workload::{Caller, counters, transactions};
use crate::world::rng::{SimRng, Stream};
use ringkv_session::ReadLevel;
use ringkv_shard::handle::StoreView;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Time after the last fault within which every shard must accept writes again.
const LIVENESS_TIMEOUT_MS: u64 = 10_000;
/// Timeout of each put that tests this, in milliseconds.
const PROBE_TIMEOUT_MS: u64 = 2_500;
/// Time after the last fault within which the operator must finish and the cluster must match its map.
pub(super) const SETTLE_TIMEOUT_NS: u64 = 120_000 * MS;
/// Time for which the map of a settled cluster must not change. A shorter pause could be that between two moves.
const QUIET_NS: u64 = 2_500 * MS;
/// Interval between checks for a settled cluster.
const SETTLE_POLL_NS: u64 = 500 * MS;
/// Time that the watches then have to report all writes. It allows for a poll that is lost with a half-open connection.
const CATCH_UP_TIMEOUT_NS: u64 = 20_000 * MS;
/// Time within which the last read snapshots must have ended, and their leases too.
const PINS_TIMEOUT_NS: u64 = 30_000 * MS;
/// Time within which the last transactions must have ended.
const TRANSACTIONS_TIMEOUT_NS: u64 = 10_000 * MS;
/// Time that the replicas then have to converge to the same state.
const CONVERGE_TIMEOUT_NS: u64 = 10_000 * MS;
/// Time after which a store without load has found its WAL idle. Until then, it keeps further spare segments.
const WAL_IDLE_NS: u64 = 2 * ringkv_storage::compaction::activity::IDLE_MS * MS;
/// Interval between checks for convergence.
const CONVERGE_POLL_NS: u64 = 10 * MS;
/// Interval between digest attempts on a replica whose tree is being repaired.
const REPAIR_POLL_NS: u64 = 500 * MS;
/// Keys per request in the final read of all keys. Reading 1,000 keys one by one could time out on a store that is slow
/// but correct.
const AUDIT_BATCH_KEYS: usize = 50;

impl Simulation {
    /// Runs the checks of the third phase, until one of them fails.
    pub(super) fn check_recovery(&self) {
        let cluster = &self.cluster;
        let exec = &self.cluster.exec;
        // The cluster resets a store at most once per replacement delay, which may exceed the time for settling.
        let is_corrupt_again = |view: &StoreView| view.awaiting_reset && view.map.reset_epoch(view.id) > 0;
        let reset_ms = if cluster.views().iter().any(is_corrupt_again) { cluster.plan.replace_after_ms } else { 0 };
        let settle_by_ns = exec.now_ns() + SETTLE_TIMEOUT_NS + reset_ms * MS;
        let epoch = cluster.map().epoch;
        let workload = &cluster.plan.workload;
        let _passed = self.check_availability()
            && (cluster.plan.static_map || self.check_settling(settle_by_ns))
            && (!cluster.plan.has(Feature::Progress) || self.check_status(settle_by_ns))
            && cluster.plan.disk_space.as_ref().is_none_or(|plan| self.check_disk_space(plan))
            && (!workload.is_contended || self.check_contention())
            // The moves and the transactions since the first reads must not have lost a write either.
            && ((cluster.map().epoch == epoch && !workload.is_contended) || self.check_availability())
            && self.check_watches()
            && self.check_pins()
            && self.check_transactions_end()
            && (!cluster.plan.workload.has_snapshots || self.check_snapshot())
            && self.check_eventual()
            && self.check_convergence()
            && (!cluster.plan.has(Feature::Accident) || self.check_accident())
            && (!cluster.plan.has(Feature::Overload) || self.check_overload());
    }

    /// Adds a read of every key to the history. Outside the fault model a shard need not answer, but it must be right.
    pub(super) fn read_surviving_keys(&self) {
        let cluster = &self.cluster;
        let exec = &self.cluster.exec;
        let caller = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let keys: Vec<String> = (0..cluster.plan.workload.keys).map(|n| format!("k{n}")).collect();
        exec.spawn(self.harness_group, async move {
            caller.get_many(&keys, LIVENESS_TIMEOUT_MS, ReadLevel::ReadIndex).await;
        });
        self.run_until(exec.now_ns() + (LIVENESS_TIMEOUT_MS + 1_000) * MS, || false);
    }

    /// Runs until `find_problem` returns `None`, calling it every `poll_ns`. Reports the problem that remains at
    /// `deadline_ns`. Returns whether the run may go on.
    pub(super) fn expect_by(&self, deadline_ns: u64, poll_ns: u64, find_problem: impl Fn() -> Option<String>) -> bool {
        let exec = &self.cluster.exec;
        let checker = &self.cluster.checker;
        let next_ns = Cell::new(0);
        let is_done = || {
            let is_due = exec.now_ns() >= next_ns.get();
            if is_due {
                next_ns.set(exec.now_ns() + poll_ns);
            }
            is_due && find_problem().is_none()
        };
        if !self.run_until(deadline_ns, is_done) && !checker.has_violations() && !self.is_stopped() {
            find_problem().into_iter().for_each(|problem| checker.report_violation(problem));
        }
        !checker.has_violations() && !self.is_stopped()
    }

    /// Checks that every shard accepts writes and every key is readable. The reads enter the history, where they expose
    /// any lost write.
    fn check_availability(&self) -> bool {
        let cluster = self.cluster.clone();
        let exec = &self.cluster.exec;
        let caller = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let finished = Rc::new(Cell::new(false));
        let done = finished.clone();
        exec.spawn(self.harness_group, async move {
            let started_ns = cluster.exec.now_ns();
            for (shard, key) in key_per_shard(&cluster.map(), "probe") {
                let left_ms = || LIVENESS_TIMEOUT_MS.saturating_sub((cluster.exec.now_ns() - started_ns) / MS);
                // One put can fail on a healthy shard: after a clock jump, a write whose first attempt got no reply
                // keeps an expiry that the shard rejects.
                while !caller.put(&key, 1, left_ms().clamp(1, PROBE_TIMEOUT_MS)).await {
                    if left_ms() == 0 {
                        let message =
                            format!("{shard} accepts no writes {LIVENESS_TIMEOUT_MS} ms after the last fault");
                        return cluster.checker.report_violation(message);
                    }
                    cluster.exec.sleep(MS).await;
                }
            }
            if let Some(key) = read_all(&caller, cluster.plan.workload.keys).await {
                cluster.checker.report_violation(format!("{key} is unreadable after all faults ended"));
            }
            if cluster.plan.workload.mix_percent > 0 {
                let rng = SimRng::new(cluster.plan.seed, Stream::Client, caller.number << 8 | 1);
                let workload = Rc::new(cluster.plan.workload.clone());
                let job = Job { caller, rng, workload, timeout_ms: LIVENESS_TIMEOUT_MS };
                counters::audit(&job).await;
                if job.workload.has_transactions {
                    transactions::audit(&job).await;
                }
            }
            done.set(true);
        });
        let deadline_ns = exec.now_ns() + 3 * LIVENESS_TIMEOUT_MS * MS;
        self.expect_by(deadline_ns, 0, || (!finished.get()).then(|| "the final writes and reads timed out".to_owned()))
    }

    /// Checks that a snapshot succeeds.
    fn check_snapshot(&self) -> bool {
        let cluster = &self.cluster;
        let caller = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let reader = SnapshotReader::new(caller, SimRng::new(cluster.plan.seed, Stream::Plan, 20));
        let problem = Rc::new(RefCell::new(Some("the final snapshot timed out".to_owned())));
        let result = problem.clone();
        cluster.exec.spawn(self.harness_group, async move {
            result.replace(reader.timeout_ms(LIVENESS_TIMEOUT_MS).require().await.err());
        });
        self.expect_by(cluster.exec.now_ns() + 3 * LIVENESS_TIMEOUT_MS * MS, 0, || problem.borrow().clone())
    }

    /// Checks that the operator's procedures complete, and that the cluster then matches a map that no longer changes.
    pub(super) fn check_settling(&self, deadline_ns: u64) -> bool {
        let cluster = &self.cluster;
        let last_change = Cell::new((0, 0));
        self.expect_by(deadline_ns, SETTLE_POLL_NS, || {
            let epoch = cluster.map().epoch;
            let now_ns = cluster.exec.now_ns();
            let procedures = self.faults.running_procedures();
            if last_change.get().0 != epoch {
                last_change.set((epoch, now_ns));
            }
            let problem = if now_ns < last_change.get().1 + QUIET_NS {
                format!("the map keeps changing at epoch {epoch}")
            } else {
                find_unsettled(cluster).or_else(|| procedures.first().map(|_| "the operator is waiting".to_owned()))?
            };
            Some(format!("the cluster did not settle: {problem}; running procedures: {procedures:?}"))
        })
    }

    /// Checks that every subscriber catches up, and that it then gets a new write.
    fn check_watches(&self) -> bool {
        let cluster = &self.cluster;
        let exec = &self.cluster.exec;
        let subscribers = &self.clients.subscribers;
        if subscribers.is_empty() {
            return true;
        }
        (0..cluster.plan.workload.clients).for_each(|n| self.clients.start(n));
        let find_lag = || subscribers.iter().find_map(|it| it.find_lag(&cluster.checker));
        if !self.expect_by(exec.now_ns() + CATCH_UP_TIMEOUT_NS, CONVERGE_POLL_NS, find_lag) {
            return false;
        }
        let caller = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let keys: BTreeSet<String> = subscribers.iter().map(|it| it.plan.key.to_owned()).collect();
        let finished = Rc::new(Cell::new(false));
        let done = finished.clone();
        exec.spawn(self.harness_group, async move {
            caller.put_many(&Vec::from_iter(keys), PROBE_TIMEOUT_MS).await;
            done.set(true);
        });
        let find_problem = || if finished.get() { find_lag() } else { Some("the last writes timed out".to_owned()) };
        self.expect_by(exec.now_ns() + CATCH_UP_TIMEOUT_NS, CONVERGE_POLL_NS, find_problem)
    }

    /// Checks that no store keeps a hold or a pin.
    fn check_pins(&self) -> bool {
        let find_problem = || {
            let view = self.cluster.views().into_iter().find(|view| view.queues.pins + view.queues.holds > 0)?;
            Some(format!("{} still has {} pins and {} holds", view.id, view.queues.pins, view.queues.holds))
        };
        self.expect_by(self.cluster.exec.now_ns() + PINS_TIMEOUT_NS, SETTLE_POLL_NS, find_problem)
    }

    /// Checks that no store keeps a transaction, a part, a commit record or a request that waits for a lock.
    fn check_transactions_end(&self) -> bool {
        let find_problem = || self.cluster.find_open_transactions();
        self.expect_by(self.cluster.exec.now_ns() + TRANSACTIONS_TIMEOUT_NS, SETTLE_POLL_NS, find_problem)
    }

    /// Checks that all replicas reach the same applied index, that their digests are equal, and that the idle WALs
    /// shrink to their bound.
    fn check_convergence(&self) -> bool {
        let deadline_ns = self.cluster.exec.now_ns() + CONVERGE_TIMEOUT_NS;
        let diverged = || self.divergence().map(|message| format!("replicas did not converge: {message}"));
        if !self.expect_by(deadline_ns, CONVERGE_POLL_NS, diverged) {
            return false;
        }
        let remaining = self.start_digests(Some(deadline_ns - REPAIR_POLL_NS));
        self.expect_by(deadline_ns, 0, || (remaining.get() > 0).then(|| "the final digests timed out".to_owned()))
            && self.expect_by(deadline_ns + WAL_IDLE_NS, CONVERGE_POLL_NS, || self.cluster.oversized_wal())
    }

    /// Starts a digest of every replica, and returns a counter of the digests still running.
    ///
    /// During the fault phase `repair_deadline_ns` is `None`, and errors are ignored. Otherwise a failed digest is
    /// retried until the deadline, because its tree may be under repair. An error after the deadline is a violation.
    pub(super) fn start_digests(&self, repair_deadline_ns: Option<u64>) -> Rc<Cell<usize>> {
        let views = self.cluster.views();
        let remaining = Rc::new(Cell::new(0));
        for (store, shard) in views.iter().flat_map(|view| view.shards.iter().map(|shard| (view.id, shard.shard))) {
            let Some((mut map, digesting)) = self.cluster.digest(store, shard) else { continue };
            let cluster = self.cluster.clone();
            let remaining = remaining.clone();
            remaining.set(remaining.get() + 1);
            self.cluster.exec.spawn(self.harness_group, async move {
                let exec = &cluster.exec;
                let checker = &cluster.checker;
                let mut digest = digesting.await;
                while digest.is_err() && repair_deadline_ns.is_some_and(|deadline_ns| exec.now_ns() < deadline_ns) {
                    exec.sleep(REPAIR_POLL_NS).await;
                    let Some((newer_map, digesting)) = cluster.digest(store, shard) else { continue };
                    map = newer_map;
                    digest = digesting.await;
                }
                match digest {
                    Ok(digest) => checker.on_digest(store, shard, &map, digest),
                    Err(error) if repair_deadline_ns.is_some() => {
                        checker.report_violation(format!("{store} {shard}: digest failed: {error}"));
                    }
                    Err(_) => {}
                }
                remaining.set(remaining.get() - 1);
            });
        }
        remaining
    }

    /// Describes the first Raft shard whose replicas are not all open and at the same applied index.
    fn divergence(&self) -> Option<String> {
        let views = self.cluster.views();
        let map = self.cluster.map();
        for shard in map.shards.iter().filter(|shard| map.eventual_pool(shard.id).is_none()) {
            let of = views.iter().flat_map(|view| view.shards.iter().map(move |s| (view.id, s)));
            let replicas: Vec<_> = of.filter(|(_, s)| s.shard == shard.id).collect();
            let applied: BTreeSet<u64> = replicas.iter().map(|(_, s)| s.applied).collect();
            if replicas.len() != shard.replicas.len() || applied.len() > 1 {
                let text: Vec<String> = replicas
                    .iter()
                    .map(|(id, s)| format!("{id} {:?} t{} applied {}/{}", s.role, s.term, s.applied, s.last_index))
                    .collect();
                return Some(format!("{}: {}", shard.id, text.join(", ")));
            }
        }
        None
    }
}

/// Reads all keys of the workload. Returns the first one that is unreadable.
async fn read_all(caller: &Caller, keys: u64) -> Option<String> {
    let keys: Vec<String> = (0..keys).map(|n| format!("k{n}")).collect();
    for keys in keys.chunks(AUDIT_BATCH_KEYS) {
        let got = caller.get_many(keys, LIVENESS_TIMEOUT_MS, ReadLevel::Linearizable).await;
        if let Some(at) = got.iter().position(|got| !got) {
            return Some(keys[at].clone());
        }
    }
    None
}
