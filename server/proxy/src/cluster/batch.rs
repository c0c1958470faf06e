//! Splits a pipeline into batches of commands that can run concurrently, and executes a batch.
//!
//! A command conflicts with an earlier one if both use the same key, and at least one writes it. It then waits for a
//! later batch, and so do all later commands on its keys. Commands on one key therefore take effect in the order sent.
//! [`next`] does not order commands on different keys, and [`next_in_order`] does.
//!
//! Consecutive sets of one key do not conflict. They are coalesced into one write of the last value, because no command
//! of this client could read the intermediate values. Consecutive updates of one key, such as `INCR` and `EXPIRE`, join
//! one [`Block`], so that they share a round trip.
//!
//! An atomic `MSET` or `DEL` is a block too. Small `MSET`s share one, so that they do not compete for locks. An atomic
//! `MGET` or `EXISTS` is a read that the reader validates.

mod in_order;
mod outage;

pub use in_order::next_in_order;
pub use outage::Outage;

use super::block::{Block, Progress};
use super::databases::Database;
use super::failure::{Failure, error_text};
use super::reader::{Charge, Reader, Reads, wait_for_room};
use super::{Caller, Job, MultiKey, Queued, Stage, eventual, transaction_bytes};
use crate::commands::Op;
use crate::commands::plan::needs_values;
use crate::limits::{SMALL_BYTES, WINDOW_BYTES};
use crate::resp::write;
use bytes::Bytes;
use foldhash::fast::RandomState;
use futures_util::future::join_all;
use ringkv::internal::{Detail, ErrorExt, per_key};
use ringkv::{Error, Outcome};
use ringkv_wire::command::StepResult;
use ringkv_wire::limits::READ_VALUE_BYTES_MAX;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

/// Maximum number of keys in one `get_many` or `put_many` call, and of concurrent deletes.
pub const KEYS_PER_CALL_MAX: usize = 1024;
/// Maximum number of pipelined updates in one block. Their results fit into the 1 KiB that a store keeps for a retry.
const JOINED_MAX: usize = 64;
/// Maximum number of values that the blocks of a batch return. They fit into the window, whatever their size.
const BLOCK_VALUES_MAX: usize = WINDOW_BYTES / READ_VALUE_BYTES_MAX;
/// The number of keys of waiting commands at which a batch ends. Each batch visits those keys again.
const PASSED_KEYS_MAX: usize = 4096;
const UNCOUNTED: &str = "UNKNOWN the command was applied, but too few replicas answered in time to count its keys";

/// How a batch uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Set,
    Remove,
    /// The key belongs to a block that further updates may join.
    Update,
    /// The key belongs to any other block.
    Exclusive,
}

/// The deduplicated reads, sets, removes and blocks of commands that run concurrently.
#[derive(Debug, Default)]
pub struct Batch<'a> {
    /// Maps each key to its kind of access and its index in `reads.keys`, `sets`, `removes` or `blocks`.
    accesses: HashMap<&'a [u8], (Access, usize), RandomState>,
    /// No command writes, so none can conflict.
    is_read_only: bool,
    reads: Reads<'a>,
    sets: Vec<(Bytes, Bytes)>,
    removes: Vec<Bytes>,
    blocks: Vec<Block<'a>>,
    /// For each job that is in a block, in order: the index of the block, and the job's index in the block.
    places: Vec<(usize, usize)>,
    /// The number of values that the blocks return.
    block_values: usize,
    /// The number of further blocks that may read their keys first. The size of those values is unknown.
    readers_left: usize,
    /// The index and the size in bytes of the last block of `MSET`s.
    last_msets: Option<(usize, usize)>,
}

