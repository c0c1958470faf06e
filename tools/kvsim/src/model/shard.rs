//! The model of one shard: its contents at every index, the result of every operation, and their real times.

pub(super) mod transactions;

use super::deduplication::ClientHistory;
use super::interpreter::{Changes, Interpreter};
use super::keyspace::{KeyspaceHistory, Record, Write};
use bytes::Bytes;
use ringkv_wire::codec::WireError;
use ringkv_wire::command::{Command, encode_results};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, KeyspaceId, Position};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::watch::{DueTimers, Timer, WatchedKeyspaces};
use ringkv_wire::range::KeyRange;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log;
use ringkv_wire::version;
use std::collections::BTreeMap;
use std::ops::Range;
use transactions::{Transactions, accesses};

/// An operation that was executed, as opposed to rejected or deduplicated. It may have aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Execution {
    /// The operation's [`fingerprint`].
    pub fingerprint: u64,
    /// The operation's result.
    pub result: WriteResult,
}

/// Returns a hash of what an operation does. Unlike the operation's checksum, it ignores the retry token.
pub fn fingerprint(keyspace: KeyspaceId, kind: OpKind, key: &[u8], value: &[u8]) -> u64 {
    Operation { seq: 0, expiry_ms: 0, keyspace, kind, key, value }.checksum()
}

#[derive(Clone)]
struct AppliedEntry {
    term: u64,
    log_time_ms: u64,
    /// The virtual time at which the first replica applied the entry.
    applied_ns: u64,
    sequence: u64,
    results: Vec<WriteResult>,
    /// The numbers of prepared parts and of commit records after the entry.
    open_transactions: (usize, usize),
}

/// The model of one shard. Index 0 is the empty shard, and the methods accept any index up to the last one.
#[derive(Clone, Default)]
pub struct ShardModel {
    /// Element `i` describes index `i + 1`.
    entries: Vec<AppliedEntry>,
    /// Element `i` is the virtual time at which index `i` ceased to be current.
    superseded_ns: Vec<u64>,
    keyspaces: BTreeMap<KeyspaceId, KeyspaceHistory>,
    clients: BTreeMap<ClientId, ClientHistory>,
    /// The executed operations by version.
    executions: BTreeMap<u64, Execution>,
    /// The watch settings, by the index of the entry that has set them.
    watched: BTreeMap<u64, WatchedKeyspaces>,
    transactions: Transactions,
}

impl ShardModel {
    /// Returns the highest index that any replica has applied.
    pub fn last_index(&self) -> u64 {
        self.entries.len() as u64
    }

    fn entry(&self, index: u64) -> Option<&AppliedEntry> {
        self.entries.get(index.checked_sub(1)? as usize)
    }

    /// Returns the log time of the entry at `index`, in ms, or 0 if there is no such entry.
    pub fn log_time_ms(&self, index: u64) -> u64 {
        self.entry(index).map_or(0, |entry| entry.log_time_ms)
    }

