//! The tables of a modelled tree. They hold a sample of the keys, so each entry stands for many real ones.

use crate::compaction::picker::change_logs::LargeLogs;
use crate::compaction::picker::tests::{OPTIONS, meta};
use crate::compaction::picker::{self, Backlog, Compaction, CompactionOptions, Cuts, TableMeta};
use crate::key::{NEVER_MS, TreeKey};
use crate::limits::LAST_LEVEL;
use crate::sst::properties::{ExpirySampler, ExpiryStats};
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A tombstone is this many times smaller than a value.
const TOMBSTONE_DIVISOR: u64 = 32;

#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub keyspace: KeyspaceId,
    pub key: [u8; 8],
    pub is_tombstone: bool,
    pub expiry_ms: u64,
}

impl Entry {
    pub(super) fn value(key: u64) -> Entry {
        Entry { keyspace: KeyspaceId(1), key: key.to_be_bytes(), is_tombstone: false, expiry_ms: NEVER_MS }
    }

    fn tree_key(&self) -> TreeKey<'_> {
        (self.keyspace, &self.key)
    }

    fn bytes(&self, value_bytes: u64) -> u64 {
        if self.is_tombstone { value_bytes / TOMBSTONE_DIVISOR } else { value_bytes }
    }
}

struct Table {
    number: u64,
    level: u8,
    run: u64,
    entries: Vec<Entry>,
    bytes: u64,
    tombstones: u64,
    expiring: Option<ExpiryStats>,
}

#[derive(Default)]
pub(super) struct Tree {
    /// The bytes for which one entry with a value stands.
    value_bytes: u64,
    tables: Vec<Table>,
    last_number: u64,
    log_time_ms: u64,
    pub backlog: Backlog,
    pub runs: usize,
    /// The next compaction, and its slot: 0 for a move or with input in level 0, and otherwise 1.
    pub due: Option<(Compaction, usize)>,
}

impl Tree {
    /// Returns an empty tree, whose tables get the numbers after `last_number`.
    pub(super) fn new(value_bytes: u64, last_number: u64) -> Tree {
        Tree { value_bytes, last_number, ..Tree::default() }
    }

    pub(super) fn table_count(&self) -> usize {
        self.tables.len()
    }

    fn options(&self) -> CompactionOptions {
        CompactionOptions { log_time_ms: self.log_time_ms, ..OPTIONS }
    }

