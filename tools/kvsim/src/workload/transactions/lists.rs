//! Appends to lists and reads of them, by transactions, plain calls and snapshots. `lincheck` checks that all these are
//! strictly serializable together. A list is a value of decimal numbers, each followed by a space.

use super::contended::{self, Phase};
use super::{Closure, PREFIX, RUNS_MAX};
use crate::workload::Caller;
use crate::workload::mix::{Job, step};
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use lincheck::{Outcome, Step};
use ringkv_session::scan::Row;
use ringkv_session::transaction::Verdict;
use ringkv_session::{Command, Completion, Error};
use ringkv_wire::command::{self, Action, StepResult};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::topology::DEFAULT_POOL;
use ringkv_wire::transaction::Transaction;
use std::ops::Range;

/// The number of lists in use at a time.
const ACTIVE_LISTS: u64 = 5;
/// The number of appends after which a new list replaces the oldest active one.
const APPENDS_PER_LIST: u64 = 25;

/// The history of all lists.
#[derive(Default)]
pub(crate) struct Lists {
    pub(crate) history: Vec<lincheck::Transaction>,
    appends: u64,
}

impl Lists {
    fn active(&self) -> Range<u64> {
        self.appends / APPENDS_PER_LIST..self.appends / APPENDS_PER_LIST + ACTIVE_LISTS
    }
}

/// A step on one list.
#[derive(Clone)]
struct ListStep {
    keyspace: KeyspaceId,
    key: Bytes,
    /// The number to append, or `None` for a read.
    value: Option<u64>,
}

impl ListStep {
    fn read(keyspace: KeyspaceId, list: u64) -> ListStep {
        ListStep { keyspace, key: format!("{PREFIX}list{list}").into(), value: None }
    }

    fn random(job: &Job, keyspace: KeyspaceId, may_append: bool) -> ListStep {
        let mut lists = job.caller.history.ledgers.lists.borrow_mut();
        let read = ListStep::read(keyspace, lists.active().start + job.rng.below(ACTIVE_LISTS));
        let appends = may_append && job.rng.ratio(1, 2);
        lists.appends += u64::from(appends);
        ListStep { value: appends.then_some(lists.appends), ..read }
    }

    fn command_step(&self) -> command::Step {
        step(&self.key, self.value.map_or(Action::Get, |value| Action::Append(format!("{value} ").into())))
    }

    /// Returns the step for the history, where a read has `found` this value.
    fn recorded(&self, found: Option<&[u8]>) -> Step {
        let key = format!("{}:{}", self.keyspace.0, self.key.escape_ascii());
        let text = String::from_utf8_lossy(found.unwrap_or_default());
        // No append has the number 0, so the checker reports a corrupt list.
        let list = text.split_terminator(' ').map(|number| number.parse().unwrap_or(0)).collect();
        match self.value {
            Some(value) => Step::Append { key, value },
            None => Step::Read { key, list },
        }
    }
}

/// Returns 1 to 5 steps. The first is on the workload's keyspace, and the others may be on any of its pool.
fn random_steps(job: &Job, may_append: bool) -> Vec<ListStep> {
    let keyspaces = Vec::from_iter(job.checker().newest_map().keyspaces_in(DEFAULT_POOL).map(|info| info.id));
    let keyspace = |at| if at == 0 { KEYSPACE } else { *job.rng.pick(&keyspaces) };
    (0..job.rng.between(1, 5)).map(|at| ListStep::random(job, keyspace(at), may_append)).collect()
}

/// Records a transaction that `run` carries out. It returns one value per step, or `None` after a conflict.
async fn record(
    job: &Job,
    steps: &[ListStep],
    run: impl Future<Output = Result<Option<Vec<Option<Bytes>>>, Error>>,
) -> Result<bool, Error> {
    let history = &job.caller.history;
    let client = job.caller.number;
    let appends = steps.iter().filter(|it| it.value.is_some()).map(|it| it.recorded(None)).collect();
    let started = lincheck::Transaction {
        client,
        steps: appends,
        call: history.timestamp(),
        ret: None,
        outcome: Outcome::Unknown,
    };
    let at = history.ledgers.lists.borrow().history.len();
    history.ledgers.lists.borrow_mut().history.push(started);
    let result = run.await;
    let own = &mut history.ledgers.lists.borrow_mut().history[at];
    own.ret = Some(history.timestamp());
    own.outcome = match &result {
        Ok(Some(values)) => {
            own.steps = steps.iter().zip(values).map(|(step, found)| step.recorded(found.as_deref())).collect();
            if steps.iter().any(|step| step.keyspace != KEYSPACE) {
                job.checker().count("transactions_across_keyspaces");
            }
            Outcome::Ok
        }
        Ok(None) => Outcome::Failed,
        Err(error) => match error.outcome() {
            ringkv_session::Outcome::Applied => Outcome::Ok,
            ringkv_session::Outcome::NotApplied => Outcome::Failed,
            ringkv_session::Outcome::Unknown => Outcome::Unknown,
        },
    };
    result.map(|values| values.is_some())
}