/// The freedom that [`next`] has.
#[derive(Clone, Copy)]
pub struct Rules {
    /// Whether the batch may have only one block that returns values, and one that reads its keys first.
    pub is_memory_short: bool,
    /// The number of values that are expected to fit into the client's window.
    pub window_values: usize,
    /// Whether a job may pass an earlier one that must wait. Its reply then waits in the outbox.
    pub may_pass: bool,
    /// The guarantee of the commands on several keys.
    pub multi_key: MultiKey,
}

/// Forms a batch from the `jobs` that have no reply, which are commands on keys and transactions of one database.
///
/// Returns it with the leading jobs among which its own have the stage [`Stage::Batched`]. It includes the first job.
pub fn next(jobs: &[Queued], rules: Rules) -> (Batch<'_>, &[Queued]) {
    let is_read = |next: &Queued| matches!(&next.job, Job::Op(op) if op.is_lookup());
    let values_max = if rules.is_memory_short { 0 } else { BLOCK_VALUES_MAX };
    let readers_left = rules.window_values.min(values_max).max(1);
    let mut batch = Batch { is_read_only: jobs.iter().all(is_read), readers_left, ..Batch::default() };
    batch.accesses.reserve(jobs.len().min(KEYS_PER_CALL_MAX) * usize::from(batch.is_read_only));
    let mut waiting = HashSet::<&Bytes, RandomState>::default();
    let mut passed_keys = 0;
    let mut count = 0;
    for (at, next) in jobs.iter().enumerate().filter(|(_, next)| next.stage.get() != Stage::Answered) {
        let is_free = waiting.is_empty() || !next.job.keys().any(|key| waiting.contains(key));
        if is_free && batch.try_add(&next.job, rules.multi_key, values_max) {
            next.stage.set(Stage::Batched);
            count = at + 1;
            continue;
        }
        next.stage.set(Stage::Waiting);
        passed_keys += next.job.keys().count();
        if !rules.may_pass || passed_keys > PASSED_KEYS_MAX {
            break;
        }
        waiting.extend(next.job.keys());
    }
    (batch, &jobs[..count])
}

/// Returns whether `op` may share a block with other updates of the same keys: neither it nor its reply is large. A
/// block with a large reply of a script runs alone.
fn can_join(op: &Op) -> bool {
    match op {
        Op::Update(..) => {
            op.padding_bytes() < SMALL_BYTES
                && op.values_returned() == 0
                && op.values().all(|value| value.len() <= SMALL_BYTES)
        }
        Op::Script(call) => call.argument_bytes() <= SMALL_BYTES / JOINED_MAX,
        _ => false,
    }
}

impl<'a> Batch<'a> {
    /// Adds `job` unless it conflicts with the batch. `values_max` limits the values that the blocks return.
    fn try_add(&mut self, job: &'a Job, multi_key: MultiKey, values_max: usize) -> bool {
        let unused_or =
            |key: &Bytes, access: Access| self.accesses.get(&key[..]).is_none_or(|(used, _)| *used == access);
        match job {
            Job::Op(op) if op.is_lookup() => {
                let fits = self.is_read_only || op.read_keys().iter().all(|key| unused_or(key, Access::Read));
                self.reads.needs_values |= fits && op.needs_values();
                if fits && multi_key.covers(op) {
                    let first = self.reads.uses.len();
                    self.reads.atomic.push_back(first..first + op.read_keys().len());
                }
                fits.then(|| op.read_keys().iter().for_each(|key| self.read(key))).is_some()
            }
            Job::Op(op @ Op::Set(pairs)) if !multi_key.covers(op) => {
                let fits = pairs.iter().all(|(key, _)| unused_or(key, Access::Set));
                fits.then(|| pairs.iter().for_each(|(key, value)| self.set(key, value))).is_some()
            }
            Job::Op(op @ Op::Set(_)) => self.try_add_mset(op),
            // Removes of one key cannot be coalesced: the second must report that the key is absent.
            Job::Op(op @ Op::Remove(keys)) if !multi_key.covers(op) => {
                let fits = keys.iter().all(|key| !self.accesses.contains_key(&key[..]));
                fits.then(|| keys.iter().for_each(|key| self.remove(key))).is_some()
            }
            Job::Op(op) if can_join(op) => match op.keys().next().and_then(|key| self.accesses.get(&key[..])) {
                None => self.try_add_block(Block { ops: vec![op], watches: &[] }, Access::Update, values_max),
                Some(&(Access::Update, at)) => self.try_join(at, op),
                Some(_) => false,
            },
            Job::Op(op) => self.try_add_block(Block { ops: vec![op], watches: &[] }, Access::Exclusive, values_max),
            Job::Exec(transaction) => {
                let block = Block { ops: transaction.ops.iter().collect(), watches: &transaction.watches };
                self.try_add_block(block, Access::Exclusive, values_max)
            }
            Job::Watch(_) | Job::Select | Job::Sweep(_) => false,
        }
    }

