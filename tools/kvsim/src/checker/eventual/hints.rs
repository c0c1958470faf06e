//! Follows the hints of each store, and checks that a store removes a hint only if it is delivered or overwritten.

use super::history::KeyHistory;
use super::replica::Fate;
use super::write_set::WriteSet;
use super::{Dir, Eventual, name, owners};
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::eventual::log::Changes;
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::eventual::peer::get_objects;
use ringkv_wire::ids::{MemberId, ReplicaId, StoreId};
use std::collections::BTreeMap;

/// One object of a hint.
pub struct Hinted {
    /// The entry that has logged the hint.
    pub index: u64,
    /// The key of the hint in the tree.
    tree_key: Bytes,
    /// The writes that the object's clock covers.
    pub covered: WriteSet,
    /// The writes whose values the object holds.
    values: WriteSet,
    /// Whether the hint has been removed after its delivery. It then answers for no write.
    pub is_discharged: bool,
}

/// All hints that one directory of a store has logged.
#[derive(Default)]
pub struct HintLog {
    /// The ID of the tree in the WAL, or `None` after its deletion.
    pub id: Option<ReplicaId>,
    pub objects: BTreeMap<ObjectKey, Vec<Hinted>>,
    /// The keys of the objects in each hint.
    keys: BTreeMap<Bytes, Vec<ObjectKey>>,
    /// The last index that the disk holds.
    pub durable: u64,
    pub fate: Fate,
}

impl HintLog {
    /// Returns the objects for `key` that the disk has held at any time.
    pub fn durable_objects(&self, key: &ObjectKey) -> impl Iterator<Item = &Hinted> {
        self.objects.get(key).into_iter().flatten().filter(|hinted| hinted.index <= self.durable)
    }
}

impl Eventual {
    fn hint_log(&mut self, dir: Dir) -> &mut HintLog {
        let fate = Fate { is_damaged: self.unreliable.contains(&dir.0), ended_at: None };
        self.hints.entry(dir).or_insert_with(|| HintLog { fate, ..HintLog::default() })
    }

    /// Checks the hints that a store has recovered up to `index`.
    pub(super) fn on_hints_open(&mut self, MemberId { store, replica }: MemberId, index: u64, is_corrupt: bool) {
        let log = self.hint_log(self.dir_of(store));
        log.id = Some(replica);
        let durable = std::mem::replace(&mut log.durable, index);
        // A manifest that has lost the edit of a compaction lists tables that are deleted.
        log.fate.is_damaged |= is_corrupt;
        if index < durable && is_corrupt {
            return;
        }
        log.objects.values_mut().for_each(|objects| objects.retain(|hinted| hinted.index <= index));
        if index < durable {
            let problem = format!("were durable up to index {durable}, but now end at {index}");
            self.violations.push(format!("Durability after restart: the hints of {store} {problem}"));
        }
    }

    /// Checks that `store` deletes its hints only if they are damaged. The log of its next hints starts again.
    pub(super) fn on_hints_deleted(&mut self, store: StoreId) {
        let log = self.hint_log(self.dir_of(store));
        for objects in log.objects.values_mut() {
            objects.retain(|hinted| hinted.index <= log.durable);
            objects.iter_mut().for_each(|hinted| hinted.index = 0);
        }
        log.id = None;
        log.durable = 0;
        if !std::mem::take(&mut log.keys).is_empty() && !log.fate.is_damaged {
            self.violations.push(format!("Undelivered hint: {store} deletes all its hints"));
        }
    }

    /// Records and checks an entry of the hints of `store`.
    pub(super) fn on_hints_entry(&mut self, store: StoreId, index: u64, entry: Changes) {
        let dir = self.dir_of(store);
        for change in entry.changes {
            let Some(value) = change.value else {
                self.on_hint_removed(dir, &change.key);
                continue;
            };
            for (key, object) in get_objects(&mut Reader::new(value)).unwrap_or_default() {
                let covered = self.keys.get(&key).map(|history| history.covered(&object.clock)).unwrap_or_default();
                let has_value = |dot| object.items.iter().any(|item| item.dot == dot && item.value.is_some());
                let values = self.keys.get(&key).map(|it| it.select(|write| has_value(write.dot))).unwrap_or_default();
                let log = self.hint_log(dir);
                let tree_key = change.key.clone();
                log.keys.entry(tree_key.clone()).or_default().push(key.clone());
                log.objects.entry(key).or_default().push(Hinted {
                    index,
                    tree_key,
                    covered,
                    values,
                    is_discharged: false,
                });
            }
        }
    }

