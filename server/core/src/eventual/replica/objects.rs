//! Stores objects in the tree, and merges those of other replicas.

use super::Replica;
use crate::eventual::object::{merge, value_bytes};
use crate::eventual::step::{Local, Step};
use crate::space::Level;
use bytes::Bytes;
use ringkv_wire::eventual::log::{Change, Phase};
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::peer::{Body, Objects};
use ringkv_wire::ids::{MemberId, Position};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::packer::Packer;
use ringkv_wire::status::Status;

/// Where the objects of a merge come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A write, a read repair or a hint.
    Replication,
    /// A pull from an intact replica.
    Pull,
    /// The rest of such a pull, after an object did not fit on the disk. It only serves to free space.
    PartialPull,
    /// A pull from a damaged replica. An object that `seen` covers is not merged, but must be readable here.
    Salvage,
}

/// The outcome of a merge of several objects, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Merged {
    All,
    /// The disk had no space for some objects.
    Partly,
    /// Some objects could not be merged for another reason.
    Failed,
}

/// An object with its encoding.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    pub object: Object,
    pub bytes: Bytes,
}

impl Stored {
    pub fn new(object: Object) -> Stored {
        Stored { bytes: object.to_bytes(), object }
    }

    pub fn new_in(object: Object, packer: &mut Packer) -> Stored {
        Stored { bytes: object.to_bytes_in(packer), object }
    }

    pub fn awaits_purge(&self) -> bool {
        self.object.is_tombstone() || !self.object.markers.is_empty()
    }

    pub fn decode(bytes: Bytes) -> Result<Stored, Status> {
        Ok(Stored { object: Object::decode(bytes.clone()).map_err(|_| Status::Unreadable)?, bytes })
    }
}

/// The objects that one step has written. They are newer than the step's `locals`, and a key may appear twice.
pub(super) struct Written {
    pub objects: Objects,
    /// The position of each key. A search of this short list rules out nearly all keys.
    positions: smallvec::SmallVec<u32, 32>,
    pub packer: Packer,
}

impl Written {
    /// Makes room for `count` objects.
    pub fn new(count: usize) -> Written {
        Written { objects: Vec::with_capacity(count), positions: Default::default(), packer: Packer::new(count) }
    }

    fn find(&self, key: &ObjectKey) -> Option<usize> {
        let Position(position) = key.position();
        let is_key = |&at: &usize| self.positions[at] == position && self.objects[at].0 == *key;
        if self.positions.contains(&position) { (0..self.objects.len()).find(is_key) } else { None }
    }

    #[inline]
    pub fn insert(&mut self, key: ObjectKey, object: Object) {
        if let Some(at) = self.find(&key) {
            self.objects[at].1 = object;
        } else {
            self.positions.push(key.position().0);
            self.objects.push((key, object));
        }
    }

    /// Returns the current object of `key`.
    #[inline]
    pub fn current(&self, key: &ObjectKey, local: Local) -> Result<Option<Stored>, Status> {
        match (self.find(key), local) {
            (Some(at), _) => Ok(Some(Stored::new(self.objects[at].1.clone()))),
            (None, Local::Found(bytes, _)) => Stored::decode(bytes).map(Some),
            (None, Local::Absent) => Ok(None),
            (None, Local::Unreadable) => Err(Status::Unreadable),
        }
    }
}

/// Returns whether replacing `old` by `new` adds no value, or at least halves the size of the values.
fn frees_space(old: &Object, new: &Object) -> bool {
    let is_new_value = |item: &Item| item.value.is_some() && !old.clock.covers(item.dot);
    !new.items.iter().any(is_new_value) || 2 * value_bytes(new) < value_bytes(old)
}

/// Returns whether a disk that is low on space takes the result of a merge.
fn admit_to_full_disk<T>(
    cx: &mut Step<'_, T>,
    key: &ObjectKey,
    old: Option<&Object>,
    new: &Stored,
    origin: Origin,
) -> bool {
    if old.is_some_and(|old| frees_space(old, &new.object)) {
        return true;
    }
    match origin {
        Origin::Replication => new.object.is_tombstone(),
        Origin::PartialPull => false,
        _ if new.object.items.iter().all(|item| item.value.is_none()) => cx.disk.level == Level::Low,
        // Disks that fill together differ by their last writes, and no tombstone goes without complete pulls.
        Origin::Pull | Origin::Salvage => {
            let overdrawn_bytes = cx.out.overdrawn_bytes + (key.as_bytes().len() + new.bytes.len()) as u64;
            let fits = cx.disk.level == Level::Low && overdrawn_bytes <= cx.disk.overdraft_bytes;
            if fits {
                cx.out.overdrawn_bytes = overdrawn_bytes;
            }
            fits
        }
    }
}

