//! Trimming: removes dead data from one table at a time, when a compaction does not fit on the disk.
//!
//! A compaction frees its inputs only after it has written all its output, and one small table of tombstones can join
//! a whole tree into one compaction. A *trim* rewrites a single table within its run, without the records that newer
//! tables hide. It reads more than a compaction, but needs space only for the live part of that table.

use crate::disk::Disk;
use crate::error::{DiskError, StorageError};
use crate::key::{KeyRange, TreeKey, encoded_key};
use crate::manifest::TableEntry;
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::iter::MergeIter;
use crate::tree::run::{LiveTable, Run};
use crate::tree::table_output::OutputOptions;
use crate::tree::{SharedTables, Trimmer};
use ringkv_wire::ids::KeyspaceId;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A table is trimmed if at least this fraction of it is dead.
const DEAD_DIVISOR: u64 = 16;
/// The memory for the hidden keys of one trim. The next trim removes the others.
const HIDDEN_KEYS_BYTES_MAX: usize = 8 << 20;

/// The disk space that a trim may use.
#[derive(Clone, Debug)]
pub struct TrimBudget {
    /// The free space.
    pub free_bytes: u64,
    /// The further space that the owner frees after a trim has failed with [`DiskError::NoSpace`].
    pub ballast_bytes: u64,
    /// The tables that other trees link too.
    pub shared: SharedTables,
}

impl TrimBudget {
    fn total_bytes(&self) -> u64 {
        self.free_bytes.saturating_add(self.ballast_bytes)
    }
}

/// The tables that a trim has read and left unchanged, by file number.
#[derive(Default)]
pub(super) struct Untrimmed(RefCell<BTreeMap<u64, Skipped>>);

/// The circumstances in which a table was not trimmed. It is read again only after they have changed.
struct Skipped {
    flushed_index: u64,
    is_last_link: bool,
    /// The space that the trim needs, or `None` if the table has too little dead data.
    needed_bytes: Option<u64>,
}

/// The dead data of one table. The sizes are those of keys and values before compression.
#[derive(Default)]
struct Findings {
    /// The keys that a newer table has too, in ascending order.
    hidden: Vec<(KeyspaceId, Vec<u8>)>,
    /// Whether there are more such keys.
    is_partial: bool,
    total_bytes: u64,
    dead_bytes: u64,
    /// The records that the tree does not own.
    foreign_bytes: u64,
}

impl Findings {
    fn is_worthwhile(&self) -> bool {
        self.is_partial || self.dead_bytes * DEAD_DIVISOR > self.total_bytes - self.foreign_bytes
    }

    /// Estimates what remains of a file of `file_bytes`.
    fn output_bytes(&self, file_bytes: u64) -> u64 {
        let live_bytes = self.total_bytes - self.dead_bytes - self.foreign_bytes;
        (u128::from(file_bytes) * u128::from(live_bytes) / u128::from(self.total_bytes.max(1))) as u64
    }
}

/// Returns a value that is greater for the tables of older runs.
fn age(entry: &TableEntry) -> (u8, Reverse<u64>) {
    (entry.level, Reverse(entry.run))
}

fn key_range(entry: &TableEntry) -> KeyRange {
    let start = encoded_key(entry.bounds.smallest());
    let mut end = encoded_key(entry.bounds.largest());
    end.push(0);
    KeyRange { start, end: Some(end) }
}