    fn on_hint_removed(&mut self, dir: Dir, tree_key: &Bytes) {
        for key in self.hint_log(dir).keys.remove(tree_key).unwrap_or_default() {
            let is_removed = |hinted: &Hinted| hinted.tree_key == *tree_key;
            let hinted = self.hints[&dir].objects[&key].iter().filter(|hinted| is_removed(hinted));
            let values = hinted.clone().next_back().map(|hinted| hinted.values.clone()).unwrap_or_default();
            let covered = hinted.fold(WriteSet::default(), |all, hinted| all.union(&hinted.covered));
            let history = self.keys.get(&key).filter(|_| !self.map.is_dropped(key.keyspace()));
            if let Some(history) = history
                && let Some(n) = self.find_undelivered((dir.0, tree_key), (&key, history), &covered)
                && !self.is_overwritten((&key, history), &covered, &values)
            {
                let store = dir.0;
                let write = history.describe(n);
                self.violations
                    .push(format!("Undelivered hint: {store} removes a hint with {write} of {}", name(&key)));
                continue;
            }
            let hinted = self.hint_log(dir).objects.entry(key).or_default().iter_mut();
            hinted.filter(|hinted| is_removed(hinted)).for_each(|hinted| hinted.is_discharged = true);
        }
    }

    /// Returns whether a replica durably reflects the writes `covered` of a hint, writes that replace all its `values`,
    /// and a further put. A hint that only deletes, or that only a delete has replaced, must reach its owner.
    fn is_overwritten(&self, (key, history): (&ObjectKey, &KeyHistory), covered: &WriteSet, values: &WriteSet) -> bool {
        let replaces = |reflected: WriteSet| {
            let gone = history.superseded_by(&reflected).union(&history.cancelled_by(&reflected));
            let has_put = reflected.iter().any(|n| !covered.contains(n) && history.writes[n].update.value().is_some());
            has_put && covered.clone().without(&reflected).is_empty() && values.clone().without(&gone).is_empty()
        };
        !values.is_empty()
            && self.replicas_of(history.shard).any(|(_, log)| replaces(log.durably_reflected(key, history)))
    }

    /// Returns a write of `covered` that the hint's owner lacks. If the map of the `holder` no longer lists that owner,
    /// another replica may stand in for it.
    fn find_undelivered(
        &self,
        (holder, tree_key): (StoreId, &[u8]),
        (key, history): (&ObjectKey, &KeyHistory),
        covered: &WriteSet,
    ) -> Option<usize> {
        let listed: Vec<MemberId> = owners(self.map_of(holder), history.shard).collect();
        let owner = listed.iter().find(|owner| tree_key.starts_with(&key_prefix(**owner)));
        let replicas = self.replicas_of(history.shard).filter(|(member, _)| owner.is_none_or(|owner| owner == member));
        let reflected: Vec<(MemberId, WriteSet)> =
            replicas.map(|(member, log)| (member, log.durably_reflected(key, history))).collect();
        covered.clone().without(&history.purged).iter().find(|&n| {
            let author = self.actors[&history.writes[n].dot.actor].replica.1;
            let counts = |member: &MemberId| owner.is_some() || listed.contains(member) || *member != author;
            !reflected.iter().any(|(member, writes)| counts(member) && writes.contains(n))
        })
    }
}

/// Returns the start of the keys of the hints for `owner`.
fn key_prefix(owner: MemberId) -> Vec<u8> {
    [&owner.store.node.0.to_be_bytes()[..], &owner.store.store.to_be_bytes(), &owner.replica.0.to_be_bytes()].concat()
}