    /// Adds `op` to the block with the index `at`, if that has the same keys and room.
    fn try_join(&mut self, at: usize, op: &'a Op) -> bool {
        let block = &mut self.blocks[at];
        let readers = usize::from(needs_values(op) && !block.reads_first());
        if block.ops.len() == JOINED_MAX || !block.ops[0].keys().eq(op.keys()) || readers > self.readers_left {
            return false;
        }
        self.readers_left -= readers;
        self.places.push((at, block.ops.len()));
        block.ops.push(op);
        true
    }

    /// Adds an atomic `MSET` to the last block of `MSET`s if that has the same keys and room, and otherwise as a new
    /// block. A block fails as a whole, so an unavailable key of one `MSET` would fail another with other keys.
    fn try_add_mset(&mut self, op: &'a Op) -> bool {
        let bytes = transaction_bytes(op);
        let open = self.last_msets.filter(|&(at, used_bytes)| {
            used_bytes + bytes <= SMALL_BYTES && self.blocks[at].ops[0].keys().eq(op.keys())
        });
        let (at, used_bytes) = open.unwrap_or((self.blocks.len(), 0));
        if op.keys().any(|key| self.accesses.get(&key[..]).is_some_and(|used| *used != (Access::Exclusive, at))) {
            return false;
        }
        if open.is_none() {
            self.blocks.push(Block { ops: Vec::new(), watches: &[] });
        }
        self.accesses.extend(op.keys().map(|key| (&key[..], (Access::Exclusive, at))));
        self.places.push((at, self.blocks[at].ops.len()));
        self.blocks[at].ops.push(op);
        self.last_msets = Some((at, used_bytes + bytes));
        true
    }

    fn try_add_block(&mut self, block: Block<'a>, access: Access, values_max: usize) -> bool {
        let watches = block.watches;
        let keys = || block.ops.iter().flat_map(|&op| op.keys()).chain(watches.iter().map(|watch| &watch.key));
        let values: usize = block.ops.iter().map(|op| op.values_returned()).sum();
        let has_too_many_values = values > 0 && self.block_values > 0 && self.block_values + values > values_max;
        let readers = usize::from(block.reads_first());
        if has_too_many_values || readers > self.readers_left || keys().any(|key| self.accesses.contains_key(&key[..]))
        {
            return false;
        }
        self.readers_left -= readers;
        self.accesses.extend(keys().map(|key| (&key[..], (access, self.blocks.len()))));
        self.block_values += values;
        self.places.push((self.blocks.len(), 0));
        self.blocks.push(block);
        true
    }

    /// Adds a remove of `key`. A key that one command names twice is removed once.
    fn remove(&mut self, key: &'a Bytes) {
        if !self.accesses.contains_key(&key[..]) {
            self.accesses.insert(key, (Access::Remove, self.removes.len()));
            self.removes.push(key.clone());
        }
    }