impl<D: Disk> Trimmer<'_, D> {
    /// Whether [`Trimmer::trim`] has a table to examine.
    pub fn can_trim(&self, budget: &TrimBudget) -> bool {
        self.next_to_trim(budget).is_some()
    }

    /// Returns the least space that would allow one of the trims that did not fit.
    pub fn trim_needed_bytes(&self) -> Option<u64> {
        let skipped = self.untrimmed.0.borrow();
        self.levels.version().live_tables().filter_map(|live| skipped.get(&live.entry.file.number)?.needed_bytes).min()
    }

    /// Reads one table, and trims it if that frees space and fits into `budget`. Returns whether it did.
    ///
    /// The caller must not install a snapshot meanwhile.
    ///
    /// # Errors
    /// Fails on a disk error, on newly found corruption, or if the trim needs the ballast. Retrying is safe.
    pub async fn trim(&self, budget: &TrimBudget) -> Result<bool, StorageError> {
        let _guard = self.compaction_lock.lock().await;
        let Some(live) = self.next_to_trim(budget) else { return Ok(false) };
        let running = self.engine.shares.begin(JobKind::Compaction);
        let result = self.trim_table(&live, budget).await;
        drop((running, live));
        self.engine.purge_and_repin().await;
        result
    }

    fn next_to_trim(&self, budget: &TrimBudget) -> Option<LiveTable<D>> {
        if self.levels.has_exempt_tables() || self.levels.corruption().is_some() {
            return None;
        }
        let untrimmed = self.untrimmed.0.borrow();
        let skipped = |live: &LiveTable<D>| untrimmed.get(&live.entry.file.number);
        let is_due = |live: &&LiveTable<D>| {
            skipped(live).is_none_or(|it| {
                it.flushed_index != self.levels.flushed_index()
                    || it.is_last_link != self.visibility.is_last_link(live, &budget.shared)
                    || it.needed_bytes.is_some_and(|bytes| bytes <= budget.total_bytes())
            })
        };
        // Tables alternate, and tombstones come after the values that they hide.
        let rank = |live: &&LiveTable<D>| {
            let examined_index = skipped(live).map(|it| it.flushed_index);
            (self.visibility.is_last_link(live, &budget.shared), Reverse(examined_index), age(&live.entry))
        };
        self.levels.version().live_tables().filter(is_due).max_by_key(rank).cloned()
    }

    async fn trim_table(&self, live: &LiveTable<D>, budget: &TrimBudget) -> Result<bool, StorageError> {
        let flushed_index = self.levels.flushed_index();
        let is_last_link = self.visibility.is_last_link(live, &budget.shared);
        let skip = |needed_bytes| {
            let version = self.levels.version();
            let mut untrimmed = self.untrimmed.0.borrow_mut();
            untrimmed.retain(|number, _| version.live_tables().any(|it| it.entry.file.number == *number));
            untrimmed.insert(live.entry.file.number, Skipped { flushed_index, is_last_link, needed_bytes });
        };
        let findings = self.find_dead_data(live).await?;
        let is_worthwhile = is_last_link || findings.is_worthwhile();
        let needed_bytes = findings.output_bytes(live.entry.file.bytes);
        if !is_worthwhile || needed_bytes > budget.total_bytes() {
            skip(is_worthwhile.then_some(needed_bytes));
            return Ok(false);
        }
        if needed_bytes > budget.free_bytes {
            return Err(DiskError::NoSpace { path: self.engine.tables_dir.clone() }.into());
        }
        let result = self.rewrite_without(live, findings.hidden).await;
        if result.is_err() && budget.ballast_bytes == 0 {
            // The estimate may have been too low, and another table may fit.
            skip(Some(live.entry.file.bytes));
        }
        result?;
        self.forget_measurements_above(&live.entry);
        Ok(true)
    }

    async fn find_dead_data(&self, live: &LiveTable<D>) -> Result<Findings, StorageError> {
        let version = self.levels.version();
        let is_newer = |run: &&Arc<Run<D>>| run.live_tables().iter().all(|it| age(&it.entry) < age(&live.entry));
        let newer_runs: Vec<_> = version.runs.iter().filter(is_newer).cloned().collect();
        let mut newer = MergeIter::of_runs(&newer_runs, key_range(&live.entry));
        let mut has_newer = newer.next().await?;
        let is_in_older_table = version.key_predicate(|entry| age(entry) > age(&live.entry));
        let key_filter = self.visibility.key_filter(&version);
        let log_time_ms = version.with_log_time(&self.levels.compaction_options(self.engine)).log_time_ms;
        let mut iter = live.iter(KeyRange::all());
        let mut yielder = YieldBudget::for_job(&self.engine.shares, JobKind::Compaction);
        let mut findings = Findings::default();
        let mut memory_bytes = 0;
        while iter.next().await? {
            let Some(current) = iter.current() else { break };
            let key = current.key;
            while has_newer && newer.current().is_some_and(|it| it.key < key) {
                has_newer = newer.next().await?;
                yielder.consume(key.1.len()).await;
            }
            let is_hidden = has_newer && newer.current().is_some_and(|it| it.key == key);
            let value_bytes = current.record.value.map_or(0, <[u8]>::len) as u64;
            let bytes = key.1.len() as u64 + value_bytes;
            findings.total_bytes += bytes;
            findings.is_partial = memory_bytes > HIDDEN_KEYS_BYTES_MAX;
            if key_filter.as_ref().is_some_and(|owns| !owns(key)) {
                findings.foreign_bytes += bytes;
            } else if is_hidden && !findings.is_partial {
                findings.hidden.push((key.0, key.1.to_vec()));
                findings.dead_bytes += bytes;
                memory_bytes += size_of::<(KeyspaceId, Vec<u8>)>() + key.1.len();
            } else if current.record.as_of(log_time_ms).value.is_none() {
                findings.dead_bytes += if is_in_older_table(key) { value_bytes } else { bytes };
            }
            yielder.consume(bytes as usize).await;
        }
        Ok(findings)
    }

    /// Rewrites a table without the sorted `keys`.
    async fn rewrite_without(&self, live: &LiveTable<D>, keys: Vec<(KeyspaceId, Vec<u8>)>) -> Result<(), StorageError> {
        let owns = self.visibility.key_filter(&self.levels.version());
        let keeps = Arc::new(move |key: TreeKey<'_>| {
            let is_listed = keys.binary_search_by(|(keyspace, bytes)| (*keyspace, &bytes[..]).cmp(&key)).is_ok();
            !is_listed && owns.as_ref().is_none_or(|owns| owns(key))
        });
        let local_writer = self.compactor.local_writer();
        let write = async move |runs: Vec<Arc<Run<D>>>, output: OutputOptions| {
            local_writer(runs, OutputOptions { key_filter: Some(keeps.clone()), ..output }).await
        };
        self.compactor.rewrite_table(live, &write).await
    }

    /// The newer tables hide less after a trim, and some of their tombstones are no longer needed.
    fn forget_measurements_above(&self, trimmed: &TableEntry) {
        let range = key_range(trimmed);
        let version = self.levels.version();
        for LiveTable { entry, table } in version.live_tables().filter(|it| age(&it.entry) < age(trimmed)) {
            if let Ok(table) = table
                && range.overlaps(entry.bounds.smallest(), entry.bounds.largest())
            {
                table.dead_data().hidden_bytes.set(None);
                table.dead_data().hidden_entries.set(None);
                self.untrimmed.0.borrow_mut().remove(&entry.file.number);
            }
        }
        self.levels.update_compaction_inputs(self.engine);
    }
}