    fn metas(&self) -> Vec<TableMeta<'_>> {
        let metas = self.tables.iter().map(|table| TableMeta {
            bytes: table.bytes,
            tombstones: table.tombstones,
            reclaimable_bytes: (2 * table.tombstones).saturating_sub(table.entries.len() as u64) * self.value_bytes,
            expiring: table.expiring.as_ref(),
            smallest: table.entries[0].tree_key(),
            largest: table.entries[table.entries.len() - 1].tree_key(),
            ..meta(table.number, table.level, table.run, 0, (&[], &[]))
        });
        metas.collect()
    }

    fn plan(&mut self) {
        let metas = self.metas();
        let has_level0 = |it: &Compaction| metas.iter().any(|t| t.level == 0 && it.inputs.contains(&t.number));
        let slot = |it: &Compaction| usize::from(!it.trivial_move && !has_level0(it));
        let due = picker::pick_compaction(&metas, &self.options()).map(|it| (it.clone(), slot(&it)));
        let runs = metas.iter().map(|t| (t.level, t.run)).collect::<BTreeSet<_>>().len();
        self.backlog = picker::backlog(&metas, &self.options());
        self.due = due;
        self.runs = runs;
    }

    fn table(&self, number: u64, (level, run): (u8, u64), entries: Vec<Entry>) -> Table {
        let mut sampler = ExpirySampler::default();
        entries.iter().for_each(|entry| sampler.add(entry.bytes(self.value_bytes) as usize, entry.expiry_ms));
        let expiries = || entries.iter().map(|entry| entry.expiry_ms).filter(|&at_ms| at_ms != NEVER_MS);
        let expiring = expiries().min().zip(expiries().max()).map(|(first_ms, last_ms)| ExpiryStats {
            entries: expiries().count() as u64,
            first_ms,
            last_ms,
            quantiles_ms: sampler.quantiles_ms(),
        });
        let bytes = entries.iter().map(|entry| entry.bytes(self.value_bytes)).sum();
        let tombstones = entries.iter().filter(|entry| entry.is_tombstone).count() as u64;
        Table { number, level, run, entries, bytes, tombstones, expiring }
    }

    /// Writes the first of `entries` for each key, unless it can be dropped. Returns the written bytes.
    fn write(&mut self, place: (u8, u64), mut entries: Vec<Entry>, table_bytes: u64) -> u64 {
        entries.sort_by_key(|entry| (entry.keyspace, u64::from_be_bytes(entry.key)));
        entries.dedup_by_key(|entry| (entry.keyspace, entry.key));
        // An expiring key is written only once, so it hides no older value.
        entries.retain(|entry| entry.expiry_ms > self.log_time_ms && !(entry.is_tombstone && place.0 == LAST_LEVEL));
        let metas = self.metas();
        let Cuts { boundaries, min_table_bytes } = Cuts::for_level(&metas, place.0, &self.options());
        let logs = LargeLogs::find(&metas, entries.iter().map(|it| (it.keyspace, self.value_bytes)), &self.options());
        let range_of = |entry: &Entry| boundaries.partition_point(|boundary| *boundary <= entry.tree_key());
        let mut bytes = 0;
        let is_same_table = |last: &Entry, next: &Entry| {
            bytes += last.bytes(self.value_bytes);
            let is_cut = bytes >= table_bytes
                || (bytes >= min_table_bytes && range_of(last) != range_of(next))
                || logs.section(last.tree_key()) != logs.section(next.tree_key());
            bytes *= u64::from(!is_cut);
            !is_cut
        };
        let parts = entries.chunk_by(is_same_table).zip(self.last_number + 1..);
        let tables = Vec::from_iter(parts.map(|(part, number)| self.table(number, place, part.to_vec())));
        let written_bytes = tables.iter().map(|table| table.bytes).sum();
        self.last_number += tables.len() as u64;
        self.tables.extend(tables);
        written_bytes
    }

    /// Adds `entries` as the run of `level`, in tables of `table_bytes` that ignore the ranges of the other levels.
    pub(super) fn add_level(&mut self, level: u8, entries: Vec<Entry>, table_bytes: u64) {
        let others = std::mem::take(&mut self.tables);
        self.write((level, 0), entries, table_bytes);
        self.tables.extend(others);
        self.plan();
    }

    /// Writes `entries`, oldest first, to level 0. Returns the written bytes.
    pub(super) fn flush(&mut self, mut entries: Vec<Entry>, log_time_ms: u64) -> u64 {
        self.log_time_ms = log_time_ms;
        entries.reverse();
        let run = self.tables.iter().map(|t| t.run).max().unwrap_or(0) + 1;
        let written_bytes = self.write((0, run), entries, u64::MAX);
        self.plan();
        written_bytes
    }

    /// Carries out `compaction`, and returns the bytes that it writes.
    pub(super) fn compact(&mut self, compaction: &Compaction) -> u64 {
        let is_input = |t: &Table| compaction.inputs.contains(&t.number);
        let mut written_bytes = 0;
        if compaction.trivial_move {
            for table in self.tables.iter_mut().filter(|t| is_input(t)) {
                table.level = compaction.level;
                table.run = compaction.run;
            }
        } else {
            let mut inputs = Vec::from_iter(self.tables.iter().filter(|t| is_input(t)));
            inputs.sort_by_key(|t| (t.level, Reverse(t.run)));
            let entries = inputs.iter().flat_map(|t| &t.entries).copied().collect();
            written_bytes = self.write((compaction.level, compaction.run), entries, compaction.table_bytes);
            self.tables.retain(|t| !is_input(t));
        }
        self.plan();
        written_bytes
    }
}
