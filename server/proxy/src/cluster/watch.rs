//! `WATCH`: turns the state of each key into a condition for the next `EXEC`.

use super::Caller;
use super::databases::Database;
use super::failure::Failure;
use super::reader::{Reader, Reads};
use super::session::Watch;
use ringkv::internal::{ClientExt, commit_commands};
use ringkv_wire::command::{Check, Command, Condition};
use ringkv_wire::protocol::Feature;
use std::rc::Rc;

/// Records the conditions of the `watches` that have none yet.
///
/// # Errors
/// If a call fails.
pub async fn record(caller: Caller<'_>, database: &Database, watches: &[Rc<Watch>]) -> Result<(), Failure> {
    let is_new = |watch: &&Rc<Watch>| !watch.was_tried.get() && watch.database == caller.database;
    let new = Vec::from_iter(watches.iter().filter(is_new));
    let mut checks = read(caller, database, &new).await?;
    let absent = new.iter().zip(&checks).filter(|(_, check)| matches!(check, Check::AbsentSince(_)));
    let track =
        |(watch, _): (&&Rc<Watch>, _)| Condition { key: watch.key.clone(), check: Check::AbsentSince(u64::MAX) };
    let conditions = Vec::from_iter(absent.map(track));
    if !conditions.is_empty() && database.client.map().await?.has_feature(Feature::AbsentSince) {
        // After this condition, the replicas tell the removals of these keys from those of others. The watch starts
        // only then, so that a busy shard does not fail it.
        let command = Command { conditions, steps: Vec::new() };
        match commit_commands(&database.client, vec![(database.id, command)]).await {
            Err(error) if error.failed_condition().is_none() => return Err(error.into()),
            _ => checks = read(caller, database, &new).await?,
        }
    } else {
        checks.iter_mut().filter(|check| matches!(check, Check::AbsentSince(_))).for_each(|it| *it = Check::Absent);
    }
    for (watch, check) in new.into_iter().zip(checks) {
        watch.seen.get_or_init(|| (database.id, check));
    }
    Ok(())
}

/// Returns for each of `watches` the check that its key stays as it is now.
async fn read(caller: Caller<'_>, database: &Database, watches: &[&Rc<Watch>]) -> Result<Vec<Check>, Failure> {
    let reads = Reads {
        keys: watches.iter().map(|watch| &watch.key).collect(),
        uses: (0..watches.len()).collect(),
        ends: vec![watches.len()],
        ..Reads::default()
    };
    let mut reader = Reader::new(database, caller.outbox, reads);
    let mut checks = Vec::with_capacity(watches.len());
    for _ in watches {
        reader.fill(0).await;
        let index = reader.next_index().unwrap_or(0);
        let found = reader.take().map_err(Clone::clone)?;
        checks.push(found.map_or(Check::AbsentSince(index), |value| Check::Version(value.version)));
    }
    Ok(checks)
}
