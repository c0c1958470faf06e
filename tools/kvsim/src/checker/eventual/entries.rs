//! Checks each log entry of a replica: the objects that it stores, the tombstones that it purges, and its `seen`.

use super::history::{KeyHistory, covers};
use super::replica::{LATEST, ReplicaLog, Version};
use super::write_set::WriteSet;
use super::{Eventual, ReplicaKey, is_listed, name, owners};
use ringkv_wire::eventual::clock::{Actor, VersionVector};
use ringkv_wire::eventual::log::{Change, Changes, Phase};
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::ids::ShardId;
use ringkv_wire::version;

/// The name of a violated property, and the description of the violation.
pub type Finding = (&'static str, String);

impl Eventual {
    /// Records and checks an entry that goes to the WAL.
    pub(super) fn on_entry(&mut self, replica: ReplicaKey, index: u64, entry: Changes) {
        let Some(log) = self.replicas.get_mut(&replica) else { return };
        let previous = log.last_index();
        let old = log.state(LATEST).clone();
        let actor = entry.state.actor;
        let has_seen_more = !foreign(&old.seen, actor).eq(foreign(&entry.state.seen, actor));
        let phases = (old.phase, entry.state.phase);
        let has_new_loss = entry.state.has_lost_data && !old.has_lost_data;
        log.push_state(index, entry.state);
        let mut findings = Vec::new();
        let mut keys = Vec::new();
        for change in &entry.changes {
            match self.on_change(replica, index, change) {
                Ok(key) => keys.extend(key),
                Err(finding) => findings.push(finding),
            }
        }
        if has_seen_more {
            keys = self.keys_of(replica.0).map(|(key, _)| key.clone()).collect();
        }
        findings.extend(keys.iter().filter_map(|key| self.check_key(replica, key, previous)));
        let counters = version::new(index, 0)..version::new(index + 1, 0);
        let has_write = [old.actor, actor]
            .iter()
            .filter_map(|it| self.actors.get(it))
            .any(|author| author.writes.range(counters.clone()).next().is_some());
        if has_write && ![phases.0, phases.1].contains(&Phase::Established) {
            findings.push(("Stopped replica", format!("coordinates a write in the phase {:?}", phases.1)));
        }
        if has_new_loss && !self.replicas[&replica].fate.is_damaged {
            findings.push(("Data loss", "finds that it has lost data, although no fault has damaged it".to_owned()));
        }
        findings.extend(self.on_phase(replica, phases));
        self.report(replica, findings);
    }

    pub(super) fn report(&mut self, (shard, member): ReplicaKey, findings: impl IntoIterator<Item = Finding>) {
        let format = |(property, problem)| format!("{property}: {member} {shard} {problem}");
        self.violations.extend(findings.into_iter().map(format));
    }

    /// Records one change. Returns its key, unless its keyspace is dropped.
    fn on_change(&mut self, replica: ReplicaKey, index: u64, change: &Change) -> Result<Option<ObjectKey>, Finding> {
        let invalid = |error| ("Unwritten value", format!("logs an invalid change: {error}"));
        let key = ObjectKey::from_bytes(change.key.clone()).map_err(invalid)?;
        let object = change.value.clone().map(Object::decode).transpose().map_err(invalid)?;
        let is_dropped = self.map.is_dropped(key.keyspace());
        self.keys.entry(key.clone()).or_insert_with(|| KeyHistory::new(replica.0));
        let purge = if object.is_none() && !is_dropped { self.on_purge(replica, &key) } else { Ok(()) };
        let history = &self.keys[&key];
        let log = self.replicas.get_mut(&replica).expect("the replica is open");
        let mut covered = log.version(&key, LATEST).map(|version| version.covered.clone()).unwrap_or_default();
        object.iter().for_each(|object| covered.add(&history.covered(&object.clock)));
        let held = object.as_ref().map_or(Ok(WriteSet::default()), |object| history.held(object));
        log.push_version(key.clone(), Version { index, object, covered, held: held.clone().unwrap_or_default() });
        held.map_err(|problem| ("Unwritten value", format!("stores for {} {problem}", name(&key))))?;
        purge.map(|()| (!is_dropped).then_some(key))
    }

    /// Checks that the object of `key` is a tombstone, and that the durable `seen` of every other owner covers it.
    fn on_purge(&mut self, replica: ReplicaKey, key: &ObjectKey) -> Result<(), Finding> {
        let (shard, member) = replica;
        let log = &self.replicas[&replica];
        let Some(object) = log.object(key) else { return Ok(()) };
        if !is_tombstone(object) {
            return Err(("Dropped write", format!("removes {}, which has a value", name(key))));
        }
        if has_value(object) {
            return Err((
                "Premature purge",
                format!("purges {} with a losing value, which may win elsewhere", name(key)),
            ));
        }
        let lacks_tombstone = |owner: &_| {
            let log = self.replicas.get(&(shard, *owner));
            let seen = log.map(|log| &log.state(if *owner == member { LATEST } else { log.durable }).seen);
            // An owner whose checkpoint is destroyed has forgotten what it reported, and is never used again.
            let has_forgotten = log.is_some_and(|log| log.state(LATEST).has_lost_data);
            !has_forgotten && !seen.is_some_and(|seen| object.clock.dots().iter().all(|dot| covers(seen, *dot)))
        };
        // The store may have purged earlier in the iteration in which it got a new map.
        let replaced = self.replaced_maps.get(&member.store).filter(|(at_ns, _)| *at_ns == self.now_ns);
        let was_safe = replaced.is_some_and(|(_, map)| !owners(map, shard).any(|owner| lacks_tombstone(&owner)));
        let behind = owners(self.map_of(member.store), shard).find(lacks_tombstone).filter(|_| !was_safe);
        let history = self.keys.get_mut(key).expect("the key has a history");
        history.purged.add(&history.covered(&object.clock));
        let problem =
            |owner| format!("purges {} with the clock {}, which {owner} has not seen", name(key), object.clock);
        behind.map_or(Ok(()), |owner| Err(("Premature purge", problem(owner))))
    }

    /// Checks the newest version of `key` against the writes that the replica reflects, and against its version after
    /// the entry at `previous`.
    fn check_key(&self, replica: ReplicaKey, key: &ObjectKey, previous: u64) -> Option<Finding> {
        let log = &self.replicas[&replica];
        let history = &self.keys[key];
        let absent = Version::default();
        let Version { covered, held, .. } = log.version(key, LATEST).unwrap_or(&absent);
        if log.state(LATEST).has_lost_data {
            return None;
        }
        let reflected = log.reflected(key, history, LATEST);
        if let Some(n) = history.find_dropped(&reflected, held) {
            let (property, vector) =
                if covered.contains(n) { ("Dropped write", "clock") } else { ("Seen ahead", "seen") };
            let write = history.describe(n);
            return Some((property, format!("lacks {write} of {}, which its {vector} covers", name(key))));
        }
        if let Some(n) = find_returned(log, (key, history), previous) {
            return Some(("Resurrection", format!("holds {} of {} again", history.describe(n), name(key))));
        }
        // The owners purge without regard to an unlisted replica, so their clocks may omit what a purged delete
        // replaced.
        let superseded = is_listed(&self.map, replica)
            .then(|| history.find_superseded(&reflected.union(&history.purged), held))
            .flatten()?;
        let property = if history.find_superseded(covered, held).is_some() { "Resurrection" } else { "Seen ahead" };
        Some((property, format!("holds for {} the write {superseded}", name(key))))
    }
}

/// Returns a write that the replica holds, although it had reflected it without its item after the entry at `previous`.
fn find_returned(log: &ReplicaLog, (key, history): (&ObjectKey, &KeyHistory), previous: u64) -> Option<usize> {
    let held_before = log.version(key, previous).map(|version| version.held.clone()).unwrap_or_default();
    let gone = log.reflected(key, history, previous).without(&held_before);
    log.version(key, LATEST)?.held.iter().find(|&n| gone.contains(n))
}

/// Returns the entries of `seen` for the actors other than `own`.
fn foreign(seen: &VersionVector, own: Actor) -> impl Iterator<Item = (Actor, u64)> {
    seen.dots().iter().filter(move |dot| dot.actor != own).map(|dot| (dot.actor, dot.counter))
}

/// Returns whether a read of `object` finds no value.
pub fn is_tombstone(object: &Object) -> bool {
    let last = object.items.iter().max_by_key(|item| (item.timestamp, item.dot));
    last.is_none_or(|item| item.value.is_none())
}

/// Returns the time from which a read of `object` finds no value, in Unix ms.
pub fn expiry_ms(object: &Object) -> Option<u64> {
    object.items.iter().max_by_key(|item| (item.timestamp, item.dot))?.expiry_ms.map(u64::from)
}

/// Returns whether `object` holds a value, even if that loses against a deletion.
pub fn has_value(object: &Object) -> bool {
    object.items.iter().any(|item| item.value.is_some())
}

/// Formats an entry of `shard` for the log of a replay.
pub fn describe(shard: ShardId, entry: &Changes) -> String {
    let change = |change: &Change| match ObjectKey::from_bytes(change.key.clone()) {
        Ok(key) if shard != ShardId::HINTS => {
            let object = change.value.clone().and_then(|bytes| Object::decode(bytes).ok());
            format!("; {} has {}", name(&key), describe_object(object.as_ref()))
        }
        _ => format!("; {} {:x}", if change.value.is_some() { "adds" } else { "removes" }, change.key),
    };
    format!("{:?}, seen {}{}", entry.state.phase, entry.state.seen, String::from_iter(entry.changes.iter().map(change)))
}

pub fn describe_object(object: Option<&Object>) -> String {
    let Some(Object { clock, items, .. }) = object else { return "nothing".to_owned() };
    let dots: Vec<String> = items.iter().map(|item| item.dot.to_string()).collect();
    format!("the items [{}] under the clock {clock}", dots.join(", "))
}
