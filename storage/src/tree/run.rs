//! A sorted run: tables whose keys do not overlap, in their order.

use crate::cache::IterCache;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::prefix::KeyPrefix;
use crate::key::{CurrentEntry, Direction, KeyRange, TreeKey};
use crate::manifest::TableEntry;
use crate::sst::index::prefix;
use crate::sst::iter::TableIter;
use crate::sst::iter::readahead::{AsyncReadahead, Readahead};
use crate::sst::reader::Table;
use crate::util::short_bytes;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A table that the manifest names, open or not.
pub(crate) struct LiveTable<D: Disk> {
    pub(crate) entry: Arc<TableEntry>,
    /// Why it is not open: it is damaged, or gone.
    pub(crate) table: Result<Arc<Table<D>>, Arc<StorageError>>,
}

impl<D: Disk> Clone for LiveTable<D> {
    fn clone(&self) -> LiveTable<D> {
        LiveTable { entry: self.entry.clone(), table: self.table.clone() }
    }
}

impl<D: Disk> LiveTable<D> {
    /// Whether it is open and nothing was found wrong with it.
    pub(crate) fn is_readable(&self) -> bool {
        self.table.as_ref().is_ok_and(|table| !table.is_corrupt())
    }

    /// Whether it lacks its filter, which was damaged.
    pub(crate) fn is_degraded(&self) -> bool {
        self.table.as_ref().is_ok_and(|table| table.is_degraded())
    }

    /// What was found wrong with it.
    pub(crate) fn corruption(&self) -> Option<StorageError> {
        match &self.table {
            Ok(table) => table.corruption(),
            Err(error) => Some(error.as_ref().clone()),
        }
    }
}

/// Tables of one level, or of one flush.
pub(crate) struct Run<D: Disk> {
    /// By key.
    live_tables: Vec<LiveTable<D>>,
    /// Keyspace and first bytes that first keys have in common, of a single table its first key and its last one: but for the first table
    /// when that begins in another keyspace, as in a database, whose least keys are names of trees.
    shared_prefix: (KeyspaceId, Box<[u8]>),
    /// What first and last keys have behind that.
    min_prefixes: Vec<u128>,
    max_prefixes: Vec<u128>,
}

/// Runs of so many tables are not searched but counted through: nobody can guess where a search turns.
const LINEAR_SEARCH_MAX: usize = 16;

/// A number that compares as keys do that share `skip` bytes, up to equality.
#[inline]
fn abbreviate(key: TreeKey<'_>, skip: usize) -> u128 {
    u128::from(key.0.0) << u64::BITS | u128::from(prefix(key.1, skip))
}

