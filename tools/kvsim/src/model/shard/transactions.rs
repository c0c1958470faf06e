//! The model's interpreter of the records of two-phase commit (`wire/PROTOCOL.md` §4.2).
//!
//! A shard's log alone does not show whether a part should commit. The model therefore reports each step as an
//! [`Event`], and the checker compares the events of all shards.

use super::{Execution, ShardModel, fingerprint};
use crate::model::interpreter::{Changes, Interpreter};
use crate::model::keyspace::Record;
use bytes::Bytes;
use ringkv_wire::command::{Abort, Action, Command, StepResult};
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::ids::{KeyspaceId, Position, ShardId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::range::KeyRange;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::Token;
use ringkv_wire::transaction::log::{self, AttemptId, Decision, Part, RecordKind, Writer};
use std::collections::BTreeMap;
use std::ops::Range;

/// A key with its keyspace.
type Name = (KeyspaceId, Bytes);

/// One shard's share of an attempt, between the record that prepares it and the one that ends it.
#[derive(Clone, Debug)]
pub struct PreparedPart {
    /// The shard and the entry that have prepared the part.
    pub origin: Writer,
    /// The [sequence number](ShardModel::index_by_sequence) of that entry.
    pub sequence: u64,
    /// The locked keys, each with whether its lock is exclusive.
    pub keys: BTreeMap<Name, bool>,
    /// The locked ranges.
    pub ranges: Vec<(KeyspaceId, KeyRange)>,
    /// The writes of a commit, with the version 0.
    pub changes: BTreeMap<Name, Option<Record>>,
}

impl PreparedPart {
    fn conflicts_with(&self, name: &Name, is_exclusive: bool) -> bool {
        let is_in_range = || self.ranges.iter().any(|(keyspace, range)| *keyspace == name.0 && range.contains(&name.1));
        self.keys.get(name).is_some_and(|&own| own || is_exclusive) || (is_exclusive && is_in_range())
    }
}

/// A step of an attempt in one shard.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Prepared(PreparedPart),
    /// The entry uses this key against a lock of the attempt.
    Conflict(Bytes),
    ExpiryChecked {
        has_expired: bool,
    },
    /// The session table has admitted the token, and the client gets this version.
    Decided(Box<Decision>, u64),
    /// The session table has not admitted the token.
    Repeated,
    Ended {
        part: PreparedPart,
        is_applied: bool,
    },
    Forgotten,
}

/// The transactions of one shard.
#[derive(Clone, Default)]
pub(super) struct Transactions {
    pub(super) parts: BTreeMap<AttemptId, PreparedPart>,
    /// The home position of each commit record.
    pub(super) commits: BTreeMap<AttemptId, Position>,
    /// For each key, the ascending indexes at which a part may write it.
    write_locks: BTreeMap<KeyspaceId, BTreeMap<Bytes, Vec<Range<u64>>>>,
    pub(super) events: Vec<(AttemptId, Event)>,
}

impl Transactions {
    /// Reports each part whose locks forbid a read of `name`, or with `is_exclusive` a write.
    pub(super) fn access(&mut self, name: &Name, is_exclusive: bool) {
        let holders = self.parts.iter().filter(|(_, part)| part.conflicts_with(name, is_exclusive));
        self.events.extend(holders.map(|(&id, _)| (id, Event::Conflict(name.1.clone()))));
    }

    /// Keeps the keys and the commit records of one child of a split, and all ranges.
    pub(super) fn retain(&mut self, has_key: impl Fn(KeyspaceId, &[u8]) -> bool, has_home: impl Fn(Position) -> bool) {
        self.commits.retain(|_, home| has_home(*home));
        self.write_locks.iter_mut().for_each(|(&keyspace, keys)| keys.retain(|key, _| has_key(keyspace, key)));
        self.parts.retain(|_, part| {
            part.keys.retain(|(keyspace, key), _| has_key(*keyspace, key));
            part.changes.retain(|(keyspace, key), _| has_key(*keyspace, key));
            !part.keys.is_empty() || !part.ranges.is_empty()
        });
    }
}

