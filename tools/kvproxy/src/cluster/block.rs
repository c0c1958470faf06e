//! Runs a sequence of Redis commands atomically, as one ringkv command on any keys.
//!
//! The first choice is a [`plan`], which needs no read and so never conflicts with other writers. The fallback reads
//! the keys, interprets the commands, and commits on the condition that no key has changed. It repeats that after a
//! conflict.

use super::databases::Database;
use super::failure::Failure;
use super::reader::{Charge, wait_for_room};
use super::session::Watch;
use super::{Caller, now_ms};
use crate::commands::interpret::{Workspace, unchanged};
use crate::commands::plan::{Existence, Plan, plan};
use crate::commands::{Op, Update};
use crate::limits::SMALL_BYTES;
use crate::outbox::ReplySlot;
use bytes::Bytes;
use ringkv::internal::{ClientExt, Detail, ErrorExt, commit_commands, get_in_place};
use ringkv::{Error, Outcome};
use ringkv_wire::command::{Check, Command, Condition, StepResult};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{TRANSACTION_ITEMS_MAX, VALUE_BYTES_MAX};
use ringkv_wire::value::Value;
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// Number of plans that may guess wrongly before the fallback takes over.
const GUESSES_MAX: usize = 3;
/// Maximum delay before the next attempt after a conflict.
const BACKOFF_MAX: Duration = Duration::from_millis(32);
const TOO_MANY_KEYS: &str = "ERR the command or transaction names and watches more than 20,000 keys; split it";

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
#[derive(Debug)]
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

    /// Returns the conditions for the watched keys, or `None` if a `WATCH` has failed or its keyspace is gone.
    fn watch_conditions(&self, caller: Caller<'_>, database: &Database) -> Option<Vec<Watched>> {
        let condition = |watch: &Rc<Watch>| {
            let (keyspace, version) = watch.seen.get()?;
            let is_current = watch.database != caller.database || keyspace == database.id;
            is_current.then(|| (keyspace, unchanged(&watch.key, version)))
        };
        self.watches.iter().map(condition).collect()
    }

    /// Runs the block without reading first, if the steps of a ringkv command can express it.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn run_planned(&self, caller: Caller<'_>, database: &Database) -> Result<Progress, Failure> {
        let Some(watched) = self.watch_conditions(caller, database) else { return Ok(Progress::Done(None)) };
        let (mut hints, mut proven) = (Existence::new(), None);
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
            match commit(caller, database, &watched, Command { conditions: conditions.clone(), steps }).await {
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
                Err(error) if let Some(Detail::Aborted(_)) = error.detail() => break,
                // The fallback writes each key once and has no gets, so it may fit where the plan does not.
                Err(error) if let Some(Detail::CommandSize(_) | Detail::TransactionsInactive) = error.detail() => break,
                Err(error) if error.outcome() == Outcome::Applied && !answers.iter().any(|a| a.needs_results()) => {
                    return done(&[]);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Progress::NeedsValues)
    }

    /// Runs the block with optimistic concurrency control. Its first reply belongs in `slot`.
    ///
    /// # Errors
    /// If a call fails, the block exceeds a limit, or every attempt until the timeout meets a conflict.
    pub async fn run_with_values(
        &self,
        caller: Caller<'_>,
        database: &Database,
        slot: ReplySlot,
    ) -> Result<Replies, Failure> {
        let Some(watched) = self.watch_conditions(caller, database) else { return Ok(None) };
        let keys: Vec<&Bytes> = self.keys().collect::<BTreeSet<_>>().into_iter().collect();
        if keys.len() + watched.len() > TRANSACTION_ITEMS_MAX {
            return Err(TOO_MANY_KEYS.into());
        }
        let mut is_small = true;
        loop {
            // The wait depends on this client, so it must not hold a turn that others need.
            wait_for_room(caller.outbox, slot, is_small).await;
            let mut backoff = Backoff::start(caller);
            let queue = caller.cluster.coordination.queues.join(caller.database, keys.first().copied());
            let _turn = timeout_at(backoff.deadline, queue.turn.lock()).await.map_err(|_| Failure::CONTENDED)?;
            loop {
                let values = read(caller, database, &keys).await?;
                let bytes = values.iter().flatten().map(|value| value.len()).sum::<usize>() + self.padding_bytes();
                is_small = bytes <= SMALL_BYTES;
                if !is_small && !caller.outbox.may_grow() {
                    break;
                }
                let current = keys.iter().copied().cloned().zip(values);
                let (workspace, _charge) =
                    (Workspace::new(current, caller.context()), Charge::new(caller.outbox, bytes));
                if let Some(replies) = self.attempt(caller, database, workspace, &watched).await? {
                    return Ok(replies);
                }
                backoff.wait().await?;
            }
        }
    }

    /// Returns the most bytes by which the block's `SETRANGE` commands can pad values. A request of 50 bytes can create
    /// a value of 16 MiB.
    fn padding_bytes(&self) -> usize {
        let offsets = self.ops.iter().filter_map(|op| match op {
            Op::Update(_, update) if let Update::SetRange(offset @ ..VALUE_BYTES_MAX, _) = **update => Some(offset),
            _ => None,
        });
        offsets.sum::<usize>().min(2 * VALUE_BYTES_MAX)
    }

    /// Interprets the block and commits its writes. Returns `None` if a key has changed since it was read.
    async fn attempt(
        &self,
        caller: Caller<'_>,
        database: &Database,
        mut workspace: Workspace,
        watched: &[Watched],
    ) -> Result<Option<Replies>, Failure> {
        let replies = workspace.run(&self.ops, caller.cluster.settings.max_reply_bytes)?;
        let (conditions, steps) = workspace.into_command();
        // The read of a single key is atomic by itself.
        if steps.is_empty() && watched.is_empty() && conditions.len() <= 1 {
            return Ok(Some(Some(replies)));
        }
        let command = Command { conditions, steps };
        let _charge = Charge::new(caller.outbox, command.value_bytes() + replies.iter().map(Vec::len).sum::<usize>());
        match commit(caller, database, watched, command).await {
            Err(error) if has_watch_failed(&error, database, watched) => Ok(Some(None)),
            Err(error) if let Some(Detail::Aborted(_)) = error.detail() => Ok(None),
            Err(error) if error.outcome() != Outcome::Applied => Err(error.into()),
            _ => Ok(Some(Some(replies))),
        }
    }
}

