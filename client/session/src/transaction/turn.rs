//! The client's side of a turn: after a conflict, the leaders delay other writes to a loop's keys for its next run.
//!
//! A turn on several shards is taken in all of them at once. If one refuses, the client gives up the others, waits
//! until it is the first everywhere, and tries again. It thus never waits for a turn while it holds one.
//!
//! # Invariants
//!
//! - All requests of a turn have one owner. The next turn has a new one, so that a late request cannot end it.
//! - A turn is held only if all its shards have granted it in the same round of calls.
//! - A request that takes keys may wait only if it is the turn's only request.
//! - The place never decreases within a turn.
//! - A shard that may know the turn stays in `requests` until the call that ends the turn there is created.

use super::ending::last_command;
use super::footprint::{Footprint, Forecast};
use crate::scope::{RingScope, check_right};
use crate::{Call, Command, Completion, ReadLevel};
use bytes::Bytes;
use ringkv_wire::command::{self, Check, Condition};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::lock::QueueReply;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::transaction::Transaction;
use ringkv_wire::transaction::turn::{Reservation, TurnStep};
use std::collections::{BTreeMap, BTreeSet};

/// The longest wait of one query. The shards that have answered must hear of the client again before they drop it.
const WAIT_MS_MAX: u64 = 500;
/// The longest time for a query whose failure only costs time.
const OPTIONAL_MS_MAX: u64 = 1_000;
/// A turn lasts for this many times the duration of the slowest run.
const DURATION_FACTOR: u64 = 4;
/// The number of refusals after which a turn shares no key, so that later turns cannot pass it.
const SHARED_REFUSALS_MAX: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// There is no turn, because none was needed or a query has failed.
    #[default]
    Idle,
    Asking(TurnStep),
    Held,
}

/// The turns of one read-modify-write loop. No result depends on them, so none of their failures is an error.
///
/// After a conflict, a driver runs the calls of [`TurnState::on_conflict`]. It then runs [`TurnState::calls`] and
/// passes their completions to [`TurnState::on_completions`], until there are no calls. It [marks](TurnState::mark) the
/// commit of the next run, and runs the calls of [`TurnState::end`] when the loop ends.
#[derive(Debug, Default)]
pub struct TurnState {
    forecast: Forecast,
    requests: BTreeMap<(ShardId, KeyspaceId), Reservation>,
    stage: Stage,
    owner: u64,
    place: u64,
    slowest_run_ms: u64,
    refusals: u32,
    /// The rest of the loop's time at which the wait ends. The next calls set it if it is `None`.
    reserve_ms: Option<u64>,
    /// The rest of the loop's time at the first calls for this turn.
    first_left_ms: Option<u64>,
    /// Whether the last run has had a conflict in spite of a turn.
    had_turn: bool,
}

fn call(shard: ShardId, keyspace: KeyspaceId, request: &Reservation, timeout_ms: u64) -> Call {
    let command = Command::Query(Query { shard, keyspace, kind: QueryKind::Turn, payload: request.encode() });
    Call { timeout_ms: Some(timeout_ms.max(1)), level: Some(ReadLevel::Linearizable), ..Call::new(command) }
}

fn reply_of(completion: &Completion) -> Option<QueueReply> {
    let Completion::Query(Ok(reply)) = completion else { return None };
    QueueReply::decode(reply.payload.clone()).ok()
}

impl TurnState {
    /// Returns a call that asks whether others take turns on `key`, or `None` if `map` lacks the keyspace.
    pub fn probe(map: &ClusterMap, keyspace: KeyspaceId, key: &Bytes, left_ms: u64) -> Option<Call> {
        let shard = map.shard_of(keyspace, key)?.id;
        let request = Reservation { step: TurnStep::End, keys: vec![(key.clone(), false)], ..Reservation::default() };
        Some(call(shard, keyspace, &request, OPTIONAL_MS_MAX.min(left_ms / 2)))
    }

    /// Returns whether the completion of a [probe](Self::probe) says that a run without a turn would have a conflict.
    pub fn is_busy(completion: &Completion) -> bool {
        reply_of(completion).is_some_and(|reply| !reply.may_proceed)
    }

    /// Returns whether all shards have granted the turn.
    pub fn is_held(&self) -> bool {
        self.stage == Stage::Held
    }

