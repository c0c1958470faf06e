//! Checks transactions across shards against the [model](crate::model).
//!
//! At a commit, the checker evaluates the client's whole transaction again, key by key and without the coordinator's
//! division into parts. Each key must be locked by a part, all reads must have held at one instant after the last lock,
//! and the parts must hold exactly the transaction's writes. Each part must then apply those once, before the commit
//! record is dropped. No other part may apply anything.

use super::replies::describe;
use crate::checker::Checker;
use crate::model::{Event, Location, Model, PreparedPart, ShardModel, VIOLATION, token_fingerprint};
use bytes::Bytes;
use ringkv_session::{Error, Outcome};
use ringkv_shard::handle::StoreView;
use ringkv_wire::command::{Abort, AbortReason, Command, StepResult, encode_results};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{ClientId, KeyspaceId, NodeId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Decision, Writer};
use ringkv_wire::transaction::peer::{Body, Message};
use ringkv_wire::transaction::{RangeCondition, RowDigest, Token, Transaction, decode_request};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// What the checker remembers of all transactions.
#[derive(Default)]
pub(in crate::checker) struct Transactions {
    /// The transactions of all checked calls, by fingerprint.
    requests: BTreeMap<u64, Rc<Request>>,
    /// The outcomes that no call has reported yet, by fingerprint, each with the sequence number of its entry.
    outcomes: BTreeMap<u64, Vec<(u64, WriteResult)>>,
    attempts: BTreeMap<AttemptId, Attempt>,
}

#[derive(Default)]
struct Attempt {
    /// The parts that no shard has ended.
    parts: Vec<PreparedPart>,
    /// The parts that must apply their writes. The list is empty unless the attempt has committed.
    writers: Vec<Writer>,
    is_inquired: bool,
}

/// A client's transaction, divided by key.
struct Request {
    /// A map with all its keyspaces.
    map: Arc<ClusterMap>,
    keys: BTreeMap<(KeyspaceId, Bytes), KeyCommand>,
    ranges: Vec<RangeCondition>,
    steps: usize,
}

/// The conditions and steps on one key, with their positions in the transaction.
#[derive(Default)]
struct KeyCommand {
    command: Command,
    conditions: Vec<usize>,
    steps: Vec<usize>,
}

/// A call of a transaction that has started.
pub(super) struct PendingTransaction {
    request: Rc<Request>,
    fingerprint: u64,
    started_ns: u64,
    /// The sequence number of the last entry before the call.
    sequence: u64,
}

impl Request {
    fn new(map: Arc<ClusterMap>, transaction: Transaction) -> Request {
        let mut keys = BTreeMap::<_, KeyCommand>::new();
        let mut conditions = 0;
        let mut steps = 0;
        for (keyspace, command) in transaction.commands {
            for condition in command.conditions {
                let own = keys.entry((keyspace, condition.key.clone())).or_default();
                own.command.conditions.push(condition);
                own.conditions.push(conditions);
                conditions += 1;
            }
            for step in command.steps {
                let own = keys.entry((keyspace, step.key.clone())).or_default();
                own.command.steps.push(step);
                own.steps.push(steps);
                steps += 1;
            }
        }
        Request { map, keys, ranges: transaction.ranges, steps }
    }

    fn locate(&self, keyspace: KeyspaceId, key: &[u8]) -> Location {
        Location::of(&self.map, keyspace, key).expect("the map has all keyspaces of the transaction")
    }

