//! Two applications whose invariants span shards: a bank, and a secondary index with a limit on its rows.
//!
//! The balances of the bank add up to 0. Each user lives in at most one city, and has an index entry under that city's
//! prefix. A city has at most 3 users, which only a condition on a range can enforce.

use super::{Closure, PREFIX, transact};
use crate::workload::Caller;
use crate::workload::mix::{Job, step};
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use ringkv_session::scan::Row;
use ringkv_session::{Error, Value};
use ringkv_wire::command::{Action, Command};
use ringkv_wire::range::KeyRange;
use std::collections::BTreeSet;

const ACCOUNTS: u64 = 4;
const USERS: u64 = 8;
/// The entries of the first city share a hash tag, and those of the second are in all shards.
const CITIES: [&str; 2] = ["{oslo}", "rome"];
const USERS_PER_CITY_MAX: usize = 3;

fn account(number: u64) -> Bytes {
    format!("{PREFIX}account{}", number % ACCOUNTS).into()
}

fn user(number: u64) -> Bytes {
    format!("{PREFIX}index/user{number}").into()
}

fn city_prefix(city: &[u8]) -> String {
    format!("{PREFIX}index/{}/", city.escape_ascii())
}

fn entry(city: &[u8], user: u64) -> Bytes {
    format!("{}{user}", city_prefix(city)).into()
}

fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Reads `keys` one after the other, and returns the rows of those that exist.
async fn get_rows(closure: &mut Closure<'_>, keys: impl Iterator<Item = Bytes>) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    for key in keys {
        let found = closure.get(KEYSPACE, &key).await?;
        rows.extend(found.map(|Value { value, version, ttl }| Row { key, value, version, ttl }));
    }
    Ok(rows)
}

/// Moves an amount between two accounts, or checks the total.
pub(super) async fn play_bank(job: &Job) {
    let rng = &job.rng;
    let first = job.rng.below(ACCOUNTS);
    let amount = rng.between(1, 1_000).cast_signed();
    let changes = [(account(first), -amount), (account(first + rng.between(1, ACCOUNTS - 1)), amount)];
    let transfer = async |closure: &mut Closure| {
        for (key, change) in &changes {
            let balance = closure.get(KEYSPACE, key).await?.and_then(|found| number(&found)).unwrap_or(0);
            closure.write(key, Action::Put((balance + change).to_string().into()));
        }
        Ok(())
    };
    match rng.below(4) {
        0 => drop(audit_bank(job).await),
        1 => drop(transact(job, transfer).await),
        _ => {
            let steps = changes.iter().map(|(key, change)| step(key, Action::Increment(*change))).collect();
            drop(job.atomic(Command { conditions: Vec::new(), steps }).await);
        }
    }
}

pub(super) async fn audit_bank(job: &Job) -> Result<bool, Error> {
    let rows = transact(job, async |closure: &mut Closure| get_rows(closure, (0..ACCOUNTS).map(account)).await).await?;
    Ok(rows.inspect(|rows| check_bank(&job.caller, rows)).is_some())
}

/// Checks the accounts among `rows`, which must be of one instant.
pub(super) fn check_bank(caller: &Caller, rows: &[Row]) {
    let accounts = Vec::from_iter(rows.iter().filter(|row| (0..ACCOUNTS).any(|n| row.key == account(n))));
    if accounts.iter().map(|row| number(&row.value)).sum::<Option<i64>>() != Some(0) {
        caller.history.checker().report_violation(format!("Bank: the accounts do not add up to 0: {accounts:?}"));
    }
}

/// Moves a user, or checks the index.
pub(super) async fn play_index(job: &Job) {
    let rng = &job.rng;
    let number = job.rng.below(USERS);
    let target = rng.ratio(4, 5).then(|| rng.pick(&CITIES).as_bytes());
    let relocate = async |closure: &mut Closure| {
        if let Some(old) = closure.get(KEYSPACE, &user(number)).await? {
            closure.write(&entry(&old, number), Action::Delete);
            closure.write(&user(number), Action::Delete);
        }
        let Some(city) = target else { return Ok(()) };
        let residents = closure.scan(KeyRange::prefix(city_prefix(city)), USERS_PER_CITY_MAX as u64, rng.ratio(1, 2));
        if residents.await?.len() < USERS_PER_CITY_MAX {
            closure.write(&entry(city, number), Action::Put(Bytes::new()));
            closure.write(&user(number), Action::Put(city.into()));
        }
        Ok(())
    };
    // At least one of these keys is absent, and may come and go between the reads.
    let look_up = async |closure: &mut Closure| {
        get_rows(closure, CITIES.map(|city| entry(city.as_bytes(), number)).into_iter().chain([user(number)])).await
    };
    match rng.below(8) {
        0 => drop(audit_index(job).await),
        1 | 2 => transact(job, look_up).await.into_iter().flatten().for_each(|rows| check_index(&job.caller, &rows)),
        _ => drop(transact(job, relocate).await),
    }
}

pub(super) async fn audit_index(job: &Job) -> Result<bool, Error> {
    let range = KeyRange::prefix(format!("{PREFIX}index/"));
    let rows = transact(job, async |closure: &mut Closure| closure.scan(range.clone(), 100, false).await).await?;
    Ok(rows.inspect(|rows| check_index(&job.caller, rows)).is_some())
}

/// Checks the users and the index entries among `rows`, which must be of one instant.
pub(super) fn check_index(caller: &Caller, rows: &[Row]) {
    let city_of = |number| rows.iter().find(|row| row.key == user(number)).map(|row| entry(&row.value, number));
    let expected = BTreeSet::from_iter((0..USERS).filter_map(city_of));
    let in_city = |city: &str| {
        let prefix = city_prefix(city.as_bytes());
        Vec::from_iter(rows.iter().map(|row| row.key.clone()).filter(|key| key.starts_with(prefix.as_bytes())))
    };
    let entries = CITIES.map(in_city);
    if entries.iter().any(|it| it.len() > USERS_PER_CITY_MAX) || BTreeSet::from_iter(entries.concat()) != expected {
        let message = format!("Index: it has {entries:?}, and must have {expected:?} with at most 3 per city");
        caller.history.checker().report_violation(message);
    }
}
