//! Shared and exclusive locks on keys, and shared locks on ranges.

use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::log::Part;
use ringkv_wire::transaction::turn::Reservation;
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Approximate memory of one lock in a claim and in a [`LockTable`], without its key.
pub(super) const ENTRY_BYTES: usize = 192;

/// A list with one item per key of a part. Most parts have one key, which then needs no allocation.
pub type PerKey<T> = SmallVec<[T; 1]>;

/// A lock on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLock {
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: Bytes,
    /// Whether the owner may write the key. Two locks on a key conflict unless both are shared.
    pub is_exclusive: bool,
}

impl KeyLock {
    /// Returns the lock that a read of `key` needs.
    pub fn shared(keyspace: KeyspaceId, key: Bytes) -> KeyLock {
        KeyLock { keyspace, key, is_exclusive: false }
    }

    fn cmp_key(&self, other: &KeyLock) -> Ordering {
        self.keyspace.cmp(&other.keyspace).then_with(|| self.key.cmp(&other.key))
    }
}

/// A shared lock on all keys of a range, including the absent ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RangeLock {
    pub keyspace: KeyspaceId,
    pub range: KeyRange,
}

/// The locks that a request holds or needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Sorted and without duplicates.
    pub(super) keys: PerKey<KeyLock>,
    pub(super) ranges: Vec<RangeLock>,
}

impl Claim {
    /// Returns the claim of `keys`. A key may appear several times, and then gets the strongest of its locks.
    pub fn of_keys(keys: impl IntoIterator<Item = KeyLock>) -> Claim {
        let mut keys = PerKey::from_iter(keys);
        // The exclusive lock of a key sorts first, because deduplication keeps the first.
        keys.sort_unstable_by(|a, b| a.cmp_key(b).then(b.is_exclusive.cmp(&a.is_exclusive)));
        keys.dedup_by(|later, first| later.keyspace == first.keyspace && later.key == first.key);
        Claim { keys, ranges: Vec::new() }
    }

    /// Locks the keys that the steps may write exclusively, and all other keys and the ranges shared.
    pub(super) fn of_part(part: &Part) -> Claim {
        let keys = part.commands().flat_map(|(keyspace, command)| {
            command.accesses().map(move |(key, writes)| KeyLock { keyspace, key: key.clone(), is_exclusive: writes })
        });
        let ranges = part.ranges.iter().map(|it| RangeLock { keyspace: it.keyspace, range: it.range.clone() });
        Claim { ranges: ranges.collect(), ..Claim::of_keys(keys) }
    }

