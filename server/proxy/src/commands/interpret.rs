//! An interpreter of the Redis commands, which runs them on a private copy of their keys.
//!
//! The caller reads the keys, runs the commands, and commits the writes on the condition that no key has changed
//! (optimistic concurrency control).

use super::view::View;
use super::{Context, ExpireFlags, Expiry, NOT_AN_INTEGER, Op, REPLY_TOO_LARGE, SetReply, Update, float, integer};
use crate::resp::{Version, write};
use bytes::Bytes;
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::value::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// The state of one key.
#[derive(Clone, Debug, Default)]
struct Entry {
    value: Option<Bytes>,
    ttl: Option<Duration>,
    /// The version that was read, or `None` if the key was absent.
    version: Option<u64>,
    /// Set once a command has written the key: the effect of all writes on the stored TTL.
    written: Option<TtlChange>,
    /// The length of the value that [`Workspace::total_bytes`] includes.
    counted_bytes: usize,
}

/// A private copy of the keys of some commands.
#[derive(Debug)]
pub struct Workspace {
    entries: BTreeMap<Bytes, Entry>,
    context: Context,
    total_bytes: usize,
    initial_bytes: usize,
}

/// Returns the condition that `key` still has `version`, where `None` stands for an absent key.
fn unchanged(key: &Bytes, version: Option<u64>) -> Condition {
    Condition { key: key.clone(), check: version.map_or(Check::Absent, Check::Version) }
}

impl Workspace {
    /// Creates a workspace from the `current` state of all keys that the commands name.
    pub fn new(current: impl IntoIterator<Item = (Bytes, Option<Value>)>, context: Context) -> Workspace {
        let entry = |found: Value| Entry {
            counted_bytes: found.len(),
            value: Some(found.value),
            ttl: found.ttl,
            version: Some(found.version),
            written: None,
        };
        let entries = current.into_iter().map(|(key, found)| (key, found.map(entry).unwrap_or_default()));
        Workspace::of(entries.collect(), context)
    }

    fn of(entries: BTreeMap<Bytes, Entry>, context: Context) -> Workspace {
        let total_bytes = entries.values().map(Entry::len).sum();
        Workspace { entries, context, total_bytes, initial_bytes: total_bytes }
    }

    /// Returns a copy of `keys`, whose changes count only after [`Workspace::merge`].
    pub fn fork(&self, keys: &[Bytes]) -> Workspace {
        let entries = keys.iter().map(|key| (key.clone(), self.entries.get(key).cloned().unwrap_or_default()));
        Workspace::of(entries.collect(), self.context)
    }

    /// Takes over the keys of `fork`.
    pub fn merge(&mut self, fork: Workspace) {
        self.total_bytes = self.total_bytes + fork.total_bytes - fork.initial_bytes;
        self.entries.extend(fork.entries);
    }

    /// Returns the inputs of the commands.
    pub fn context(&self) -> Context {
        self.context
    }

    /// Sets the protocol version of further replies.
    pub fn set_version(&mut self, version: Version) {
        self.context.version = version;
    }

    /// Returns the length of the value of `key`, or `None` if the workspace does not cover the key.
    pub fn value_bytes(&self, key: &Bytes) -> Option<usize> {
        self.entries.get(key).map(Entry::len)
    }

    /// Returns the size of all values.
    pub fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// Returns the size by which the values have grown.
    pub fn added_bytes(&self) -> usize {
        self.total_bytes.saturating_sub(self.initial_bytes)
    }

