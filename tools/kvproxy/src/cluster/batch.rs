//! Splits a pipeline into batches of commands that can run concurrently, and executes a batch.
//!
//! A batch ends before the first command that conflicts with an earlier one: both use the same key, and at least one
//! writes it. Commands on one key therefore take effect in the order sent. Commands on different keys are not ordered.
//!
//! Consecutive sets of one key do not conflict. They are coalesced into one write of the last value, because no command
//! of this client could read the intermediate values.

use super::op::Op;
use crate::resp::{Version, write};
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::{Advice, Client, Error, Outcome, Value, WriteAck};
use std::collections::HashMap;

/// Maximum number of keys in one `get_many` or `put_many` call, and of concurrent deletes.
const KEYS_PER_CALL_MAX: usize = 1024;
/// Error reply for a command whose values exceed the reply size limit.
const REPLY_TOO_LARGE: &str = "ERR values exceed the proxy's reply size limit; request fewer keys at a time";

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
    /// Maps each key to its kind of access and its index in `reads`, `sets` or `removes`.
    accesses: HashMap<Bytes, (Access, usize)>,
    reads: Vec<Bytes>,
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
        if !self.accesses.contains_key(key) {
            self.accesses.insert(key.clone(), (Access::Read, self.reads.len()));
            self.reads.push(key.clone());
        }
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

    /// Executes the reads, sets and removes concurrently.
    ///
    /// Reading stops once the values fetched exceed `max_reply_bytes` in total.
    pub async fn run(self, client: &Client, max_reply_bytes: usize) -> BatchResults {
        let (reads, written, removed) = tokio::join!(
            fetch(client, self.reads, max_reply_bytes),
            put(client, self.sets),
            remove(client, self.removes, max_reply_bytes)
        );
        BatchResults { accesses: self.accesses, reads, written, removed, max_reply_bytes }
    }
}

/// The result of reading one key.
#[derive(Debug)]
enum ReadResult {
    Fetched(Result<Option<Value>, Error>),
    /// The key was not read, because the values fetched before it already exceed the limit.
    OverLimit,
}

/// Reads `keys` and returns one result per key, in order.
///
/// The size limit is checked only between calls, so the last call can exceed it by [`KEYS_PER_CALL_MAX`] values.
async fn fetch(client: &Client, keys: Vec<Bytes>, max_reply_bytes: usize) -> Vec<ReadResult> {
    let (mut results, mut bytes, mut keys) = (Vec::with_capacity(keys.len()), 0, &keys[..]);
    while !keys.is_empty() {
        let (chunk, rest) = keys.split_at(keys.len().min(KEYS_PER_CALL_MAX));
        if bytes > max_reply_bytes {
            results.extend(chunk.iter().map(|_| ReadResult::OverLimit));
        } else {
            let values = client.get_many(chunk).await;
            bytes += values.iter().map(|value| value.ok().flatten().map_or(0, |v| v.len())).sum::<usize>();
            results.extend(values.into_iter().map(ReadResult::Fetched));
        }
        keys = rest;
    }
    results
}

async fn put(client: &Client, mut pairs: Vec<(Bytes, Bytes)>) -> Vec<Result<WriteAck, Error>> {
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
async fn remove(client: &Client, keys: Vec<Bytes>, max_reply_bytes: usize) -> Vec<Result<bool, Error>> {
    let found = fetch(client, keys.clone(), max_reply_bytes).await;
    let remove_one = |(key, found): (Bytes, ReadResult)| async move {
        let exists = match found {
            ReadResult::Fetched(found) => found?.is_some(),
            ReadResult::OverLimit => client.get(key.clone()).await?.is_some(),
        };
        if exists { client.delete(key).await.map(|_| true) } else { Ok(false) }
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

/// The results of an executed [`Batch`], indexed like its lists of keys.
#[derive(Debug)]
pub struct BatchResults {
    accesses: HashMap<Bytes, (Access, usize)>,
    reads: Vec<ReadResult>,
    written: Vec<Result<WriteAck, Error>>,
    removed: Vec<Result<bool, Error>>,
    /// Limit on the total size of the values in one reply. It is checked again during encoding, because a repeated key
    /// is fetched once but appears in the reply many times.
    max_reply_bytes: usize,
}

impl BatchResults {
    /// Returns whether any key failed because the keyspace was dropped.
    pub fn found_keyspace_dropped(&self) -> bool {
        let is_dropped = |error: &Error| matches!(error, Error::KeyspaceDropped { .. });
        self.reads.iter().any(|read| matches!(read, ReadResult::Fetched(Err(error)) if is_dropped(error)))
            || self.write_errors().flatten().any(is_dropped)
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

    /// Appends the reply to `op`, which must be a command of this batch. On failure, appends only an error reply.
    pub fn write_reply(&self, op: &Op, version: Version, out: &mut Vec<u8>) {
        let start = out.len();
        if let Err(text) = self.try_write_reply(op, version, out) {
            out.truncate(start);
            write::error(out, &text);
        }
    }

    fn try_write_reply(&self, op: &Op, version: Version, out: &mut Vec<u8>) -> Result<(), String> {
        match op {
            Op::Get(key) => self.write_values(std::slice::from_ref(key), version, out)?,
            Op::Strlen(key) => write::integer(out, self.value_of(key)?.map_or(0, |value| value.len() as i64)),
            Op::Mget(keys) => {
                write::array(out, keys.len());
                self.write_values(keys, version, out)?;
            }
            Op::Exists(keys) => {
                let mut count = 0;
                for key in keys {
                    count += i64::from(self.value_of(key)?.is_some());
                }
                write::integer(out, count);
            }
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

    fn write_values(&self, keys: &[Bytes], version: Version, out: &mut Vec<u8>) -> Result<(), String> {
        let mut bytes = 0;
        for key in keys {
            let stored = self.value_of(key)?;
            bytes += stored.map_or(0, |value| value.len());
            if bytes > self.max_reply_bytes {
                return Err(REPLY_TOO_LARGE.into());
            }
            match stored {
                Some(stored) => write::bulk(out, stored),
                None => write::null(out, version),
            }
        }
        Ok(())
    }

    fn index_of(&self, key: &Bytes) -> Option<usize> {
        self.accesses.get(key).map(|(_, at)| *at)
    }

    fn value_of(&self, key: &Bytes) -> Result<Option<&Value>, String> {
        match self.index_of(key).and_then(|at| self.reads.get(at)) {
            Some(ReadResult::Fetched(Ok(found))) => Ok(found.as_ref()),
            Some(ReadResult::Fetched(Err(error))) => Err(error_text(error)),
            Some(ReadResult::OverLimit) | None => Err(REPLY_TOO_LARGE.into()),
        }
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
fn error_text(error: &Error) -> String {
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
