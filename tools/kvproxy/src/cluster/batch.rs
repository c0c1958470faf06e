//! Splits a pipeline into batches of commands that can run concurrently, and executes a batch.
//!
//! A batch ends before the first command that conflicts with an earlier one: both use the same key, and at least one
//! writes it. Commands on one key therefore take effect in the order sent. Commands on different keys are not ordered.
//!
//! Consecutive sets of one key do not conflict. They are coalesced into one write of the last value, because no command
//! of this client could read the intermediate values.

use super::op::Op;
use super::reader::{Reader, Reads};
use crate::limits::SMALL_BYTES;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::write;
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::{Advice, Client, Error, Outcome, WriteAck};
use std::collections::HashMap;
use tokio::sync::Semaphore;

/// Maximum number of keys in one `get_many` or `put_many` call, and of concurrent deletes.
pub const KEYS_PER_CALL_MAX: usize = 1024;
/// Maximum size of the large writes that all clients together have in flight. Further ones wait, where the ringkv
/// client would fail them as overloaded.
pub const PUT_BYTES_MAX: usize = 64 << 20;

/// How a batch uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Set,
    Remove,
}

/// The deduplicated reads, sets and removes of commands that run concurrently.
#[derive(Debug, Default)]
pub struct Batch {
    /// Maps each key to its kind of access and its index in `reads.keys`, `sets` or `removes`.
    accesses: HashMap<Bytes, (Access, usize)>,
    reads: Reads,
    sets: Vec<(Bytes, Bytes)>,
    removes: Vec<Bytes>,
}

/// Returns the batch for the longest conflict-free prefix of `ops`, and the length of that prefix.
///
/// The length is at least 1 unless `ops` is empty.
pub fn next(ops: &[Op]) -> (Batch, usize) {
    let mut batch = Batch::default();
    let mut count = 0;
    while let Some(op) = ops.get(count).filter(|op| count == 0 || batch.can_add(op)) {
        batch.add(op);
        count += 1;
    }
    (batch, count)
}

impl Batch {
    fn can_add(&self, op: &Op) -> bool {
        let unused_or = |key: &Bytes, access: Access| self.accesses.get(key).is_none_or(|(used, _)| *used == access);
        match op {
            Op::Get(key) | Op::Strlen(key) => unused_or(key, Access::Read),
            Op::Mget(keys) | Op::Exists(keys) => keys.iter().all(|key| unused_or(key, Access::Read)),
            Op::Set(pairs) => pairs.iter().all(|(key, _)| unused_or(key, Access::Set)),
            // Removes of one key cannot be coalesced: the second must report that the key is absent.
            Op::Remove(keys) => keys.iter().all(|key| !self.accesses.contains_key(key)),
        }
    }

    fn add(&mut self, op: &Op) {
        match op {
            Op::Get(key) | Op::Strlen(key) => self.read(key),
            Op::Mget(keys) | Op::Exists(keys) => keys.iter().for_each(|key| self.read(key)),
            Op::Set(pairs) => pairs.iter().for_each(|(key, value)| self.set(key, value)),
            Op::Remove(keys) => keys.iter().for_each(|key| self.remove(key)),
        }
    }

    /// Adds a remove of `key`. A key that one command names twice is removed once.
    fn remove(&mut self, key: &Bytes) {
        if !self.accesses.contains_key(key) {
            self.accesses.insert(key.clone(), (Access::Remove, self.removes.len()));
            self.removes.push(key.clone());
        }
    }

    fn read(&mut self, key: &Bytes) {
        let (_, at) = self.accesses.entry(key.clone()).or_insert_with(|| {
            self.reads.keys.push(key.clone());
            (Access::Read, self.reads.keys.len() - 1)
        });
        self.reads.uses.push(*at);
    }

    fn set(&mut self, key: &Bytes, value: &Bytes) {
        match self.accesses.get(key) {
            Some((_, at)) => self.sets.get_mut(*at).into_iter().for_each(|(_, last)| *last = value.clone()),
            None => {
                self.accesses.insert(key.clone(), (Access::Set, self.sets.len()));
                self.sets.push((key.clone(), value.clone()));
            }
        }
    }

    /// Executes the sets, the removes and the first window of reads concurrently. The reader supplies further windows.
    ///
    /// `first_slot` is the slot in `outbox` of the batch's first command. `put_bytes` has [`PUT_BYTES_MAX`] permits.
    pub async fn run<'a>(
        self,
        client: &'a Client,
        outbox: &'a Outbox,
        first_slot: ReplySlot,
        put_bytes: &Semaphore,
    ) -> (Reader<'a>, WriteResults) {
        let mut reader = Reader::new(client, outbox, self.reads);
        let ((), written, removed) = tokio::join!(
            reader.fill(first_slot, 0),
            put(client, self.sets, put_bytes),
            remove(client, self.removes, outbox, first_slot)
        );
        (reader, WriteResults { accesses: self.accesses, written, removed })
    }
}

async fn put(client: &Client, mut pairs: Vec<(Bytes, Bytes)>, put_bytes: &Semaphore) -> Vec<Result<WriteAck, Error>> {
    let bytes: usize = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
    let _permit = match bytes {
        0..=SMALL_BYTES => None,
        _ => put_bytes.acquire_many(bytes.min(PUT_BYTES_MAX) as u32).await.ok(),
    };
    let mut written = Vec::with_capacity(pairs.len());
    while !pairs.is_empty() {
        let rest = pairs.split_off(pairs.len().min(KEYS_PER_CALL_MAX));
        written.extend(client.put_many(pairs).await);
        pairs = rest;
    }
    written
}