    /// Runs `op`, which is no script, and returns its encoded reply. As in Redis, that may be an error.
    ///
    /// # Errors
    /// The text of the error reply, if the reply would have more than `max_bytes` of values.
    pub fn run(&mut self, op: &Op, max_bytes: usize) -> Result<Vec<u8>, &'static str> {
        let returned = op.keys().take(op.values_returned()).filter(|_| may_return_bytes(op));
        if returned.map(|key| self.entry(key).len()).sum::<usize>() > max_bytes {
            return Err(REPLY_TOO_LARGE);
        }
        let mut out = Vec::new();
        let reply = self.run_one(op, &mut out).map_or_else(write::error_reply, |()| out);
        for key in op.keys().filter(|_| !op.is_read()) {
            let entry = self.entry(key);
            let bytes = entry.len();
            let before = std::mem::replace(&mut entry.counted_bytes, bytes);
            self.total_bytes = self.total_bytes + bytes - before;
        }
        Ok(reply)
    }

    /// Returns whether the commands count only after a commit. The read of a single key is atomic by itself.
    pub fn needs_commit(&self) -> bool {
        self.entries.len() > 1 || self.entries.values().any(|entry| entry.written.is_some())
    }

    /// Returns the writes, with the conditions that no key has changed since it was read.
    pub fn into_command(self) -> Command {
        let conditions = self.entries.iter().map(|(key, entry)| unchanged(key, entry.version)).collect();
        let mut steps = Vec::new();
        for (key, entry) in self.entries {
            let Some(ttl) = entry.written else { continue };
            // A delete of an absent key is no write, so `WATCH` would miss a key that came and went.
            if entry.version.is_none() && !entry.exists() {
                steps.push(Step { key: key.clone(), action: Action::Put(Bytes::new()), ttl: TtlChange::Clear });
            }
            steps.push(match entry.value {
                Some(value) => Step { key, action: Action::Put(value), ttl },
                None => Step { key, action: Action::Delete, ttl: TtlChange::Keep },
            });
        }
        Command { conditions, steps }
    }

    fn entry(&mut self, key: &Bytes) -> &mut Entry {
        self.entries.entry(key.clone()).or_default()
    }

    fn run_one<'o>(&mut self, op: &'o Op, out: &mut Vec<u8>) -> Result<(), &'o str> {
        let context = self.context;
        match op {
            Op::Read(key, view) => self.entry(key).write(*view, context, out),
            Op::Mget(keys) => {
                write::array(out, keys.len());
                keys.iter().for_each(|key| self.entry(key).write(View::Value, context, out));
            }
            Op::Exists(keys) => write::integer(out, keys.iter().filter(|key| self.entry(key).exists()).count() as i64),
            Op::Set(pairs) => {
                pairs.iter().for_each(|(key, value)| self.entry(key).put(value.clone(), Some(TtlChange::Clear)));
                write::ok(out);
            }
            Op::Remove(keys) => {
                write::integer(out, keys.iter().filter_map(|key| self.entry(key).remove()).count() as i64);
            }
            Op::Update(key, update) => self.entry(key).update(update, context, out)?,
            Op::SetIfAllAbsent(pairs) => {
                let writes = pairs.iter().all(|(key, _)| !self.entry(key).exists());
                for (key, value) in pairs.iter().filter(|_| writes) {
                    self.entry(key).put(value.clone(), Some(TtlChange::Clear));
                }
                write::integer(out, writes.into());
            }
            Op::Rename { keys, overwrites } => {
                let [from, to] = &**keys;
                let value = self.entry(from).value.clone().ok_or("ERR no such key")?;
                let moves = from != to && (*overwrites || !self.entry(to).exists());
                if moves {
                    let ttl = self.entry(from).ttl.map(|ttl| TtlChange::Set((ttl.as_millis() as u64).max(1)));
                    self.entry(from).remove();
                    self.entry(to).put(value, Some(ttl.unwrap_or(TtlChange::Clear)));
                }
                if *overwrites { write::ok(out) } else { write::integer(out, moves.into()) }
            }
            Op::Script(_) => return Err("ERR a script cannot run another script"),
            Op::Reply(reply) => out.extend_from_slice(reply),
        }
        Ok(())
    }
}

/// Returns whether the reply to `op` may contain the bytes of the values that it reads.
fn may_return_bytes(op: &Op) -> bool {
    matches!(op, Op::Read(_, View::Value | View::Range(..)) | Op::Mget(_) | Op::Update(..))
}

impl Entry {
    fn exists(&self) -> bool {
        self.value.is_some()
    }

