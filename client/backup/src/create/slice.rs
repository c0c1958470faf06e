//! Writes one slice: from its change log if nothing is in doubt, and otherwise by a merge join of all its keys.
//!
//! Both ways add one delta to the layers of the previous backup. **A slice from the log holds the same records as a
//! full read of the same state**, apart from keys that have expired since. A periodic full read checks that.
//!
//! # Invariants
//!
//! - A slice has at most `LAYERS_MAX` layers, the oldest first.
//! - A merge takes only the newest layers, and keeps their deletions unless it takes all.
//! - A slice keeps its filter for as long as it has a layer of an ancestor of its shard.
//! - A slice that is read anew shares no layer with an earlier backup, and so inherits no damage.

use std::collections::BTreeMap;

use anyhow::ensure;
use bytes::Bytes;
use futures_util::TryStreamExt;

use super::unit::{UnitWriter, View};
use crate::DAY_MS;
use crate::layer::record::Record;
use crate::layer::{LayerWriter, Merge, check_segments, policy};
use crate::manifest::{Content, LAYERS_MAX, Layer, LogCursor, Reading, Settings, Slice, Unit};
use crate::reporter::Silent;
use crate::repository::Damaged;
use crate::verify::verify_slice;

/// Each slice is read in full once in this time, ms.
pub const COMPARISON_PERIOD_MS: u64 = 30 * DAY_MS;
/// A change counts for this much memory besides its key and value.
const CHANGE_BYTES: usize = 160;
/// The changes of this many segments are sorted in memory, and become one layer.
const SORTED_SEGMENTS: usize = 8;

/// The error of a change log that may lack a write. The slice is then read in full, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.cause())]
pub struct Doubt(pub Reading);

/// One attempt at a slice.
pub struct SliceWriter<'a> {
    pub backup: &'a UnitWriter,
    pub unit: &'a Unit,
    pub keyspace: &'a Settings,
    pub view: &'a dyn View,
}

