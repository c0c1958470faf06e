//! Assesses a tree for repair: which tables are corrupt, which data is lost, and whether a repair is safe.

use bytes::Bytes;
use ringkv_shard::data_dir::INTERNAL_KEYSPACE;
use ringkv_shard::data_dir::session_keys::FlushRecords;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::manifest::Bounds;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::version;
use serde_json::json;

use crate::offline::Corruption;
use crate::offline::sst::{corrupt_blocks, table_corruption};
use crate::offline::tables::{OpenTable, Record, TableFile};
use crate::print_best_effort;

/// A tree and the health of its tables. Tables are ordered newest run first, and by key within a run.
pub struct TreeAssessment {
    pub shard: ShardId,
    /// The Raft log position that the tables reflect.
    pub flush_point: FlushPoint,
    pub tables: Vec<(TableFile, TableHealth)>,
    /// The reason why the tree must not be rewritten, if any.
    pub refusal: Option<String>,
}

/// The result of verifying one table.
pub enum TableHealth {
    /// The table passed verification.
    Intact(OpenTable),
    /// Some data blocks, or the filter or index, are corrupt. The remaining blocks are readable.
    Partial { table: OpenTable, lost: Vec<(usize, Corruption)>, metadata_error: Option<Corruption>, records_lost: u64 },
    /// The file does not exist.
    Missing(Corruption),
    /// The file exists, but it cannot be opened or its blocks are inconsistent.
    Unreadable(Corruption),
}

impl TableHealth {
    /// Reads and verifies a whole table.
    pub async fn assess(file: &TableFile) -> anyhow::Result<TableHealth> {
        let table = match file.open().await {
            Ok(table) => table,
            Err(error @ StorageError::Disk(DiskError::NotFound { .. })) => {
                return table_corruption(file, error).map(TableHealth::Missing);
            }
            Err(error) => return table_corruption(file, error).map(TableHealth::Unreadable),
        };
        let Err(first) = table.verify().await else { return Ok(TableHealth::Intact(table)) };
        let lost = corrupt_blocks(file, &table).await?;
        let metadata_error =
            table.metadata_error().map(|error| Corruption::from_error(&file.root, error)).transpose()?;
        if lost.is_empty() && metadata_error.is_none() {
            return Ok(TableHealth::Unreadable(Corruption::from_error(&file.root, first)?));
        }
        // The lost records are those that the table's properties count but no readable block contains.
        let mut left = table.entries_and_versions().0;
        let mut blocks = table.blocks();
        while let Some((_, records)) = blocks.next().await {
            left = left.saturating_sub(records.map_or(0, |records| records.len() as u64));
        }
        Ok(TableHealth::Partial { table, lost, metadata_error, records_lost: left })
    }

    /// Returns whether any record is unreadable. A corrupt index or filter loses none.
    pub fn has_lost_records(&self) -> bool {
        match self {
            TableHealth::Intact(_) => false,
            TableHealth::Partial { lost, .. } => !lost.is_empty(),
            TableHealth::Missing(_) | TableHealth::Unreadable(_) => true,
        }
    }

    /// Returns whether a block with keys of the internal keyspace may be lost.
    fn lost_system_keys(&self) -> bool {
        match self {
            TableHealth::Intact(_) => false,
            TableHealth::Partial { table, lost, .. } => {
                lost.iter().any(|(block, _)| table.first_keyspace(*block) == INTERNAL_KEYSPACE)
            }
            TableHealth::Missing(_) | TableHealth::Unreadable(_) => true,
        }
    }

    /// Returns the table, unless it is missing or unreadable.
    fn table(&self) -> Option<&OpenTable> {
        match self {
            TableHealth::Intact(table) | TableHealth::Partial { table, .. } => Some(table),
            TableHealth::Missing(_) | TableHealth::Unreadable(_) => None,
        }
    }

