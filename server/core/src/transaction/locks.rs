//! Shared and exclusive locks on keys, and shared locks on ranges.
//!
//! A claim and a table may each have thousands of keys and ranges. A search therefore takes time in proportion to their
//! sum, and never to their product: it sorts one side, and looks up each item of the other.

use bytes::Bytes;
use ringkv_wire::command::Command;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::log::Part;
use ringkv_wire::transaction::turn::Reservation;
use smallvec::SmallVec;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Approximate memory of one lock in a claim and in a [`LockTable`], without its key.
pub(super) const ENTRY_BYTES: usize = 192;
/// The bytes that a range counts. They exceed its memory, because each key of a plain write meets all ranges.
pub(super) const RANGE_BYTES: usize = 4096;

/// A list with one item per key of a part. Most parts have one key, which then needs no allocation.
pub type PerKey<T> = SmallVec<T, 1>;

/// A place in the order of all keys: a keyspace, whether the place follows all its keys, and otherwise a key.
type Point<'a> = (KeyspaceId, bool, &'a [u8]);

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

    fn mode(&self) -> Mode {
        if self.is_exclusive { Mode::Exclusive } else { Mode::Shared }
    }

    fn point(&self) -> Point<'_> {
        (self.keyspace, false, &self.key)
    }
}

/// A shared lock on all keys of a range, including the absent ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RangeLock {
    pub keyspace: KeyspaceId,
    pub range: KeyRange,
}

impl RangeLock {
    fn start(&self) -> Point<'_> {
        (self.keyspace, false, &self.range.start)
    }

    fn end(&self) -> Point<'_> {
        (self.keyspace, self.range.end.is_none(), self.range.end.as_deref().unwrap_or_default())
    }

    /// Returns whether the range has one of the sorted `keys`.
    fn has_any(&self, keys: &[KeyLock]) -> bool {
        let first = keys.partition_point(|it| it.point() < self.start());
        keys.get(first).is_some_and(|it| it.point() < self.end())
    }

    /// Returns whether the range intersects one of the sorted and disjoint `ranges`.
    fn meets_any(&self, ranges: &[RangeLock]) -> bool {
        let first = ranges.partition_point(|it| it.end() <= self.start());
        ranges.get(first).is_some_and(|it| it.start() < self.end())
    }
}

/// The locks that a request holds or needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Sorted and without duplicates.
    pub(super) keys: PerKey<KeyLock>,
    /// As in the request, because the replicas store and compare them.
    pub(super) ranges: Vec<RangeLock>,
}

impl Claim {
    /// Returns the claim of `keys`. A key may appear several times, and then gets the strongest of its locks.
    pub fn of_keys(keys: impl IntoIterator<Item = KeyLock>) -> Claim {
        let mut keys = PerKey::from_iter(keys);
        // The exclusive lock of a key sorts first, because deduplication keeps the first.
        keys.sort_unstable_by(|a, b| a.point().cmp(&b.point()).then(b.is_exclusive.cmp(&a.is_exclusive)));
        keys.dedup_by(|later, first| later.point() == first.point());
        Claim { keys, ranges: Vec::new() }
    }

    /// Locks the keys that the steps may write exclusively, and all other keys shared.
    pub(super) fn of_commands<'c>(commands: impl Iterator<Item = (KeyspaceId, &'c Command)>) -> Claim {
        Claim::of_keys(commands.flat_map(|(keyspace, command)| {
            command.accesses().map(move |(key, writes)| KeyLock { keyspace, key: key.clone(), is_exclusive: writes })
        }))
    }

    /// Like [`Claim::of_commands`], with shared locks on the ranges.
    pub(super) fn of_part(part: &Part) -> Claim {
        let ranges = part.ranges.iter().map(|it| RangeLock { keyspace: it.keyspace, range: it.range.clone() });
        Claim { ranges: ranges.collect(), ..Claim::of_commands(part.commands()) }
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

    /// Returns the union of the ranges, as sorted and disjoint ones.
    fn merged_ranges(&self) -> Vec<RangeLock> {
        let mut ranges = self.ranges.clone();
        ranges.sort_by(|a, b| a.start().cmp(&b.start()));
        ranges.dedup_by(|later, first| {
            let is_joined = later.start() <= first.end();
            if is_joined && later.end() > first.end() {
                first.range.end = later.range.end.take();
            }
            is_joined
        });
        ranges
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
        self.keys.iter().map(|lock| lock.key.len() + ENTRY_BYTES).sum::<usize>() + self.ranges.len() * RANGE_BYTES
    }
}