async fn read(caller: Caller<'_>, database: &Database, keys: &[&Bytes]) -> Result<Vec<Option<Value>>, Failure> {
    let max_bytes = caller.cluster.settings.max_reply_bytes.try_into().unwrap_or(u32::MAX);
    let values: Result<_, _> = get_in_place(&database.client, keys, None, Some(max_bytes)).await.into_iter().collect();
    values.map_err(|error| match error {
        Detail::ResultLimit => "ERR the values of the transaction's keys exceed --output-buffer-mib; split it".into(),
        other => Failure::Call(other.into()),
    })
}

/// Runs `command` unless a watched key has changed. The `watched` keys are the first conditions.
async fn commit(
    caller: Caller<'_>,
    database: &Database,
    watched: &[Watched],
    mut command: Command,
) -> Result<Vec<StepResult>, Error> {
    let _permit = caller.cluster.admit_write(command.value_bytes()).await;
    if watched.iter().all(|(keyspace, _)| *keyspace == database.id) {
        command.conditions.splice(..0, watched.iter().map(|(_, condition)| condition.clone()));
        return Ok(database.client.command(command).await?.results);
    }
    let alone = |(keyspace, condition)| (keyspace, Command { conditions: vec![condition], steps: Vec::new() });
    let commands = watched.iter().cloned().map(alone).chain([(database.id, command)]).collect();
    Box::pin(commit_commands(&database.client, commands)).await
}

/// Returns whether a commit has failed because one of the `watched` keys has changed, or was dropped with another
/// database.
fn has_watch_failed(error: &Error, database: &Database, watched: &[Watched]) -> bool {
    match error.detail() {
        Some(Detail::KeyspaceDropped { keyspace, outcome: Outcome::NotApplied }) => *keyspace != database.id,
        _ => error.failed_condition().is_some_and(|failed| failed.index < watched.len()),
    }
}

/// The random delays between the attempts of a command that meets conflicts.
pub struct Backoff {
    deadline: Instant,
    delay_max: Duration,
}

impl Backoff {
    /// Starts the timeout of the attempts.
    pub fn start(caller: Caller<'_>) -> Backoff {
        Backoff { deadline: Instant::now() + caller.cluster.settings.timeout, delay_max: Duration::from_millis(1) }
    }

    /// Waits until the next attempt is due.
    ///
    /// # Errors
    /// If the timeout has passed.
    pub async fn wait(&mut self) -> Result<(), Failure> {
        if Instant::now() >= self.deadline {
            return Err(Failure::CONTENDED);
        }
        tokio::time::sleep(self.delay_max.mul_f64(rand::random())).await;
        self.delay_max = BACKOFF_MAX.min(self.delay_max * 2);
        Ok(())
    }
}

/// Lets the proxy's clients take turns with the fallback on one key. Of concurrent attempts, only one could succeed.
#[derive(Debug, Default)]
pub struct KeyQueues(std::sync::Mutex<HashMap<DatabaseKey, KeyQueue>>);

#[derive(Debug, Default)]
struct KeyQueue {
    turn: Arc<Mutex<()>>,
    places: usize,
}

/// The number of a database, and a key in it.
type DatabaseKey = (u8, Bytes);

struct QueuePlace<'a> {
    queues: &'a KeyQueues,
    id: (u8, Bytes),
    turn: Arc<Mutex<()>>,
}

impl KeyQueues {
    fn join(&self, database: u8, key: Option<&Bytes>) -> QueuePlace<'_> {
        let (id, mut queues) = ((database, key.cloned().unwrap_or_default()), crate::lock(&self.0));
        let queue = queues.entry(id.clone()).or_default();
        queue.places += 1;
        QueuePlace { queues: self, id, turn: queue.turn.clone() }
    }
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        let mut queues = crate::lock(&self.queues.0);
        let Some(queue) = queues.get_mut(&self.id) else { return };
        queue.places -= 1;
        if queue.places == 0 {
            queues.remove(&self.id);
        }
    }
}
