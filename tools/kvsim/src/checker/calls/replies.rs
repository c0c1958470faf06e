//! Checks the result of every client call against the [model](crate::model).
//!
//! A write's version names its position in the log. The model must have executed this very operation there, with the
//! same result, after the call started. A read must equal the model at an index that was current during the call.
//! Together these rules imply linearizability, and they need no search because the log gives the order.
//!
//! For a stale read, the index may have been current earlier: by its bound, and by the staleness that it reports. Only
//! a read that claims no freshness may see a key that a prepared transaction may write.

use super::transactions::PendingTransaction;
use crate::checker::Checker;
use crate::checker::eventual::PendingEventual;
use crate::model::{Location, ShardModel, VIOLATION, fingerprint};
use crate::world::clock::true_wall_ms;
use bytes::Bytes;
use ringkv_session::{Call, Command, Commit, Completion, Error, Outcome, ReadLevel, Value};
use ringkv_wire::command::{self, Action, Step, TtlChange, encode_results};
use ringkv_wire::entry::OpKind;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::Transaction;
use ringkv_wire::value::ttl_to_ms;
use ringkv_wire::version::index_of;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most that the log time of a read or a command may lag behind the start of its call while all wall clocks are
/// right, in ms. The nodes' clocks are off by up to 200 ms, and a lease is up to 120 ms old.
pub(in crate::checker) const LOG_TIME_LAG_MS: u64 = 500;

/// What the checker remembers across calls.
#[derive(Default)]
pub(in crate::checker) struct Replies {
    /// For each fingerprint, the number of calls that were not refused, minus the number of executions.
    unexecuted: BTreeMap<u64, i64>,
    /// The versions that have been reported to a call.
    reported: BTreeSet<(ShardId, u64)>,
    /// Whether a fault has set a clock wrong, so that log time may be far from real time.
    pub(in crate::checker) has_wrong_clocks: bool,
    /// Whether a fault has changed a clock.
    pub(in crate::checker) has_clock_faults: bool,
}

impl Replies {
    /// Counts the start of a write.
    pub(super) fn expect(&mut self, fingerprint: u64) {
        *self.unexecuted.entry(fingerprint).or_default() += 1;
    }

    /// Counts an execution or a refusal of a write. Returns false if there are now more of these than calls.
    pub(in crate::checker) fn settle(&mut self, fingerprint: u64) -> bool {
        self.unexecuted.get_mut(&fingerprint).is_none_or(|count| {
            *count -= 1;
            *count >= 0
        })
    }
}

/// A call that has started.
pub struct PendingCall {
    /// One element per result of a strong call. The element is `None` if the keyspace does not exist.
    keys: Vec<Option<PendingKey>>,
    eventual: Option<PendingEventual>,
    transaction: Option<PendingTransaction>,
}

/// One read or write of a call.
struct PendingKey {
    /// The key's shard may split during the call, so the checker looks it up again at the end.
    location: Location,
    keyspace: KeyspaceId,
    key: Bytes,
    /// The lowest index that may answer the call.
    oldest_index: u64,
    /// The lowest log time at which the call may be served, in ms, if the clocks are right.
    oldest_time_ms: u64,
    started_ns: u64,
    /// The greatest staleness that the call accepts, or `None` for any.
    bound: Option<Duration>,
    is_linearizable: bool,
    /// Whether a read accepts an empty value in place of the true one.
    omits_value: bool,
    /// The fingerprint of a write, or 0.
    fingerprint: u64,
    is_command: bool,
}

/// The kind, key and value of an operation. A read has no kind.
type Request = (Option<OpKind>, Bytes, Bytes);

/// Returns `command` with the default TTL of `call`.
fn with_ttl(call: &Call, mut command: command::Command) -> command::Command {
    for step in &mut command.steps {
        step.ttl = match (call.ttl_ms, &step.action, step.ttl) {
            (Some(ms), Action::Put(_), TtlChange::Clear) => TtlChange::Set(ms),
            (Some(ms), Action::Increment(_) | Action::Append(_), TtlChange::Keep) => TtlChange::SetIfNone(ms),
            (_, _, ttl) => ttl,
        };
    }
    command
}

fn nonempty_commands(transaction: &Transaction) -> impl Iterator<Item = &(KeyspaceId, command::Command)> {
    transaction.commands.iter().filter(|(_, command)| command.keys().next().is_some())
}