#[derive(Clone, Debug)]
struct KeyOwner<O> {
    owner: O,
    mode: Mode,
}

impl<O> KeyOwner<O> {
    fn is_writer(&self) -> bool {
        self.mode == Mode::Exclusive
    }
}

#[derive(Clone, Debug)]
struct RangeOwner<O> {
    owner: O,
    lock: RangeLock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Shared,
    Exclusive,
    Range,
}

/// The overlaps that a search needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    All,
    WithWriter,
}

/// A lock in a table that has a key in common with a lock of a claim.
pub(super) struct Overlap<O> {
    pub owner: O,
    pub held: Mode,
    pub asked: Mode,
}

impl<O> Overlap<O> {
    pub fn has_writer(&self) -> bool {
        self.held == Mode::Exclusive || self.asked == Mode::Exclusive
    }

    /// Returns whether either side is exclusive, or both are ranges, in which their owners tend to insert.
    pub fn is_conflict(&self) -> bool {
        self.has_writer() || (self.held == Mode::Range && self.asked == Mode::Range)
    }
}

/// The owners of one key's locks, the exclusive ones first. The table keeps no empty list.
type Owners<O> = SmallVec<KeyOwner<O>, 1>;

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
            let at = if lock.is_exclusive { owners.partition_point(KeyOwner::is_writer) } else { owners.len() };
            owners.insert(at, KeyOwner { owner, mode: lock.mode() });
        }
        self.ranges.extend(claim.merged_ranges().into_iter().map(|lock| RangeOwner { owner, lock }));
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
        let owners = owners.take_while(move |it| is_exclusive || it.is_writer());
        // Ranges have only shared locks, which conflict with no other shared lock.
        let ranges = if is_exclusive { &self.ranges[..] } else { &[] };
        let ranges = ranges.iter().filter(move |it| it.lock.keyspace == keyspace && it.lock.range.contains(key));
        owners.map(|it| it.owner).chain(ranges.map(|it| it.owner))
    }

    /// Iterates over the owners whose locks conflict with `claim`. An owner may appear several times.
    pub fn conflicts(&self, claim: &Claim) -> impl Iterator<Item = O> {
        self.search(claim, Wanted::WithWriter).filter(Overlap::has_writer).map(|it| it.owner)
    }

    /// Iterates over the owners of the exclusive locks on the keys and in the ranges of `claim`.
    pub fn writers(&self, claim: &Claim) -> impl Iterator<Item = O> {
        self.search(claim, Wanted::WithWriter).filter(|it| it.held == Mode::Exclusive).map(|it| it.owner)
    }

    /// Iterates over all locks that have a key in common with `claim`. Each appears at most twice.
    pub fn overlaps(&self, claim: &Claim) -> impl Iterator<Item = Overlap<O>> {
        self.search(claim, Wanted::All)
    }

    /// Like [`LockTable::overlaps`], but may leave out the locks that are not `wanted`.
    pub fn search(&self, claim: &Claim, wanted: Wanted) -> impl Iterator<Item = Overlap<O>> {
        let wants_all = wanted == Wanted::All;
        // Thousands of claims may share a key that they read. Most searches end at a key that they write.
        let written = claim.keys.iter().filter(|lock| lock.is_exclusive);
        let read = claim.keys.iter().filter(|lock| !lock.is_exclusive);
        let on_keys = written.chain(read).flat_map(move |lock| {
            let owners = self.keys.get(&lock.keyspace).and_then(|keys| keys.get(&lock.key)).into_iter().flatten();
            let owners = owners.take_while(move |it| wants_all || lock.is_exclusive || it.is_writer());
            owners.map(|it| Overlap { owner: it.owner, held: it.mode, asked: lock.mode() })
        });
        let merged = claim.merged_ranges();
        let keys = merged.clone().into_iter().flat_map(|lock| self.keys_in(lock.keyspace, &lock.range));
        let owners = keys.flat_map(move |(_, owners)| owners.iter().take_while(move |it| wants_all || it.is_writer()));
        let in_ranges = owners.map(|it| Overlap { owner: it.owner, held: it.mode, asked: Mode::Range });
        // Most tables have no range, and then need no copy of the keys.
        let exclusive = LazyCell::new(|| Vec::from_iter(claim.keys.iter().filter(|it| it.is_exclusive).cloned()));
        let of_ranges = self.ranges.iter().filter_map(move |RangeOwner { owner, lock }| {
            let asked = if lock.has_any(&exclusive) {
                Mode::Exclusive
            } else if lock.meets_any(&merged) {
                Mode::Range
            } else {
                lock.has_any(&claim.keys).then_some(Mode::Shared)?
            };
            Some(Overlap { owner: *owner, held: Mode::Range, asked })
        });
        on_keys.chain(of_ranges).chain(in_ranges)
    }

    fn keys_in(
        &self,
        keyspace: KeyspaceId,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Owners<O>)> + use<'_, O> {
        let start = Bound::Included(&range.start[..]);
        let end = range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.keys.get(&keyspace).map(|keys| keys.range::<[u8], _>((start, end))).into_iter().flatten()
    }

    /// Iterates over the exclusive locks in `range`, in key order. The range must not be inverted.
    pub fn exclusive_in(&self, keyspace: KeyspaceId, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, O)> {
        let keys = self.keys_in(keyspace, range);
        keys.flat_map(|(key, owners)| owners.iter().filter(|it| it.is_writer()).map(move |it| (key, it.owner)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::splitmix::SplitMix64;
    use std::collections::BTreeSet;

    fn random_claim(rng: &mut SplitMix64) -> Claim {
        let mut claim = Claim::default();
        for _ in 0..rng.below(6) {
            let keyspace = KeyspaceId(rng.below(2) as u32);
            let first = rng.below(12) as u8;
            let key = Bytes::from(vec![first]);
            if rng.below(2) == 0 {
                claim.keys.push(KeyLock { keyspace, key, is_exclusive: rng.below(2) == 0 });
            } else {
                let end = (rng.below(8) > 0).then(|| vec![first + 1 + rng.below(4) as u8].into());
                claim.ranges.push(RangeLock { keyspace, range: KeyRange { start: key, end } });
            }
        }
        Claim { ranges: claim.ranges, ..Claim::of_keys(claim.keys) }
    }

    /// Returns whether each lock of `claim` that covers the key is exclusive, with `None` for a range.
    fn locks_on(claim: &Claim, keyspace: KeyspaceId, key: &[u8]) -> Vec<Option<bool>> {
        let keys = claim.keys.iter().filter(|it| it.keyspace == keyspace && it.key == key);
        let ranges = claim.ranges.iter().filter(|it| it.keyspace == keyspace && it.range.contains(key));
        keys.map(|it| Some(it.is_exclusive)).chain(ranges.map(|_| None)).collect()
    }

    #[test]
    fn searches_agree_with_a_comparison_of_all_locks() {
        let rng = &mut SplitMix64(1);
        let keys = Vec::from_iter((0..32).map(|n| (KeyspaceId(n % 2), [n as u8 / 2])));
        for _ in 0..500 {
            let [asked, claims @ ..] = [(); 6].map(|()| random_claim(rng));
            let mut table = LockTable::default();
            claims.iter().enumerate().for_each(|(owner, claim)| table.insert(owner, claim));
            table.remove(0, &claims[0]);
            let mut pairs = Vec::new();
            for (keyspace, key) in &keys {
                let held = |owner: usize| locks_on(&claims[owner], *keyspace, key);
                let covering = BTreeSet::from_iter((1..claims.len()).filter(|&owner| !held(owner).is_empty()));
                assert_eq!(BTreeSet::from_iter(table.conflicts_on(*keyspace, key, true)), covering);
                for (owner, ours) in covering
                    .iter()
                    .flat_map(|&it| locks_on(&asked, *keyspace, key).into_iter().map(move |ours| (it, ours)))
                {
                    pairs.extend(held(owner).into_iter().map(|theirs| (owner, [ours, theirs])));
                }
            }
            let owners = |is_wanted: fn([Option<bool>; 2]) -> bool| {
                BTreeSet::from_iter(pairs.iter().filter(|(_, pair)| is_wanted(*pair)).map(|(owner, _)| *owner))
            };
            let excluding = table.overlaps(&asked).filter(Overlap::is_conflict).map(|it| it.owner);
            assert_eq!(BTreeSet::from_iter(excluding), owners(|it| it.contains(&Some(true)) || it == [None; 2]));
            assert_eq!(BTreeSet::from_iter(table.overlaps(&asked).map(|it| it.owner)), owners(|_| true));
            assert_eq!(BTreeSet::from_iter(table.conflicts(&asked)), owners(|it| it.contains(&Some(true))));
            assert_eq!(BTreeSet::from_iter(table.writers(&asked)), owners(|[_, theirs]| theirs == Some(true)));
        }
    }
}
