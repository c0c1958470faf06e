//! Sorted runs: sequences of tables with disjoint key ranges, in key order.
//!
//! To find the table for a key, a run compares abbreviated keys: integers made of the keyspace and the 8 bytes after
//! the run's shared prefix. It compares full keys only on a tie, or if the key lacks the shared prefix.

use crate::disk::{Disk, OpenMode};
use crate::error::StorageError;
use crate::key::prefix::KeyPrefix;
use crate::key::{CurrentEntry, Direction, KeyRange, TreeKey, common_prefix_len, encoded_key};
use crate::manifest::{Bounds, TableEntry};
use crate::sst::index::prefix;
use crate::sst::iter::TableIter;
use crate::sst::iter::readahead::{AsyncReadahead, Readahead};
use crate::sst::reader::{DetachedTable, Table};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A table that the manifest lists, whether or not it could be opened.
#[derive(Clone)]
pub(crate) struct LiveTable<D: Disk> {
    pub(crate) entry: Arc<TableEntry>,
    /// The open table, or the error if its file is corrupt or missing.
    pub(crate) table: Result<Arc<Table<D>>, Arc<StorageError>>,
}

impl<D: Disk> LiveTable<D> {
    /// Places an open table in `run` of `level`.
    pub(crate) fn new(table: Arc<Table<D>>, level: u8, run: u64) -> LiveTable<D> {
        let bounds = Bounds::new(table.properties().smallest(), table.properties().largest());
        LiveTable { entry: Arc::new(TableEntry { file: table.table_ref(), level, run, bounds }), table: Ok(table) }
    }

    /// Iterates forward over this table alone, from the start of `range`.
    pub(crate) fn iter(&self, range: KeyRange) -> RunIter<D> {
        RunIter::new(Arc::new(Run::new(vec![self.clone()])), Arc::new(range), Direction::Forward)
    }

    /// Returns whether the table's bounds overlap `range`.
    pub(crate) fn overlaps(&self, range: &KeyRange) -> bool {
        range.overlaps(self.entry.bounds.smallest(), self.entry.bounds.largest())
    }

    /// Whether the table is open and has no known corruption.
    pub(crate) fn is_readable(&self) -> bool {
        self.table.as_ref().is_ok_and(|table| !table.is_corrupt())
    }

    /// Whether the table is open but its filter or index is corrupt.
    pub(crate) fn is_degraded(&self) -> bool {
        self.table.as_ref().is_ok_and(|table| table.is_degraded())
    }

    /// Returns the table's known corruption, or the error that prevented opening it.
    pub(crate) fn corruption(&self) -> Option<StorageError> {
        match &self.table {
            Ok(table) => table.corruption(),
            Err(error) => Some(error.as_ref().clone()),
        }
    }
}

/// The tables of a [`Run`] without their open files, so that they can be sent to another thread.
pub struct DetachedRun(Vec<(Arc<TableEntry>, DetachedTable)>);

impl DetachedRun {
    /// Opens the tables' files on `disk`. Fails if a file cannot be opened.
    pub async fn attach<D: Disk>(self, disk: &D) -> Result<Run<D>, StorageError> {
        let mut tables = Vec::with_capacity(self.0.len());
        for (entry, table) in self.0 {
            let file = disk.open(table.path(), OpenMode::Read).await?;
            tables.push(LiveTable { entry, table: Ok(table.attach(disk.clone(), file)) });
        }
        Ok(Run::new(tables))
    }
}

/// The tables of one level, or of one flush in level 0.
pub struct Run<D: Disk> {
    /// Sorted by key.
    live_tables: Vec<LiveTable<D>>,
    /// Keyspace and prefix that the smallest keys of all tables share. For a single table, the prefix that its smallest
    /// and largest key share.
    ///
    /// The first table is ignored if it starts in another keyspace. That happens in an embedded database, whose
    /// smallest keys are tree names.
    shared_prefix: (KeyspaceId, Box<[u8]>),
    /// Abbreviated smallest key of each table.
    min_prefixes: Vec<u128>,
    /// Abbreviated largest key of each table.
    max_prefixes: Vec<u128>,
}

/// Runs with at most this number of tables use a branchless linear search, because the branches of a binary search are
/// unpredictable.
const LINEAR_SEARCH_MAX: usize = 16;

