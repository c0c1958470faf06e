//! Records the writes that coordinators make, and derives what each one must add and what it supersedes.

use super::entries::{expiry_ms, has_value, is_tombstone};
use super::history::{KeyHistory, Write, covers, describe_update};
use super::replica::LATEST;
use super::write_set::WriteSet;
use super::{Author, Eventual, ReplicaKey, is_listed, name};
use bytes::Bytes;
use ringkv_core::eventual::Coordinated;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::request::Update;
use std::collections::BTreeMap;

/// Returns whether the write only repeats a deletion that has won against a value, with the same timestamp. The purge
/// makes such a write without a call, also in place of an expired value.
fn is_repeated_deletion(made: &Coordinated) -> bool {
    let timestamp = |object: &Object| object.items.iter().map(|item| item.timestamp).max();
    let repeats = |before: &Object| {
        (is_tombstone(before) || expiry_ms(before).is_some())
            && has_value(before)
            && timestamp(before) == timestamp(&made.after)
    };
    made.update == Update::Assign(None) && made.before.as_ref().is_some_and(repeats)
}

impl Eventual {
    /// Records a write that is not durable yet.
    pub(super) fn on_write(&mut self, replica: ReplicaKey, made: &Coordinated) {
        let (&Coordinated { ref key, ref update, dot, .. }, (shard, member)) = (made, replica);
        let epoch = self.map_of(member.store).epoch;
        let history = self.keys.entry(key.clone()).or_insert_with(|| KeyHistory::new(shard));
        let mut report = |property: &str, problem: String| {
            let write = format!("{dot} ({}) of {}", describe_update(update), name(key));
            self.violations.push(format!("{property}: {member} {shard}: the write {write} {problem}"));
        };
        if is_repeated_deletion(made) {
            let expiry_ms = made.before.as_ref().and_then(expiry_ms);
            self.counted.push(if expiry_ms.is_some() { "eventual_values_expired" } else { "deletions_repeated" });
            if let Some((expiry_ms, (_, now_ms))) = expiry_ms.zip(self.wall_ms)
                && expiry_ms > now_ms
            {
                report("Wrong expiry", format!("deletes a value {} ms before its expiry", expiry_ms - now_ms));
            }
        } else {
            let calls = history.calls_with(update);
            calls.executed += 1;
            if calls.admitted == 0 || (matches!(update, Update::Increment(_)) && calls.executed > calls.admitted) {
                report("Extra write", format!("is number {} for {} such calls", calls.executed, calls.admitted));
            }
        }
        match (update.ttl_ms(), expiry_ms(&made.after)) {
            (None, None) => {}
            (Some(ttl_ms), Some(at_ms))
                if self.wall_ms.is_none_or(|ms| (ms.0 + ttl_ms..=ms.1 + ttl_ms).contains(&at_ms)) => {}
            (_, found) => report("Wrong expiry", format!("has the expiry {found:?} at {:?}", self.wall_ms)),
        }
        let log = self.replicas.get_mut(&replica).expect("the replica is open");
        // A replica that may have lost data takes a new actor.
        let author = self.actors.entry(dot.actor).or_insert(Author { replica, writes: BTreeMap::new() });
        match author.writes.last_key_value() {
            _ if author.replica != replica => report("Dot reused", format!("has the actor of {}", author.replica.1)),
            Some((last, _)) if *last >= dot.counter => report("Dot reused", format!("follows the counter {last}")),
            _ => {}
        }
        if log.is_discharged {
            report("Deleted replica", "follows the deletion of its replica".to_owned());
        }
        log.has_written_unlisted |= !is_listed(&self.map, replica) && !self.map.is_dropped(key.keyspace());
        let write = derive(history, made, epoch);
        if let Err(problem) = check_result(history, &write, made, &log.reflected(key, history, LATEST)) {
            report("Wrong write", problem);
        }
        if made.before.is_none() && !history.purged.is_empty() && update.value().is_some() {
            self.counted.push("keys_recreated_after_purge");
        }
        author.writes.insert(dot.counter, (key.clone(), history.writes.len()));
        history.writes.push(write);
    }