/// Returns the transaction that the session must send for `call`, unless a plain command can do its work.
fn as_transaction(map: &ClusterMap, call: &Call) -> Option<Transaction> {
    let is_plain = |keyspace: KeyspaceId, command: &command::Command| {
        let mut locations = command.keys().map(|key| Location::of(map, keyspace, key));
        let first = locations.next();
        command.validate().is_ok() && locations.all(|location| Some(location) == first)
    };
    let (commands, ranges) = match &call.command {
        Command::Atomic { keyspace, command } if !is_plain(*keyspace, command) => {
            (vec![(*keyspace, command.clone())], Vec::new())
        }
        Command::Transaction(it) => match (Vec::from_iter(nonempty_commands(it).cloned()), it.ranges.clone()) {
            (commands, ranges)
                if ranges.is_empty() && matches!(&commands[..], [(id, it)] if it.may_write() && is_plain(*id, it)) =>
            {
                return None;
            }
            both => both,
        },
        _ => return None,
    };
    let commands = commands.into_iter().map(|(keyspace, command)| (keyspace, with_ttl(call, command))).collect();
    Some(Transaction { commands, ranges })
}

/// Returns the result of a command or a transaction as its shard has reported it.
fn reported(result: &Result<Commit, Error>) -> Result<WriteResult, &Error> {
    match result {
        Ok(ok) => Ok(WriteResult { status: Status::Ok, version: ok.version, output: encode_results(&ok.results) }),
        Err(Error::Aborted(it)) => {
            Ok(WriteResult { status: Status::Aborted, version: it.version, output: it.encode() })
        }
        Err(error) => Err(error),
    }
}

/// Returns the operations that the session must send for `call`, in the order of its results.
fn requests(call: &Call) -> Option<(KeyspaceId, Vec<Request>)> {
    let atomic = |command: command::Command| {
        let (key, value) = with_ttl(call, command).encode();
        (Some(OpKind::Command), key, value)
    };
    let put = |key: &Bytes, value: &Bytes| {
        if call.ttl_ms.is_none() {
            return (Some(OpKind::Put), key.clone(), value.clone());
        }
        let step = Step { key: key.clone(), action: Action::Put(value.clone()), ttl: TtlChange::Clear };
        atomic(command::Command { conditions: Vec::new(), steps: vec![step] })
    };
    let get = |key: &[u8]| (None, Bytes::copy_from_slice(key), Bytes::new());
    Some(match &call.command {
        Command::Get { keyspace, key } => (*keyspace, vec![get(key)]),
        Command::GetMany { keyspace, keys } => (*keyspace, keys.iter().map(get).collect()),
        Command::Put { keyspace, key, value } => (*keyspace, vec![put(key, value)]),
        Command::PutMany { keyspace, pairs } => (*keyspace, pairs.iter().map(|(key, value)| put(key, value)).collect()),
        Command::Delete { keyspace, key } => (*keyspace, vec![(Some(OpKind::Delete), key.clone(), Bytes::new())]),
        Command::Atomic { keyspace, command } => (*keyspace, vec![atomic(command.clone())]),
        Command::Transaction(it) => nonempty_commands(it).next().map(|(id, it)| (*id, vec![atomic(it.clone())]))?,
        _ => return None,
    })
}

impl Checker {
    /// Records the start of a call. Pass the result to [`Checker::end_call`], unless the call is abandoned.
    pub fn begin_call(&self, call: &Call) -> PendingCall {
        let map = self.newest_map();
        if let Some(transaction) = as_transaction(&map, call) {
            return PendingCall { keys: Vec::new(), eventual: None, transaction: self.begin_transaction(transaction) };
        }
        let Some((keyspace, requests)) = requests(call) else {
            return PendingCall { keys: Vec::new(), eventual: self.begin_eventual_call(call), transaction: None };
        };
        let model = self.model();
        let now_ns = self.exec.now_ns();
        let is_linearizable = matches!(call.level, None | Some(ReadLevel::Linearizable | ReadLevel::ReadIndex));
        let bound = match call.level {
            Some(ReadLevel::Any) => None,
            Some(ReadLevel::Bounded(bound)) => Some(bound),
            _ => Some(Duration::ZERO),
        };
        let since_ns = bound.map(|bound| earlier_ns(now_ns, bound));
        let begin = |(kind, key, value): Request| {
            let location = Location::of(&map, keyspace, &key)?;
            let shard = model.owner(location).shard();
            let fingerprint = kind.map_or(0, |kind| fingerprint(keyspace, kind, &key, &value));
            let oldest_index = match kind {
                Some(_) => {
                    self.replies.borrow_mut().expect(fingerprint);
                    model.shard(shard).last_index() + 1
                }
                None => since_ns.map_or(0, |since_ns| model.shard(shard).index_at(since_ns)),
            };
            let oldest_time_ms = since_ns.map_or(0, |since_ns| true_wall_ms(since_ns) - LOG_TIME_LAG_MS);
            let is_command = kind == Some(OpKind::Command);
            Some(PendingKey {
                location,
                keyspace,
                key,
                oldest_index,
                oldest_time_ms,
                started_ns: now_ns,
                bound,
                is_linearizable,
                omits_value: call.omits_values,
                fingerprint,
                is_command,
            })
        };
        PendingCall { keys: requests.into_iter().map(begin).collect(), eventual: None, transaction: None }
    }