/// Returns the abbreviated key. For keys that share their first `skip` bytes, unequal results order like the keys.
#[inline]
fn abbreviate(key: TreeKey<'_>, skip: usize) -> u128 {
    u128::from(key.0.0) << u64::BITS | u128::from(prefix(key.1, skip))
}

impl<D: Disk> Run<D> {
    /// Creates a run from non-overlapping tables in any order.
    pub(crate) fn new(mut live_tables: Vec<LiveTable<D>>) -> Run<D> {
        live_tables.sort_by(|a, b| a.entry.bounds.smallest().cmp(&b.entry.bounds.smallest()));
        let smallest = |at: usize| live_tables.get(at).map(|live| live.entry.bounds.smallest());
        let from = usize::from(smallest(0).zip(smallest(1)).is_some_and(|(first, second)| first.0 != second.0));
        let last = live_tables.last().map(|last| match live_tables.len() - from {
            1 => last.entry.bounds.largest(),
            _ => last.entry.bounds.smallest(),
        });
        let shared = |(a, b): (TreeKey<'_>, TreeKey<'_>)| {
            if a.0 == b.0 { common_prefix_len(a.1, b.1) } else { 0 }
        };
        let skip = smallest(from).zip(last).map_or(0, shared);
        let shared_prefix =
            smallest(from).map_or((KeyspaceId(0), Box::default()), |(keyspace, key)| (keyspace, key[..skip].into()));
        let mut run = Run { live_tables, shared_prefix, min_prefixes: Vec::new(), max_prefixes: Vec::new() };
        run.min_prefixes =
            run.live_tables.iter().map(|live| run.abbreviate_bound(live.entry.bounds.smallest())).collect();
        run.max_prefixes =
            run.live_tables.iter().map(|live| run.abbreviate_bound(live.entry.bounds.largest())).collect();
        run
    }

    /// Whether `key` starts with the shared prefix, so that its abbreviation is meaningful.
    #[inline]
    fn has_shared_prefix(&self, key: TreeKey<'_>) -> bool {
        let (keyspace, shared_prefix) = &self.shared_prefix;
        shared_prefix.is_empty() || (key.0 == *keyspace && key.1.starts_with(shared_prefix))
    }

    /// Abbreviates a table bound. A bound without the shared prefix maps to 0 or `u128::MAX`, according to its side.
    fn abbreviate_bound(&self, key: TreeKey<'_>) -> u128 {
        match key {
            key if self.has_shared_prefix(key) => abbreviate(key, self.shared_prefix.1.len()),
            key if key < (self.shared_prefix.0, &self.shared_prefix.1) => 0,
            _ => u128::MAX,
        }
    }

    /// Returns a run of the tables whose file numbers are in `numbers`, or `None` if there are none.
    pub(crate) fn subset(&self, numbers: &BTreeSet<u64>) -> Option<Run<D>> {
        let chosen = self.live_tables.iter().filter(|live| numbers.contains(&live.entry.file.number));
        let chosen: Vec<_> = chosen.cloned().collect();
        (!chosen.is_empty()).then(|| Run::new(chosen))
    }

    pub(crate) fn live_tables(&self) -> &[LiveTable<D>] {
        &self.live_tables
    }

    /// Returns the total size of the table files in bytes.
    pub fn bytes(&self) -> u64 {
        self.live_tables.iter().map(|live| live.entry.file.bytes).sum()
    }

    /// Returns the tables that overlap `range`, for another thread. Fails if one of them could not be opened.
    pub fn detach(&self, range: &KeyRange) -> Result<DetachedRun, StorageError> {
        let detach = |live: &LiveTable<D>| match &live.table {
            Ok(table) => Ok((live.entry.clone(), table.detach())),
            Err(error) => Err(error.as_ref().clone()),
        };
        self.live_tables
            .iter()
            .filter(|live| live.overlaps(range))
            .map(detach)
            .collect::<Result<_, _>>()
            .map(DetachedRun)
    }

    /// Samples about `per_table` keys of each table, encoded as in a [`KeyRange`]. Each key comes with the approximate
    /// bytes up to its table's next sample.
    pub fn sample_keys(&self, per_table: usize) -> Vec<(Vec<u8>, u64)> {
        let mut samples = Vec::new();
        for live in &self.live_tables {
            let separators = live.table.as_ref().ok().and_then(|table| table.separators(per_table)).unwrap_or_default();
            let bytes_per_sample = live.entry.file.bytes / (1 + separators.len() as u64);
            let first = encoded_key(live.entry.bounds.smallest());
            samples.extend(std::iter::once(first).chain(separators).map(|key| (key, bytes_per_sample)));
        }
        samples
    }

