//! Closures on a few busy keys, which take turns as the client library does. Each must commit within [`RUNS_MAX`] runs.
//!
//! A run does not count if a leader was elected or the map has changed since it asked for its turn, because turns are
//! not replicated. During the random faults, a retry also does not count if it got no turn, or has outlasted the
//! shortest turn.

use super::{Closure, lists};
use crate::workload::mix::Job;
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use ringkv_session::transaction::{Footprint, TurnState, Verdict};
use ringkv_session::{Call, Command, Completion, Error};
use ringkv_wire::command::Action;
use ringkv_wire::range::KeyRange;

/// The most runs of a closure: the first, 3 that read outside their turns, a query that cannot confirm an absent key,
/// and the last.
pub const RUNS_MAX: u32 = 6;
/// The most runs of a closure that always uses the same keys, in a cluster without faults.
const FIXED_RUNS_MAX: u32 = 3;
/// The shortest turn, less the drift of a clock.
const TURN_MS_MIN: u64 = 900;
/// The number of keys that the plain puts change.
const CELLS: u64 = 6;

/// The part of a run in which a closure is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The random faults are active.
    Faults,
    /// The cluster has recovered, and may be slow.
    Calm,
}

fn cell(number: u64) -> Bytes {
    format!("busy/cell{number}").into()
}

fn now_ms(job: &Job) -> u64 {
    job.caller.client.host().exec().now_ns() / 1_000_000
}

/// Returns a number that rises whenever a leader may have lost its turns.
fn leader_changes(job: &Job) -> u64 {
    job.checker().elections() as u64 + job.checker().newest_map().epoch
}

async fn run_all(job: &Job, calls: Vec<Call>) -> Vec<Completion> {
    join_all(calls.into_iter().map(|call| job.submit(call))).await
}

/// The turns of one call of a closure.
struct Retries<'t> {
    job: &'t Job,
    state: TurnState,
    deadline_ms: u64,
    /// The time of the last request for a turn, and the leader changes until then.
    asked_ms: u64,
    changes: u64,
}

impl Retries<'_> {
    fn new(job: &Job) -> Retries<'_> {
        let asked_ms = now_ms(job);
        let deadline_ms = asked_ms + job.timeout_ms;
        Retries { job, state: TurnState::default(), deadline_ms, asked_ms, changes: leader_changes(job) }
    }

    fn left_ms(&self) -> u64 {
        self.deadline_ms.saturating_sub(now_ms(self.job))
    }

    async fn take(&mut self, run: Footprint, run_ms: u64) {
        let job = self.job;
        let left_ms = self.left_ms();
        let ends = self.state.on_conflict(&job.checker().newest_map(), run, run_ms, left_ms, job.rng.below(u64::MAX));
        run_all(job, ends).await;
        loop {
            let calls = self.state.calls(self.left_ms());
            if calls.is_empty() {
                return job.checker().count(if self.state.is_held() { "turns_taken" } else { "turns_missed" });
            }
            self.asked_ms = now_ms(job);
            self.changes = leader_changes(job);
            self.state.on_completions(&run_all(job, calls).await);
        }
    }

    /// Returns whether a fault may have caused the conflict of a retry.
    fn is_disturbed(&self, phase: Phase) -> bool {
        let lacks_turn = !self.state.is_held() || now_ms(self.job) >= self.asked_ms + TURN_MS_MIN;
        leader_changes(self.job) != self.changes || (phase == Phase::Faults && lacks_turn)
    }

    async fn commit(&self, closure: &Closure<'_>, conflicts: u32) -> Result<Verdict, Error> {
        let ending = closure.run.commit(conflicts)?;
        let mut calls = ending.calls();
        for call in &mut calls {
            self.state.mark(&self.job.checker().newest_map(), &mut call.command);
        }
        ending.judge(join_all(calls.into_iter().map(|call| closure.submit(call))).await)
    }

    async fn run<T>(
        &mut self,
        phase: Phase,
        runs_max: u32,
        body: impl AsyncFn(&mut Closure) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let job = self.job;
        let mut conflicts = 0;
        let mut counted = 0;
        while self.left_ms() > 0 {
            let start_ms = now_ms(job);
            let mut closure = Closure::new(job);
            job.checker().count("contended_runs");
            let output = body(&mut closure).await?;
            if self.commit(&closure, conflicts).await? != Verdict::Conflict {
                job.checker().count("contended_commits");
                return Ok(output);
            }
            if conflicts > 0 && self.is_disturbed(phase) {
                job.checker().count("contended_runs_disturbed");
            } else {
                counted += 1;
            }
            conflicts += 1;
            let footprint = closure.run.footprint();
            if counted >= runs_max {
                job.report_violation(format!("Turns: {counted} runs had conflicts ({phase:?}), on {footprint:?}"));
                break;
            }
            self.take(footprint, now_ms(job) - start_ms).await;
        }
        Err(Error::Contended)
    }
}