    /// Checks the results of a call.
    pub fn end_call(&self, call: PendingCall, completion: &Completion) {
        let ack = |version| WriteResult::new(Status::Ok, version);
        call.eventual.iter().for_each(|call| self.end_eventual_call(call, completion));
        if let (Some(transaction), Completion::Atomic(result)) = (&call.transaction, completion) {
            self.end_transaction(transaction, reported(result));
        }
        for (at, pending) in call.keys.iter().enumerate() {
            let Some(pending) = pending else { continue };
            let checked = match completion {
                Completion::Get(Ok(found)) => self.check_read(pending, found.as_ref(), pending.bound),
                Completion::GetMany(results) => match results.get(at) {
                    Some(Ok(found)) => {
                        let source = results.source(at);
                        let found = found.map(|found| found.to_value());
                        let checked = self.check_read(pending, found.as_ref(), source.and_then(|it| it.staleness));
                        checked.and_then(|()| source.map_or(Ok(()), |it| self.check_index(pending, found, it.index)))
                    }
                    _ => Ok(()),
                },
                Completion::Write(result) => self.check_write(pending, result.as_ref().map(|ok| ack(ok.version))),
                Completion::WriteMany(all) => self.check_write(pending, all[at].as_ref().map(|ok| ack(ok.version))),
                Completion::Atomic(result) => self.check_write(pending, reported(result)),
                _ => Ok(()),
            };
            if let Err(problem) = checked {
                let shard = self.model().owner(pending.location).shard();
                let key = pending.key.escape_ascii();
                self.report_violation(format!("{VIOLATION} {shard}: the call on {key} {problem}"));
            }
        }
    }

    fn check_write(&self, pending: &PendingKey, result: Result<WriteResult, &Error>) -> Result<(), String> {
        let mut model = self.model.borrow_mut();
        let mut replies = self.replies.borrow_mut();
        let result = match result {
            Ok(result) => result,
            Err(error) if error.outcome() == Outcome::NotApplied && !replies.settle(pending.fingerprint) => {
                return Err(format!("was executed, but failed as not applied: {error}"));
            }
            Err(_) => return Ok(()),
        };
        let version = result.version;
        let index = index_of(result.version);
        let id = model.owner_at(pending.location, index).shard();
        let shard = model.shard(id);
        let execution = shard.execution(version).filter(|execution| execution.fingerprint == pending.fingerprint);
        let Some(execution) = execution else {
            return Err(format!("got version {version}, which belongs to another operation"));
        };
        if execution.result != result {
            return Err(format!(
                "got {:.300}, but the model has {:.300}",
                describe(&result),
                describe(&execution.result)
            ));
        }
        if index < pending.oldest_index || !replies.reported.insert((id, version)) {
            return Err(format!("got version {version}, which belongs to an earlier call"));
        }
        // A command with an outdated log time would see expired keys, and its own TTLs would end early.
        let lag_ms = pending.oldest_time_ms.saturating_sub(shard.log_time_ms(index));
        if pending.is_command && lag_ms > 0 && !replies.has_wrong_clocks {
            return Err(format!("ran at index {index}, whose log time lags by {} ms", lag_ms + LOG_TIME_LAG_MS));
        }
        let lead_ms = shard.log_time_ms(index).saturating_sub(true_wall_ms(self.exec.now_ns()));
        if lead_ms > ringkv_core::clock::STEP_MS_MAX && !replies.has_wrong_clocks {
            return Err(format!("ran at index {index}, whose log time is ahead by {lead_ms} ms"));
        }
        model.publish(id, index, self.exec.now_ns());
        Ok(())
    }

