//! Writes one unit from the best source that serves it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};

use super::Plan;
use super::slice::{Doubt, SliceWriter};
use crate::layer::record::Record;
use crate::location::Reply;
use crate::manifest::{BackupId, Content, Filter, Gap, Layer, Level, LogCursor, Reading, Settings, Slice, Unit};
use crate::reporter::{Reporter, Silent};
use crate::repository::{Damaged, Repository, damaged};
use crate::verify::verify_slice;

/// A unit that has lost this many pins of one level goes on with the next. A rolling restart costs up to 9.
const PINS_MAX: usize = 10;

/// The error of a source that cannot serve a unit. Another source may.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// The cluster that a backup reads.
pub trait Source: Send + Sync {
    /// Returns one state of `unit` at `level`, or else fails with [`Unavailable`].
    fn open<'a>(&'a self, unit: &'a Unit, level: Level) -> Reply<'a, Box<dyn View + 'a>>;
    /// Returns whether `keyspace` has been dropped.
    fn is_dropped(&self, keyspace: u32) -> BoxFuture<'_, bool>;
    /// Returns the cluster's time, Unix ms.
    fn now_ms(&self) -> u64;
}

/// One state of a unit.
pub trait View: Send + Sync {
    /// Reads `keyspace` in ascending order. The stream fails with [`Unavailable`] if the state is lost.
    fn pages<'a>(&'a self, keyspace: &'a Settings) -> BoxStream<'a, anyhow::Result<Page>>;
    /// Reads all writes of `keyspace` from `cursor` up to this state, the oldest first, or else fails with [`Doubt`].
    fn changes<'a>(
        &'a self,
        _keyspace: &'a Settings,
        _cursor: LogCursor,
    ) -> BoxStream<'a, anyhow::Result<Vec<Record>>> {
        stream::iter([Err(Doubt(Reading::Unreachable).into())]).boxed()
    }
    /// Tells that no process will read the state again.
    fn finish(&self) {}
}

/// Consecutive records, which may be none, with the owners that an eventual read has missed.
pub type Page = (Vec<Record>, Option<Gap>);

/// The state that the units of one backup share.
pub struct UnitWriter {
    pub plan: Plan,
    pub id: BackupId,
    pub repository: Repository,
    pub source: Arc<dyn Source>,
    pub reporter: Arc<dyn Reporter>,
    /// The units of the previous backup, by pool and in ring order.
    pub base: Vec<Unit>,
    /// The layers that had a damage record when this process began.
    pub damaged: BTreeSet<String>,
    /// The size of the keys and values that this process has read from the cluster.
    pub read_bytes: AtomicU64,
}

impl UnitWriter {
    /// Writes the layers of the plan's unit `number`, and then its file `name`. All slices come from one view, so the
    /// unit starts again from its first key if that is lost.
    pub async fn write(&self, number: usize, name: &str) -> anyhow::Result<()> {
        let mut unit = self.plan.draft.units[number].clone();
        let mut lost_pins = 0;
        loop {
            let (error, was_open) = match self.source.open(&unit, unit.level).await {
                Err(error) => (error, false),
                Ok(view) => match self.write_slices(number, &unit, Some(&*view)).await {
                    Err(error) => (error, true),
                    Ok(slices) => {
                        let written = Unit { slices, ..unit.clone() };
                        return self.repository.put_json(name, &written).await.map(|()| view.finish());
                    }
                },
            };
            if !error.is::<Unavailable>() || self.plan.requires_snapshot {
                return Err(error);
            }
            let cause = format!("shard {}: {}", unit.shard, error.root_cause());
            lost_pins += 1;
            match unit.level {
                Level::Shard | Level::Stale if was_open && lost_pins < PINS_MAX => {}
                Level::Snapshot => (unit.level, unit.cause, lost_pins) = (Level::Shard, Some(cause), 0),
                Level::Shard => (unit.level, unit.cause, lost_pins) = (Level::Stale, Some(cause), 0),
                Level::Stale | Level::Scan | Level::Eventual => {
                    let slices = self.write_slices(number, &unit, None).await?;
                    let cause = Some(format!("only the previous backup's keys, if any, are kept for {cause}"));
                    return self.repository.put_json(name, &Unit { level: Level::Stale, cause, slices, ..unit }).await;
                }
            }
        }
    }

    /// Returns a slice for each keyspace that still exists. Without a view, these are the previous backup's, or else
    /// missing: one unreadable shard must not leave all others without a backup.
    async fn write_slices(&self, number: usize, unit: &Unit, view: Option<&dyn View>) -> anyhow::Result<Vec<Slice>> {
        let mut slices = Vec::new();
        for keyspace in self.plan.draft.keyspaces.iter().filter(|keyspace| keyspace.pool == unit.shard.pool()) {
            // A stale state may lack writes from before the cursor.
            let cursor = self.plan.cursor(number, keyspace.id).filter(|_| unit.level != Level::Stale);
            let missing = Slice { keyspace: keyspace.id, is_missing: true, ..Slice::default() };
            let written = match (view, self.previous_slice(unit, keyspace)) {
                (Some(view), old) => {
                    let writer = SliceWriter { backup: self, unit, keyspace, view };
                    writer.write(old.as_ref()).await.map(|slice| Slice { cursor, ..slice })
                }
                (None, Some(old)) => {
                    match verify_slice(&self.repository, &old, &Silent).await.and(self.check_records(&old.layers)) {
                        Err(error) if error.is::<Damaged>() => Ok(missing),
                        verified => verified.map(|()| Slice { reading: Reading::Keys, ..old }),
                    }
                }
                (None, None) => Ok(missing),
            };
            match written {
                Ok(slice) if slice.is_missing && self.source.is_dropped(keyspace.id).await => {}
                Ok(slice) => slices.push(slice),
                Err(_) if self.source.is_dropped(keyspace.id).await => {}
                Err(error) => return Err(error.context(format!("cannot back up keyspace {}", keyspace.name))),
            }
        }
        Ok(slices)
    }

    /// Returns the keys of `unit` in the previous backup. The child of a split filters the layers of its ancestor.
    fn previous_slice(&self, unit: &Unit, keyspace: &Settings) -> Option<Slice> {
        let start = |unit: &Unit| (unit.shard.pool(), unit.range.0);
        let old = self.base[..self.base.partition_point(|old| start(old) <= start(unit))].last()?;
        let slice = old.slice(keyspace.id).filter(|slice| !slice.is_missing && old.range.1 >= unit.range.1)?.clone();
        if old.range == unit.range {
            return Some(slice);
        }
        let filter = Some(Filter { keyspace: keyspace.id, routing: keyspace.routing, range: unit.range });
        let content = Content { is_bound: true, sha256: None, ..slice.content };
        keyspace.eventual.is_none().then_some(Slice { filter, content, ..slice })
    }

    /// Fails with [`Damaged`] if one of `layers` has a damage record.
    pub fn check_records(&self, layers: &[Layer]) -> anyhow::Result<()> {
        let recorded = layers.iter().find(|layer| self.damaged.contains(&layer.name));
        recorded.map_or(Ok(()), |layer| Err(damaged(&layer.name, "has failed an earlier check")))
    }

    pub fn count_read(&self, records: &[Record]) {
        let bytes = records.iter().map(Record::bytes).sum::<usize>() as u64;
        let total = self.read_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.reporter.set_read_bytes(total);
    }
}