/// Iterates over the keys of a command, each with whether the command may write it.
pub(super) fn accesses(keyspace: KeyspaceId, command: &Command) -> impl Iterator<Item = (Name, bool)> {
    let checked = command.conditions.iter().map(|condition| (&condition.key, false));
    let all = checked.chain(command.steps.iter().map(|step| (&step.key, !matches!(step.action, Action::Get))));
    all.map(move |(key, writes)| ((keyspace, key.clone()), writes))
}

/// Returns the [`fingerprint`] of the transaction that has `token`.
pub fn token_fingerprint(token: &Token) -> u64 {
    fingerprint(KeyspaceId(0), OpKind::Command, &[], &token.digest)
}

impl ShardModel {
    /// Returns the parts that are prepared at the last index.
    pub fn parts(&self) -> &BTreeMap<AttemptId, PreparedPart> {
        &self.transactions.parts
    }

    /// Returns the numbers of prepared parts and of commit records after the entry at `index`. Up to a split, a child
    /// has the numbers of its parent.
    pub fn open_transactions(&self, index: u64) -> (usize, usize) {
        self.entry(index).map_or((0, 0), |entry| entry.open_transactions)
    }

    /// Returns whether a part was prepared at `index` or at a later one.
    pub fn had_parts_since(&self, index: u64) -> bool {
        (index..=self.last_index()).any(|index| self.open_transactions(index).0 > 0)
    }

    /// Returns the index that has prepared the part which may write `key` after the entry at `index`, if there is one.
    pub fn write_lock(&self, keyspace: KeyspaceId, key: &[u8], index: u64) -> Option<u64> {
        let locks = self.transactions.write_locks.get(&keyspace)?.get(key)?;
        let lock = locks.get(locks.partition_point(|lock| lock.end <= index))?;
        lock.contains(&index).then_some(lock.start)
    }

    /// Iterates over all [write locks](ShardModel::write_lock) at `index`, each with its keyspace and key.
    pub fn write_locks(&self, index: u64) -> impl Iterator<Item = (KeyspaceId, &Bytes, u64)> {
        let keyspaces = self.transactions.write_locks.iter().filter(move |_| self.open_transactions(index).0 > 0);
        let keys = keyspaces.flat_map(|(&keyspace, keys)| keys.keys().map(move |key| (keyspace, key)));
        keys.filter_map(move |(keyspace, key)| Some((keyspace, key, self.write_lock(keyspace, key, index)?)))
    }

    /// Evaluates `command` on the state after the entry at `index`. Its writes get the version 0.
    pub(crate) fn evaluate(
        &self,
        keyspace: KeyspaceId,
        command: &Command,
        index: u64,
    ) -> Result<(Vec<StepResult>, Changes), Abort> {
        let before = |key: &[u8]| self.get(keyspace, key, index).cloned();
        Interpreter { before: &before, version: 0, now_ms: self.log_time_ms(index) }.run(command)
    }

    /// Removes and returns the events of the entries so far.
    pub(crate) fn take_events(&mut self) -> Vec<(AttemptId, Event)> {
        std::mem::take(&mut self.transactions.events)
    }

    /// Interprets a record of the last entry of `shard`, and returns its result.
    pub(super) fn append_record(&mut self, shard: ShardId, record: log::Record, version: u64) -> WriteResult {
        let id = record.id;
        match record.kind {
            RecordKind::Prepare(part) => self.prepare(shard, id, &part),
            RecordKind::CheckExpiry { expiry_ms } => {
                let has_expired = expiry_ms <= self.log_time_ms(self.last_index());
                self.transactions.events.push((id, Event::ExpiryChecked { has_expired }));
            }
            RecordKind::Decide(decision) => return self.decide(shard, id, decision, version),
            RecordKind::Resolve { commit_index } => self.end_part(id, commit_index, version),
            RecordKind::Forget => {
                self.transactions.commits.remove(&id);
                self.transactions.events.push((id, Event::Forgotten));
            }
        }
        WriteResult::new(Status::Ok, version)
    }

