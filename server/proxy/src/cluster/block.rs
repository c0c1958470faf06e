//! Runs a sequence of Redis commands atomically, as one ringkv command on any keys.
//!
//! The first choice is a [`plan`], which needs no read and so never conflicts with other writers. The fallback reads
//! the keys, interprets the commands, and commits on the condition that no key has changed. It repeats that after a
//! conflict. Small blocks do so together ([`shared`]), and the others alone.

mod attempts;
mod shared;

pub use attempts::Attempts;
pub use shared::Groups;

use super::databases::Database;
use super::failure::Failure;
use super::reader::{Charge, wait_for_room};
use super::session::Watch;
use super::{Caller, Cluster, lua, now_ms};
use crate::commands::interpret::Workspace;
use crate::commands::plan::{Existence, Plan, needs_values, plan};
use crate::commands::{Op, REPLY_TOO_LARGE};
use crate::limits::SMALL_BYTES;
use bytes::Bytes;
use ringkv::internal::{ClientExt, Detail, ErrorExt, commit_commands, get_in_place};
use ringkv::{Error, Outcome};
use ringkv_wire::command::{Check, Command, Condition, StepResult};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{TRANSACTION_ITEMS_MAX, VALUE_BYTES_MAX};
use ringkv_wire::value::Value;
use std::rc::Rc;

/// Number of plans that may guess wrongly before the fallback takes over.
const GUESSES_MAX: usize = 3;
const TOO_MANY_KEYS: &str = "ERR the command or transaction names and watches more than 20,000 keys; split it";
const VALUES_TOO_LARGE: &str = "ERR the values of the transaction's keys exceed --output-buffer-mib; split it";

/// The encoded reply to each command, or `None` if a watched key has changed.
pub type Replies = Option<Vec<Vec<u8>>>;

/// The condition that a watched key is unchanged, with its keyspace.
type Watched = (KeyspaceId, Condition);

/// Commands that take effect together.
#[derive(Debug)]
pub struct Block<'a> {
    /// The commands, in order.
    pub ops: Vec<&'a Op>,
    /// The keys that must not have changed.
    pub watches: &'a [Rc<Watch>],
}

/// The state of a block that has not failed.
#[derive(Clone, Debug)]
pub enum Progress {
    /// The block has run.
    Done(Replies),
    /// The block has had no effect, and needs [`Block::run_with_values`].
    NeedsValues,
}

impl Progress {
    /// Returns the size of the replies so far.
    pub fn reply_bytes(&self) -> usize {
        if let Progress::Done(Some(replies)) = self { replies.iter().map(Vec::len).sum() } else { 0 }
    }
}