    /// Returns the claim of a turn. Only an owner that may write gets exclusive locks.
    pub(super) fn of_reservation(keyspace: KeyspaceId, asked: &Reservation) -> Claim {
        let keys = asked.keys.iter().map(|(key, is_written)| KeyLock {
            keyspace,
            key: key.clone(),
            is_exclusive: *is_written && asked.writes,
        });
        let ranges = asked.ranges.iter().map(|range| RangeLock { keyspace, range: range.clone() });
        Claim { ranges: ranges.collect(), ..Claim::of_keys(keys) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    /// Returns the keyspace to which the claim's memory is charged: its lowest one.
    pub(super) fn keyspace(&self) -> KeyspaceId {
        let of_keys = self.keys.first().map(|lock| lock.keyspace);
        self.ranges.iter().map(|lock| lock.keyspace).chain(of_keys).min().unwrap_or_default()
    }

    /// Returns the approximate memory of the claim and of its entries in a [`LockTable`].
    pub(super) fn bytes(&self) -> usize {
        self.keys.iter().map(|lock| lock.key.len() + ENTRY_BYTES).sum::<usize>() + self.ranges.len() * ENTRY_BYTES
    }
}

#[derive(Clone, Debug)]
struct KeyOwner<O> {
    owner: O,
    is_exclusive: bool,
}

#[derive(Clone, Debug)]
struct RangeOwner<O> {
    owner: O,
    lock: RangeLock,
}

/// A lock that has a key in common with a claim.
pub(super) struct Overlap<O> {
    pub owner: O,
    /// Whether either side is exclusive, or both are ranges, in which their owners tend to insert.
    pub is_conflict: bool,
}

/// The owners of one key's locks. The table keeps no empty list.
type Owners<O> = SmallVec<[KeyOwner<O>; 1]>;

/// An index of claims by key. The claims may conflict with each other.
#[derive(Clone, Debug)]
pub(super) struct LockTable<O> {
    keys: BTreeMap<KeyspaceId, BTreeMap<Bytes, Owners<O>>>,
    ranges: Vec<RangeOwner<O>>,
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
        for lock in &claim.keys {
            let owners = self.keys.entry(lock.keyspace).or_default().entry(lock.key.clone()).or_default();
            owners.push(KeyOwner { owner, is_exclusive: lock.is_exclusive });
        }
        self.ranges.extend(claim.ranges.iter().map(|lock| RangeOwner { owner, lock: lock.clone() }));
    }

    pub fn remove(&mut self, owner: O, claim: &Claim) {
        for KeyLock { keyspace, key, .. } in &claim.keys {
            let Some(keys) = self.keys.get_mut(keyspace) else { continue };
            // Most keys have one owner, so this searches once.
            let Some((key, mut owners)) = keys.remove_entry(key) else { continue };
            debug_assert!(!owners.is_empty(), "a key must leave the table with its last owner");
            owners.retain(|it| it.owner != owner);
            if !owners.is_empty() {
                keys.insert(key, owners);
            } else if keys.is_empty() {
                self.keys.remove(keyspace);
            }
        }
        if !claim.ranges.is_empty() {
            self.ranges.retain(|it| it.owner != owner);
        }
    }

    /// Iterates over the owners whose locks conflict with a lock on `key`.
    pub fn conflicts_on(&self, keyspace: KeyspaceId, key: &[u8], is_exclusive: bool) -> impl Iterator<Item = O> {
        let owners = self.keys.get(&keyspace).and_then(|keys| keys.get(key)).into_iter().flatten();
        let owners = owners.filter(move |it| is_exclusive || it.is_exclusive);
        // Ranges have only shared locks, which conflict with no other shared lock.
        let ranges = if is_exclusive { &self.ranges[..] } else { &[] };
        let ranges = ranges.iter().filter(move |it| it.lock.keyspace == keyspace && it.lock.range.contains(key));
        owners.map(|it| it.owner).chain(ranges.map(|it| it.owner))
    }

    /// Iterates over the owners whose locks conflict with `claim`. An owner may appear several times.
    pub fn conflicts(&self, claim: &Claim) -> impl Iterator<Item = O> {
        let on_keys = claim.keys.iter().flat_map(|lock| self.conflicts_on(lock.keyspace, &lock.key, lock.is_exclusive));
        let in_ranges = claim.ranges.iter().flat_map(|lock| self.exclusive_in(lock.keyspace, &lock.range));
        on_keys.chain(in_ranges.map(|(_, owner)| owner))
    }

    /// Iterates over the owners of the exclusive locks on the keys and in the ranges of `claim`.
    pub fn writers(&self, claim: &Claim) -> impl Iterator<Item = O> {
        let on_keys = claim.keys.iter().flat_map(|lock| self.conflicts_on(lock.keyspace, &lock.key, false));
        let in_ranges = claim.ranges.iter().flat_map(|lock| self.exclusive_in(lock.keyspace, &lock.range));
        on_keys.chain(in_ranges.map(|(_, owner)| owner))
    }

    /// Iterates over all locks that have a key in common with `claim`. An owner may appear several times.
    pub fn overlaps(&self, claim: &Claim) -> impl Iterator<Item = Overlap<O>> {
        let on_keys = claim.keys.iter().flat_map(|lock| self.overlaps_on(lock));
        on_keys.chain(claim.ranges.iter().flat_map(|lock| self.overlaps_in(lock)))
    }

    fn overlaps_on(&self, lock: &KeyLock) -> impl Iterator<Item = Overlap<O>> {
        let owners = self.keys.get(&lock.keyspace).and_then(|keys| keys.get(&lock.key)).into_iter().flatten();
        let of_keys =
            owners.map(move |it| Overlap { owner: it.owner, is_conflict: it.is_exclusive || lock.is_exclusive });
        let ranges =
            self.ranges.iter().filter(move |it| it.lock.keyspace == lock.keyspace && it.lock.range.contains(&lock.key));
        of_keys.chain(ranges.map(move |it| Overlap { owner: it.owner, is_conflict: lock.is_exclusive }))
    }

    fn overlaps_in(&self, lock: &RangeLock) -> impl Iterator<Item = Overlap<O>> {
        let owners = self.keys_in(lock.keyspace, &lock.range).flat_map(|(_, owners)| owners.iter());
        let of_keys = owners.map(|it| Overlap { owner: it.owner, is_conflict: it.is_exclusive });
        let ranges = self.ranges.iter().filter(move |it| {
            let intersects = it.lock.range.contains(&lock.range.start) || lock.range.contains(&it.lock.range.start);
            it.lock.keyspace == lock.keyspace && intersects
        });
        of_keys.chain(ranges.map(|it| Overlap { owner: it.owner, is_conflict: true }))
    }

    fn keys_in(&self, keyspace: KeyspaceId, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, &Owners<O>)> {
        let start = Bound::Included(&range.start[..]);
        let end = range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.keys.get(&keyspace).map(|keys| keys.range::<[u8], _>((start, end))).into_iter().flatten()
    }

    /// Iterates over the exclusive locks in `range`, in key order. The range must not be inverted.
    pub fn exclusive_in(&self, keyspace: KeyspaceId, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, O)> {
        let keys = self.keys_in(keyspace, range);
        keys.flat_map(|(key, owners)| owners.iter().filter(|it| it.is_exclusive).map(move |it| (key, it.owner)))
    }
}
