//! Counters whose sums must be exact, and transfers between accounts by compare-and-set loops.
//!
//! Both checks are independent of the model, so they also guard against a mistake that the model and the store share.

use super::mix::{Job, step};
use bytes::Bytes;
use ringkv_session::{Commit, Error, Outcome, Value};
use ringkv_wire::command::{Action, Check, Command, Condition, StepResult};

const COUNTERS: usize = 3;
const ACCOUNTS: usize = 3;
/// The number of times that a transfer reads the accounts and tries to write them.
const TRANSFER_ATTEMPTS: usize = 3;

/// The bounds of each counter's value. They are equal whenever the outcomes of all increments are known.
#[derive(Default)]
pub(super) struct Sums {
    /// The sum of the increments that are known to be applied.
    applied: [i64; COUNTERS],
    /// The sum of the increments that have started and were not refused.
    possible: [i64; COUNTERS],
}

/// Adds a positive number to a random counter.
pub(super) async fn increment(job: &Job) {
    add(job, job.rng.below(COUNTERS as u64) as usize, job.rng.between(1, 1_000_000).cast_signed()).await;
}

/// Checks the final value of every counter.
pub(crate) async fn audit(job: &Job) {
    for counter in 0..COUNTERS {
        if !add(job, counter, 0).await {
            job.report_violation(format!("Exact sum: counter{counter} is unreadable after all faults ended"));
        }
    }
}

/// Returns whether the cluster has answered.
async fn add(job: &Job, counter: usize, delta: i64) -> bool {
    let sums = &job.caller.history.ledgers.sums;
    let key = Bytes::from(format!("counter{counter}"));
    let lowest = sums.borrow().applied[counter] + delta;
    sums.borrow_mut().possible[counter] += delta;
    let result =
        job.atomic(Command { conditions: Vec::new(), steps: vec![step(&key, Action::Increment(delta))] }).await;
    let mut sums = sums.borrow_mut();
    let bounds = lowest..=sums.possible[counter];
    match &result {
        Ok(Commit { results, .. }) if matches!(results[..], [StepResult::Number(sum)] if bounds.contains(&sum)) => {
            sums.applied[counter] += delta;
        }
        Ok(_) | Err(Error::Aborted(_)) => {
            job.report_violation(format!("Exact sum: counter{counter} must be in {bounds:?}, but got {result:?}"));
        }
        Err(error) => match error.outcome() {
            Outcome::Applied => sums.applied[counter] += delta,
            Outcome::NotApplied => sums.possible[counter] -= delta,
            Outcome::Unknown => {}
        },
    }
    result.is_ok()
}

/// Moves an amount between two accounts, under conditions on the versions that it has read. The same command then reads
/// all accounts, whose balances must add up to 0.
pub(super) async fn transfer(job: &Job) {
    let account = |n: usize| Bytes::from(format!("{{bank}}{}", n % ACCOUNTS));
    let first = job.rng.below(ACCOUNTS as u64) as usize;
    let amount = job.rng.between(1, 1_000).cast_signed();
    for _ in 0..TRANSFER_ATTEMPTS {
        let mut command = Command::default();
        for (key, change) in [(account(first), -amount), (account(first + 1), amount)] {
            let Ok(found) = job.get(&key).await else { return };
            let new_balance = balance(found.as_ref()).unwrap_or_default() + change;
            command.steps.push(step(&key, Action::Put(new_balance.to_string().into())));
            let check = found.map_or(Check::Absent, |found| Check::Version(found.version));
            command.conditions.push(Condition { key, check });
        }
        // The pause lets other transfers change the accounts first.
        job.sleep_ms(job.rng.below(300)).await;
        command.steps.extend((0..ACCOUNTS).map(|n| step(&account(n), Action::Get)));
        match job.atomic(command).await {
            Ok(Commit { results, .. }) => {
                let read = |result: &StepResult| match result {
                    StepResult::Value(found) => balance(found.as_ref()),
                    _ => Some(0),
                };
                if results.iter().map(read).sum::<Option<i64>>() != Some(0) {
                    job.report_violation(format!("Exact sum: the accounts do not add up to 0: {results:?}"));
                }
                return;
            }
            Err(Error::Aborted(_)) => {}
            Err(_) => return,
        }
    }
}

/// Returns an account's balance, or `None` if its value is not a number.
fn balance(found: Option<&Value>) -> Option<i64> {
    found.map_or(Some(0), |found| std::str::from_utf8(found).ok()?.parse().ok())
}