    /// Plans the turn after a `run` that took `run_ms`. Returns the calls that end the previous turn within `left_ms`.
    pub fn on_conflict(
        &mut self,
        map: &ClusterMap,
        run: Footprint,
        run_ms: u64,
        left_ms: u64,
        random: u64,
    ) -> Vec<Call> {
        let had_turn = self.is_held();
        self.forecast.add(run, had_turn);
        self.slowest_run_ms = self.slowest_run_ms.max(run_ms);
        self.reserve_ms = None;
        // A waiter that has tried a run without its turn keeps its place.
        if matches!(self.stage, Stage::Asking(_)) {
            return Vec::new();
        }
        let calls = self.end(left_ms);
        self.owner = random;
        self.place = 0;
        self.refusals = 0;
        self.first_left_ms = None;
        self.had_turn = had_turn;
        self.plan(map);
        calls
    }

    /// Divides the forecast among the shards.
    fn plan(&mut self, map: &ClusterMap) {
        assert!(self.requests.is_empty(), "the previous turn must have ended in all its shards");
        assert_eq!(self.stage, Stage::Idle, "a loop has one turn at a time");
        let mut written = BTreeSet::new();
        for ((keyspace, key), access) in &self.forecast.footprint.keys {
            let Some(shard) = map.shard_of(*keyspace, key) else { continue };
            self.requests.entry((shard.id, *keyspace)).or_default().keys.push((key.clone(), access.is_written));
            if access.is_written {
                written.insert(*keyspace);
            }
        }
        for (keyspace, range) in &self.forecast.footprint.ranges {
            let Ok(scope) = RingScope::new(map, *keyspace, range) else { continue };
            for shard in scope.shards(map) {
                self.requests.entry((shard, *keyspace)).or_default().ranges.push(range.clone());
            }
        }
        // One refused request would cost the turn in the keyspaces that the token may write.
        self.requests.retain(|&(_, keyspace), _| check_right(map, keyspace, QueryKind::Turn.right()).is_ok());
        for ((_, keyspace), request) in &mut self.requests {
            debug_assert!(!request.keys.is_empty() || !request.ranges.is_empty(), "a request must reserve something");
            request.owner = self.owner;
            request.duration_ms = self.slowest_run_ms.saturating_mul(DURATION_FACTOR).try_into().unwrap_or(u32::MAX);
            request.writes = written.contains(keyspace);
        }
        if !self.requests.is_empty() {
            self.stage = Stage::Asking(TurnStep::Take);
        }
    }

    /// Returns whether the turn should not even share the keys that it only reads.
    fn is_alone(&mut self, left_ms: u64) -> bool {
        let first_left_ms = *self.first_left_ms.get_or_insert(left_ms);
        let waited_ms = first_left_ms.saturating_sub(left_ms);
        if self.requests.values().any(|request| request.writes) {
            return self.had_turn || self.refusals >= SHARED_REFUSALS_MAX;
        }
        // A run that has seen an outdated state may have left out its writes, so a reader first waits for a turn of
        // its own. In a long queue, readers must run together. One that others keep passing ends up alone again.
        let is_sharing = (first_left_ms / 8..first_left_ms / 2).contains(&waited_ms);
        self.had_turn || !is_sharing
    }

    /// Returns the next calls, which run at the same time. There are none if the next run should begin.
    ///
    /// `left_ms` is the rest of the loop's time. Once 3/4 of it pass without a commit of the clients in the queue, the
    /// loop tries a run without a turn, because they may never write.
    pub fn calls(&mut self, left_ms: u64) -> Vec<Call> {
        let Stage::Asking(step) = self.stage else { return Vec::new() };
        let patience_ms = left_ms.saturating_sub(*self.reserve_ms.get_or_insert(left_ms.div_ceil(4)));
        if patience_ms == 0 {
            return Vec::new();
        }
        // Waiting in one shard while another has granted its keys could deadlock with a second client.
        let may_wait = step == TurnStep::Wait || self.requests.len() == 1;
        let is_alone = self.is_alone(left_ms);
        let mut calls = Vec::new();
        for (&(shard, keyspace), request) in &mut self.requests {
            assert_eq!(request.owner, self.owner, "the commit must name the owner that the shards know");
            request.step = step;
            request.place = self.place;
            request.wait_ms = if may_wait { patience_ms.min(WAIT_MS_MAX) as u16 } else { 0 };
            request.is_alone = is_alone;
            calls.push(call(shard, keyspace, request, patience_ms.midpoint(left_ms)));
        }
        calls
    }