impl Block<'_> {
    /// Returns the keys of the commands, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.ops.iter().flat_map(|op| op.keys())
    }

    fn distinct_keys(&self) -> Vec<Bytes> {
        let mut keys = Vec::from_iter(self.keys().cloned());
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the conditions for the watched keys, or `None` if a `WATCH` has failed or its keyspace is gone.
    fn watch_conditions(&self, caller: Caller<'_>, database: &Database) -> Option<Vec<Watched>> {
        let condition = |watch: &Rc<Watch>| {
            let (keyspace, check) = watch.seen.get()?.clone();
            let is_current = watch.database != caller.database || keyspace == database.id;
            is_current.then(|| (keyspace, Condition { key: watch.key.clone(), check }))
        };
        self.watches.iter().map(condition).collect()
    }

    /// Returns whether [`Block::run_small`] reads the keys. For one key that no command writes, that saves a log entry.
    pub fn reads_first(&self) -> bool {
        let has_one_key = || self.keys().next().is_some_and(|first| self.keys().all(|key| key == first));
        self.watches.is_empty()
            && (self.ops.iter().any(|op| needs_values(op)) || (self.ops.iter().all(|op| op.is_read()) && has_one_key()))
    }

    /// Runs the block in one of the ways that need little memory, so that it may run beside others of its client.
    ///
    /// # Errors
    /// If a call fails, or every attempt until the timeout meets a conflict.
    pub async fn run_small(&self, caller: Caller<'_>, database: &Rc<Database>) -> Result<Progress, Failure> {
        if !self.reads_first() {
            return self.run_planned(caller, database).await;
        }
        let progress = Box::pin(shared::run(self, caller, database)).await?;
        if let Progress::Done(_) = progress {
            caller.outbox.record_values(1, progress.reply_bytes());
        }
        Ok(progress)
    }

    /// Runs the block without reading first, if the steps of a ringkv command can express it.
    async fn run_planned(&self, caller: Caller<'_>, database: &Database) -> Result<Progress, Failure> {
        let Some(watched) = self.watch_conditions(caller, database) else { return Ok(Progress::Done(None)) };
        let mut hints = Existence::new();
        let mut proven = None;
        for _ in 0..GUESSES_MAX {
            let Some(Plan { conditions, steps, answers }) = plan(&self.ops, &hints, now_ms()) else { break };
            let done = |results: &[StepResult]| {
                let context = caller.context();
                Ok(Progress::Done(Some(answers.iter().map(|answer| answer.reply(results, context)).collect())))
            };
            // A refused `SET NX` has nothing left to do: the failed attempt has shown that the key exists.
            if steps.is_empty() && watched.is_empty() && conditions.iter().all(|needed| Some(needed) == proven.as_ref())
            {
                return done(&[]);
            }
            match commit(caller.cluster, database, &watched, Command { conditions: conditions.clone(), steps }).await {
                Ok(results) => return done(&results),
                Err(error) if has_watch_failed(&error, database, &watched) => return Ok(Progress::Done(None)),
                Err(error) if let Some(failed) = error.failed_condition() => {
                    let guess = failed.index.checked_sub(watched.len()).and_then(|at| conditions.get(at));
                    let Some(Condition { key, check }) = guess else { break };
                    let exists = *check == Check::Absent;
                    hints.insert(key.clone(), exists);
                    let check = if exists { Check::Present } else { Check::Absent };
                    proven = Some(Condition { key: key.clone(), check });
                }
                // A value is too large for a step, or one command fails and the others must still run.
                // For `CommandSize`, the fallback may fit where the plan does not: it writes each key once, and has no
                // gets.
                Err(error) if let Some(Detail::Aborted(_) | Detail::CommandSize(_)) = error.detail() => break,
                Err(error) if error.outcome() == Outcome::Applied && !answers.iter().any(|a| a.needs_results()) => {
                    return done(&[]);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Progress::NeedsValues)
    }

    /// Runs the block alone, with optimistic concurrency control.
    ///
    /// # Errors
    /// If a call fails, the block exceeds a limit, or every attempt until the timeout meets a conflict.
    pub async fn run_with_values(&self, caller: Caller<'_>, database: &Database) -> Result<Replies, Failure> {
        let Some(watched) = self.watch_conditions(caller, database) else { return Ok(None) };
        let keys = self.distinct_keys();
        if keys.len() + watched.len() > TRANSACTION_ITEMS_MAX {
            return Err(TOO_MANY_KEYS.into());
        }
        let mut is_small = true;
        loop {
            // The wait depends on this client, so it must not hold a turn that others need.
            wait_for_room(caller.outbox, is_small).await;
            let mut attempts = Attempts::new(database, caller.cluster.settings.timeout);
            loop {
                match self.attempt(caller, database, &keys, &watched, &mut attempts).await? {
                    Attempt::Done(replies) => return Ok(replies),
                    Attempt::Conflict => attempts.conflict(&keys).await?,
                    Attempt::NeedsMemory => break,
                }
            }
            is_small = false;
        }
    }

    /// Reads `keys`, interprets the block and commits its writes.
    async fn attempt(
        &self,
        caller: Caller<'_>,
        database: &Database,
        keys: &[Bytes],
        watched: &[Watched],
        attempts: &mut Attempts<'_>,
    ) -> Result<Attempt, Failure> {
        let current = read(database, keys, caller.cluster.settings.max_reply_bytes).await?.ok_or(VALUES_TOO_LARGE)?;
        let mut workspace = Workspace::new(current, caller.context());
        caller.outbox.record_values(1, workspace.total_bytes());
        let padding_bytes = self.ops.iter().map(|op| op.padding_bytes()).sum::<usize>().min(2 * VALUE_BYTES_MAX);
        let bytes = workspace.total_bytes() + padding_bytes;
        let may_be_large = bytes > SMALL_BYTES || self.ops.iter().any(|op| matches!(op, Op::Script(_)));
        if may_be_large && !caller.outbox.may_grow() {
            return Ok(Attempt::NeedsMemory);
        }
        let mut charge = Charge::new(caller.outbox, bytes);
        let replies = interpret(caller.cluster, &mut workspace, self.ops.iter().copied(), true).await?;
        if !workspace.needs_commit() && watched.is_empty() {
            return Ok(Attempt::Done(Some(replies)));
        }
        let command = attempts.mark(workspace.into_command());
        charge.set(bytes + command.value_bytes() + replies.iter().map(Vec::len).sum::<usize>());
        match commit(caller.cluster, database, watched, command).await {
            Err(error) if has_watch_failed(&error, database, watched) => Ok(Attempt::Done(None)),
            Err(error) if let Some(Detail::Aborted(_)) = error.detail() => Ok(Attempt::Conflict),
            Err(error) if error.outcome() != Outcome::Applied => Err(error.into()),
            _ => Ok(Attempt::Done(Some(replies))),
        }
    }
}

/// The end of one attempt of a block that runs alone.
enum Attempt {
    Done(Replies),
    /// A key has changed since it was read.
    Conflict,
    /// The client must wait for the shared budget.
    NeedsMemory,
}

/// Runs `ops` on `workspace`, and returns their encoded replies. A command that fails does not stop the others.
///
/// Fails if the commands exceed a limit. Unless the block `is_alone`, others wait for it, and the limits are small.
async fn interpret(
    cluster: &Cluster,
    workspace: &mut Workspace,
    ops: impl Iterator<Item = &Op>,
    is_alone: bool,
) -> Result<Vec<Vec<u8>>, Failure> {
    // A reply also has the headers of its values.
    let mut bytes_left = if is_alone { cluster.settings.max_reply_bytes + SMALL_BYTES } else { SMALL_BYTES };
    let mut replies = Vec::new();
    for op in ops {
        let reply = match op {
            Op::Script(call) => match lua::run_short(cluster, call, workspace).await {
                Some(reply) => reply,
                None if is_alone => lua::run_long(cluster, call, workspace).await?,
                None => return Err("ERR the script needs another thread".into()),
            },
            _ => workspace.run(op, bytes_left)?,
        };
        if op.values_returned() > 0 {
            bytes_left = bytes_left.checked_sub(reply.len()).ok_or(REPLY_TOO_LARGE)?;
        }
        if workspace.added_bytes() > if is_alone { 2 * VALUE_BYTES_MAX } else { SMALL_BYTES } {
            return Err("ERR the transaction writes more than 32 MiB; split it".into());
        }
        replies.push(reply);
    }
    Ok(replies)
}

/// Returns `keys` with their values. Returns `None` if the values before the last one exceed `max_bytes`.
async fn read(
    database: &Database,
    keys: &[Bytes],
    max_bytes: usize,
) -> Result<Option<Vec<(Bytes, Option<Value>)>>, Error> {
    if keys.is_empty() {
        return Ok(Some(Vec::new()));
    }
    let found = get_in_place(&database.client, keys, None, Some(max_bytes.try_into().unwrap_or(u32::MAX))).await;
    match keys.iter().zip(found).map(|(key, value)| Ok((key.clone(), value?))).collect() {
        Ok(current) => Ok(Some(current)),
        Err(Detail::ResultLimit) => Ok(None),
        Err(other) => Err(other.into()),
    }
}

/// Runs `command` unless a watched key has changed. The `watched` keys are the first conditions.
async fn commit(
    cluster: &Cluster,
    database: &Database,
    watched: &[Watched],
    mut command: Command,
) -> Result<Vec<StepResult>, Error> {
    let _permit = cluster.admit_write(command.value_bytes()).await;
    // A plain command always needs the right to write, and a transaction only if it has a write.
    let only_reads = !command.may_write() && database.is_strong();
    let fits_command =
        |(keyspace, it): &Watched| *keyspace == database.id && !matches!(it.check, Check::AbsentSince(_));
    if !only_reads && watched.iter().all(fits_command) {
        command.conditions.splice(..0, watched.iter().map(|(_, condition)| condition.clone()));
        return Ok(database.client.command(command).await?.results);
    }
    let alone = |(keyspace, condition)| (keyspace, Command { conditions: vec![condition], steps: Vec::new() });
    let own = Some((database.id, command)).filter(|(_, command)| command.keys().next().is_some());
    Box::pin(commit_commands(&database.client, watched.iter().cloned().map(alone).chain(own).collect())).await
}

/// Returns whether a commit has failed because one of the `watched` keys has changed, or was dropped with another
/// database.
fn has_watch_failed(error: &Error, database: &Database, watched: &[Watched]) -> bool {
    match error.detail() {
        Some(Detail::KeyspaceDropped { keyspace, outcome: Outcome::NotApplied }) => *keyspace != database.id,
        _ => error.failed_condition().is_some_and(|failed| failed.index < watched.len()),
    }
}