    /// Returns the table whose key range contains `key`.
    #[inline]
    pub(crate) fn table_for(&self, key: TreeKey<'_>) -> Option<&LiveTable<D>> {
        // Abbreviations give the right order only for keys with the shared prefix.
        if !self.has_shared_prefix(key) {
            return self.table_by_full_key(key, &self.live_tables);
        }
        let target = abbreviate(key, self.shared_prefix.1.len());
        let end = if self.min_prefixes.len() <= LINEAR_SEARCH_MAX {
            self.min_prefixes.iter().map(|first| usize::from(*first <= target)).sum()
        } else {
            self.min_prefixes.partition_point(|first| *first <= target)
        };
        let at = usize::checked_sub(end, 1)?;
        if self.min_prefixes[at] < target && target < self.max_prefixes[at] {
            return Some(&self.live_tables[at]);
        }
        let equal = self.min_prefixes[..end].iter().rev().take_while(|first| **first == target).count();
        // Compare full keys among the tables that tie and the table before them, whose range may reach the key.
        self.table_by_full_key(key, &self.live_tables[(end - equal).saturating_sub(1)..end])
    }

    /// Returns the table among `live_tables` whose key range contains `key`, by comparing full keys.
    fn table_by_full_key<'r>(&'r self, key: TreeKey<'_>, live_tables: &'r [LiveTable<D>]) -> Option<&'r LiveTable<D>> {
        let end = live_tables.partition_point(|live| live.entry.bounds.smallest() <= key);
        let live = &live_tables[end.checked_sub(1)?];
        live.entry.bounds.contains(key).then_some(live)
    }
}

/// Iterator over the records of a run.
pub(crate) struct RunIter<D: Disk, A: Readahead = AsyncReadahead> {
    run: Arc<Run<D>>,
    range: Arc<KeyRange>,
    direction: Direction,
    /// Cache in which to look for the first blocks of each table.
    cache: Option<A::Cache>,
    /// Number of tables already entered or skipped.
    tables_done: usize,
    iter: Option<TableIter<D, A>>,
}

impl<D: Disk, A: Readahead> RunIter<D, A> {
    /// Creates an iterator positioned before the first record of `range` in `direction`. It ends with the last table
    /// that overlaps the range, so it may yield keys past the range.
    pub(crate) fn new(run: Arc<Run<D>>, range: Arc<KeyRange>, direction: Direction) -> RunIter<D, A> {
        RunIter { run, range, direction, cache: None, tables_done: 0, iter: None }
    }

    /// Makes the iterator look for the first blocks of each table in `cache`.
    pub(crate) fn with_cache(self, cache: A::Cache) -> RunIter<D, A> {
        RunIter { cache: Some(cache), ..self }
    }

