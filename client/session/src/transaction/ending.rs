//! Ends a run: commits its writes if its reads are unchanged, or only validates its reads.

use super::{Read, Run};
use crate::scan::malformed_reply;
use crate::{Call, Command, Commit, Completion, Error, Outcome, ReadLevel};
use bytes::Bytes;
use ringkv_wire::command::{self, Abort, AbortReason, Check, Condition};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use ringkv_wire::transaction::Transaction;
use ringkv_wire::transaction::validation::{Observation, UNCHANGED, encode_request};
use std::collections::{BTreeMap, BTreeSet};

/// The number of conflicts after which a read-only transaction validates under locks. A query also fails on a key that
/// is merely locked, and on an absent key after the removal of another one.
const QUERY_CONFLICTS_MAX: u32 = 2;

/// The calls that end a [`Run`].
#[derive(Clone, Debug)]
pub struct Ending {
    commands: Vec<Command>,
    level: ReadLevel,
    /// The number of conditions that stand for reads. The required conditions follow them.
    reads: usize,
    may_write: bool,
}

/// The result of an [`Ending`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All reads held at one instant, at which the steps took effect. Holds one result per step, in order.
    Committed(Commit),
    /// A read may have changed. Nothing was written, and the closure must run again.
    Conflict,
}

impl Run {
    /// Returns the calls that commit the run. `conflicts` is the number of earlier runs that ended in a conflict.
    ///
    /// A run without steps and required conditions ends as in [`Run::validation`].
    ///
    /// # Errors
    /// Fails if a key, a value, a TTL or the whole transaction exceeds a limit.
    pub fn commit(&self, conflicts: u32) -> Result<Ending, Error> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        if self.steps.is_empty() && self.required.is_empty() {
            return Ok(self.validation(conflicts));
        }
        // The optional condition must not make the commit exceed a limit.
        self.commit_with(self.row_condition()).or_else(|_| self.commit_with(None))
    }

    fn commit_with(&self, row_condition: Option<(KeyspaceId, Condition)>) -> Result<Ending, Error> {
        let mut transaction = self.read_conditions();
        for (keyspace, condition) in row_condition.iter().chain(&self.required) {
            last_command(&mut transaction, *keyspace).conditions.push(condition.clone());
        }
        for (keyspace, step) in &self.steps {
            last_command(&mut transaction, *keyspace).steps.push(step.clone());
        }
        transaction.validate()?;
        let may_write = transaction.commands.iter().any(|(_, command)| command.may_write());
        let ending = self.ending(vec![Command::Transaction(Box::new(transaction))]);
        Ok(Ending { may_write, reads: ending.reads + usize::from(row_condition.is_some()), ..ending })
    }

    /// Returns the calls that confirm that all reads held at one instant. They write nothing.
    ///
    /// Reads of one state of one shard need no call, and other gets need one query per shard and keyspace. With a
    /// range, or from 2 `conflicts` on, the reads are the conditions of a transaction, which takes log entries.
    pub fn validation(&self, conflicts: u32) -> Ending {
        if self.ranges.is_empty() && self.has_read_one_state() {
            return self.ending(Vec::new());
        }
        if !self.ranges.is_empty() || conflicts >= QUERY_CONFLICTS_MAX {
            return self.ending(vec![Command::Transaction(Box::new(self.read_conditions()))]);
        }
        // An index has a meaning only in its own shard, so each key goes to the shard that has served it.
        let mut groups: BTreeMap<(ShardId, KeyspaceId), Vec<_>> = BTreeMap::new();
        for (keyspace, key, Read { version, source, .. }) in self.reads() {
            let observation = version.map_or(Observation::AbsentAt(source.index), Observation::Version);
            groups.entry((source.shard, keyspace)).or_default().push((key.clone(), observation));
        }
        let queries = groups.into_iter().map(|((shard, keyspace), keys)| {
            Command::Query(Query { shard, keyspace, kind: QueryKind::Validate, payload: encode_request(&keys) })
        });
        self.ending(queries.collect())
    }

    /// Returns the key of the step or of the required condition that an error of this run is about.
    pub fn failed_key(&self, error: &Error) -> Option<&Bytes> {
        let Error::Aborted(Abort { reason, at, .. }) = *error else { return None };
        match reason {
            AbortReason::RangeChanged => None,
            AbortReason::ConditionFailed => self.required.get(usize::from(at)).map(|(_, condition)| &condition.key),
            _ => self.steps.get(usize::from(at)).map(|(_, step)| &step.key),
        }
    }

    /// Returns the keyspaces that the run has read or written.
    pub fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        let of_keys = self.keys.keys().map(|(id, _)| *id).chain(self.required.iter().map(|(id, _)| *id));
        of_keys.chain(self.ranges.iter().map(|range| range.keyspace)).collect()
    }

    /// Checks that the run's keyspaces are in one pool. Without this check, a read-only run fails on that only once its
    /// validation needs log entries.
    ///
    /// # Errors
    /// [`Error::CrossPool`].
    pub fn check_pools(&self, map: &ClusterMap) -> Result<(), Error> {
        let ids = self.keyspaces();
        let infos: Vec<&KeyspaceInfo> = map.keyspaces.iter().filter(|info| ids.contains(&info.id)).collect();
        if let Some(eventual) = infos.iter().find(|info| info.eventual.is_some()) {
            return Err(Error::wrong_mode(eventual));
        }
        match infos.iter().find(|info| info.pool != infos[0].pool) {
            Some(other) => Err(Error::CrossPool(Box::new([infos[0].name.clone(), other.name.clone()]))),
            None => Ok(()),
        }
    }

    fn ending(&self, commands: Vec<Command>) -> Ending {
        Ending { commands, level: self.level, reads: self.reads().count(), may_write: false }
    }

    fn reads(&self) -> impl Iterator<Item = (KeyspaceId, &Bytes, Read)> {
        self.keys.iter().filter_map(|((keyspace, key), state)| Some((*keyspace, key, state.read?)))
    }

    /// Returns whether all gets saw one index of one shard. A key with a TTL can end without a new index.
    fn has_read_one_state(&self) -> bool {
        let states = BTreeSet::from_iter(self.reads().map(|(_, _, read)| (read.source.shard, read.source.index)));
        self.reads().count() <= 1 || (states.len() == 1 && !self.reads().any(|(_, _, read)| read.has_ttl))
    }

    fn read_conditions(&self) -> Transaction {
        let mut transaction = Transaction { commands: Vec::new(), ranges: self.ranges.clone() };
        // The shard of the first key coordinates. If it also writes, the commit needs one log entry less.
        let mut keys = Vec::from_iter(&self.keys);
        keys.sort_by_key(|(_, state)| !state.is_written);
        for ((keyspace, key), state) in keys {
            let Some(read) = state.read else { continue };
            let condition = Condition { key: key.clone(), check: read.version.map_or(Check::Absent, Check::Version) };
            last_command(&mut transaction, *keyspace).conditions.push(condition);
        }
        transaction
    }
}