impl SliceWriter<'_> {
    /// Returns the slice, without its cursor. `old` is that of the previous backup.
    pub async fn write(&self, old: Option<&Slice>) -> anyhow::Result<Slice> {
        let Some(old) = old else { return self.read_anew(Reading::First).await };
        match self.update(old).await {
            Err(damage) if damage.is::<Damaged>() => {
                self.backup.reporter.warn(&format!("the previous backup is damaged: {damage}; writing its keys again"));
                self.read_anew(Reading::First).await
            }
            written => written,
        }
    }

    async fn update(&self, old: &Slice) -> anyhow::Result<Slice> {
        self.backup.check_records(&old.layers)?;
        if policy::is_outgrown(&old.layers) {
            return self.read_anew(Reading::Rewritten).await;
        }
        let logged = match old.cursor {
            _ if self.keyspace.watch_ms.is_none() => Err(Doubt(Reading::Keys).into()),
            None => Err(Doubt(Reading::First).into()),
            Some(cursor) => self.apply_log(old, cursor).await,
        };
        let plan = &self.backup.plan;
        match logged.map_err(|error| error.downcast::<Doubt>()) {
            Ok(logged) if plan.compares || self.is_due(old.read_in_full_ms, COMPARISON_PERIOD_MS) => {
                self.compare(&logged).await
            }
            // The log alone would carry a damaged layer into every later backup.
            Ok(logged) if plan.verifies || self.is_due(old.verified_ms, DAY_MS) => {
                verify_slice(&self.backup.repository, &logged, &Silent).await?;
                Ok(Slice { verified_ms: plan.draft.started_ms, ..logged })
            }
            Ok(logged) => Ok(logged),
            // Each child would read all layers of its parent, with every backup.
            Err(Ok(Doubt(reading))) if old.filter.is_some() => self.read_anew(reading).await,
            Err(Ok(Doubt(reading))) => Ok(Slice { reading, ..self.join(old).await?.0 }),
            Err(Err(error)) => Err(error),
        }
    }

    /// Returns whether a new period has begun since `last_ms`. The periods of the units are staggered by their ring
    /// positions, so each backup reads an equal share of the data.
    fn is_due(&self, last_ms: u64, period_ms: u64) -> bool {
        let offset_ms = (u64::from(self.unit.range.0) * (period_ms >> 8)) >> 24;
        let period = |ms: u64| ms.saturating_add(offset_ms) / period_ms;
        period(last_ms) != period(self.backup.plan.draft.started_ms)
    }

    /// Stores all keys, so that the slice shares no file with earlier backups.
    async fn read_anew(&self, reading: Reading) -> anyhow::Result<Slice> {
        let (slice, _) = self.join(&Slice { keyspace: self.keyspace.id, ..Slice::default() }).await?;
        assert!(slice.layers.len() <= 1 && slice.filter.is_none(), "a new slice must inherit nothing");
        let is_watched = self.keyspace.watch_ms.is_some();
        Ok(Slice { reading: if is_watched { reading } else { Reading::Keys }, ..slice })
    }

    /// Compares the cluster with the `logged` slice. The result has the cluster's keys in any case.
    async fn compare(&self, logged: &Slice) -> anyhow::Result<Slice> {
        let (mut slice, differences) = self.join(logged).await?;
        // Without the ancestor's layers, later backups and restores read only this shard's keys.
        if slice.filter.is_some() {
            self.merge_layers(&mut slice, 0).await?;
            assert!(slice.layers.len() <= 1, "a layer of the ancestor would add the keys of other shards");
            slice.filter = None;
        }
        Ok(Slice { reading: if differences == 0 { Reading::Compared } else { Reading::Corrected }, ..slice })
    }

    /// Adds the writes from `cursor` up to the view to the layers of `old`. Some of them may be there already.
    async fn apply_log(&self, old: &Slice, cursor: LogCursor) -> anyhow::Result<Slice> {
        check_segments(&self.backup.repository, &old.layers).await?;
        let mut slice = Slice { reading: Reading::Log, ..old.clone() };
        let mut sorted = BTreeMap::new();
        let mut sorted_bytes = 0;
        let mut pages = self.view.changes(self.keyspace, cursor);
        while let Some(page) = pages.try_next().await? {
            self.backup.count_read(&page);
            for record in page {
                // Without the copy, each record could keep a whole reply in memory.
                let record = record.compacted();
                sorted_bytes += CHANGE_BYTES + record.bytes();
                let replaced = sorted.insert(record.key.clone(), record);
                sorted_bytes -= replaced.map_or(0, |replaced| CHANGE_BYTES + replaced.bytes());
            }
            if sorted_bytes >= SORTED_SEGMENTS * self.backup.repository.segment_bytes {
                self.add_changes(&mut slice, std::mem::take(&mut sorted)).await?;
                sorted_bytes = 0;
                // The rest of the log may be longer than the data.
                ensure!(!policy::is_outgrown(&slice.layers), Doubt(Reading::Rewritten));
            }
        }
        debug_assert_eq!(
            sorted_bytes,
            sorted.values().map(|record| CHANGE_BYTES + record.bytes()).sum::<usize>(),
            "the limit on memory must count exactly the buffered changes"
        );
        self.add_changes(&mut slice, sorted).await.map(|()| slice)
    }

    async fn add_changes(&self, slice: &mut Slice, sorted: BTreeMap<Bytes, Record>) -> anyhow::Result<()> {
        if sorted.is_empty() {
            return Ok(());
        }
        let mut content = Content { is_bound: true, sha256: None, ..slice.content.clone() };
        let mut writer = self.new_layer();
        for record in sorted.values() {
            // The log does not tell whether a put has added its key.
            if record.value.is_some() {
                content.add(record);
            }
            writer.push(record).await?;
        }
        self.add_layer(slice, writer.finish().await?).await?;
        content.keys = content.keys.min(slice.layers.iter().map(|layer| layer.records).fold(0, u64::saturating_add));
        slice.content = content;
        Ok(())
    }

    /// Reads all keys, and adds the records in which they differ from `base`. Also counts the keys whose difference no
    /// TTL explains.
    async fn join(&self, base: &Slice) -> anyhow::Result<(Slice, u64)> {
        let mut writer = self.new_layer();
        let mut stored = Merge::open(&self.backup.repository, base).await?;
        let mut old = stored.next().await?;
        let mut last_key = None;
        let mut content = Content::default();
        let mut differences = 0;
        let is_live = |record: &Record| !record.may_have_expired(self.backup.source.now_ms());
        let mut pages = self.view.pages(self.keyspace);
        let mut widest_gap = None;
        while let Some((page, gap)) = pages.try_next().await? {
            widest_gap = gap.into_iter().chain(widest_gap).min_by_key(|gap| gap.reached);
            self.backup.count_read(&page);
            for record in page {
                // The join would take a key that comes late for a deleted one.
                let is_ascending = last_key.replace(record.key.clone()).is_none_or(|last| last < record.key);
                ensure!(is_ascending, "the cluster returned keys out of order; use the kvctl of the nodes' release");
                let mut previous = None;
                while let Some(passed) = old.take_if(|old| old.key <= record.key) {
                    if passed.key < record.key {
                        differences += u64::from(is_live(&passed));
                        writer.push(&Record::deletion(passed.key)).await?;
                    } else {
                        previous = Some(passed);
                    }
                    old = stored.next().await?;
                }
                content.add(&record);
                if !previous.as_ref().is_some_and(|previous| previous.is_same_write(&record)) {
                    let has_same_value =
                        previous.is_some_and(|it| (it.version, &it.value) == (record.version, &record.value));
                    differences += u64::from(!has_same_value && is_live(&record));
                    writer.push(&record).await?;
                }
            }
        }
        while let Some(passed) = old {
            differences += u64::from(is_live(&passed));
            writer.push(&Record::deletion(passed.key)).await?;
            old = stored.next().await?;
        }
        let read_in_full_ms = self.backup.plan.draft.started_ms;
        let mut slice = Slice { content, gaps: Vec::from_iter(widest_gap), read_in_full_ms, ..base.clone() };
        slice.verified_ms = read_in_full_ms;
        self.add_layer(&mut slice, writer.finish().await?).await.map(|()| (slice, differences))
    }

    fn new_layer(&self) -> LayerWriter {
        LayerWriter::new(&self.backup.repository, self.backup.id, &self.keyspace.id.to_string())
    }

    async fn add_layer(&self, slice: &mut Slice, layer: Option<Layer>) -> anyhow::Result<()> {
        slice.layers.extend(layer);
        if let Some(first) = policy::first_to_merge(&slice.layers) {
            assert!(first > 0, "a merge of deltas must not read the full layer");
            self.merge_layers(slice, first).await?;
        }
        assert!(slice.layers.len() <= LAYERS_MAX, "a reader refuses a manifest with more layers");
        Ok(())
    }

    /// Replaces the layers of `slice` from the number `first` on by one.
    async fn merge_layers(&self, slice: &mut Slice, first: usize) -> anyhow::Result<()> {
        let newest = Slice { layers: slice.layers.split_off(first), filter: slice.filter, ..Slice::default() };
        let mut records = Merge::open(&self.backup.repository, &newest).await?;
        let mut writer = self.new_layer();
        while let Some(record) = records.next_or_deletion().await? {
            // A deletion only hides the records of older layers.
            if record.value.is_some() || first > 0 {
                writer.push(&record).await?;
            }
        }
        slice.layers.extend(writer.finish().await?);
        Ok(())
    }
}
