//! Applies the records of a `Transactions` entry, and reports them to the leader that has proposed them.

use super::Blocked;
use super::load::wanted_keys;
use super::operations::EntryState;
use crate::store::consensus::replica::RaftReplica;
use crate::store::handlers::ApplyHandler;
use crate::store::shard_state::Slot;
use ringkv_core::command::Stored;
use ringkv_core::sessions::ApplyDecision;
use ringkv_core::transaction::{AppliedDecision, AppliedPrepare, KeyWrite, PreparedWrite, PreparedWrites, Removals};
use ringkv_storage::tree::LookupKey;
use ringkv_wire::command::{Abort, AbortReason, Check, Command};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Decision, Part, Record, RecordKind};
use ringkv_wire::transaction::peer::PartResult;
use ringkv_wire::version;

/// Iterates over the commands that `records` evaluate, each with its keyspace.
pub(super) fn prepared_commands(records: &[Record]) -> impl Iterator<Item = (KeyspaceId, &Command)> {
    records.iter().filter_map(Record::part).flat_map(Part::commands)
}

impl ApplyHandler<'_> {
    pub(super) fn try_apply_records(&mut self, slot: Slot, entry: &Entry) -> Result<(), Blocked> {
        let records = Record::decode_entry(entry.body.clone()).map_err(Blocked::Undecodable)?;
        let inputs = self.gather_keys(slot, wanted_keys(prepared_commands(&records))).ok_or(Blocked::NeedsIo)?;
        self.advance_applied(slot, entry);
        let mut state = EntryState::new(inputs, records.len());
        let mut results = Vec::with_capacity(records.len());
        for (position, record) in records.iter().enumerate() {
            let version = version::new(entry.index, position);
            results.push(self.apply_record(slot, entry, record, version, &mut state));
        }
        self.write_to_tree(slot, entry, &state, None);
        self.report_applied(slot, entry, &results);
        Ok(())
    }

    /// Applies one record. Returns the result that the client of a `Decide` gets, and otherwise a success.
    fn apply_record(
        &mut self,
        slot: Slot,
        entry: &Entry,
        record: &Record,
        version: u64,
        state: &mut EntryState,
    ) -> WriteResult {
        let key = self.shards[slot].key();
        let applied = &mut self.shards[slot].replica.transactions;
        let id = record.id;
        match &record.kind {
            RecordKind::Prepare(part) => self.apply_prepare(slot, entry, id, part, state),
            RecordKind::Decide(decision) => return self.apply_decision(slot, entry, id, decision, version, state),
            RecordKind::CheckExpiry { expiry_ms } => {
                if let Some(leader) = self.consensus.transactions.leader_mut(key, entry.term) {
                    let has_expired = *expiry_ms <= entry.log_time_ms;
                    leader.participant.on_expiry_checked(id, has_expired, &mut leader.out);
                }
            }
            RecordKind::Resolve { commit_index } => {
                write_all(state, version, applied.resolve(id, *commit_index));
                if let Some(leader) = self.consensus.transactions.leader_mut(key, entry.term) {
                    leader.participant.on_resolved(id, &mut leader.out);
                }
            }
            RecordKind::Forget => {
                applied.forget(id);
                if let Some(leader) = self.consensus.transactions.leader_mut(key, entry.term) {
                    leader.coordinator.on_forgotten();
                }
            }
        }
        WriteResult::new(Status::Ok, version)
    }

    fn apply_prepare(&mut self, slot: Slot, entry: &Entry, id: AttemptId, part: &Part, state: &EntryState) {
        let key = self.shards[slot].key();
        let now_ns = self.env.timing.iteration_start().boot_ns;
        let RaftReplica { transactions: applied, removals, .. } = &mut self.shards[slot].replica;
        let leader = self.consensus.transactions.leader_mut(key, entry.term);
        // Every replica stores the writes, but only the leader that has proposed the part needs its results.
        let votes = leader.is_some();
        let mut result =
            applied.prepare(id, part, entry.index, entry.log_time_ms, votes, |keyspace, key| state.get(keyspace, key));
        check_absences(part, removals, state, result.as_mut());
        debug_assert_eq!(result.is_some(), votes, "a leader must get a result for its vote");
        self.counters.parts_prepared += 1;
        let Some((leader, result)) = leader.zip(result) else { return };
        // Each replica purges a dropped keyspace in its own time, so the part may have seen only some of the data.
        let is_dropped = part.keyspaces().any(|keyspace| self.env.map.is_dropped(keyspace));
        let result = if is_dropped { Err(Status::UnknownKeyspace) } else { Ok(result) };
        // The write throttle delays the vote, because the reply to the client may come from another store.
        let vote_ns = part.may_write().then(|| self.throttle.write.charge(now_ns, part.bytes())).flatten();
        self.counters.writes_throttled += u64::from(vote_ns.is_some());
        let stored_bytes = applied.bytes_of(id);
        let prepared = AppliedPrepare { id, result, ranges: &part.ranges, stored_bytes, vote_ns: vote_ns.unwrap_or(0) };
        leader.participant.on_prepared(now_ns, prepared, &mut leader.out);
    }

    /// Passes the token through the session table. Unless that admits it, the attempt aborts.
    fn apply_decision(
        &mut self,
        slot: Slot,
        entry: &Entry,
        id: AttemptId,
        decision: &Decision,
        version: u64,
        state: &mut EntryState,
    ) -> WriteResult {
        let key = self.shards[slot].key();
        let token = &decision.token;
        let RaftReplica { sessions, transactions, .. } = &mut self.shards[slot].replica;
        // The writes of other shards get their versions later, so only a local commit can report one.
        let is_commit = decision.outcome.status != Status::Aborted;
        let is_local = is_commit && decision.writers.iter().all(|it| it.shard == key.shard);
        let outcome = WriteResult { version: if is_local { version } else { 0 }, ..decision.outcome.clone() };
        sessions.begin_entry(token.client, token.first_open_seq, entry.log_time_ms);
        let verdict = sessions.apply_one(token.client, &token.operation(), entry.log_time_ms, outcome.version);
        let result = match &verdict {
            ApplyDecision::Execute => {
                sessions.set_result(token.client, token.seq, &outcome);
                write_all(state, version, transactions.commit(key.shard, id, decision));
                outcome
            }
            ApplyDecision::Duplicate(recorded) => recorded.clone(),
            ApplyDecision::Reject(status) => WriteResult::new(*status, 0),
        };
        // The record ends the shard's own part under any verdict. This discards the part unless it has just committed.
        transactions.resolve(id, 0);
        if let Some(leader) = self.consensus.transactions.leader_mut(key, entry.term) {
            let now_ns = self.env.timing.iteration_start().boot_ns;
            if let Some(reply_to) = leader.coordinator.reply_to(id) {
                sessions.charge(token.client, reply_to.tenant);
            }
            leader.participant.on_ended(id);
            let applied = AppliedDecision { id, decision, verdict, version: result.version };
            leader.coordinator.on_decided(now_ns, applied, &mut leader.out);
        }
        result
    }
}