    /// Returns the key of the write that `dot` names, and the write's number in the history of that key.
    pub(super) fn find_write(&self, dot: Dot) -> Option<(&ObjectKey, usize)> {
        self.actors.get(&dot.actor)?.writes.get(&dot.counter).map(|(key, n)| (key, *n))
    }
}

/// Derives a write from the client's update. Of the coordinator's result, it takes only the times.
fn derive(history: &KeyHistory, made: &Coordinated, epoch: u64) -> Write {
    let Coordinated { ref update, dot, .. } = *made;
    let is_local =
        |old: &Write| made.before.as_ref().is_some_and(|object| object.items.iter().any(|item| item.dot == old.dot));
    let is_own = |old: &Write| old.dot.actor == dot.actor;
    let has = |old: &Write, element: &Bytes| old.update.value() == Some(element);
    let supersedes = history.select(|old| match update {
        Update::Replace(_, context) => covers(context.clock(), old.dot),
        Update::Assign(_) | Update::AssignWithTtl(..) => is_local(old),
        Update::Add(element) => has(old, element) && is_local(old),
        Update::Remove(element, context) => has(old, element) && covers(context.clock(), old.dot),
        Update::Increment(_) => is_own(old),
    });
    let plain =
        |value: Bytes| Item { dot, timestamp: 0, value: Some(value), attempt: made.attempt.id, expiry_ms: None };
    let item = match update {
        Update::Replace(value, _) => value.clone().map(plain),
        Update::Assign(_) | Update::AssignWithTtl(..) => {
            let own = made.after.items.iter().find(|item| item.dot == dot);
            let (timestamp, expiry_ms) = own.map_or((0, None), |item| (item.timestamp, item.expiry_ms));
            Some(Item { dot, timestamp, value: update.value().cloned(), attempt: made.attempt.id, expiry_ms })
        }
        Update::Add(element) => Some(plain(element.clone())),
        Update::Remove(..) => None,
        Update::Increment(amount) => {
            let amount_of = |n: usize| if let Update::Increment(old) = history.writes[n].update { old } else { 0 };
            let total = supersedes.iter().map(amount_of).fold(*amount, i64::wrapping_add);
            Some(plain(Bytes::copy_from_slice(&total.to_le_bytes())))
        }
    };
    Write {
        dot,
        update: update.clone(),
        item,
        supersedes,
        cancels: made.attempt.cancels.clone(),
        epoch,
        is_void: false,
        is_sent: false,
        ack: None,
    }
}

/// Compares the coordinator's result with `write`. The coordinator has reflected the writes `reflected` before.
fn check_result(history: &KeyHistory, write: &Write, made: &Coordinated, reflected: &WriteSet) -> Result<(), String> {
    let is_replaced = |item: &&Item| {
        write.cancels.contains(&item.attempt) || write.supersedes.iter().any(|n| history.writes[n].dot == item.dot)
    };
    let kept = made.before.iter().flat_map(|object| &object.items).filter(|item| !is_replaced(item));
    let mut expected: Vec<&Item> = kept.chain(&write.item).collect();
    expected.sort();
    if !expected.iter().copied().eq(&made.after.items) {
        let dots = |items: Vec<&Item>| items.iter().map(|item| item.dot.to_string()).collect::<Vec<_>>().join(", ");
        let (found, expected) = (dots(made.after.items.iter().collect()), dots(expected));
        return Err(format!("leaves the items [{found}] instead of [{expected}], or gives them other values"));
    }
    if !covers(&made.after.clock, write.dot) {
        return Err(format!("is missing from the clock {}", made.after.clock));
    }
    let (Update::Assign(_) | Update::AssignWithTtl(..), Some(item), false) =
        (&write.update, &write.item, is_repeated_deletion(made))
    else {
        return Ok(());
    };
    let is_later = |n: &usize| history.writes[*n].item.as_ref().is_some_and(|old| old.timestamp >= item.timestamp);
    // A cancelled write never wins again, and neither does a replaced one.
    let cancelled = history.cancelled_by(reflected);
    let rivals = reflected.clone().without(&history.superseded_by(reflected)).without(&cancelled);
    match rivals.union(&write.supersedes).iter().find(is_later) {
        Some(old) => Err(format!("has no higher timestamp than the earlier {}", history.describe(old))),
        None => Ok(()),
    }
}
