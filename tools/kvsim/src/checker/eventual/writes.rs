//! Records the writes that coordinators make, and derives what each one must add and what it supersedes.

use super::entries::{expiry_ms, has_value, is_tombstone};
use super::history::{KeyHistory, Write, covers, describe_update};
use super::replica::LATEST;
use super::retries::{self, age_ms, is_repeated_by};
use super::{Author, Eventual, ReplicaKey, is_listed, name};
use bytes::Bytes;
use ringkv_core::eventual::Coordinated;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::request::Update;
use std::collections::BTreeMap;

/// Returns whether the write only repeats a deletion that has won against a value, with the same timestamp. The purge
/// makes such a write without a call, also in place of an expired value, or to lower a timestamp that some clock has
/// not reached. A deletion that drops a value must have the attempt ID of the winner, so that both are cancelled.
fn is_repeated_deletion(made: &Coordinated) -> bool {
    let timestamp = |object: &Object| object.items.iter().map(|item| item.timestamp).max().unwrap_or(0);
    let repeats = |before: &Object| {
        let drops_value = has_value(before) && timestamp(before) == timestamp(&made.after);
        let corrects_time = !has_value(before) && timestamp(&made.after) < timestamp(before).min(made.now_ms << 16);
        let winner = before.items.iter().max_by_key(|item| (item.timestamp, item.dot));
        let id = winner.filter(|_| drops_value).map_or(0, |item| item.attempt);
        let is_dead = is_tombstone(before) || expiry_ms(before).is_some();
        is_dead && (drops_value || corrects_time) && made.attempt.id == id
    };
    made.update == Update::Assign(None) && made.attempt.stamp.is_none() && made.before.as_ref().is_some_and(repeats)
}

impl Eventual {
    /// Records a write that is not durable yet.
    pub(super) fn on_write(&mut self, replica: ReplicaKey, made: &Coordinated) {
        let &Coordinated { ref key, ref update, dot, .. } = made;
        let (shard, member) = replica;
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
        let own = made.after.items.iter().find(|item| item.dot == dot);
        let timestamp = own.map(|item| item.timestamp);
        tracing::debug!(target: "kvsim", "{dot} ({}) at {timestamp:?}: {:?}", describe_update(update), made.attempt);
        match (update.ttl_ms(), own.and_then(|item| item.expiry_ms)) {
            _ if own.is_none() => {}
            (None, None) => {}
            (Some(ttl_ms), Some(at_ms))
                if self.wall_ms.is_none_or(|ms| (ms.0..=ms.1).contains(&(at_ms.get() + age_ms(made) - ttl_ms))) => {}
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
        if let Err(problem) = check_result(history, &write, made) {
            report("Wrong write", problem);
        }
        if let Some(item) = own.filter(|_| update.resolve() == Resolve::Lww && !is_repeated_deletion(made)) {
            let mut reflected = log.reflected(key, history, LATEST);
            // The log lacks the earlier writes of the open entry.
            made.before.iter().for_each(|before| reflected.add(&history.covered(&before.clock)));
            let checked = retries::check(history, made, item, &reflected, self.wall_ms.is_some());
            checked.unwrap_or_else(|(property, problem)| report(property, problem));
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

/// Derives a write from the client's update. Of the coordinator's result, it takes only the times, and the choices
/// that depend on the earlier attempts of the call.
fn derive(history: &KeyHistory, made: &Coordinated, epoch: u64) -> Write {
    let Coordinated { ref update, dot, .. } = *made;
    let is_local =
        |old: &Write| made.before.as_ref().is_some_and(|object| object.items.iter().any(|item| item.dot == old.dot));
    let is_own = |old: &Write| old.dot.actor == dot.actor;
    let has = |old: &Write, element: &Bytes| old.update.value() == Some(element);
    let remains = |dot: Dot| made.after.items.iter().any(|item| item.dot == dot);
    // An attempt may keep only the values that are newer than its stamp. `retries` checks which ones it must keep.
    let stamp = made.attempt.stamp.map_or(u64::MAX, |stamp| stamp.timestamp.min((made.now_ms - stamp.age_ms) << 16));
    let is_kept = |old: &Write| remains(old.dot) && old.item.as_ref().is_some_and(|item| item.timestamp > stamp);
    // A retry may add nothing only if another write has removed one of its earlier attempts, or a newer delete stays.
    let was_removed = || {
        let superseded = history.superseded_by(&history.select(|_| true));
        superseded.iter().any(|n| is_repeated_by(history, &history.writes[n], made))
    };
    let loses_to_delete = age_ms(made) > 0 && !made.after.items.is_empty() && is_tombstone(&made.after);
    let adds_nothing = !remains(dot) && if update.resolve() == Resolve::Lww { loses_to_delete } else { was_removed() };
    let supersedes = history.select(|old| match update {
        Update::Replace(_, context) => covers(context.clock(), old.dot),
        Update::Assign(_) | Update::AssignWithTtl(..) => is_local(old) && !is_kept(old),
        Update::Add(element) => has(old, element) && is_local(old) && !adds_nothing,
        Update::Remove(element, context) => has(old, element) && covers(context.clock(), old.dot),
        Update::Increment(_) => is_own(old),
    });
    let plain =
        |value: Bytes| Item { dot, timestamp: 0, value: Some(value), attempt: made.attempt.id, expiry_ms: None };
    let item = match update {
        _ if adds_nothing => None,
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
        is_from_call: !is_repeated_deletion(made),
        is_void: false,
        is_sent: false,
        ack: None,
    }
}

/// Compares the coordinator's result with `write`.
fn check_result(history: &KeyHistory, write: &Write, made: &Coordinated) -> Result<(), String> {
    let is_replaced = |item: &&Item| {
        write.cancels.contains(&item.attempt) || write.supersedes.iter().any(|n| history.writes[n].dot == item.dot)
    };
    let kept = made.before.iter().flat_map(|object| &object.items).filter(|item| !is_replaced(item));
    let mut expected: Vec<&Item> = kept.chain(&write.item).collect();
    expected.sort();
    if !expected.iter().copied().eq(&made.after.items) {
        let dots = |items: Vec<&Item>| items.iter().map(|item| item.dot.to_string()).collect::<Vec<_>>().join(", ");
        let found = dots(made.after.items.iter().collect());
        let expected = dots(expected);
        return Err(format!("leaves the items [{found}] instead of [{expected}], or gives them other values"));
    }
    if !covers(&made.after.clock, write.dot) {
        return Err(format!("is missing from the clock {}", made.after.clock));
    }
    Ok(())
}
