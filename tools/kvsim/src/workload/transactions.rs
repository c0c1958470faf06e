//! Transactions across shards and keyspaces, beside plain calls on the same keys.
//!
//! The checker evaluates each transaction again in the model. `lists` and `invariants` also have checks of their own,
//! which need no model. The workload has its own random numbers, and a run without it has no transaction.

pub mod contended;
mod invariants;
pub(super) mod lists;

use super::mix::{Job, step};
use super::{Caller, Workload, commands, scan};
use crate::world::cluster::KEYSPACE;
use crate::world::net::EventSink;
use crate::world::rng::SimRng;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use ringkv_session::scan::{Row, ScanMerge, ScanStep};
use ringkv_session::transaction::{Run, Verdict};
use ringkv_session::{Call, Command, Completion, Error, Value};
use ringkv_wire::command::{self, Action, Check, Condition, Step, TtlChange};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::Transaction;
use std::ops::Range;
use std::rc::Rc;

/// The start of this workload's own keys. They lie among the registers, so that scans and watches meet them.
pub(super) const PREFIX: &str = "k1/";
/// The mean time between two bursts of all clients together. A burst has 1 to 4 jobs on the same keys.
const BURST_GAP_NS: u64 = 700_000_000;
/// The most runs of one closure. From the third on, a closure that only reads validates under locks.
const RUNS_MAX: u32 = 4;

impl Caller {
    /// Starts bursts of jobs until the virtual time `until_ns`.
    pub(crate) async fn run_transactions(self, rng: SimRng, workload: Rc<Workload>, until_ns: u64) {
        let exec = self.client.host().exec();
        let group = self.client.host().group();
        let timeouts_ms = workload.timeouts_ms[self.number as usize % workload.timeouts_ms.len()];
        loop {
            exec.sleep(rng.below(2 * BURST_GAP_NS * workload.clients as u64)).await;
            if exec.now_ns() >= until_ns {
                return;
            }
            let family = rng.below(10);
            for _ in 0..rng.between(1, 4) {
                let timeout_ms = *rng.pick(&timeouts_ms);
                let job = Job { caller: self.clone(), rng: rng.fork(), workload: workload.clone(), timeout_ms };
                exec.spawn(group, async move {
                    pause(&job).await;
                    if job.workload.is_contended {
                        join(play(&job, family), contended::burst(&job)).await;
                    } else {
                        play(&job, family).await;
                    }
                });
            }
        }
    }
}

async fn play(job: &Job, family: u64) {
    match (family, job.rng.below(8)) {
        (0..=3, _) => lists::play(job).await,
        (4, _) => invariants::play_bank(job).await,
        (5 | 6, _) => invariants::play_index(job).await,
        (_, 0) => commands::plain_call_on_hot_keys(job).await,
        (_, 1) => commands::on_hot_keys(job).await,
        (_, 2) => write_under_lease(job).await,
        (_, 3) => summarize_range(job).await,
        _ => commands::across_groups(job).await,
    }
}

/// Puts a unique value under each of `keys` in one transaction. Returns whether it was acknowledged.
pub(crate) async fn put_all(job: &Job, keys: &[(KeyspaceId, String)]) -> bool {
    let put = |(keyspace, key): &(KeyspaceId, String)| {
        let steps = vec![step(&key.clone().into(), Action::Put(job.unique_value(16)))];
        (*keyspace, command::Command { conditions: Vec::new(), steps })
    };
    let transaction = Transaction { commands: keys.iter().map(put).collect(), ranges: Vec::new() };
    matches!(job.submit(job.new_call(Command::Transaction(Box::new(transaction)))).await, Completion::Atomic(Ok(_)))
}

/// Reads the final state, which must be readable.
pub(crate) async fn audit(job: &Job) {
    // A conflict with the last calls of the workload checks nothing, so each audit runs until it has none.
    let audits = async {
        while !lists::audit(job).await? {}
        while !invariants::audit_bank(job).await? {}
        while !invariants::audit_index(job).await? {}
        Ok::<_, Error>(())
    };
    if let Err(error) = audits.await {
        job.report_violation(format!("Transaction: a final read failed after all faults ended: {error}"));
    }
}

/// Checks the `rows` with [`PREFIX`] of a snapshot that was taken between the timestamps `taken`.
pub(super) fn audit_snapshot(caller: &Caller, taken: Range<u64>, rows: &[Row]) {
    caller.history.checker().count("snapshots_audited");
    lists::record_snapshot(caller, taken, rows);
    invariants::check_bank(caller, rows);
    invariants::check_index(caller, rows);
}

/// Sleeps for about the time of a commit, or not at all, so that concurrent jobs meet at each step.
async fn pause(job: &Job) {
    let max_us = *job.rng.pick(&[1, 1, 2_000, 10_000, 50_000]);
    job.caller.client.host().exec().sleep(job.rng.below(max_us) * 1_000).await;
}