    fn history<'m>(&self, model: &'m Model, (keyspace, key): &(KeyspaceId, Bytes)) -> &'m ShardModel {
        model.shard(model.owner(self.locate(*keyspace, key)).shard())
    }

    /// Returns whether a range had its rows right after the entry with the number `sequence`.
    fn has_rows(&self, model: &Model, it: &RangeCondition, sequence: u64) -> bool {
        let mut rows = RowDigest::default();
        for owner in model.pool_owners(&self.map, self.locate(it.keyspace, b"").initial.shard().pool()) {
            let shard = model.shard(owner.shard());
            let records = shard.range(it.keyspace, &it.range, shard.index_by_sequence(sequence));
            records.for_each(|(key, record)| rows.add(key, record.version));
        }
        rows == it.rows
    }

    /// Checks the commit of `parts` in the model's newest entry, and returns the encoded results of the steps.
    fn check_commit(&self, model: &Model, parts: &[PreparedPart]) -> Result<Bytes, String> {
        let mut results = vec![StepResult::Done; self.steps];
        let mut expiries = Vec::new();
        let mut writes = 0;
        for (name @ (keyspace, key), own) in &self.keys {
            let part = parts.iter().find(|part| part.keys.contains_key(name));
            let part = part.ok_or_else(|| format!("no part locks {key:?}"))?;
            let shard = self.history(model, name);
            let index = part.origin.index;
            if model.owner_at(self.locate(*keyspace, key), index).shard() != part.origin.shard {
                return Err(format!("{} has locked {key:?}, which it does not own", part.origin.shard));
            }
            let evaluated = shard.evaluate(*keyspace, &own.command, index);
            let (own_results, changes) = evaluated.map_err(|abort| format!("it fails on {key:?} with {abort:?}"))?;
            if changes.get(key) != part.changes.get(name) {
                return Err(format!("its part has another write to {key:?}"));
            }
            writes += changes.len();
            own.steps.iter().zip(own_results).for_each(|(&at, result)| results[at] = result);
            // A key that the transaction only overwrites may expire meanwhile.
            let is_read = ringkv_core::command::reads(&own.command).next().is_some();
            let expiry_ms = shard.get(*keyspace, key, index).filter(|_| is_read).and_then(|record| record.expiry_ms);
            expiries.extend(expiry_ms.map(|expiry_ms| (shard, expiry_ms)));
        }
        if writes != parts.iter().map(|part| part.changes.len()).sum::<usize>() {
            return Err("its parts have further writes".to_owned());
        }
        let holds_at = |sequence: u64| {
            expiries.iter().all(|(shard, ms)| shard.log_time_ms(shard.index_by_sequence(sequence)) < *ms)
                && self.ranges.iter().all(|range| self.has_rows(model, range, sequence))
        };
        let last_lock = parts.iter().map(|part| part.sequence).max().ok_or("it has no part")?;
        if !(last_lock..model.sequence()).any(holds_at) {
            return Err("a key that it has read had expired by its last lock, or a range had other rows".to_owned());
        }
        Ok(encode_results(&results))
    }

    /// Returns whether the state at some time of the call explains `abort`.
    fn explains(&self, model: &Model, call: &PendingTransaction, abort: Abort) -> bool {
        let at = usize::from(abort.at);
        let fails_as = |name: &(KeyspaceId, Bytes), command: &Command, is_match: &dyn Fn(Option<Abort>) -> bool| {
            let shard = self.history(model, name);
            (shard.index_at(call.started_ns)..=shard.last_index()).any(|index| {
                // The lock of the transaction itself starts at the index of its evaluation.
                shard.write_lock(name.0, &name.1, index).is_none_or(|since| since == index)
                    && is_match(shard.evaluate(name.0, command, index).err())
            })
        };
        match abort.reason {
            AbortReason::RangeChanged => self.ranges.get(at).is_some_and(|range| {
                (call.sequence..=model.sequence()).rev().any(|sequence| !self.has_rows(model, range, sequence))
            }),
            AbortReason::ConditionFailed => self.keys.iter().any(|(name, own)| {
                let Some(own_at) = own.conditions.iter().position(|&number| number == at) else { return false };
                let command = Command { conditions: vec![own.command.conditions[own_at].clone()], steps: Vec::new() };
                fails_as(name, &command, &|found| found == Some(Abort { at: 0, ..abort }))
            }),
            // A step may fail only if the conditions on all keys hold.
            _ => {
                at < self.steps
                    && self.keys.iter().all(|(name, own)| {
                        let own_at = own.steps.iter().position(|&number| number == at);
                        fails_as(name, &own.command, &|found| match own_at {
                            Some(own_at) => found == Some(Abort { at: own_at as u16, ..abort }),
                            None => found.is_none_or(|found| found.reason != AbortReason::ConditionFailed),
                        })
                    })
            }
        }
    }
}

