//! The workloads beside the plain registers. Each is an async function that runs one short [`Job`].
//!
//! Their calls do not enter the history for `lincheck`. The checker compares every result with the model, and some
//! workloads also check an invariant of their own. To add a workload, write its function and add a row to `MIX`.

use super::{Caller, Workload, commands, counters, lock, scan, stale_reads, transactions, ttl, watch};
use crate::checker::Checker;
use crate::model::{Location, Record};
use crate::world::cluster::KEYSPACE;
use crate::world::rng::SimRng;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use ringkv_session::{Call, Command, Commit, Completion, Error, ReadLevel, Value};
use ringkv_wire::command::{self, Action, Step, TtlChange};
use std::cell::RefCell;
use std::rc::Rc;

/// One workload of the mix.
struct Row {
    /// The number of jobs, out of the sum of all weights, that this workload gets.
    weight: u64,
    /// The typical number of operations in a job. The callers space their jobs to keep the rate of operations.
    operations: u64,
    play: for<'t> fn(&'t Job) -> LocalBoxFuture<'t, ()>,
}

const MIX: &[Row] = &[
    Row { weight: 20, operations: 1, play: |job| Box::pin(commands::on_hot_keys(job)) },
    Row { weight: 25, operations: 1, play: |job| Box::pin(commands::on_cold_keys(job)) },
    Row { weight: 20, operations: 1, play: |job| Box::pin(commands::plain_call(job)) },
    Row { weight: 1, operations: 2, play: |job| Box::pin(commands::at_read_limit(job)) },
    Row { weight: 14, operations: 1, play: |job| Box::pin(counters::increment(job)) },
    Row { weight: 6, operations: 3, play: |job| Box::pin(counters::transfer(job)) },
    Row { weight: 8, operations: 3, play: |job| Box::pin(ttl::read_around_expiry(job)) },
    Row { weight: 4, operations: 8, play: |job| Box::pin(lock::contend(job)) },
    Row { weight: 3, operations: 7, play: |job| Box::pin(scan::scan(job)) },
    Row { weight: 1, operations: 0, play: |job| Box::pin(watch::write_large_command(job)) },
    Row { weight: 25, operations: 1, play: |job| Box::pin(stale_reads::read(job)) },
    Row { weight: 4, operations: 3, play: |job| Box::pin(stale_reads::read_own_write(job)) },
];

/// Returns the typical number of operations in 100 jobs.
pub(super) fn operations_per_100() -> u64 {
    100 * MIX.iter().map(|row| row.weight * row.operations).sum::<u64>() / total_weight()
}

fn total_weight() -> u64 {
    MIX.iter().map(|row| row.weight).sum()
}

/// The state that the workloads' own checks share among all clients.
#[derive(Default)]
pub struct Ledgers {
    pub(super) sums: RefCell<counters::Sums>,
    pub(super) tokens: RefCell<lock::Tokens>,
    pub(super) waiters: RefCell<lock::Waiters>,
    pub(super) lists: RefCell<transactions::lists::Lists>,
}

/// A short sequence of calls by one client. A client runs many jobs at the same time.
pub struct Job {
    /// The client.
    pub caller: Caller,
    /// The job's own random numbers.
    pub rng: SimRng,
    /// The parameters of the run.
    pub workload: Rc<Workload>,
    /// The timeout of each call, in milliseconds.
    pub timeout_ms: u64,
}

impl Job {
    /// Plays a random workload of the mix.
    pub(super) async fn play(&self) {
        let mut ticket = self.rng.below(total_weight());
        for row in MIX {
            match ticket.checked_sub(row.weight) {
                Some(rest) => ticket = rest,
                None => return (row.play)(self).await,
            }
        }
    }

    /// Returns the run's checker.
    pub fn checker(&self) -> &Checker {
        self.caller.history.checker()
    }

    /// Returns a random read level that is linearizable in this run.
    pub fn linearizable_level(&self) -> ReadLevel {
        if !self.workload.no_lease && self.rng.ratio(3, 4) { ReadLevel::Linearizable } else { ReadLevel::ReadIndex }
    }

    /// Returns a call with the job's timeout, and with such a read level.
    pub fn new_call(&self, command: Command) -> Call {
        Call { timeout_ms: Some(self.timeout_ms), level: Some(self.linearizable_level()), ..Call::new(command) }
    }

    /// Makes a call that counts as one operation of the run.
    pub async fn submit(&self, call: Call) -> Completion {
        let history = &self.caller.history;
        let op_index = history.begin_other();
        tracing::info!(target: "kvsim", "client {} starts call {op_index}: {:.400}", self.caller.number, format!("{call:?}"));
        let completion = self.caller.client.submit(call).await;
        tracing::info!(target: "kvsim", "call {op_index} ends: {:.400}", format!("{completion:?}"));
        history.end_other(op_index, is_answered(&completion));
        completion
    }

    /// Runs an atomic command in the workload's keyspace.
    pub async fn atomic(&self, command: command::Command) -> Result<Commit, Error> {
        match self.submit(self.new_call(Command::Atomic { keyspace: KEYSPACE, command })).await {
            Completion::Atomic(result) => result,
            _ => unreachable!("a command must complete with its own result"),
        }
    }

    /// Reads a key of the workload's keyspace.
    pub async fn get(&self, key: &Bytes) -> Result<Option<Value>, Error> {
        match self.submit(self.new_call(Command::Get { keyspace: KEYSPACE, key: key.clone() })).await {
            Completion::Get(result) => result,
            _ => unreachable!("a get must complete with a read result"),
        }
    }

    /// Returns the model's newest record of `key`. A workload uses it to build conditions that are likely to hold.
    pub fn peek(&self, key: &[u8]) -> Option<Record> {
        let checker = self.checker();
        let model = checker.model();
        let shard = model.owner(Location::of(&checker.newest_map(), KEYSPACE, key)?).shard();
        model.shard(shard).get(KEYSPACE, key, model.shard(shard).last_index()).cloned()
    }

    /// Returns a value of exactly `bytes` bytes. It is unique within the run if it has room for its name.
    pub fn unique_value(&self, bytes: usize) -> Bytes {
        let name = self.caller.history.unique_name(self.caller.number);
        super::client::value(&name, bytes).slice(..bytes)
    }

    /// Sleeps for `ms` virtual milliseconds.
    pub async fn sleep_ms(&self, ms: u64) {
        self.caller.client.host().exec().sleep(ms * 1_000_000).await;
    }

    /// Reports a violation of a workload's own invariant.
    pub fn report_violation(&self, message: String) {
        self.checker().report_violation(message);
    }
}

/// Returns whether the cluster has answered the call. An abort is an answer.
fn is_answered(completion: &Completion) -> bool {
    match completion {
        Completion::Get(result) => result.is_ok(),
        Completion::GetMany(results) => results.iter().all(|result| result.is_ok()),
        Completion::Write(result) => result.is_ok(),
        Completion::Query(result) => result.is_ok(),
        Completion::Atomic(result) => matches!(result, Ok(_) | Err(Error::Aborted(_))),
        _ => false,
    }
}

/// Returns a step that keeps the key's TTL.
pub fn step(key: &Bytes, action: Action) -> Step {
    Step { key: key.clone(), action, ttl: TtlChange::Keep }
}