/// Writes a key under a condition on another one, whose TTL ends at about the time of the commit.
async fn write_under_lease(job: &Job) {
    let [lease, guarded] = ["lease", "guarded"].map(|name| Bytes::from(format!("{PREFIX}{name}{}", job.rng.below(3))));
    let ttl_ms = job.rng.between(1, *job.rng.pick(&[15, 60, 600]));
    let put = Command::Put { keyspace: KEYSPACE, key: lease.clone(), value: job.unique_value(16) };
    job.submit(Call { ttl_ms: Some(ttl_ms), ..job.new_call(put) }).await;
    let mut steps = vec![step(&guarded, Action::Put(job.unique_value(16)))];
    steps.extend(job.rng.ratio(1, 2).then(|| Step { ttl: TtlChange::Set(ttl_ms), ..step(&lease, Action::Touch) }));
    let conditions = vec![Condition { key: lease, check: Check::Present }];
    drop(job.atomic(command::Command { conditions, steps }).await);
}

/// Stores the number of rows in a range that other workloads change, and in which keys expire.
async fn summarize_range(job: &Job) {
    let rng = &job.rng;
    let key = Bytes::from(format!("{PREFIX}summary"));
    let range = KeyRange::prefix(rng.pick(&["{hot1}", "{hot2}", "ttl1", "k1/lease", "{cold1"]));
    let limit = *rng.pick(&[1, 2, 20]);
    let reverse = rng.ratio(1, 2);
    let body = async |closure: &mut Closure| {
        let rows = closure.scan(range.clone(), limit, reverse).await?;
        closure.write(&key, Action::Put(rows.len().to_string().into()));
        Ok(())
    };
    drop(transact(job, body).await);
}

/// One run of a closure. It drives the client's [`Run`] as the client library does. Only [`contended`] adds turns.
struct Closure<'t> {
    job: &'t Job,
    run: Run,
}

impl Closure<'_> {
    fn new(job: &Job) -> Closure<'_> {
        Closure { job, run: Run::new(job.linearizable_level()) }
    }

    async fn submit(&self, call: Call) -> Completion {
        self.job.submit(Call { timeout_ms: Some(self.job.timeout_ms), ..call }).await
    }

    /// Reads `keys` in one call, so that later gets of them need none.
    async fn fetch(&mut self, keyspace: KeyspaceId, keys: &[Bytes]) -> Result<(), Error> {
        let Some(fetch) = self.run.fetch(keyspace, keys)? else { return Ok(()) };
        let completion = self.submit(fetch.call()).await;
        pause(self.job).await;
        self.run.on_fetched(fetch, completion)
    }

    async fn get(&mut self, keyspace: KeyspaceId, key: &Bytes) -> Result<Option<Value>, Error> {
        self.fetch(keyspace, std::slice::from_ref(key)).await?;
        self.run.get(keyspace, key)
    }

    async fn scan(&mut self, range: KeyRange, limit: u64, reverse: bool) -> Result<Vec<Row>, Error> {
        let spec = self.run.scan_spec(KEYSPACE, range, limit, reverse);
        let level = self.run.level();
        let mut merge = ScanMerge::new(&self.job.checker().newest_map(), KEYSPACE, spec.clone())?;
        let mut rows = Vec::new();
        loop {
            match merge.step() {
                ScanStep::Done => return self.run.on_scanned(KEYSPACE, &spec, limit, rows),
                ScanStep::Page(page) => rows.extend(page.rows),
                ScanStep::Fetch(fetches) => {
                    let replies = join_all(fetches.iter().map(|fetch| scan::fetch_page(self.job, fetch, level))).await;
                    fetches.iter().zip(replies).try_for_each(|(fetch, reply)| merge.on_reply(fetch, reply?.payload))?;
                    pause(self.job).await;
                }
            }
        }
    }

    fn write(&mut self, key: &Bytes, action: Action) {
        self.run.write(KEYSPACE, step(key, action));
    }

    /// Commits or validates the run, which follows this number of `conflicts`.
    async fn end(self, conflicts: u32) -> Result<Verdict, Error> {
        let ending = self.run.commit(conflicts)?;
        let verdict = ending.judge(join_all(ending.calls().into_iter().map(|call| self.submit(call))).await);
        if verdict == Ok(Verdict::Conflict) {
            self.job.checker().count("closures_in_conflict");
        }
        verdict
    }
}

/// Runs `body` until it commits, and returns its result. Returns `None` if each run has had a conflict.
async fn transact<T>(job: &Job, body: impl AsyncFn(&mut Closure) -> Result<T, Error>) -> Result<Option<T>, Error> {
    for conflicts in 0..RUNS_MAX {
        let mut closure = Closure::new(job);
        let result = body(&mut closure).await?;
        if closure.end(conflicts).await? != Verdict::Conflict {
            return Ok(Some(result));
        }
    }
    Ok(None)
}