/// Returns the last command of `transaction`, after it has added one if that is of another keyspace. Conditions and
/// steps thereby keep their positions.
pub(super) fn last_command(transaction: &mut Transaction, keyspace: KeyspaceId) -> &mut command::Command {
    let commands = &mut transaction.commands;
    if commands.last().is_none_or(|(last, _)| *last != keyspace) {
        commands.push((keyspace, command::Command::default()));
    }
    let last = commands.len() - 1;
    &mut commands[last].1
}

impl Ending {
    /// Returns the calls, which may be none. The driver must start them only after all reads of the run have ended.
    pub fn calls(&self) -> Vec<Call> {
        self.commands.iter().map(|command| Call { level: Some(self.level), ..Call::new(command.clone()) }).collect()
    }

    /// Judges the completions of all [calls](Ending::calls), in any order.
    ///
    /// # Errors
    /// The error of a call, after which the closure must not run again. A [required](Run::require) condition that does
    /// not hold is [`Error::Aborted`], with its position among the required conditions.
    pub fn judge(&self, completions: Vec<Completion>) -> Result<Verdict, Error> {
        let mut verdict = Ok(Verdict::Committed(Commit { version: 0, results: Vec::new() }));
        if completions.len() != self.commands.len() {
            return Err(malformed_reply(ShardId::META));
        }
        for completion in completions {
            match completion {
                Completion::Query(Ok(reply)) if reply.payload == UNCHANGED => {}
                // An empty payload says that the shard has split.
                Completion::Query(Ok(_)) => return Ok(Verdict::Conflict),
                Completion::Query(Err(error)) => verdict = Err(error),
                Completion::Atomic(Ok(commit)) => verdict = Ok(Verdict::Committed(commit)),
                Completion::Atomic(Err(Error::Aborted(abort))) => verdict = self.judge_abort(abort),
                Completion::Atomic(Err(error)) if self.may_write => verdict = Err(error),
                Completion::Atomic(Err(error)) => verdict = Err(not_applied(error)),
                _ => verdict = Err(malformed_reply(ShardId::META)),
            }
        }
        verdict
    }

    fn judge_abort(&self, abort: Abort) -> Result<Verdict, Error> {
        match (abort.reason, abort.at.checked_sub(self.reads as u16)) {
            (AbortReason::RangeChanged, _) | (AbortReason::ConditionFailed, None) => Ok(Verdict::Conflict),
            (AbortReason::ConditionFailed, Some(at)) => Err(Error::Aborted(Abort { at, ..abort })),
            _ => Err(Error::Aborted(abort)),
        }
    }
}

/// Clears the unknown outcome of a transaction that writes nothing.
fn not_applied(mut error: Error) -> Error {
    match &mut error {
        Error::Deadline(failure) | Error::Rejected(failure) => failure.outcome = Outcome::NotApplied,
        Error::Closed { outcome }
        | Error::Forked { outcome }
        | Error::KeyspaceDropped { outcome, .. }
        | Error::Unauthenticated { outcome, .. } => *outcome = Outcome::NotApplied,
        _ => {}
    }
    error
}