    /// Checks that a read has returned the state at the index that it reports. Read-only transactions rely on that.
    fn check_index(&self, pending: &PendingKey, found: Option<Value>, index: u64) -> Result<(), String> {
        let model = self.model();
        let shard = model.shard(model.owner(pending.location).shard());
        if pending.is_linearizable && !is_read_at(shard, pending, found.as_ref(), index) {
            return Err(format!("read version {:?}, but reported index {index}", found.map(|found| found.version)));
        }
        Ok(())
    }

    fn check_read(
        &self,
        pending: &PendingKey,
        found: Option<&Value>,
        staleness: Option<Duration>,
    ) -> Result<(), String> {
        if pending.bound.is_some_and(|bound| staleness.is_none_or(|staleness| staleness > bound)) {
            return Err(format!("reported a staleness of {staleness:?}, beyond its bound of {:?}", pending.bound));
        }
        let mut model = self.model.borrow_mut();
        let id = model.owner(pending.location).shard();
        let shard = model.shard(id);
        let claimed = staleness.map_or(0, |staleness| shard.index_at(earlier_ns(pending.started_ns, staleness)));
        let oldest = if pending.is_linearizable { pending.oldest_index } else { pending.oldest_index.max(claimed) };
        let mut indexes = oldest..=shard.last_index();
        let is_locked =
            |index| staleness.is_some() && shard.write_lock(pending.keyspace, &pending.key, index).is_some();
        let explains = |&index: &u64| is_read_at(shard, pending, found, index) && !is_locked(index);
        // A linearizable read proves only the oldest index that explains it. For other reads, any index will do.
        let index = if pending.is_linearizable { indexes.find(explains) } else { indexes.rfind(explains) };
        let summary = || found.map(|found| (found.version, found.value.len(), found.ttl));
        let Some(index) = index else {
            let newest = shard.last_index();
            let record = shard.get(pending.keyspace, &pending.key, oldest);
            let expected = record.map(|record| (record.version, record.value.len(), record.expiry_ms));
            return Err(format!(
                "read (version, bytes, TTL) {:?}, which the key had at no index from {oldest} to {newest} without a \
                 lock; at the first, it had (version, bytes, expiry) {expected:?} at log time {}",
                summary(),
                shard.log_time_ms(oldest)
            ));
        };
        let expiry_ms = shard.get(pending.keyspace, &pending.key, index).and_then(|record| record.expiry_ms);
        if let Some((expiry_ms, ttl)) = expiry_ms.zip(found.and_then(|found| found.ttl))
            && expiry_ms - ttl_to_ms(ttl) < pending.oldest_time_ms
            && !self.replies.borrow().has_wrong_clocks
        {
            let left_ms = expiry_ms.cast_signed() - (pending.oldest_time_ms + LOG_TIME_LAG_MS).cast_signed();
            return Err(format!("read {:?}, although the key had {left_ms} ms left in real time", summary()));
        }
        if pending.is_linearizable {
            model.publish(id, index, self.exec.now_ns());
        } else if index < shard.index_at(pending.started_ns) {
            self.state.borrow_mut().count("outdated_reads");
        }
        Ok(())
    }
}

fn earlier_ns(at_ns: u64, by: Duration) -> u64 {
    at_ns.saturating_sub(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX))
}

/// Returns whether a read of the state at `index` can return `found`.
fn is_read_at(shard: &ShardModel, pending: &PendingKey, found: Option<&Value>, index: u64) -> bool {
    match (shard.get(pending.keyspace, &pending.key, index), found) {
        (Some(record), Some(found)) if pending.omits_value && found.value.is_empty() => {
            record.matches(&Value { value: record.value.clone(), ..found.clone() }, shard.log_time_ms(index))
        }
        (Some(record), Some(found)) => record.matches(found, shard.log_time_ms(index)),
        (None, None) => true,
        _ => false,
    }
}

/// Formats a result for a violation.
pub(in crate::checker) fn describe(result: &WriteResult) -> String {
    format!("{:?} at version {} with output \"{}\"", result.status, result.version, result.output.escape_ascii())
}
