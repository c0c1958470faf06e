//! Removes whole keyspaces from the tables of a tree.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::KeyRange;
use crate::throttle::yield_budget::JobKind;
use crate::tree::Rewriter;
use crate::tree::run::LiveTable;
use ringkv_wire::ids::KeyspaceId;
use std::ops::RangeInclusive;

/// A set of keyspaces. Collect it from IDs or from ranges of IDs, in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceSet(Vec<(u32, u32)>);

impl KeyspaceSet {
    /// Returns whether the set has no keyspace.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set has `keyspace`.
    pub fn contains(&self, keyspace: KeyspaceId) -> bool {
        self.first_run(keyspace, keyspace).is_some()
    }

    /// Returns the bounds of the first run of members between `from` and `to`, inclusive.
    fn first_run(&self, from: KeyspaceId, to: KeyspaceId) -> Option<(KeyspaceId, KeyspaceId)> {
        let &(first, last) = self.0.get(self.0.partition_point(|run| run.1 < from.0))?;
        Some((KeyspaceId(first).max(from), KeyspaceId(last).min(to))).filter(|run| run.0 <= run.1)
    }
}

impl FromIterator<RangeInclusive<u32>> for KeyspaceSet {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u32>>>(ranges: I) -> KeyspaceSet {
        let mut runs = Vec::from_iter(ranges.into_iter().filter(|it| !it.is_empty()).map(RangeInclusive::into_inner));
        runs.sort_unstable();
        runs.dedup_by(|next, run| {
            let touches = next.0 <= run.1.saturating_add(1);
            run.1 = run.1.max(if touches { next.1 } else { 0 });
            touches
        });
        KeyspaceSet(runs)
    }
}

impl<'a> FromIterator<&'a KeyspaceId> for KeyspaceSet {
    fn from_iter<I: IntoIterator<Item = &'a KeyspaceId>>(ids: I) -> KeyspaceSet {
        ids.into_iter().map(|id| id.0..=id.0).collect()
    }
}

impl<D: Disk> Rewriter<'_, D> {
    /// Deletes the tables that hold only `dropped` keyspaces, even corrupt ones, and rewrites tables that also hold
    /// others.
    ///
    /// The caller must already have excluded the keyspaces with
    /// [`Visibility::restrict_keys`](super::Visibility::restrict_keys) and recorded that durably, because the data
    /// cannot be restored. A corrupt table that may hold other keyspaces is kept.
    ///
    /// Returns whether any table was deleted or rewritten. If no table's key range includes a dropped keyspace, the
    /// call returns at once, without I/O and without waiting for a compaction.
    ///
    /// # Errors
    /// Fails on a disk error or on newly found corruption. Retrying is safe.
    pub async fn drop_keyspaces(&self, dropped: &KeyspaceSet) -> Result<bool, StorageError> {
        if !self.may_hold_keyspaces(dropped) {
            return Ok(false);
        }
        let _guard = self.compaction_lock.lock().await;
        let running = self.engine.shares.begin(JobKind::Compaction);
        let result = self.drop_keyspaces_locked(dropped).await;
        drop(running);
        self.engine.purge_and_repin().await;
        result
    }

    /// Whether the key range of any table includes one of `keyspaces`. The check does no I/O, so it may be true for a
    /// table that has only keys of lower and higher keyspaces.
    pub fn may_hold_keyspaces(&self, keyspaces: &KeyspaceSet) -> bool {
        self.levels.version().live_tables().any(|live| may_hold_dropped(live, keyspaces))
    }

    async fn drop_keyspaces_locked(&self, dropped: &KeyspaceSet) -> Result<bool, StorageError> {
        let mut changed = self.drop_covered_tables(dropped).await?;
        let mixed: Vec<LiveTable<D>> = {
            let version = self.levels.version();
            version
                .live_tables()
                .filter(|live| live.is_readable() && may_hold_dropped(live, dropped))
                .cloned()
                .collect()
        };
        for live in mixed {
            if holds_dropped(&live, dropped).await? {
                self.compactor.rewrite_table(&live, &self.compactor.local_writer()).await?;
                changed = true;
            }
        }
        Ok(changed)
    }

    async fn drop_covered_tables(&self, dropped: &KeyspaceSet) -> Result<bool, StorageError> {
        let edit = self.engine.manifest.edit().await;
        let current = self.levels.version();
        let covered = current.live_tables().filter(|live| is_fully_dropped(live, dropped));
        let covered: Vec<u64> = covered.map(|live| live.entry.file.number).collect();
        if covered.is_empty() {
            return Ok(false);
        }
        let version = current.with_edit(current.flush_point.clone(), &covered, Vec::new());
        self.levels.install(self.engine, &edit, version).await?;
        current.mark_obsolete(self.engine, |number| covered.contains(&number));
        Ok(true)
    }
}

/// Whether all keyspaces within the table's bounds are dropped.
fn is_fully_dropped<D: Disk>(live: &LiveTable<D>, dropped: &KeyspaceSet) -> bool {
    let least = live.entry.bounds.smallest().0;
    let greatest = live.entry.bounds.largest().0;
    dropped.first_run(least, greatest) == Some((least, greatest))
}

/// Whether any keyspace within the table's bounds is dropped.
fn may_hold_dropped<D: Disk>(live: &LiveTable<D>, dropped: &KeyspaceSet) -> bool {
    dropped.first_run(live.entry.bounds.smallest().0, live.entry.bounds.largest().0).is_some()
}

/// Whether the table has a key of a dropped keyspace.
///
/// Each seek finds the next keyspace that the table really has. That skips most dropped keyspaces, which it never held.
async fn holds_dropped<D: Disk>(live: &LiveTable<D>, dropped: &KeyspaceSet) -> Result<bool, StorageError> {
    let mut from = live.entry.bounds.smallest().0;
    let last = live.entry.bounds.largest().0;
    while let Some((next, _)) = dropped.first_run(from, last) {
        let range = KeyRange { end: None, ..KeyRange::prefix(next, b"") };
        let mut iter = live.iter(range);
        let found = if iter.next().await? { iter.current().map(|entry| entry.key.0) } else { None };
        match found {
            Some(found) if dropped.contains(found) => return Ok(true),
            Some(found) => from = found,
            None => return Ok(false),
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests;