impl<D: Disk> Run<D> {
    /// These tables, in any order.
    pub(crate) fn new(mut live_tables: Vec<LiveTable<D>>) -> Run<D> {
        live_tables.sort_by(|a, b| a.entry.bounds.smallest().cmp(&b.entry.bounds.smallest()));
        let smallest = |at: usize| live_tables.get(at).map(|live| live.entry.bounds.smallest());
        let from = usize::from(smallest(0).zip(smallest(1)).is_some_and(|(first, second)| first.0 != second.0));
        let last = live_tables.last().map(|last| match live_tables.len() - from {
            1 => last.entry.bounds.largest(),
            _ => last.entry.bounds.smallest(),
        });
        let shared = |(a, b): (TreeKey<'_>, TreeKey<'_>)| {
            if a.0 == b.0 { a.1.iter().zip(b.1).take_while(|(a, b)| a == b).count() } else { 0 }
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

    /// Whether a key's number tells where it stands.
    #[inline]
    fn has_shared_prefix(&self, key: TreeKey<'_>) -> bool {
        let (keyspace, shared_prefix) = &self.shared_prefix;
        shared_prefix.is_empty()
            || (key.0 == *keyspace
                && key.1.get(..shared_prefix.len()).is_some_and(|begin| short_bytes::equal(begin, shared_prefix)))
    }

    /// The number of a first or last key; of one without what is shared one before or behind all that have it.
    fn abbreviate_bound(&self, key: TreeKey<'_>) -> u128 {
        match key {
            key if self.has_shared_prefix(key) => abbreviate(key, self.shared_prefix.1.len()),
            key if key < (self.shared_prefix.0, &self.shared_prefix.1) => 0,
            _ => u128::MAX,
        }
    }

    /// Those of its tables that are among these; none when none is.
    pub(crate) fn subset(&self, numbers: &BTreeSet<u64>) -> Option<Run<D>> {
        let chosen = self.live_tables.iter().filter(|live| numbers.contains(&live.entry.file.number));
        let chosen: Vec<_> = chosen.cloned().collect();
        (!chosen.is_empty()).then(|| Run::new(chosen))
    }

    pub(crate) fn live_tables(&self) -> &[LiveTable<D>] {
        &self.live_tables
    }

    /// The table that holds `key` if any does.
    #[inline]
    pub(crate) fn table_for(&self, key: TreeKey<'_>) -> Option<&LiveTable<D>> {
        // Only of keys that share what is skipped does the rest tell the order.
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
        // The one before those that begin alike may go on into them.
        self.table_by_full_key(key, &self.live_tables[(end - equal).saturating_sub(1)..end])
    }

    /// The same among some of its tables, by whole keys.
    fn table_by_full_key<'r>(&'r self, key: TreeKey<'_>, live_tables: &'r [LiveTable<D>]) -> Option<&'r LiveTable<D>> {
        let end = live_tables.partition_point(|live| live.entry.bounds.smallest() <= key);
        let live = &live_tables[end.checked_sub(1)?];
        live.entry.bounds.contains(key).then_some(live)
    }
}

/// Walks a run.
pub(crate) struct RunIter<D: Disk, A = AsyncReadahead> {
    run: Arc<Run<D>>,
    range: Arc<KeyRange>,
    direction: Direction,
    /// Where the first blocks of each table are looked for.
    cache: Option<Arc<dyn IterCache>>,
    /// Members already walked.
    tables_done: usize,
    iter: Option<TableIter<D, A>>,
}

impl<D: Disk, A: Readahead> RunIter<D, A> {
    /// Before the first record of a span, seen in this direction; it ends in the last table that has any of it.
    pub(crate) fn new(run: Arc<Run<D>>, range: Arc<KeyRange>, direction: Direction) -> RunIter<D, A> {
        RunIter { run, range, direction, cache: None, tables_done: 0, iter: None }
    }

    /// The same, looking for the first blocks of each table in `near`.
    pub(crate) fn with_cache(self, cache: Arc<dyn IterCache>) -> RunIter<D, A> {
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

    /// Whether what it stands at is a value, at a log time.
    #[inline]
    pub(crate) fn has_value(&self, log_time_ms: u64) -> bool {
        self.iter.as_ref().is_some_and(|iter| iter.has_value(log_time_ms))
    }

    /// The value it stands at, sharing the memory of what was read.
    pub(crate) fn value(&self) -> Option<Bytes> {
        self.iter.as_ref()?.value()
    }

    /// Goes on inside the block; false at its end, where it stays.
    #[inline]
    pub(crate) fn next_in_block(&mut self) -> bool {
        self.iter.as_mut().is_some_and(TableIter::next_in_block)
    }

    /// Goes one record on; false at the end.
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
            if !self.range.overlaps(live.entry.bounds.smallest(), live.entry.bounds.largest()) {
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

    /// Of few letters and lengths, mostly behind a common beginning longer than what is looked at first.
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
            let error = StorageError::Interrupted { what: "a table of this test" };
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
            // The first ones in a keyspace of their own.
            let all = edges.len();
            edges.iter_mut().take(names.min(all)).for_each(|edge| edge.0 = KeyspaceId(0));
            edges.sort();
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