    fn corruptions(&self) -> Vec<&Corruption> {
        match self {
            TableHealth::Intact(_) => Vec::new(),
            TableHealth::Partial { lost, metadata_error, .. } => {
                metadata_error.iter().chain(lost.iter().map(|(_, corruption)| corruption)).collect()
            }
            TableHealth::Missing(corruption) | TableHealth::Unreadable(corruption) => vec![corruption],
        }
    }
}

impl TreeAssessment {
    /// Returns whether all tables are intact.
    pub fn is_intact(&self) -> bool {
        self.tables.iter().all(|(_, health)| matches!(health, TableHealth::Intact(_)))
    }

    /// Returns whether the tree is that of an eventual replica, which is flushed without a Raft configuration.
    pub fn is_eventual(&self) -> bool {
        self.flush_point.config.is_empty() && self.shard != ShardId::HINTS
    }

    /// Returns the number of lost records, or `None` if a whole table is lost and its record count is unknown.
    pub fn records_lost(&self) -> Option<u64> {
        let of = |health: &TableHealth| match health {
            TableHealth::Intact(_) => Some(0),
            TableHealth::Partial { records_lost, .. } => Some(*records_lost),
            TableHealth::Missing(_) | TableHealth::Unreadable(_) => None,
        };
        self.tables.iter().map(|(_, health)| of(health)).sum()
    }

    /// Returns the reason why the tree must not be rewritten, if any.
    ///
    /// `is_sole_in_map` tells that the cluster map lists no other replica. The tree's Raft configuration is that of its
    /// last flush, so it may still name replicas that a recovery or a cancelled move has removed. `is_named` tells
    /// that the operator has asked for this shard.
    pub async fn refusal_reason(&self, store: StoreId, is_sole_in_map: bool, is_named: bool) -> Option<String> {
        if self.is_intact() {
            return None;
        }
        if self.shard == ShardId::HINTS {
            return Some("it holds hints, whose writes are also on a replica; start the node".to_owned());
        }
        let otherwise = format!("if `kvctl status` finds no intact replica, add --shard {}", self.shard);
        if self.is_eventual() {
            return (!is_named).then(|| format!("it belongs to an eventual shard; start the node, or {otherwise}"));
        }
        match Configuration::decode(Bytes::clone(&self.flush_point.config)) {
            Err(error) => return Some(format!("its Raft configuration cannot be decoded: {error}")),
            Ok(_) if is_sole_in_map || is_named => {}
            Ok(Configuration { voters, learners, outgoing, .. }) => {
                let sole_voter = voters.iter().map(|voter| voter.store).eq([store]);
                if !sole_voter || !outgoing.is_empty() {
                    return Some(format!("it has other replicas; start the node and they will repair it; {otherwise}"));
                }
                if let Some(node) = learners.first().map(|learner| learner.store.node) {
                    return Some(format!(
                        "a move has added a replica on node {node}; start this node, and if the shard stays corrupt, \
                         cancel the move as \"Corrupt tables\" in docs/protect/recovery.md describes"
                    ));
                }
            }
        }
        if !is_named && self.tables.iter().any(|(_, health)| matches!(health, TableHealth::Unreadable(_))) {
            return Some(format!(
                "a table cannot be opened or is inconsistent, and its blocks may be intact; {otherwise}"
            ));
        }
        let lost = (0..self.tables.len()).any(|at| self.may_have_lost_sessions(at));
        // A node falls back to the second copy if the first is lost.
        let is_lost = lost && !self.last_flush().await.has_second_copy();
        is_lost.then(|| "its session table may be lost, so a retried write could apply twice".to_owned())
    }

    /// Returns the readable records of the last flush's session table.
    pub async fn last_flush(&self) -> FlushRecords {
        let mut found = FlushRecords::default();
        for (_, health) in &self.tables {
            let Some(table) = health.table() else { continue };
            let mut blocks = table.blocks();
            while let Some((_, records)) =
                blocks.next().await.filter(|(block, _)| table.first_keyspace(*block) == INTERNAL_KEYSPACE)
            {
                let is_last = |record: &Record| {
                    record.keyspace == INTERNAL_KEYSPACE && version::index_of(record.version) == self.flush_point.index
                };
                for record in records.into_iter().flatten().filter(is_last) {
                    found.0.entry(record.key).or_insert(record.value);
                }
            }
        }
        found
    }