impl Checker {
    /// Records the start of a call that the session sends as `transaction`. Returns `None` if no shard can accept it.
    pub(super) fn begin_transaction(&self, transaction: Transaction) -> Option<PendingTransaction> {
        let map = self.newest_map();
        let mut payload = Vec::new();
        transaction.validate().ok()?;
        transaction.rights().into_keys().try_for_each(|keyspace| Location::of(&map, keyspace, b"").map(drop))?;
        let token = Token { client: ClientId([0; 16]), first_open_seq: 1, seq: 1, expiry_ms: 0, digest: [0; 8] };
        token.encode(&mut payload);
        transaction.encode(&mut payload);
        let fingerprint = token_fingerprint(&decode_request(payload.into()).ok()?.0);
        self.replies.borrow_mut().expect(fingerprint);
        let request = Rc::new(Request::new(map, transaction));
        self.transactions.borrow_mut().requests.insert(fingerprint, request.clone());
        Some(PendingTransaction {
            request,
            fingerprint,
            started_ns: self.exec.now_ns(),
            sequence: self.model().sequence(),
        })
    }

    /// Checks that a shard has decided the transaction during the call, with the outcome that the call reports.
    pub(super) fn end_transaction(&self, call: &PendingTransaction, result: Result<WriteResult, &Error>) {
        let mut transactions = self.transactions.borrow_mut();
        let outcomes = transactions.outcomes.entry(call.fingerprint).or_default();
        let mut take = |is_match: &dyn Fn(&WriteResult) -> bool| {
            let at = outcomes.iter().position(|(sequence, outcome)| *sequence > call.sequence && is_match(outcome));
            at.map(|at| outcomes.remove(at)).is_some()
        };
        let problem = match result {
            Ok(result) if !take(&|outcome| *outcome == result) => {
                format!("got {:.300}, which no shard has decided for it", describe(&result))
            }
            Ok(WriteResult { status: Status::Aborted, output, .. }) => match Abort::decode(output, 0) {
                Ok(abort) if call.request.explains(&self.model(), call, abort) => return,
                abort => format!("failed with {abort:?}, which no state during the call explains"),
            },
            Ok(_) => return,
            Err(error) => match error.outcome() {
                Outcome::Applied if !take(&|outcome| outcome.status == Status::Ok) => {
                    format!("has not committed, but failed as applied: {error}")
                }
                Outcome::NotApplied if !self.replies.borrow_mut().settle(call.fingerprint) => {
                    format!("was executed, but failed as not applied: {error}")
                }
                _ => return,
            },
        };
        let keys = Vec::from_iter(call.request.keys.keys().take(8).map(|(_, key)| key));
        self.report_violation(format!("{VIOLATION} the transaction on {keys:?} {problem}"));
    }

    /// Checks the `events` of an entry that the model has just interpreted.
    pub(super) fn follow_transactions(&self, entry: &Entry, events: Vec<(AttemptId, Event)>) {
        let model = self.model();
        let shard = entry.shard;
        let index = entry.index;
        let history = model.shard(shard);
        if history.open_transactions(index - 1).0 > 0 {
            match entry.kind {
                EntryKind::Cut => self.report_violation(format!("Transaction: {shard} is cut at {index} with a part")),
                EntryKind::Split => self.count("parts_across_splits"),
                _ if history.term(index - 1) != Some(entry.term) => self.count("parts_across_elections"),
                _ => {}
            }
        }
        for (id, event) in events {
            if let Err(problem) = self.check_event(&model, entry, id, event) {
                self.report_violation(format!("Transaction: {shard} index {index}: attempt {id} {problem}"));
            }
        }
    }