/// Runs `body` until it commits. With `is_fixed`, it asks for the same keys and ranges in each run.
pub(super) async fn transact<T>(
    job: &Job,
    phase: Phase,
    is_fixed: bool,
    body: impl AsyncFn(&mut Closure) -> Result<T, Error>,
) -> Result<T, Error> {
    let runs_max = if is_fixed && phase == Phase::Calm { FIXED_RUNS_MAX } else { RUNS_MAX };
    let mut retries = Retries::new(job);
    let result = retries.run(phase, runs_max, body).await;
    run_all(job, retries.state.end(u64::MAX)).await;
    result
}

/// Reads and rewrites the key that all buyers share. With `has_order`, also writes a key of any shard.
pub async fn buy(job: &Job, phase: Phase, has_order: bool) -> Result<(), Error> {
    let order = Bytes::from(format!("order{}", job.rng.below(1_000)));
    let body = async |closure: &mut Closure| {
        closure.get(KEYSPACE, &cell(0)).await?;
        closure.write(&cell(0), Action::Put(job.unique_value(16)));
        if has_order {
            closure.write(&order, Action::Put(job.unique_value(16)));
        }
        Ok(())
    };
    transact(job, phase, true, body).await
}

/// Scans up to `limit` keys with `prefix`, as the worker of a queue does. Deletes and returns the first.
pub async fn dequeue(job: &Job, phase: Phase, prefix: &str, limit: u64) -> Result<Option<Bytes>, Error> {
    let body = async |closure: &mut Closure| {
        let rows = closure.scan(KeyRange::prefix(prefix), limit, false).await?;
        Ok(rows.first().map(|row| row.key.clone()).inspect(|key| closure.write(key, Action::Delete)))
    };
    transact(job, phase, true, body).await
}

/// Reads the first of `keys`, works for `work_ms`, and reads the others. It writes nothing.
pub async fn audit(job: &Job, phase: Phase, keys: &[Bytes], work_ms: u64) -> Result<(), Error> {
    let body = async |closure: &mut Closure| {
        closure.fetch(KEYSPACE, &keys[..1]).await?;
        job.sleep_ms(work_ms).await;
        closure.fetch(KEYSPACE, keys).await
    };
    transact(job, phase, true, body).await
}

/// Runs one random closure.
pub(crate) async fn play(job: &Job, phase: Phase) -> Result<(), Error> {
    let target = cell(job.rng.below(CELLS));
    let cells = Vec::from_iter((0..CELLS).map(cell));
    let read_all = async |closure: &mut Closure| closure.fetch(KEYSPACE, &cells).await;
    let scan = async |closure: &mut Closure| {
        closure.scan(KeyRange::prefix("busy/"), 100, false).await?;
        closure.write(&target, Action::Delete);
        Ok(())
    };
    let read_any = async |closure: &mut Closure| {
        closure.get(KEYSPACE, &cell(job.rng.below(CELLS))).await?;
        closure.get(KEYSPACE, &cell(job.rng.below(CELLS))).await?;
        closure.write(&target, Action::Put(job.unique_value(16)));
        Ok(())
    };
    match job.rng.below(10) {
        0 => transact(job, phase, true, read_all).await,
        1 => transact(job, phase, true, scan).await,
        2 => transact(job, phase, false, read_any).await,
        3 | 4 => buy(job, phase, job.rng.ratio(1, 2)).await,
        5 => dequeue(job, phase, "busy/", 1).await.map(drop),
        6 => audit(job, phase, &cells, job.rng.below(100)).await,
        _ => lists::play_contended(job, phase).await,
    }
}

/// Writes a busy key, or two in one transaction, without a read. Returns whether the write was acknowledged.
pub(crate) async fn write_blindly(job: &Job) -> bool {
    job.sleep_ms(job.rng.below(30)).await;
    let first = job.rng.below(CELLS - 1);
    if job.rng.ratio(1, 4) {
        return super::put_all(job, &[first, first + 1].map(|n| (KEYSPACE, cell(n).escape_ascii().to_string()))).await;
    }
    let put = Command::Put { keyspace: KEYSPACE, key: cell(first), value: job.unique_value(16) };
    matches!(job.submit(job.new_call(put)).await, Completion::Write(Ok(_)))
}

/// Takes the longest turn on all busy keys, and never ends it.
pub(crate) async fn abandon_turn(job: &Job) {
    let footprint = Footprint::of_keys(KEYSPACE, (0..CELLS).map(cell), job.rng.ratio(1, 2));
    Retries::new(job).take(footprint, u64::MAX).await;
    job.checker().count("turns_abandoned");
}

/// Runs a few closures and plain writes at the same time. The faults may fail any of them.
pub(super) async fn burst(job: &Job) {
    let closures = join_all((0..4).map(|_| play(job, Phase::Faults)));
    join(closures, join_all((0..3).map(|_| write_blindly(job)))).await;
}