/// Reads `keys`, deletes those that exist, and returns for each key whether it existed.
///
/// The read and the delete are not atomic. Two clients that remove a key concurrently may both be told that it existed.
async fn remove(client: &Client, keys: Vec<Bytes>, outbox: &Outbox, slot: ReplySlot) -> Vec<Result<bool, Error>> {
    let mut reader = Reader::new(client, outbox, Reads { keys: keys.clone(), uses: (0..keys.len()).collect() });
    let mut found = Vec::with_capacity(keys.len());
    for _ in &keys {
        found.push(reader.next(slot, 0).await.map(|value| value.is_some()).map_err(Error::clone));
    }
    drop(reader);
    let remove_one = |(key, exists): (Bytes, Result<bool, Error>)| async move {
        if exists? { client.delete(key).await.map(|_| true) } else { Ok(false) }
    };
    let mut removed = Vec::with_capacity(found.len());
    let mut remaining = keys.into_iter().zip(found);
    loop {
        let chunk = join_all(remaining.by_ref().take(KEYS_PER_CALL_MAX).map(remove_one)).await;
        if chunk.is_empty() {
            return removed;
        }
        removed.extend(chunk);
    }
}

/// The results of the writes of an executed [`Batch`], indexed like its lists of keys.
#[derive(Debug)]
pub struct WriteResults {
    accesses: HashMap<Bytes, (Access, usize)>,
    written: Vec<Result<WriteAck, Error>>,
    removed: Vec<Result<bool, Error>>,
}

impl WriteResults {
    /// Returns whether any key failed because the keyspace was dropped.
    pub fn found_keyspace_dropped(&self) -> bool {
        self.write_errors().flatten().any(|error| matches!(error, Error::KeyspaceDropped { .. }))
    }

    /// Returns whether every set and remove failed, and was definitely not applied.
    pub fn had_no_effect(&self) -> bool {
        self.write_errors().all(|error| error.is_some_and(|error| error.outcome() == Outcome::NotApplied))
    }

    /// Returns the error of each set and remove, or `None` if it succeeded.
    fn write_errors(&self) -> impl Iterator<Item = Option<&Error>> {
        let written = self.written.iter().map(|result| result.as_ref().err());
        written.chain(self.removed.iter().map(|result| result.as_ref().err()))
    }

    /// Appends the reply to `op`, which must be a write command of this batch.
    ///
    /// # Errors
    /// The text of the error reply, if a key was not written.
    pub fn write_reply(&self, op: &Op, out: &mut Vec<u8>) -> Result<(), String> {
        match op {
            Op::Get(_) | Op::Strlen(_) | Op::Mget(_) | Op::Exists(_) => {}
            Op::Set(pairs) => {
                let result_of = |key: &Bytes| self.written.get(self.index_of(key)?);
                check_write_errors(pairs.len(), pairs.iter().filter_map(|(key, _)| result_of(key)?.as_ref().err()))?;
                write::simple(out, "OK");
            }
            Op::Remove(keys) => {
                let mut indexes: Vec<usize> = keys.iter().filter_map(|key| self.index_of(key)).collect();
                indexes.sort_unstable();
                indexes.dedup();
                let results: Vec<_> = indexes.iter().filter_map(|at| self.removed.get(*at)).collect();
                check_write_errors(results.len(), results.iter().filter_map(|result| result.as_ref().err()))?;
                // Any remaining error belongs to a delete that was applied, so it counts as a removed key.
                let count = results.iter().filter(|result| !matches!(result, Ok(false))).count();
                write::integer(out, count as i64);
            }
        }
        Ok(())
    }

    fn index_of(&self, key: &Bytes) -> Option<usize> {
        self.accesses.get(key).map(|(_, at)| *at)
    }
}

/// Combines the per-key errors of a write to `keys` keys into the command's result.
///
/// An error whose outcome is [`Outcome::Applied`] counts as success. A write that was applied to only some of its keys
/// is reported as `UNKNOWN`.
fn check_write_errors<'e>(keys: usize, errors: impl Iterator<Item = &'e Error>) -> Result<(), String> {
    let errors: Vec<&Error> = errors.filter(|error| error.outcome() != Outcome::Applied).collect();
    let Some(first) = errors.first() else { return Ok(()) };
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

/// Formats `error` with the Redis error code that gives its outcome: `ERR`, `NOTAPPLIED` or `UNKNOWN`.
pub fn error_text(error: &Error) -> String {
    match (error.advice(), error.outcome()) {
        (Advice::FixRequest, _) if matches!(error, Error::KeyspaceDropped { .. }) => {
            "ERR the proxy's keyspace was dropped; create it again with `kvctl keyspace create`".into()
        }
        (Advice::FixRequest, _) => format!("ERR {error}"),
        (_, Outcome::NotApplied) => format!("NOTAPPLIED {error}"),
        (_, Outcome::Applied | Outcome::Unknown) => format!("UNKNOWN {error}"),
    }
}

#[cfg(test)]
mod tests;