/// Runs all steps in one call. The session sends the steps on a single key as a plain command.
async fn run_at_once(job: &Job, steps: &[ListStep]) -> Result<Option<Vec<Option<Bytes>>>, Error> {
    if let [ListStep { key, value: None, .. }] = steps {
        return Ok(Some(vec![job.get(key).await?.map(|found| found.value)]));
    }
    let command = |it: &ListStep| command::Command { conditions: Vec::new(), steps: vec![it.command_step()] };
    let commands = steps.iter().map(|it| (it.keyspace, command(it))).collect();
    let call = job.new_call(Command::Transaction(Box::new(Transaction { commands, ranges: Vec::new() })));
    let Completion::Atomic(result) = job.submit(call).await else {
        unreachable!("a transaction must complete like a command")
    };
    let value = |result| if let StepResult::Value(Some(found)) = result { Some(found.value) } else { None };
    Ok(Some(result?.results.into_iter().map(value).collect()))
}

/// Runs the steps as one run of a closure.
async fn run_closure(job: &Job, steps: &[ListStep], conflicts: u32) -> Result<Option<Vec<Option<Bytes>>>, Error> {
    let mut closure = Closure::new(job);
    let values = run_steps(&mut closure, steps).await?;
    Ok((closure.end(conflicts).await? != Verdict::Conflict).then_some(values))
}

/// Runs a closure on the lists of the workload's keyspace until it commits.
pub(super) async fn play_contended(job: &Job, phase: Phase) -> Result<(), Error> {
    let steps = Vec::from_iter((0..job.rng.between(2, 5)).map(|_| ListStep::random(job, KEYSPACE, true)));
    let body = async |closure: &mut Closure| run_steps(closure, &steps).await.map(Some);
    record(job, &steps, contended::transact(job, phase, true, body)).await.map(drop)
}

/// Returns the value that each step has read.
async fn run_steps(closure: &mut Closure<'_>, steps: &[ListStep]) -> Result<Vec<Option<Bytes>>, Error> {
    let job = closure.job;
    let mut values = Vec::new();
    if job.rng.ratio(1, 3) {
        let reads = steps.iter().filter(|it| it.value.is_none() && it.keyspace == KEYSPACE);
        closure.fetch(KEYSPACE, &Vec::from_iter(reads.map(|it| it.key.clone()))).await?;
    }
    for it in steps {
        let found = if it.value.is_none() { closure.get(it.keyspace, &it.key).await? } else { None };
        it.value.into_iter().for_each(|_| closure.run.write(it.keyspace, it.command_step()));
        values.push(found.map(|found| found.value));
    }
    Ok(values)
}

/// Runs one transaction or plain call.
pub(super) async fn play(job: &Job) {
    let kind = job.rng.below(8);
    for conflicts in 0..RUNS_MAX {
        let mut steps = random_steps(job, kind != 0);
        steps.truncate(if kind >= 6 { 1 } else { usize::MAX });
        let has_ended = match kind {
            0..=2 => record(job, &steps, run_closure(job, &steps, conflicts)).await,
            _ => record(job, &steps, run_at_once(job, &steps)).await,
        };
        if has_ended != Ok(false) {
            return;
        }
    }
}

/// Reads all lists of the workload's keyspace, which exposes any lost append.
pub(super) async fn audit(job: &Job) -> Result<bool, Error> {
    let end = job.caller.history.ledgers.lists.borrow().active().end;
    for steps in Vec::from_iter((0..end).map(|list| ListStep::read(KEYSPACE, list))).chunks(ACTIVE_LISTS as usize) {
        let read_all = async {
            let mut closure = Closure::new(job);
            closure.fetch(KEYSPACE, &Vec::from_iter(steps.iter().map(|it| it.key.clone()))).await?;
            let found = steps.iter().map(|it| Ok(closure.run.get(KEYSPACE, &it.key)?.map(|found| found.value)));
            let values = found.collect::<Result<Vec<_>, Error>>()?;
            Ok((closure.end(RUNS_MAX).await? != Verdict::Conflict).then_some(values))
        };
        if !record(job, steps, read_all).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Records the active lists among the `rows` of a snapshot as one transaction.
pub(super) fn record_snapshot(caller: &Caller, taken: Range<u64>, rows: &[Row]) {
    let mut lists = caller.history.ledgers.lists.borrow_mut();
    let found = |it: ListStep| it.recorded(rows.iter().find(|row| row.key == it.key).map(|row| &row.value[..]));
    let steps = lists.active().map(|list| found(ListStep::read(KEYSPACE, list))).collect();
    let client = caller.number;
    let call = taken.start;
    let ret = Some(taken.end);
    lists.history.push(lincheck::Transaction { client, steps, call, ret, outcome: Outcome::Ok });
}
