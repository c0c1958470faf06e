//! The checks after the last fault: the owners must converge, and their objects must account for every write.

use super::entries::{Finding, describe_object, expiry_ms, is_tombstone};
use super::history::{KeyHistory, covers};
use super::replica::{LATEST, ReplicaLog};
use super::write_set::WriteSet;
use super::{Eventual, ReplicaKey, is_listed, name, owners};
use crate::world::cluster::Cluster;
use ringkv_shard::handle::StoreView;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::log::{Phase, ReplicaState};
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::request::Update;
use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::ids::{MemberId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use std::rc::Rc;

/// A value that expires within this time must go first, because its deletion would be a write during the audit.
const EXPIRY_HORIZON_MS: u64 = 3_000;

/// Describes the first reason why the eventual keyspaces have not converged, without any I/O.
///
/// They have converged if every owner is established, all owners have equal objects and Merkle roots, no store has
/// hints or an unlisted replica, and every tombstone that can be purged is gone.
pub fn find_divergence(cluster: &Cluster) -> Option<String> {
    let eventual = cluster.checker.eventual.borrow();
    let views = cluster.views();
    for view in &views {
        let unlisted = view.eventual.replicas.iter().find(|replica| !replica.is_listed);
        if let Some(ReplicaStatus { shard, phase, .. }) = unlisted {
            return Some(format!("Eventual divergence: {} keeps an unlisted {shard} in the phase {phase:?}", view.id));
        }
        if view.eventual.hints > 0 {
            return Some(format!("Eventual divergence: {} keeps {} hints", view.id, view.eventual.hints));
        }
    }
    let shards = || eventual_shards(&eventual.map);
    let found = shards().find_map(|shard| eventual.compare_owners(shard, &views).err());
    found.or_else(|| shards().find_map(|shard| eventual.find_kept_tombstone(shard, &views)))
}

/// Reads the trees of all owners, compares them with their logs and Merkle roots, and checks that no write is lost.
/// Reports the violations to the cluster's checker. Call it once [`find_divergence`] returns `None`.
pub async fn audit(cluster: Rc<Cluster>) {
    let map = cluster.map();
    let checker = &cluster.checker;
    for (shard, member) in eventual_shards(&map).flat_map(|shard| owners(&map, shard).map(move |it| (shard, it))) {
        let (Some(reading), Some(status)) =
            (cluster.objects(member.store, shard), find_status(&cluster.views(), (shard, member)).cloned())
        else {
            continue;
        };
        let logged = checker.with_eventual(|eventual| eventual.logged_objects((shard, member)));
        let finding = match reading.await {
            Ok((state, objects)) => check_tree(&status, &state, &objects, &logged),
            // Corruption stays unnoticed until something reads the table.
            Err(_) if cluster.is_corrupt(member.store) => None,
            Err(error) => Some(("Stored object", format!("is unreadable: {error}"))),
        };
        checker.with_eventual(|eventual| eventual.report((shard, member), finding));
    }
    checker.with_eventual(|eventual| {
        let keys = eventual_shards(&eventual.map).flat_map(|shard| eventual.keys_of(shard));
        let found: Vec<String> = keys.filter_map(|(key, history)| eventual.account_for(key, history)).collect();
        eventual.violations.extend(found);
    });
}

fn eventual_shards(map: &ClusterMap) -> impl Iterator<Item = ShardId> {
    map.shards.iter().map(|shard| shard.id).filter(|shard| map.eventual_pool(*shard).is_some())
}

fn find_status(views: &[StoreView], (shard, member): ReplicaKey) -> Option<&ReplicaStatus> {
    let replicas = &views.iter().find(|view| view.id == member.store)?.eventual.replicas;
    replicas.iter().find(|status| (status.shard, status.replica) == (shard, member.replica))
}

/// Compares the `objects` in a replica's tree with the `logged` ones, and with the replica's root and counts.
fn check_tree(
    status: &ReplicaStatus,
    state: &ReplicaState,
    objects: &[(ObjectKey, Object)],
    logged: &[(ObjectKey, Object)],
) -> Option<Finding> {
    if let Some(at) = (0..objects.len().max(logged.len())).find(|&at| objects.get(at) != logged.get(at)) {
        return Some(("Stored object", format!("has {:?}, but has logged {:?}", objects.get(at), logged.get(at))));
    }
    let counts = [objects.len(), objects.iter().filter(|(_, object)| is_tombstone(object)).count()].map(|n| n as u64);
    if counts != [state.objects, state.tombstones] {
        return Some(("Stored object", format!("has {counts:?} objects and tombstones, but the state {state:?}")));
    }
    let root = objects.iter().fold(0, |root, (key, object)| root ^ key.hash_with(&object.to_bytes()));
    (root != status.root).then(|| ("Merkle mismatch", format!("has the root {:x} instead of {root:x}", status.root)))
}

impl Eventual {
    fn logged_objects(&self, replica: ReplicaKey) -> Vec<(ObjectKey, Object)> {
        let objects = self.replicas.get(&replica).into_iter().flat_map(ReplicaLog::objects);
        objects.map(|(key, object)| (key.clone(), object.clone())).collect()
    }

    fn compare_owners(&self, shard: ShardId, views: &[StoreView]) -> Result<(), String> {
        let mut first: Option<(MemberId, u64, &ReplicaLog)> = None;
        for member in owners(&self.map, shard) {
            let fail = |problem: String| Err(format!("Eventual divergence: {member} {shard} {problem}"));
            let (Some(status), Some(log)) = (find_status(views, (shard, member)), self.replicas.get(&(shard, member)))
            else {
                return fail("is not open".to_owned());
            };
            if status.phase != Phase::Established || status.damage.is_some() {
                return fail(format!("is in the phase {:?}, with the damage {:?}", status.phase, status.damage));
            }
            if let Some((key, _)) = log.objects().find(|(key, _)| self.map.is_dropped(key.keyspace())) {
                return fail(format!("keeps {} of a dropped keyspace", name(key)));
            }
            let (other, root, other_log) = *first.get_or_insert((member, status.root, log));
            let mut keys = log.objects().chain(other_log.objects()).map(|(key, _)| key);
            if let Some(key) = keys.find(|key| log.object(key) != other_log.object(key)) {
                let [own, others] = [log, other_log].map(|log| describe_object(log.object(key)));
                return fail(format!("has {own} for {}, but {other} has {others}", name(key)));
            }
            if status.root != root {
                return Err(format!("Merkle mismatch: {member} {shard} has the objects of {other}, but another root"));
            }
        }
        Ok(())
    }

    /// Describes a tombstone that the owners keep, unless it names a write that no `seen` can cover any more.
    fn find_kept_tombstone(&self, shard: ShardId, views: &[StoreView]) -> Option<String> {
        let logs = || owners(&self.map, shard).filter_map(|member| self.replicas.get(&(shard, member)));
        let has_lost_replica = self.replicas_of(shard).any(|(_, log)| log.fate.is_damaged);
        let is_orphaned = |dot: &Dot| {
            let has_left = self.actors.get(&dot.actor).is_some_and(|author| !is_listed(&self.map, author.replica));
            has_lost_replica && has_left && !logs().any(|log| covers(&log.state(LATEST).seen, *dot))
        };
        let owner_views = views.iter().filter(|view| owners(&self.map, shard).any(|it| it.store == view.id));
        let soon_ms = owner_views.map(|view| view.wall_ms).min()? + EXPIRY_HORIZON_MS;
        let is_dead = |it: &Object| is_tombstone(it) || expiry_ms(it).is_some_and(|ms| ms <= soon_ms);
        let mut tombstones = logs().next()?.objects().filter(|(_, it)| is_dead(it) || !it.markers.is_empty());
        let (key, object) = tombstones.find(|(_, object)| !object.clock.dots().iter().any(is_orphaned))?;
        let seen: Vec<String> = logs().map(|log| format!("{} {}", log.dir.0, log.state(LATEST).seen)).collect();
        Some(format!(
            "Tombstone kept: {shard} {} with the clock {}; seen: {}",
            name(key),
            object.clock,
            seen.join(", ")
        ))
    }

    /// Returns the writes of `key` that the owners must reflect: all that were acknowledged or durable, except those
    /// whose remaining copies were all hit by faults.
    fn owed_writes(&self, key: &ObjectKey, history: &KeyHistory) -> WriteSet {
        let mut intact = WriteSet::default();
        let mut damaged = WriteSet::default();
        let mut durable = history.select(|write| write.ack.is_some());
        for (_, log) in self.replicas_of(history.shard) {
            let reflected = log.durably_reflected(key, history);
            durable.add(&reflected);
            if log.fate.is_damaged {
                damaged.add(&reflected);
            } else if !log.is_discharged {
                intact.add(&reflected);
            }
        }
        for log in self.hints.values().filter(|log| !log.fate.is_damaged) {
            let waiting = log.durable_objects(key).filter(|hinted| !hinted.is_discharged);
            waiting.for_each(|hinted| intact.add(&hinted.covered));
        }
        durable.without(&damaged).union(&intact)
    }

    /// Checks the final object of `key` against all its writes and calls.
    fn account_for(&self, key: &ObjectKey, history: &KeyHistory) -> Option<String> {
        let shard = history.shard;
        let owed = self.owed_writes(key, history);
        let log = self.replicas.get(&(shard, owners(&self.map, shard).next()?))?;
        let reflected = log.reflected(key, history, LATEST);
        let object = log.object(key);
        let held = log.version(key, LATEST).map(|version| version.held.clone()).unwrap_or_default();
        let unreflected = owed.clone().without(&reflected).without(&history.purged).first();
        if let Some(n) = unreflected.or_else(|| history.find_dropped(&reflected, &held)) {
            let write = history.describe(n);
            let object = describe_object(object);
            return Some(format!("Lost write: {shard} {} ends as {object}, without {write}", name(key)));
        }
        if let Some(superseded) = history.find_superseded(&reflected, &held) {
            return Some(format!("Resurrection: {shard} {} ends with {superseded}", name(key)));
        }
        if let Some(n) = history.abandoned(&reflected, &held).first() {
            return Some(format!("Late attempt: {shard} {} ends with {}", name(key), history.describe(n)));
        }
        let (low, high) = counter_range(history, &owed)?;
        let sum: i128 = object.into_iter().flat_map(|object| &object.items).map(|item| i128::from(item.total())).sum();
        let is_outside = !(low..=high).contains(&sum);
        is_outside.then(|| format!("Counter out of range: {shard} {} is {sum}, not {low} to {high}", name(key)))
    }
}

/// Returns the sums that the calls of a counter allow, or `None` for another type. The acknowledged ones of the `owed`
/// writes must count, and any other call that was not refused may count once.
fn counter_range(history: &KeyHistory, owed: &WriteSet) -> Option<(i128, i128)> {
    let acknowledged: Vec<&Update> =
        owed.iter().map(|n| &history.writes[n]).filter(|write| write.ack.is_some()).map(|it| &it.update).collect();
    let mut range = None;
    for calls in &history.calls {
        let Update::Increment(amount) = calls.update else { continue };
        let certain = acknowledged.iter().filter(|update| ***update == calls.update).count();
        let ends = [certain as i128, calls.admitted.into()].map(|count| count * i128::from(amount));
        let (low, high) = range.get_or_insert((0, 0));
        *low += ends[0].min(ends[1]);
        *high += ends[0].max(ends[1]);
    }
    range
}