    /// Takes the completions of all [`TurnState::calls`], in any order.
    pub fn on_completions(&mut self, completions: &[Completion]) {
        let replies = Vec::from_iter(completions.iter().filter_map(reply_of));
        // All shards sort by the highest proposal, so that the same client becomes the first everywhere.
        self.place = replies.iter().map(|reply| reply.place).fold(self.place, u64::max);
        // While the holders commit, a run without a turn would only have another conflict.
        let is_queue_committing = replies.iter().any(|reply| reply.place == 0);
        if is_queue_committing {
            self.reserve_ms = None;
        }
        let is_first = replies.iter().all(|reply| reply.may_proceed);
        let was_taking = self.stage == Stage::Asking(TurnStep::Take);
        self.refusals = self.refusals.saturating_add(u32::from(was_taking && !is_first));
        self.stage = if replies.len() < self.requests.len() {
            // The requests stay, because the shards that have answered must still hear of the turn's end.
            Stage::Idle
        } else if is_first && was_taking {
            Stage::Held
        } else if is_first || self.requests.len() == 1 {
            Stage::Asking(TurnStep::Take)
        } else {
            Stage::Asking(TurnStep::Wait)
        };
    }

    /// Names the turn in each shard of the commit `command`, which would otherwise wait for it like any other write.
    /// The new conditions follow all others. A commit that has no room for them stays as it is.
    pub fn mark(&self, map: &ClusterMap, command: &mut Command) {
        match command {
            Command::Atomic { keyspace, command } => self.mark_command(map, *keyspace, command),
            Command::Transaction(transaction) => self.mark_transaction(map, transaction),
            _ => {}
        }
    }

    /// Like [`TurnState::mark`], for a command on any keys of `keyspace`.
    pub fn mark_command(&self, map: &ClusterMap, keyspace: KeyspaceId, command: &mut command::Command) {
        let mut transaction = Transaction { commands: vec![(keyspace, std::mem::take(command))], ranges: Vec::new() };
        self.mark_transaction(map, &mut transaction);
        *command = transaction.commands.pop().map(|(_, marked)| marked).unwrap_or_default();
    }

    fn mark_transaction(&self, map: &ClusterMap, transaction: &mut Transaction) {
        let mut unmarked = BTreeSet::from_iter(self.requests.keys().copied());
        let mut marked = transaction.clone();
        for (keyspace, key) in transaction.keys() {
            if map.shard_of(keyspace, key).is_some_and(|shard| unmarked.remove(&(shard.id, keyspace))) {
                let condition = Condition { key: key.clone(), check: Check::Turn(self.owner) };
                last_command(&mut marked, keyspace).conditions.push(condition);
            }
        }
        if marked.validate().is_ok() {
            *transaction = marked;
        }
    }

    /// Returns the calls that end the turn or leave its queues, within `left_ms`. Their results do not matter.
    pub fn end(&mut self, left_ms: u64) -> Vec<Call> {
        self.stage = Stage::Idle;
        let request = Reservation { step: TurnStep::End, owner: self.owner, ..Reservation::default() };
        let targets = std::mem::take(&mut self.requests).into_keys();
        targets.map(|(shard, keyspace)| call(shard, keyspace, &request, left_ms.min(OPTIONAL_MS_MAX))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::access::{Grant, Right, Security, TokenHash, TokenInfo};
    use ringkv_wire::ids::{ClusterId, NodeId};
    use ringkv_wire::ring::hash::Routing;
    use ringkv_wire::ring::topology::{KeyspaceInfo, NodeInfo, PoolInfo};

    #[test]
    fn turn_covers_only_the_keyspaces_that_the_token_may_write() {
        let node = NodeInfo::new(NodeId(1), "db1:7000".parse().unwrap(), 1);
        let keyspaces = [(1, "orders"), (2, "prices")].map(|(id, name)| KeyspaceInfo {
            id: KeyspaceId(id),
            name: name.into(),
            pool: 1,
            routing: Routing::Whole,
            watch: None,
            eventual: None,
        });
        let pool = PoolInfo { id: 1, replicas: 1, shard_bits: 0, eventual: None };
        let mut map = ClusterMap::from_members(ClusterId([1; 16]), &[node], &keyspaces, &[pool]);
        let mut run = Footprint::of_keys(KeyspaceId(1), ["key".into()], false);
        run.keys.extend(Footprint::of_keys(KeyspaceId(2), ["key".into()], false).keys);
        for (right, expected_calls) in [(Right::Read, 0), (Right::Write, 1)] {
            let grants = vec![Grant::keyspace(right, "orders"), Grant::keyspace(Right::Read, "prices")];
            let tokens = vec![TokenInfo::new("app".into(), TokenHash([0; 32]), grants)];
            map.security = Some(Security { tokens, ..Security::default() }.into());
            let mut state = TurnState::default();
            state.on_conflict(&map, run.clone(), 1, 1_000, 7);
            assert_eq!(state.calls(1_000).len(), expected_calls);
        }
    }
}