    /// Adds a read of `key`. Repeated reads share one fetch, because of two concurrent ones the later may be older.
    fn read(&mut self, key: &'a Bytes) {
        let (_, at) = self.accesses.entry(key).or_insert_with(|| {
            self.reads.keys.push(key);
            (Access::Read, self.reads.keys.len() - 1)
        });
        self.reads.uses.push(*at);
    }

    fn set(&mut self, key: &'a Bytes, value: &Bytes) {
        match self.accesses.get(&key[..]) {
            Some((_, at)) => self.sets.get_mut(*at).into_iter().for_each(|(_, last)| *last = value.clone()),
            None => {
                self.accesses.insert(key, (Access::Set, self.sets.len()));
                self.sets.push((key.clone(), value.clone()));
            }
        }
    }

    /// Executes the sets, the removes, the small blocks and the first window of reads concurrently. The reader
    /// supplies further windows, and the results run the other blocks.
    pub async fn run(self, caller: Caller<'a>, database: &'a Rc<Database>) -> (Reader<'a>, WriteResults<'a>) {
        if self.block_values > 0 {
            Box::pin(wait_for_room(caller.outbox, self.block_values == 1)).await;
        }
        let mut reader = Reader::new(database, caller.outbox, self.reads);
        let ((), written, removed, progress) = tokio::join!(
            reader.fill(0),
            put(caller, database, self.sets),
            remove(database, self.removes),
            join_all(self.blocks.iter().map(|block| block.run_small(caller, database)))
        );
        let reply_bytes = progress.iter().flatten().map(Progress::reply_bytes).sum();
        let _charge = (reply_bytes > SMALL_BYTES).then(|| Charge::new(caller.outbox, reply_bytes));
        let blocks = self.blocks.into_iter().zip(progress).collect();
        let places = self.places.into_iter();
        (reader, WriteResults { accesses: self.accesses, written, removed, blocks, places, _charge })
    }
}

async fn put(caller: Caller<'_>, database: &Database, mut pairs: Vec<(Bytes, Bytes)>) -> Vec<Result<(), Error>> {
    let _permit = caller.cluster.admit_write(pairs.iter().map(|(key, value)| key.len() + value.len()).sum()).await;
    let mut written = Vec::with_capacity(pairs.len());
    while !pairs.is_empty() {
        let rest = pairs.split_off(pairs.len().min(KEYS_PER_CALL_MAX));
        match &database.lww {
            Some(lww) => written.extend(Box::pin(eventual::put_many(lww, pairs)).await),
            None => written
                .extend(per_key(database.client.put_many(pairs).await).into_iter().map(|result| result.map(drop))),
        }
        pairs = if fail_after_timeout(&mut written, rest.len()) { Vec::new() } else { rest };
    }
    written
}

/// If the last call in `results` has timed out, adds an error for each of the `unsent` keys and returns true. Each
/// further call could take another timeout.
fn fail_after_timeout<T: Clone>(results: &mut Vec<Result<T, Error>>, unsent: usize) -> bool {
    let mut last_call = results.iter().rev().take(if unsent > 0 { KEYS_PER_CALL_MAX } else { 0 });
    let timeout = last_call.find_map(|result| match result.detail()? {
        Detail::Deadline(failure) => Some(ringkv_session::Failure { outcome: Outcome::NotApplied, ..*failure.clone() }),
        _ => None,
    });
    let Some(failure) = timeout else { return false };
    results.resize(results.len() + unsent, Err(Detail::Deadline(Box::new(failure)).into()));
    true
}

/// Deletes `keys`, and returns for each key whether it existed, if that is known.
async fn remove(database: &Database, keys: Vec<Bytes>) -> Vec<Result<Option<bool>, Error>> {
    let remove_one = async |key: &Bytes| {
        let commit = database.client.atomic().delete(key).await?;
        Ok(Some(commit.results.first() == Some(&StepResult::Changed(true))))
    };
    let mut removed = Vec::with_capacity(keys.len());
    for chunk in keys.chunks(KEYS_PER_CALL_MAX) {
        removed.extend(match &database.lww {
            Some(lww) => Box::pin(eventual::remove_many(lww, chunk)).await,
            None => join_all(chunk.iter().map(remove_one)).await,
        });
        let unsent = keys.len() - removed.len();
        if fail_after_timeout(&mut removed, unsent) {
            break;
        }
    }
    removed
}