    fn len(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    fn write(&self, view: View, context: Context, out: &mut Vec<u8>) {
        view.write(self.value.as_deref().map(|value| (value, self.ttl)), context, out);
    }

    fn remove(&mut self) -> Option<Bytes> {
        let value = self.value.take()?;
        self.ttl = None;
        self.written = Some(TtlChange::Clear);
        Some(value)
    }

    /// Stores `value`. A `ttl` of `None` is an expiry that has passed, and removes the key.
    fn put(&mut self, value: Bytes, ttl: Option<TtlChange>) {
        match ttl {
            None => return drop(self.remove()),
            Some(TtlChange::Keep) => self.written = self.written.or(ttl),
            Some(TtlChange::Set(ms)) => (self.ttl, self.written) = (Some(Duration::from_millis(ms)), ttl),
            Some(_) => (self.ttl, self.written) = (None, ttl),
        }
        self.value = Some(value);
    }

    /// Changes the TTL of a key that exists. Returns false if there is nothing to change.
    fn set_expiry(&mut self, expiry: Expiry, now_ms: i64) -> bool {
        let changes = expiry != Expiry::Keep && (expiry != Expiry::Never || self.ttl.is_some());
        self.value.clone().filter(|_| changes).map(|value| self.put(value, expiry.ttl_change(now_ms))).is_some()
    }

    /// Writes `bytes` at `offset`, and fills any gap with zeros.
    fn overwrite(&mut self, offset: usize, bytes: &[u8]) -> Result<(), &'static str> {
        let end = offset.checked_add(bytes.len()).filter(|end| *end <= VALUE_BYTES_MAX);
        let end = end.ok_or("ERR string exceeds maximum allowed size (proto-max-bulk-len)")?;
        let mut value = Vec::from(self.value.take().unwrap_or_default());
        value.resize(end.max(value.len()), 0);
        value[offset..end].copy_from_slice(bytes);
        self.put(value.into(), Some(TtlChange::Keep));
        Ok(())
    }

    fn update<'u>(&mut self, update: &'u Update, context: Context, out: &mut Vec<u8>) -> Result<(), &'u str> {
        let current_number = self.value.as_deref().unwrap_or(b"0");
        match update {
            Update::Set { value, must_exist, expiry, reply } => {
                let writes = must_exist.is_none_or(|must_exist| must_exist == self.exists());
                match reply {
                    SetReply::Status if writes => write::ok(out),
                    SetReply::Status => write::null(out, context.version),
                    SetReply::Flag => write::integer(out, writes.into()),
                    SetReply::OldValue => self.write(View::Value, context, out),
                }
                if writes {
                    self.put(value.clone(), expiry.ttl_change(context.now_ms));
                }
            }
            Update::Increment(delta) => {
                let sum = integer(current_number).ok_or(NOT_AN_INTEGER)?.checked_add(*delta);
                let sum = sum.ok_or("ERR increment or decrement would overflow")?;
                write::integer(out, sum);
                self.put(sum.to_string().into(), Some(TtlChange::Keep));
            }
            Update::IncrementFloat(delta) => {
                let sum = float::add(current_number, delta)?;
                write::bulk(out, sum.as_bytes());
                self.put(sum.into(), Some(TtlChange::Keep));
            }
            Update::Append(suffix) => {
                self.overwrite(self.len(), suffix)?;
                self.write(View::Length, context, out);
            }
            Update::SetRange(offset, bytes) => {
                if !bytes.is_empty() {
                    self.overwrite(*offset, bytes)?;
                }
                self.write(View::Length, context, out);
            }
            Update::Expire(expiry, flags) => {
                let is_allowed = self.allows(*flags, expiry.remaining_ms(context.now_ms).unwrap_or(i64::MAX));
                write::integer(out, (is_allowed && self.set_expiry(*expiry, context.now_ms)).into());
            }
            Update::Persist => write::integer(out, self.set_expiry(Expiry::Never, context.now_ms).into()),
            Update::GetAndExpire(Err(text)) if self.exists() => return Err(text),
            Update::GetAndExpire(expiry) => {
                self.write(View::Value, context, out);
                self.set_expiry(*expiry.as_ref().unwrap_or(&Expiry::Keep), context.now_ms);
            }
        }
        Ok(())
    }

    fn allows(&self, flags: ExpireFlags, new_ttl_ms: i64) -> bool {
        let ttl_ms = self.ttl.map_or(i64::MAX, |ttl| ttl.as_millis() as i64);
        flags.must_have_ttl.is_none_or(|must_have| must_have == self.ttl.is_some())
            && flags.order.is_none_or(|order| new_ttl_ms.cmp(&ttl_ms) == order)
    }
}