    fn check_event(&self, model: &Model, entry: &Entry, id: AttemptId, event: Event) -> Result<(), String> {
        let Transactions { requests, outcomes, attempts } = &mut *self.transactions.borrow_mut();
        let attempt = attempts.entry(id).or_default();
        match event {
            Event::Prepared(part) => attempt.parts.push(part),
            Event::Conflict(key) => return Err(format!("has locked {key:?}, which the entry uses")),
            Event::ExpiryChecked { has_expired } => {
                self.count(if has_expired { "expiry_checks_failed" } else { "expiry_checks_passed" });
            }
            Event::Repeated => self.count("decisions_repeated"),
            Event::Decided(decision, version) => {
                let Decision { token, mut outcome, writers, .. } = *decision;
                let fingerprint = token_fingerprint(&token);
                let is_commit = outcome.status != Status::Aborted;
                attempt.writers = if is_commit { writers } else { Vec::new() };
                if (id.shard, id.term) != (entry.shard, entry.term) {
                    return Err("is decided by another leader".to_owned());
                }
                let is_listed = |part: &PreparedPart| part.changes.is_empty() || attempt.writers.contains(&part.origin);
                if is_commit && !attempt.parts.iter().all(is_listed) {
                    return Err("commits without one of its writers".to_owned());
                }
                if let Some(request) = requests.get(&fingerprint).filter(|_| is_commit) {
                    let checked = request.check_commit(model, &attempt.parts);
                    let output = checked.map_err(|problem| format!("commits, although {problem}"))?;
                    if outcome.status == Status::Ok && outcome.output != output {
                        return Err(format!("commits with wrong results: {:.300}", describe(&outcome)));
                    }
                    outcome.status = Status::Ok;
                    outcome.output = output;
                }
                outcomes.entry(fingerprint).or_default().push((model.sequence(), WriteResult { version, ..outcome }));
            }
            Event::Ended { part, is_applied } => {
                attempt.parts.retain(|other| other.origin != part.origin);
                if std::mem::take(&mut attempt.is_inquired) {
                    self.count(if is_applied { "inquiries_committed" } else { "inquiries_aborted" });
                }
                let map = self.newest_map();
                if part.keys.keys().any(|(keyspace, _)| map.is_dropped(*keyspace)) {
                    self.count("parts_across_drops");
                }
                match (is_applied, attempt.writers.contains(&part.origin)) {
                    (true, false) => return Err("applies a part that has not committed".to_owned()),
                    (false, true) => return Err("discards a part that has committed".to_owned()),
                    _ => {}
                }
            }
            Event::Forgotten => {
                let mut parts = model.current_shards().filter_map(|shard| shard.parts().get(&id));
                if let Some(part) = parts.find(|part| attempt.writers.contains(&part.origin)) {
                    return Err(format!("loses its commit record before the part {:?} is resolved", part.origin));
                }
            }
        }
        Ok(())
    }

    /// Notes the inquiries in the body of a frame, for the coverage probes.
    pub(in crate::checker) fn note_inquiries(&self, body: Bytes) {
        for message in Message::decode_all(body).into_iter().flatten().filter(|it| it.body == Body::Inquire) {
            self.transactions.borrow_mut().attempts.entry(message.id).or_default().is_inquired = true;
        }
    }

    /// Returns whether a shard with a replica on `node` has had a prepared part since the entry `sequence`.
    pub(crate) fn had_parts_since(&self, node: NodeId, sequence: u64) -> bool {
        let map = self.newest_map();
        let model = self.model();
        let hosted = map.shards.iter().filter(|shard| shard.stores().any(|store| store.node == node));
        hosted.map(|shard| model.shard(shard.id)).any(|shard| shard.had_parts_since(shard.index_by_sequence(sequence)))
    }

    /// Compares the number of parts and commit records of each replica in `view` with the model's.
    pub(in crate::checker) fn check_open_transactions(&self, view: &StoreView) {
        let model = self.model();
        for replica in &view.shards {
            let id = replica.shard;
            let shard = model.shard(replica.shard);
            let index = replica.state_index.min(shard.last_index());
            let found = (replica.prepared_parts, replica.commit_records);
            let expected = shard.open_transactions(index);
            // Such a replica has no state. It is compared again once a snapshot has replaced its tree.
            if replica.is_corrupt || replica.is_discarded {
                if shard.had_parts_since(index) {
                    self.count("parts_across_repairs");
                }
            } else if found != expected && index > model.inherited_index(id) {
                self.report_violation(format!(
                    "{VIOLATION} {} has {found:?} parts and commit records in {id} at index {index}, but the model has \
                     {expected:?}",
                    view.id
                ));
            }
        }
    }
}
