//! The commands of a batch that can travel together: those that name different keys, or only read the same one.
//!
//! A command whose key an earlier one writes, or that writes a key an earlier one reads, waits for the next wave. So what
//! a client asks about one key takes effect in the order it asked; between keys there is no order. Sets of one key in a
//! row are one write, of the last value: nobody could see the others in between.

use super::op::Op;
use crate::resp::{Version, write};
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::{Advice, Client, Error, Outcome, Value, WriteAck};
use std::collections::HashMap;

/// Keys in one call to the client.
const KEYS_PER_CALL_MAX: usize = 1024;
/// Said of values that are too much for one answer.
const REPLY_TOO_LARGE: &str = "ERR the answers are longer together than this proxy takes";

/// What a key is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Set,
    Remove,
}

/// Keys of commands that travel together, each once.
#[derive(Debug, Default)]
pub struct Batch {
    /// Of each key: its use, and its place in the list of that use.
    accesses: HashMap<Bytes, (Access, usize)>,
    reads: Vec<Bytes>,
    sets: Vec<(Bytes, Bytes)>,
    removes: Vec<Bytes>,
}

/// The first wave of `ops`, and how many of them it takes: at least one.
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
            // The second of two removes finds nothing.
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

    /// Named twice in one command, a key keeps the place of the first.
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

    /// Carries everything out. Values of more than `answer_bytes` together are not all fetched.
    pub async fn run(self, client: &Client, max_reply_bytes: usize) -> BatchResults {
        let (reads, written, removed) = tokio::join!(
            fetch(client, self.reads, max_reply_bytes),
            put(client, self.sets),
            remove(client, self.removes, max_reply_bytes)
        );
        BatchResults { accesses: self.accesses, reads, written, removed, max_reply_bytes }
    }
}

/// What a key's value was found to be.
#[derive(Debug)]
enum ReadResult {
    Fetched(Result<Option<Value>, Error>),
    /// It was not asked for: what was found already is too much.
    OverLimit,
}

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

/// Looks which keys are there, and removes those. Two clients that remove the same key at the same time may both be told
/// that it was there.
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

/// What came of a wave.
#[derive(Debug)]
pub struct BatchResults {
    accesses: HashMap<Bytes, (Access, usize)>,
    reads: Vec<ReadResult>,
    written: Vec<Result<WriteAck, Error>>,
    removed: Vec<Result<bool, Error>>,
    /// Bytes that one answer may have: a key that is named often is found once, and told often.
    max_reply_bytes: usize,
}

impl BatchResults {
    /// Appends the answer to one of the wave's commands.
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
                // An error that is left is of a remove that was applied.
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

/// The error of a write of `keys` keys of which some failed, when it is one.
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

/// The error, with what became of the command in front.
fn error_text(error: &Error) -> String {
    match (error.advice(), error.outcome()) {
        (Advice::FixRequest, _) => format!("ERR {error}"),
        (_, Outcome::NotApplied) => format!("NOTAPPLIED {error}"),
        (_, Outcome::Applied | Outcome::Unknown) => format!("UNKNOWN {error}"),
    }
}

#[cfg(test)]
mod tests;
