//! Shared and exclusive locks on keys, and shared locks on ranges.

use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::log::Part;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A list with one item per key of a part. Most parts have one key, which then needs no allocation.
pub type PerKey<T> = SmallVec<[T; 1]>;

/// The locks that a request holds or needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Sorted and without duplicates, each with whether its lock is exclusive.
    pub(super) keys: PerKey<(KeyspaceId, Bytes, bool)>,
    pub(super) ranges: Vec<(KeyspaceId, KeyRange)>,
}

impl Claim {
    /// Returns the claim of `keys`, each with whether its lock is exclusive. A key may appear several times.
    pub fn of_keys(keys: impl IntoIterator<Item = (KeyspaceId, Bytes, bool)>) -> Claim {
        let mut keys = PerKey::from_iter(keys);
        keys.sort_unstable_by(|a, b| (a.0, &a.1, b.2).cmp(&(b.0, &b.1, a.2)));
        keys.dedup_by(|later, first| later.0 == first.0 && later.1 == first.1);
        Claim { keys, ranges: Vec::new() }
    }

    /// Locks the keys that the steps may write exclusively, and all other keys and the ranges shared.
    pub(super) fn of_part(part: &Part) -> Claim {
        let keys = part.commands().flat_map(|(keyspace, command)| {
            command.accesses().map(move |(key, writes)| (keyspace, key.clone(), writes))
        });
        Claim { ranges: part.ranges.iter().map(|it| (it.keyspace, it.range.clone())).collect(), ..Claim::of_keys(keys) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    /// Returns the keyspace to which the claim's memory is charged: its lowest one.
    pub(super) fn keyspace(&self) -> KeyspaceId {
        let of_keys = self.keys.first().map(|key| key.0);
        self.ranges.iter().map(|range| range.0).chain(of_keys).min().unwrap_or_default()
    }

    /// Returns the approximate memory of the claim and of its entries in a [`LockTable`].
    pub(super) fn bytes(&self) -> usize {
        self.keys.iter().map(|(_, key, _)| key.len() + 192).sum::<usize>() + self.ranges.len() * 192
    }
}

/// The owners of one key's locks, each with whether its lock is exclusive.
type Owners<O> = SmallVec<[(O, bool); 1]>;

/// An index of claims by key. The claims may conflict with each other.
#[derive(Clone, Debug)]
pub(super) struct LockTable<O> {
    keys: BTreeMap<KeyspaceId, BTreeMap<Bytes, Owners<O>>>,
    ranges: Vec<(O, KeyspaceId, KeyRange)>,
}

impl<O> Default for LockTable<O> {
    fn default() -> LockTable<O> {
        LockTable { keys: BTreeMap::new(), ranges: Vec::new() }
    }
}

impl<O: Copy + Eq> LockTable<O> {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    pub fn insert(&mut self, owner: O, claim: &Claim) {
        for (keyspace, key, is_exclusive) in &claim.keys {
            self.keys.entry(*keyspace).or_default().entry(key.clone()).or_default().push((owner, *is_exclusive));
        }
        self.ranges.extend(claim.ranges.iter().map(|(keyspace, range)| (owner, *keyspace, range.clone())));
    }

    pub fn remove(&mut self, owner: O, claim: &Claim) {
        for (keyspace, key, _) in &claim.keys {
            let Some(keys) = self.keys.get_mut(keyspace) else { continue };
            // Most keys have one owner, so this searches once.
            let Some((key, mut owners)) = keys.remove_entry(key) else { continue };
            owners.retain(|(other, _)| *other != owner);
            if !owners.is_empty() {
                keys.insert(key, owners);
            } else if keys.is_empty() {
                self.keys.remove(keyspace);
            }
        }
        if !claim.ranges.is_empty() {
            self.ranges.retain(|(other, ..)| *other != owner);
        }
    }

    /// Iterates over the owners whose locks conflict with a lock on `key`.
    pub fn conflicts_on(&self, keyspace: KeyspaceId, key: &[u8], is_exclusive: bool) -> impl Iterator<Item = O> {
        let owners = self.keys.get(&keyspace).and_then(|keys| keys.get(key)).into_iter().flatten();
        let ranges = if is_exclusive { &self.ranges[..] } else { &[] };
        let ranges = ranges.iter().filter(move |(_, other, range)| *other == keyspace && range.contains(key));
        owners.filter(move |lock| is_exclusive || lock.1).map(|lock| lock.0).chain(ranges.map(|lock| lock.0))
    }

    /// Iterates over the owners whose locks conflict with `claim`. An owner may appear several times.
    pub fn conflicts(&self, claim: &Claim) -> impl Iterator<Item = O> {
        let on_keys = claim.keys.iter().flat_map(|(keyspace, key, mode)| self.conflicts_on(*keyspace, key, *mode));
        let in_ranges = claim.ranges.iter().flat_map(|(keyspace, range)| self.exclusive_in(*keyspace, range));
        on_keys.chain(in_ranges.map(|(_, owner)| owner))
    }

    /// Iterates over the exclusive locks in `range`, in key order. The range must not be inverted.
    pub fn exclusive_in(&self, keyspace: KeyspaceId, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, O)> {
        let bounds =
            (Bound::Included(&range.start[..]), range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let keys = self.keys.get(&keyspace).map(|keys| keys.range::<[u8], _>(bounds)).into_iter().flatten();
        keys.flat_map(|(key, owners)| owners.iter().filter(|lock| lock.1).map(move |lock| (key, lock.0)))
    }
}