/// The results of the writes of an executed [`Batch`], indexed like its lists.
#[derive(Default)]
pub struct WriteResults<'a> {
    accesses: HashMap<&'a [u8], (Access, usize), RandomState>,
    written: Vec<Result<(), Error>>,
    removed: Vec<Result<Option<bool>, Error>>,
    blocks: Vec<(Block<'a>, Result<Progress, Failure>)>,
    /// The places of the jobs in blocks whose replies have not been written.
    places: std::vec::IntoIter<(usize, usize)>,
    _charge: Option<Charge<'a>>,
}

impl WriteResults<'_> {
    /// Returns whether any key failed because the keyspace was dropped.
    pub fn found_keyspace_dropped(&self) -> bool {
        self.write_errors().flatten().any(|error| matches!(error.detail(), Some(Detail::KeyspaceDropped { .. })))
            || self.blocks.iter().any(|(_, progress)| progress.as_ref().is_err_and(Failure::is_keyspace_dropped))
    }

    /// Returns whether every write has failed or not started, and was definitely not applied.
    pub fn had_no_effect(&self) -> bool {
        self.write_errors().all(|error| error.is_some_and(|error| error.outcome() == Outcome::NotApplied))
            && self.blocks.iter().all(|(_, progress)| match progress {
                Ok(progress) => matches!(progress, Progress::NeedsValues | Progress::Done(None)),
                Err(failure) => failure.had_no_effect(),
            })
    }

    /// Returns the error of each set and remove, or `None` if it succeeded.
    fn write_errors(&self) -> impl Iterator<Item = Option<&Error>> {
        let written = self.written.iter().map(|result| result.as_ref().err());
        written.chain(self.removed.iter().map(|result| result.as_ref().err()))
    }

    /// Returns whether the next job that is in a block has not run yet.
    pub fn next_block_needs_values(&self, is_exec: bool) -> bool {
        self.places.as_slice().first().is_some_and(|(at, _)| {
            let (block, progress) = &self.blocks[*at];
            matches!(progress, Ok(Progress::NeedsValues)) || (!is_exec && must_split(block, progress))
        })
    }

    /// Passes over the next job that is in a block.
    pub fn skip_block_job(&mut self) {
        self.places.next();
    }

    /// Appends the reply to the next job that is in a block.
    ///
    /// Blocks that need values run here, one at a time, because their values can be large.
    ///
    /// # Errors
    /// The text of the error reply, if the block has failed.
    pub async fn write_block_reply(
        &mut self,
        caller: Caller<'_>,
        is_exec: bool,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let Some((block_at, job_at)) = self.places.next() else { return Ok(()) };
        let (block, progress) = &mut self.blocks[block_at];
        let run_alone = async |block: &Block<'_>| {
            let run = async |database: &Database| block.run_with_values(caller, database).await;
            Box::pin(caller.cluster.databases.with(caller.database, run)).await
        };
        if matches!(progress, Ok(Progress::NeedsValues)) {
            *progress = run_alone(block).await.map(Progress::Done);
        }
        if !is_exec && must_split(block, progress) {
            let replies = run_alone(&Block { ops: vec![block.ops[job_at]], watches: &[] }).await;
            *out = replies.map_err(|failure| failure.text())?.and_then(|mut replies| replies.pop()).unwrap_or_default();
            return Ok(());
        }
        match progress.as_mut().map_err(|failure| failure.text())? {
            Progress::Done(Some(replies)) if is_exec => {
                write::array(out, replies.len());
                for reply in replies.drain(..) {
                    caller.cluster.metrics.record_refusal(&reply, caller.outbox.peer.get());
                    out.extend_from_slice(&reply);
                }
            }
            Progress::Done(Some(replies)) => *out = std::mem::take(&mut replies[job_at]),
            Progress::Done(None) | Progress::NeedsValues => write::null_array(out, caller.version),
        }
        Ok(())
    }

    /// Returns whether `op`, a set or a remove of this batch, has written each key by itself and not in a block.
    pub fn is_per_key(&self, op: &Op) -> bool {
        let access = op.keys().next().and_then(|key| self.accesses.get(&key[..]));
        matches!(access, Some((Access::Set | Access::Remove, _)))
    }

    /// Appends the reply to `op`, which must be a set or a remove of this batch.
    ///
    /// # Errors
    /// The text of the error reply, if a key was not written.
    pub fn write_reply(&self, op: &Op, out: &mut Vec<u8>) -> Result<(), String> {
        match op {
            Op::Set(pairs) => {
                let result_of = |key: &Bytes| self.written.get(self.index_of(key)?);
                check_write_errors(pairs.len(), pairs.iter().filter_map(|(key, _)| result_of(key)?.as_ref().err()))?;
                write::ok(out);
            }
            Op::Remove(keys) => {
                let mut indexes: Vec<usize> = keys.iter().filter_map(|key| self.index_of(key)).collect();
                indexes.sort_unstable();
                indexes.dedup();
                let results: Vec<_> = indexes.iter().filter_map(|at| self.removed.get(*at)).collect();
                check_write_errors(results.len(), results.iter().filter_map(|result| result.as_ref().err()))?;
                // Any remaining error belongs to a delete that was applied, and whose count is lost.
                let count = results.iter().map(|result| result.as_ref().map(|existed| existed.map(i64::from)));
                let count = count.sum::<Result<Option<i64>, _>>().map_err(error_text)?;
                write::integer(out, count.ok_or(UNCOUNTED)?);
            }
            _ => {}
        }
        Ok(())
    }

    fn index_of(&self, key: &Bytes) -> Option<usize> {
        self.accesses.get(&key[..]).map(|(_, at)| *at)
    }
}