/// Fails each command of the leader's `result` that has a [`Check::AbsentSince`] whose key may have come and gone.
///
/// The part has locked the key, so the answer holds until the commit. Followers track the key too, for a failover.
fn check_absences(part: &Part, removals: &mut Removals, state: &EntryState, mut result: Option<&mut PartResult>) {
    for (number, (keyspace, command)) in part.commands().enumerate() {
        for (at, condition) in command.conditions.iter().enumerate() {
            let Check::AbsentSince(index) = condition.check else { continue };
            let hash = LookupKey::new(keyspace, &condition.key).hash;
            removals.track(hash);
            // The writes of the earlier records of this entry are not in `removals` yet.
            if let Some(result) = &mut result
                && (removals.may_be_removed_after(hash, index) || state.has_written(keyspace, &condition.key))
            {
                let reason = AbortReason::ConditionFailed;
                result.commands[number] = Err(Abort { reason, at: at as u16, current_version: None, version: 0 });
            }
        }
    }
}

fn write_all(state: &mut EntryState, version: u64, writes: PreparedWrites) {
    for KeyWrite { keyspace, key, write } in writes {
        let stored = match write {
            PreparedWrite::Put { value, expiry_ms } => Some(Stored::new(version, expiry_ms, value)),
            PreparedWrite::Delete => None,
        };
        state.write(keyspace, key, version, stored);
    }
}