impl<T> Replica<T> {
    /// Replaces the object of `key`. `None` stands for no object.
    pub(super) fn store(&mut self, cx: &mut Step<'_, T>, key: &ObjectKey, old: Option<&Stored>, new: Option<&Stored>) {
        debug_assert!(
            new.is_some() || cx.map.is_dropped(key.keyspace()) || old.is_some_and(|old| self.is_purgeable(&old.object)),
            "only a tombstone that every owner has durably merged may be purged"
        );
        self.journal.reserve(cx.out);
        let hash = |stored: Option<&Stored>| stored.map_or(0, |stored| key.hash_with(&stored.bytes));
        let size = |stored: Option<&Stored>| stored.map_or(0, |it| key.as_bytes().len() + it.bytes.len()) as u64;
        let is_tombstone = |stored: Option<&Stored>| stored.is_some_and(|stored| stored.object.is_tombstone());
        let state = self.journal.state_mut();
        state.objects = (state.objects + u64::from(new.is_some())).saturating_sub(old.is_some().into());
        state.tombstones = (state.tombstones + u64::from(is_tombstone(new))).saturating_sub(is_tombstone(old).into());
        state.bytes = (state.bytes + size(new)).saturating_sub(size(old));
        *self.growth.entry(key.keyspace()).or_default() += size(new) as i64 - size(old) as i64;
        if let Some(new) = new {
            let deletion = new.object.winner().filter(|item| item.value.is_none());
            state.timestamp = state.timestamp.max(deletion.map_or(0, |item| item.timestamp));
            self.markers.on_stored(cx.now.boot_ns, old.map(|old| &old.object), &new.object);
            old.into_iter().for_each(|old| self.removed.on_stored(&old.object, &new.object, cx.replicas));
            if let Err(at) = state.keyspaces.binary_search(&key.keyspace()) {
                state.keyspaces.insert(at, key.keyspace());
            }
        }
        let change = Change {
            key: key.as_bytes().clone(),
            value: new.map(|new| new.bytes.clone()),
            hash_change: hash(old) ^ hash(new),
            is_tombstone: new.is_some_and(Stored::awaits_purge),
        };
        self.index_change(&change);
        self.purge.on_write(key);
        new.iter().filter(|_| change.is_tombstone).for_each(|new| self.purge.on_tombstone(&new.object.clock));
        let expires = new.is_some_and(|new| self.schedule_expiry(key, &new.object));
        self.journal.push(Change { is_tombstone: change.is_tombstone || expires, ..change }, cx.out);
    }

    fn is_purgeable(&self, object: &Object) -> bool {
        let mut reports = self.membership.owners.iter().map(|owner| owner.report.as_ref());
        object.is_tombstone() && reports.all(|report| report.is_some_and(|(seen, _)| seen.covers_all(&object.clock)))
    }

    /// Updates the Merkle tree and the marks of the purge.
    pub(super) fn index_change(&mut self, change: &Change) {
        if let Some(leaf) = self.merkle.leaf_of(&change.key) {
            self.merkle.toggle(leaf, change.hash_change);
            self.purge.on_change(leaf, change.is_tombstone);
        }
    }

    /// Takes one object out of `objects` for each of `locals`, and merges it.
    ///
    /// Only a pull may change the value of a known dot. A read repair could otherwise spread a corrupt value, whereas
    /// such a value leaves its Merkle leaf unchanged and is not pulled.
    pub(super) fn merge_objects(
        &mut self,
        cx: &mut Step<'_, T>,
        objects: &mut Objects,
        locals: Vec<Local>,
        origin: Origin,
    ) -> Merged {
        let mut written = Written::new(locals.len());
        let mut outcome = Merged::All;
        let mut added_bytes = 0;
        for ((key, mut incoming), local) in objects.drain(..locals.len().min(objects.len())).zip(locals) {
            // A keyspace that the map does not know *yet* is merged, or `seen` could cover what the replica lacks.
            if cx.map.is_dropped(key.keyspace()) || self.merkle.leaf_of(key.as_bytes()).is_none() {
                continue;
            }
            self.merkle.prefetch(key.as_bytes());
            incoming.items.iter().for_each(|item| self.check_own_dot(cx, item.dot));
            let (Ok(old), false) = (written.current(&key, local), self.has_untrusted_state()) else {
                outcome = Merged::Failed;
                continue;
            };
            if origin == Origin::Salvage && self.state().seen.covers_all(&incoming.clock) {
                continue;
            }
            let old_object = old.as_ref().map(|old| &old.object);
            for own in old_object.iter().filter(|_| origin != Origin::Pull).flat_map(|old| &old.items) {
                if let Ok(at) = incoming.items.binary_search_by_key(&own.dot, |item| item.dot) {
                    incoming.items[at].clone_from(own);
                }
            }
            let (merged, dropped) = merge(old_object, &incoming, &self.state().seen);
            cx.out.counters.items_dropped_by_seen += dropped;
            let Some(merged) = merged.filter(|merged| Some(merged) != old_object) else { continue };
            let new = Stored::new_in(self.without_settled_markers(merged), &mut written.packer);
            // A table cannot hold more. It takes the concurrent full objects of 16 actors to get here.
            if new.bytes.len() > VALUE_BYTES_MAX {
                outcome = Merged::Failed;
                continue;
            }
            let is_full = cx.disk.level >= Level::Low || added_bytes > cx.disk.merge_bytes;
            if is_full && !admit_to_full_disk(cx, &key, old_object, &new, origin) {
                outcome = outcome.max(Merged::Partly);
                continue;
            }
            debug_assert_ne!(self.state().phase, Phase::Stopped, "the owners may have pulled from a stopped replica");
            added_bytes += new.bytes.len() as u64;
            cx.out.counters.objects_merged += 1;
            self.store(cx, &key, old.as_ref(), Some(&new));
            written.insert(key, new.object);
        }
        outcome
    }

    /// Merges the objects of a write, a read repair or a hint. Returns whether some need another step.
    pub(super) fn on_replicate(
        &mut self,
        cx: &mut Step<'_, T>,
        from: (MemberId, u64),
        objects: &mut Objects,
        locals: Vec<Local>,
    ) -> bool {
        // During the copy `seen` is empty, so the replica would keep an old value whose tombstone is purged.
        let accepts = matches!(self.state().phase, Phase::CatchingUp | Phase::Established);
        if !accepts || self.merge_objects(cx, objects, locals, Origin::Replication) != Merged::All {
            self.refuse(cx, from);
            return false;
        }
        if objects.is_empty() && from.1 != 0 {
            self.send_after_sync(cx, from, Body::Stored { counts: self.counts_for(cx.map, from.0) });
        }
        !objects.is_empty()
    }
}