/// Returns whether the pipelined commands that have joined `block` must run one by one. A refusal of the block may be
/// due to one of them, such as a write without the right to it, or to their size together.
fn must_split(block: &Block<'_>, progress: &Result<Progress, Failure>) -> bool {
    block.ops.len() > 1 && progress.as_ref().is_err_and(|failure| failure.had_no_effect() && !failure.is_transient())
}

/// Combines the per-key errors of a write to `keys` keys into the command's result.
///
/// An error whose outcome is [`Outcome::Applied`] counts as success, unless the write has fewer than W copies. A write
/// that was applied to only some of its keys is reported as `UNKNOWN`.
fn check_write_errors<'e>(keys: usize, errors: impl Iterator<Item = &'e Error>) -> Result<(), String> {
    let (applied, errors): (Vec<&Error>, Vec<&Error>) = errors.partition(|error| error.outcome() == Outcome::Applied);
    let Some(first) = errors.first() else {
        let underreplicated =
            applied.into_iter().find(|error| matches!(error.detail(), Some(Detail::Underreplicated { .. })));
        return underreplicated.map_or(Ok(()), |error| Err(error_text(error)));
    };
    let unknown = errors.iter().find(|error| error.outcome() == Outcome::Unknown);
    if errors.len() == keys && unknown.is_none() {
        return Err(error_text(first));
    }
    if keys == 1 {
        return Err(error_text(unknown.unwrap_or(first)));
    }
    let done = keys - errors.len();
    let caveat = if unknown.is_some() { ", others may have been" } else { "" };
    Err(format!("UNKNOWN {done} of {keys} keys were written{caveat}: {}", unknown.unwrap_or(first)))
}

#[cfg(test)]
mod tests;