    /// Returns the term of the entry at `index`, if there is one.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.entry(index).map(|entry| entry.term)
    }

    /// Returns the record of `key` after the entry at `index`. A key that has expired at that entry's log time is
    /// absent.
    pub fn get(&self, keyspace: KeyspaceId, key: &[u8], index: u64) -> Option<&Record> {
        self.keyspaces.get(&keyspace)?.get(key, index).filter(|record| record.is_live(self.log_time_ms(index)))
    }

    /// Like [`ShardModel::get`], for all keys in `range`, in ascending order.
    pub fn range<'m>(
        &'m self,
        keyspace: KeyspaceId,
        range: &KeyRange,
        index: u64,
    ) -> impl Iterator<Item = (&'m Bytes, &'m Record)> + use<'m> {
        let records = self.keyspaces.get(&keyspace).map(|history| history.records(range, index));
        let log_time_ms = self.log_time_ms(index);
        records.into_iter().flatten().filter(move |(_, record)| record.is_live(log_time_ms))
    }

    /// Returns the keyspaces that have received a write, including dropped ones, in ascending order.
    pub fn keyspaces(&self) -> impl Iterator<Item = KeyspaceId> {
        self.keyspaces.keys().copied()
    }

    /// Returns the keys that have expired at the last index or at `now_ms`, and whose expiry the change log lacks.
    pub fn unreported_expiries(&self, keyspace: KeyspaceId, now_ms: u64) -> impl Iterator<Item = &Bytes> {
        let all = self.keyspaces.get(&keyspace).into_iter().flat_map(|history| &history.unreported);
        let now_ms = now_ms.max(self.log_time_ms(self.last_index()));
        all.filter(move |(_, expiry_ms)| **expiry_ms <= now_ms).map(|(key, _)| key)
    }

    /// Returns all writes and reported expiries of `keyspace`, sorted by version and then by key. A plain delete is a
    /// write even if the key is absent, but a command's delete is not. Like a change log, the list of a child starts
    /// with all writes of its parent, including those to the sibling's keys.
    pub fn writes(&self, keyspace: KeyspaceId) -> &[Write] {
        self.keyspaces.get(&keyspace).map_or(&[], |history| &history.writes)
    }

    /// Returns the time for which the change records of the entry at `index` are kept, in ms, or `None` if `keyspace`
    /// was not watched then.
    pub fn retention_ms(&self, keyspace: KeyspaceId, index: u64) -> Option<u64> {
        let (_, watched) = self.watched.range(..index).next_back()?;
        watched.keyspaces.iter().find(|(id, _)| *id == keyspace).map(|(_, setting)| setting.retention_ms)
    }

    /// Returns whether the change records of the entry at `index` are older than their own retention or a later one.
    /// A longer retention does not count, because a record may expire before a sweep has reached it.
    pub fn has_outlived_retention(&self, keyspace: KeyspaceId, index: u64) -> bool {
        let age_ms = self.log_time_ms(self.last_index()) - self.log_time_ms(index);
        let later = self.watched.range(index..).map(|(at, _)| at + 1);
        let shortest_ms = later.filter_map(|at| self.retention_ms(keyspace, at)).min().unwrap_or(u64::MAX);
        self.retention_ms(keyspace, index).is_some_and(|ms| ms.min(shortest_ms) <= age_ms)
    }

    /// Returns the operation that was executed with `version`.
    pub fn execution(&self, version: u64) -> Option<&Execution> {
        self.executions.get(&version)
    }

    /// Returns the operations that the entry at `index` executed.
    pub fn executions(&self, index: u64) -> impl Iterator<Item = &Execution> {
        self.executions.range(version::new(index, 0)..version::new(index + 1, 0)).map(|(_, execution)| execution)
    }

    /// Returns the result of each operation of the entry at `index`.
    pub fn results(&self, index: u64) -> &[WriteResult] {
        self.entry(index).map_or(&[], |entry| &entry.results)
    }

    /// Returns the virtual time, in nanoseconds, during which a linearizable read may have seen `index`.
    ///
    /// The interval starts when the first replica applies `index`. It ends when a leader applies a later index, or a
    /// linearizable reply shows one; until then the end is `u64::MAX`. Intervals overlap, because a follower can apply
    /// an entry while the leader still serves reads without it.
    pub fn current_ns(&self, index: u64) -> Range<u64> {
        let start_ns = self.entry(index).map_or(0, |entry| entry.applied_ns);
        start_ns..self.superseded_ns.get(index as usize).copied().unwrap_or(u64::MAX)
    }

    /// Returns the oldest index that is still [current](ShardModel::current_ns) at the virtual time `at_ns`.
    pub fn index_at(&self, at_ns: u64) -> u64 {
        self.superseded_ns.partition_point(|&superseded_ns| superseded_ns <= at_ns) as u64
    }

    /// Returns the last index up to the entry with the number `sequence`. The model numbers the entries of all shards
    /// in the order in which they are first applied.
    pub fn index_by_sequence(&self, sequence: u64) -> u64 {
        self.entries.partition_point(|entry| entry.sequence <= sequence) as u64
    }

    /// Records that no linearizable read that starts after `now_ns` may see an index below `index`.
    pub(super) fn publish(&mut self, index: u64, now_ns: u64) {
        self.superseded_ns.resize(self.superseded_ns.len().max(index as usize), now_ns);
    }

    /// Keeps only the keys and the commit records of one child of a split.
    pub(super) fn retain(&mut self, has_key: impl Fn(KeyspaceId, &[u8]) -> bool, has_home: impl Fn(Position) -> bool) {
        self.keyspaces.iter_mut().for_each(|(&keyspace, history)| history.retain_keys(|key| has_key(keyspace, key)));
        self.transactions.retain(has_key, has_home);
    }

    /// Interprets the entry that follows the last one. The first replica has applied it at `now_ns`.
    ///
    /// # Errors
    /// Fails if the entry's body is invalid.
    pub(super) fn append(&mut self, entry: &Entry, now_ns: u64, sequence: u64) -> Result<(), WireError> {
        assert_eq!(entry.index, self.last_index() + 1, "the model must get the entries in order");
        let Entry { term, log_time_ms, .. } = *entry;
        let applied_ns = now_ns;
        let results = Vec::new();
        let open_transactions = self.count_transactions();
        self.entries.push(AppliedEntry { term, log_time_ms, applied_ns, sequence, results, open_transactions });
        if entry.kind == EntryKind::Transactions {
            for (position, record) in log::Record::decode_entry(entry.body.clone())?.into_iter().enumerate() {
                let result = self.append_record(entry.shard, record, version::new(entry.index, position));
                self.entries[entry.index as usize - 1].results.push(result);
            }
            self.entries[entry.index as usize - 1].open_transactions = self.count_transactions();
        }
        if entry.kind == EntryKind::Watch {
            let watched = WatchedKeyspaces::decode_entry(entry.body.clone())?;
            if self.watched.values().all(|earlier| earlier.epoch < watched.epoch) {
                let previous = self.watched.values().next_back();
                for (keyspace, history) in &mut self.keyspaces {
                    let log = |of: &WatchedKeyspaces| {
                        of.keyspaces.iter().find(|it| it.0 == *keyspace).map(|it| it.1.since_epoch)
                    };
                    if previous.and_then(log) != log(&watched) {
                        history.unreported.clear();
                    }
                }
                self.watched.insert(entry.index, watched);
            }
        }
        if entry.kind == EntryKind::Expire {
            let DueTimers { keyspace, timers } = DueTimers::decode(entry.body.clone())?;
            for (position, Timer { expiry_ms, key }) in timers.into_iter().enumerate() {
                let is_due = expiry_ms <= log_time_ms && self.write_lock(keyspace, &key, entry.index).is_none();
                let history = self.keyspaces.entry(keyspace).or_default();
                if is_due && history.unreported.get(&key) == Some(&expiry_ms) {
                    let version = version::new(entry.index, position);
                    history.push(Write { key, version, record: None, is_expiry: true }, true);
                }
            }
        }
        if entry.kind != EntryKind::Operations {
            return Ok(());
        }
        Operations::decode_all(&entry.body)?.into_iter().try_for_each(|request| self.append_request(entry, request))
    }

    fn count_transactions(&self) -> (usize, usize) {
        (self.transactions.parts.len(), self.transactions.commits.len())
    }

    fn append_request(&mut self, entry: &Entry, request: Operations) -> Result<(), WireError> {
        let Operations { client, first_open_seq, ops } = request;
        let mut history = self.clients.remove(&client).unwrap_or_default();
        history.begin_entry(first_open_seq, entry.log_time_ms);
        for (position, op) in (self.entries[entry.index as usize - 1].results.len()..).zip(ops) {
            let result = match history.answer(&op, entry.log_time_ms) {
                _ if let Some(status) = op.kind.refusal() => WriteResult::new(status, 0),
                Some(result) => result,
                None => {
                    let result = self.execute(&op, version::new(entry.index, position))?;
                    history.record(op, &result);
                    result
                }
            };
            self.entries[entry.index as usize - 1].results.push(result);
        }
        self.clients.insert(client, history);
        Ok(())
    }

    fn execute(&mut self, op: &Operation, version: u64) -> Result<WriteResult, WireError> {
        let index = self.last_index();
        let mut result = WriteResult::new(Status::Ok, version);
        let mut changes = Changes::new();
        if op.kind == OpKind::Command {
            let command = Command::decode(&op.key, op.value.clone())?;
            accesses(op.keyspace, &command).for_each(|(name, writes)| self.transactions.access(&name, writes));
            let before = |key: &[u8]| self.get(op.keyspace, key, index).cloned();
            let interpreter = Interpreter { before: &before, version, now_ms: self.log_time_ms(index) };
            match interpreter.run(&command) {
                Ok((results, written)) => (result.output, changes) = (encode_results(&results), written),
                Err(abort) => (result.status, result.output) = (Status::Aborted, abort.encode()),
            }
        } else {
            self.transactions.access(&(op.keyspace, op.key.clone()), true);
            let record = Record { value: op.value.clone(), version, expiry_ms: None };
            changes.insert(op.key.clone(), (op.kind == OpKind::Put).then_some(record));
        }
        changes.into_iter().for_each(|(key, record)| self.write(op.keyspace, key, version, record));
        let fingerprint = fingerprint(op.keyspace, op.kind, &op.key, &op.value);
        self.executions.insert(version, Execution { fingerprint, result: result.clone() });
        Ok(result)
    }

    fn write(&mut self, keyspace: KeyspaceId, key: Bytes, version: u64, record: Option<Record>) {
        let is_watched = self.retention_ms(keyspace, self.last_index()).is_some();
        self.keyspaces.entry(keyspace).or_default().push(Write { key, version, record, is_expiry: false }, is_watched);
    }
}