    fn prepare(&mut self, shard: ShardId, id: AttemptId, part: &Part) {
        self.end_part(id, 0, 0);
        let index = self.last_index();
        let mut keys = BTreeMap::new();
        let mut changes = BTreeMap::new();
        for (keyspace, command) in part.commands() {
            accesses(keyspace, command).for_each(|(name, writes)| *keys.entry(name).or_default() |= writes);
            let written = self.evaluate(keyspace, command, index).map(|(_, written)| written).unwrap_or_default();
            changes.extend(written.into_iter().map(|(key, record)| ((keyspace, key), record)));
        }
        let ranges = part.ranges.iter().map(|it| (it.keyspace, it.range.clone())).collect();
        let sequence = self.entry(index).map_or(0, |entry| entry.sequence);
        let part = PreparedPart { origin: Writer { shard, index }, sequence, keys, ranges, changes };
        let Transactions { parts, write_locks, events, .. } = &mut self.transactions;
        for (&other_id, other) in &*parts {
            let pairs = [(&part, other), (other, &part)].into_iter();
            let mut clashes = pairs.flat_map(|(a, b)| a.keys.iter().filter(move |it| b.conflicts_with(it.0, *it.1)));
            events.extend(clashes.next().map(|(name, _)| (other_id, Event::Conflict(name.1.clone()))));
        }
        for ((keyspace, key), _) in part.keys.iter().filter(|(_, is_exclusive)| **is_exclusive) {
            write_locks.entry(*keyspace).or_default().entry(key.clone()).or_default().push(index..u64::MAX);
        }
        events.push((id, Event::Prepared(part.clone())));
        parts.insert(id, part);
    }

    fn decide(&mut self, shard: ShardId, id: AttemptId, decision: Box<Decision>, version: u64) -> WriteResult {
        let token = decision.token;
        let now_ms = self.log_time_ms(self.last_index());
        let keyspace = KeyspaceId(0);
        let value = Bytes::copy_from_slice(&token.digest);
        let seq = token.seq;
        let expiry_ms = token.expiry_ms;
        let op = Operation { seq, expiry_ms, keyspace, kind: OpKind::Command, key: Bytes::new(), value };
        let history = self.clients.entry(token.client).or_default();
        history.begin_entry(token.first_open_seq, now_ms);
        if let Some(result) = history.answer(&op, now_ms) {
            self.transactions.events.push((id, Event::Repeated));
            self.end_part(id, 0, 0);
            return result;
        }
        let has_other_writers = decision.writers.iter().any(|writer| writer.shard != shard);
        let has_version = decision.outcome.status != Status::Aborted && !has_other_writers;
        let result = WriteResult { version: if has_version { version } else { 0 }, ..decision.outcome.clone() };
        history.record(op, &result);
        self.executions.insert(version, Execution { fingerprint: token_fingerprint(&token), result: result.clone() });
        if has_other_writers {
            self.transactions.commits.insert(id, decision.home);
        }
        let commit_index = decision.writers.iter().find(|writer| writer.shard == shard).map_or(0, |it| it.index);
        self.transactions.events.push((id, Event::Decided(decision, result.version)));
        self.end_part(id, commit_index, version);
        result
    }

    /// Ends the part of `id`, if there is one. Its writes get `version` if the entry at `commit_index` has prepared it.
    fn end_part(&mut self, id: AttemptId, commit_index: u64, version: u64) {
        let Some(part) = self.transactions.parts.remove(&id) else { return };
        let index = self.last_index();
        let is_applied = part.origin.index == commit_index;
        for ((keyspace, key), _) in part.keys.iter().filter(|(_, is_exclusive)| **is_exclusive) {
            let locks = self.transactions.write_locks.get_mut(keyspace).and_then(|keys| keys.get_mut(key));
            locks.and_then(|locks| locks.last_mut()).into_iter().for_each(|lock| lock.end = index);
        }
        for ((keyspace, key), record) in part.changes.iter().filter(|_| is_applied) {
            self.write(*keyspace, key.clone(), version, record.clone().map(|record| Record { version, ..record }));
        }
        self.transactions.events.push((id, Event::Ended { part, is_applied }));
    }
}