    /// Returns whether table `at` may have lost part of the current session table.
    ///
    /// Every flush writes the whole session table, with a version of the flushed index. Session records are therefore
    /// obsolete in a table with only lower versions, or where a newer run covers them with readable blocks.
    fn may_have_lost_sessions(&self, at: usize) -> bool {
        let (file, health) = &self.tables[at];
        let Some(listed) = file.listed().filter(|_| health.lost_system_keys()) else { return false };
        let version_max = health.table().map(|table| table.entries_and_versions().2);
        if version_max.is_some_and(|max| version::index_of(max) < self.flush_point.index) {
            return false;
        }
        let bounds = &listed.entry.bounds;
        let shadows = |(newer, health): &(TableFile, TableHealth)| {
            let Some(table) = health.table() else { return false };
            let (from, to) = table.key_bounds();
            let is_newer = newer.listed().is_some_and(|newer| newer.newer_runs < listed.newer_runs);
            let covers_end = to.0 > INTERNAL_KEYSPACE || (bounds.largest() <= to && !bounds.is_largest_truncated());
            is_newer && !health.lost_system_keys() && from <= bounds.smallest() && covers_end
        };
        bounds.smallest().0 == INTERNAL_KEYSPACE && !self.tables.iter().any(shadows)
    }

    /// Returns whether an older run overlaps a table that lost records, so that old values could reappear.
    fn may_expose_older(&self) -> bool {
        let overlap = |a: &Bounds, b: &Bounds| a.contains(b.smallest()) || b.contains(a.smallest());
        let corrupt = self.tables.iter().filter(|(_, health)| health.has_lost_records());
        corrupt.filter_map(|(file, _)| file.listed()).any(|lost| {
            let older =
                self.tables.iter().filter_map(|(file, _)| file.listed()).filter(|t| t.newer_runs > lost.newer_runs);
            older.map(|older| &older.entry.bounds).any(|bounds| overlap(bounds, &lost.entry.bounds))
        })
    }

    /// Prints each corruption and the resulting data loss.
    pub fn print(&self, as_json: bool) {
        let name = self.shard.to_string();
        for (_, health) in &self.tables {
            let versions = health.table().map(OpenTable::entries_and_versions).map(|(_, min, max)| (min, max));
            for corruption in health.corruptions() {
                if as_json {
                    let mut object = corruption.to_json();
                    object["tree"] = json!(name);
                    object["version_min"] = json!(versions.map(|v| v.0));
                    object["version_max"] = json!(versions.map(|v| v.1));
                    print_best_effort(object);
                } else {
                    let any = if corruption.key_range.is_some() { "any version" } else { "any key" };
                    let of = versions.map_or_else(|| any.to_owned(), |(min, max)| format!("versions {min} to {max}"));
                    print_best_effort(format_args!("{corruption}; {of}"));
                }
            }
        }
        let lost = self.records_lost();
        let older = self.may_expose_older();
        if as_json {
            let mut object = json!({ "kind": "tree", "tree": name, "records_lost": lost, "may_show_older": older });
            object["refused"] = json!(self.refusal);
            print_best_effort(object);
            return;
        }
        print_best_effort(format_args!("tree {name}: {}", describe_loss(lost)));
        match &self.refusal {
            Some(reason) => print_best_effort(format_args!("  repair refused: {reason}")),
            None if older => {
                print_best_effort(
                    "  after a repair, these keys may be absent, have an older value, or reappear after a delete",
                );
            }
            None => print_best_effort("  after a repair, these keys may be absent; no older value can reappear"),
        }
    }
}

/// Formats the result of [`TreeAssessment::records_lost`].
pub fn describe_loss(lost: Option<u64>) -> String {
    lost.map_or_else(|| "a whole table lost".to_owned(), |lost| format!("{lost} records lost"))
}