    #[inline]
    pub(crate) fn current(&self) -> Option<CurrentEntry<'_>> {
        self.iter.as_ref()?.current()
    }

    #[inline]
    pub(crate) fn key(&self) -> Option<TreeKey<'_>> {
        self.iter.as_ref()?.key()
    }

    #[inline]
    pub(crate) fn key_prefix(&self) -> Option<KeyPrefix> {
        self.iter.as_ref()?.key_prefix()
    }

    /// Whether the current entry is a value that has not expired at `log_time_ms`.
    #[inline]
    pub(crate) fn has_value(&self, log_time_ms: u64) -> bool {
        self.iter.as_ref().is_some_and(|iter| iter.has_value(log_time_ms))
    }

    /// Returns the table of the current entry.
    pub(crate) fn table(&self) -> Option<&Arc<Table<D>>> {
        let at = match self.direction {
            Direction::Forward => self.tables_done.checked_sub(1)?,
            Direction::Reverse => self.run.live_tables.len() - self.tables_done,
        };
        self.run.live_tables.get(at)?.table.as_ref().ok()
    }

    /// Returns the current value, which shares the read buffer.
    pub(crate) fn value(&self) -> Option<Bytes> {
        self.iter.as_ref()?.value()
    }

    /// Returns the iterator of the current table.
    pub(crate) fn table_iter(&mut self) -> Option<&mut TableIter<D, A>> {
        self.iter.as_mut()
    }

    /// Advances within the current block. Returns false, without moving, at the end of the block.
    #[inline]
    pub(crate) fn next_in_block(&mut self) -> bool {
        self.iter.as_mut().is_some_and(TableIter::next_in_block)
    }

    /// Advances to the next record. Returns false at the end.
    pub(crate) async fn next(&mut self) -> Result<bool, StorageError> {
        if let Some(iter) = &mut self.iter
            && (iter.next_in_block() || iter.next().await?)
        {
            return Ok(true);
        }
        while self.tables_done < self.run.live_tables.len() {
            let at = match self.direction {
                Direction::Forward => self.tables_done,
                Direction::Reverse => self.run.live_tables.len() - 1 - self.tables_done,
            };
            self.tables_done += 1;
            let live = &self.run.live_tables[at];
            if !live.overlaps(&self.range) {
                continue;
            }
            let table = live.table.as_ref().map_err(|error| error.as_ref().clone())?;
            let iter =
                TableIter::seek_with_cache(table.clone(), &self.range, self.direction, self.cache.clone()).await?;
            let any = iter.current().is_some();
            self.iter = Some(iter);
            if any {
                return Ok(true);
            }
        }
        self.iter = None;
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::FaultDisk;
    use crate::manifest::Bounds;
    use crate::sst::TableId;
    use crate::sst::reader::TableRef;
    use proptest::prelude::*;

    type Key = (KeyspaceId, Vec<u8>);

    /// Generates short keys over a small alphabet, most with a common prefix longer than an abbreviation.
    fn key() -> impl Strategy<Value = Key> {
        let letters = prop::collection::vec(prop_oneof![Just(0_u8), Just(b'a'), Just(b'b'), Just(255)], 0..4);
        let shared_prefix = prop_oneof![Just(&b""[..]), Just(&b"common-front-"[..]), Just(&b"common-fronz-"[..])];
        let keyspace = prop_oneof![3 => Just(1_u32), 1 => Just(2)];
        (keyspace, shared_prefix, letters)
            .prop_map(|(keyspace, shared_prefix, letters)| (KeyspaceId(keyspace), [shared_prefix, &letters].concat()))
    }

    fn tree_key(key: &Key) -> TreeKey<'_> {
        (key.0, &key.1)
    }

    fn run(edges: &[Key]) -> Run<FaultDisk> {
        let live = |(number, edge): (usize, &[Key])| {
            let bounds = Bounds::new(tree_key(&edge[0]), tree_key(&edge[edge.len() - 1]));
            let file = TableRef { id: TableId([0; 16]), number: number as u64, bytes: 0 };
            let error = StorageError::Interrupted { what: "opening a test table" };
            LiveTable { entry: Arc::new(TableEntry { file, level: 1, run: 1, bounds }), table: Err(Arc::new(error)) }
        };
        Run::new(edges.chunks(2).enumerate().map(live).collect())
    }

    proptest! {
        #[test]
        fn table_for_matches_full_key_comparison(
            edges in prop::collection::btree_set(key(), 1..60),
            keyspace in any::<bool>(),
            names in 0..4_usize,
            probes in prop::collection::vec(key(), 1..40),
        ) {
            let one = |key: &Key| keyspace || key.0 == KeyspaceId(1);
            let mut edges: Vec<Key> = edges.into_iter().filter(one).collect();
            // Move the first bounds into a separate keyspace, like the tree names of an embedded database.
            let all = edges.len();
            edges.iter_mut().take(names.min(all)).for_each(|edge| edge.0 = KeyspaceId(0));
            edges.sort();
            // The tables of a run never share a key.
            edges.dedup();
            prop_assume!(!edges.is_empty());
            let run = run(&edges);
            for probe in probes.iter().chain(&edges) {
                let cover = |live: &&LiveTable<FaultDisk>| live.entry.bounds.contains(tree_key(probe));
                let expected = run.live_tables().iter().find(cover).map(|live| live.entry.file.number);
                let got = run.table_for(tree_key(probe)).map(|live| live.entry.file.number);
                prop_assert_eq!(got, expected, "{:?} in {:?}", probe, &edges);
            }
        }
    }
}
