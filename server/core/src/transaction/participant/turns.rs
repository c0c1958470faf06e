//! Orders the parts and the plain writes of a participant against its [`Turns`].

use super::{Holder, Participant, Wait, Waiter, WaitingPart};
use crate::commit_time::Timeout;
use crate::transaction::locks::{Claim, LockTable};
use crate::transaction::turns::{TurnAnswer, Turns, Writer, Writes};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::transaction::Transaction;
use ringkv_wire::transaction::log::{AttemptId, Part};
use std::collections::BTreeMap;

/// The time after which a part that waits for a turn makes its attempt start again. That frees its locks in the earlier
/// shards, for which the holder of the turn may be waiting.
const PART_WAIT: Timeout = Timeout { min_ms: 40, commits: 4 };

struct Locks<'a> {
    holders: &'a BTreeMap<AttemptId, Holder>,
    held: &'a LockTable<AttemptId>,
    awaited: &'a LockTable<Waiter>,
    last_ticket: u64,
}

impl Writes for Locks<'_> {
    fn last_ticket(&self) -> u64 {
        self.last_ticket
    }

    fn has_unlogged(&self, claim: &Claim, ticket: u64) -> bool {
        let is_earlier = |waiter| matches!(waiter, Waiter::Part(other) | Waiter::Write(other) if other <= ticket);
        self.held.writers(claim).next().is_some() || self.awaited.writers(claim).any(is_earlier)
    }

    fn has_delayed_part(&self, claim: &Claim) -> bool {
        self.held.writers(claim).any(|id| self.holders.get(&id).is_some_and(|holder| holder.was_delayed))
    }
}

pub(super) fn writer_of(ticket: u64, part: &Part) -> Writer {
    Writer { ticket, turn: part.commands().find_map(|(_, command)| command.turn()) }
}

impl<W> Participant<W> {
    /// Returns the turns on the shard's keys.
    pub fn turns(&self) -> &Turns<W> {
        &self.turns
    }

    /// Returns the turns for a change, after which the waiters get another look.
    pub fn turns_mut(&mut self) -> &mut Turns<W> {
        self.has_changed = true;
        &mut self.turns
    }

    /// Returns whether a new plain access to `key` must wait for a turn other than its own `turn`.
    #[inline]
    pub fn is_reserved(&self, keyspace: KeyspaceId, key: &[u8], writes: bool, turn: Option<u64>) -> bool {
        let writer = Writer { ticket: u64::MAX, turn };
        !self.turns.is_empty() && self.turns.delays_key(writer, keyspace, key, writes)
    }

    /// Returns whether this shard's part of a new `transaction` would wait for a turn.
    pub fn would_delay(&self, transaction: &Transaction) -> bool {
        if self.turns.is_empty() {
            return false;
        }
        let turn = transaction.commands.iter().find_map(|(_, command)| command.turn());
        let claim = Claim::of_commands(transaction.commands.iter().map(|(keyspace, command)| (*keyspace, command)));
        self.turns.delaying(Writer { ticket: u64::MAX, turn }, &claim).next().is_some()
    }

    /// Begins the turns that are due, and returns the answers to their requests. It follows [`Participant::grant`].
    /// All admitted plain writes must be in the log, at `last_index` or earlier.
    pub fn grant_turns(&mut self, now_ns: u64, last_index: u64) -> Vec<TurnAnswer<W>> {
        if !std::mem::take(&mut self.may_grant_turns) || self.turns.is_empty() {
            return Vec::new();
        }
        let locks =
            Locks { holders: &self.holders, held: &self.held, awaited: &self.awaited, last_ticket: self.last_ticket };
        self.turns.advance(now_ns, last_index, &locks)
    }

    /// Returns whether `waiter` waits for a turn.
    pub(super) fn awaits_turn(&self, waiter: Waiter) -> bool {
        let is_delayed = |writer: Writer, claim: &Claim| self.turns.delaying(writer, claim).next().is_some();
        match waiter {
            _ if self.turns.is_empty() => false,
            Waiter::Part(ticket) => {
                self.parts.get(&ticket).is_some_and(|it| is_delayed(writer_of(ticket, &it.part), &it.claim))
            }
            Waiter::Write(ticket) => match self.requests.get(&ticket).map(|it| &it.wait) {
                Some(Wait::Write(claim)) => is_delayed(Writer { ticket, turn: None }, claim),
                _ => false,
            },
            Waiter::Read(_) => false,
        }
    }

    /// Returns whether a part that waits for a turn has done so for too long.
    pub(super) fn must_restart(&self, now_ns: u64, waiting: &WaitingPart) -> bool {
        waiting.delayed_ns.is_some_and(|since_ns| now_ns >= since_ns + PART_WAIT.ns(self.commit_time))
    }
}
