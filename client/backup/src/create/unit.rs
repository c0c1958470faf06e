//! Writes one unit from the best source that serves it: a merge join of each slice with that of the previous backup.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::ensure;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use super::Plan;
use crate::layer::record::{Record, Summary};
use crate::layer::{LayerWriter, Merge, verify_slice};
use crate::location::Reply;
use crate::manifest::{BackupId, Gap, LAYERS_MAX, Layer, Level, Settings, Slice, Unit};
use crate::reporter::{Reporter, Silent};
use crate::repository::{Damaged, Repository};

/// A unit that has lost this many pins of one level goes on with the next. A rolling restart costs up to 9.
const PINS_MAX: usize = 10;

/// The error of a source that cannot serve a unit. Another source may.
#[derive(Debug)]
pub struct Unavailable(pub String);

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unavailable {}

/// The cluster that a backup reads.
pub trait Source: Send + Sync {
    /// Returns one state of `unit` at `level`, or else fails with [`Unavailable`].
    fn open<'a>(&'a self, unit: &'a Unit, level: Level) -> Reply<'a, Box<dyn View + 'a>>;
    /// Returns whether `keyspace` has been dropped.
    fn is_dropped(&self, keyspace: u32) -> BoxFuture<'_, bool>;
}

/// One state of a unit.
pub trait View: Send + Sync {
    /// Reads `keyspace` in ascending order. The stream fails with [`Unavailable`] if the state is lost.
    fn pages<'a>(&'a self, keyspace: &'a Settings) -> BoxStream<'a, anyhow::Result<Page>>;
    /// Tells that no process will read the state again.
    fn finish(&self) {}
}

/// Consecutive records, which may be none, with the owners that an eventual read has missed.
pub type Page = (Vec<Record>, Option<Gap>);

/// Returns the layers of the previous backup on which the next one builds.
///
/// Once the deltas reach half of the full layer, a new full layer replaces all. A chain that is merely long is replaced
/// by one delta against the full layer. A restore thus reads at most [`LAYERS_MAX`] layers and little dead data.
fn layers_to_keep(layers: &[Layer]) -> &[Layer] {
    let Some((full, deltas)) = layers.split_first() else { return layers };
    // Deletions are small, but leave dead records in the full layer.
    let is_large = |size: fn(&Layer) -> u64| deltas.iter().map(size).fold(0, u64::saturating_add) > size(full) / 2;
    match layers.len() {
        _ if is_large(|layer| layer.bytes) || is_large(|layer| layer.records) => &[],
        LAYERS_MAX.. => &layers[..1],
        _ => layers,
    }
}

/// The state that the units of one backup share.
pub struct UnitWriter {
    pub plan: Plan,
    id: BackupId,
    repository: Repository,
    source: Arc<dyn Source>,
    reporter: Arc<dyn Reporter>,
    read_bytes: AtomicU64,
}

impl UnitWriter {
    pub fn new(
        repository: &Repository,
        (id, plan): (BackupId, Plan),
        source: Arc<dyn Source>,
        reporter: Arc<dyn Reporter>,
    ) -> Self {
        UnitWriter { plan, id, repository: repository.clone(), source, reporter, read_bytes: AtomicU64::new(0) }
    }

    /// Writes the layers of the `planned` unit, and then its file `name`. All slices come from one view, so the unit
    /// starts again from its first key if that is lost.
    pub async fn write(&self, planned: &Unit, name: &str) -> anyhow::Result<()> {
        let mut unit = planned.clone();
        let mut lost_pins = 0;
        loop {
            let (error, was_open) = match self.source.open(planned, unit.level).await {
                Err(error) => (error, false),
                Ok(view) => match self.write_slices(planned, Ok(&*view)).await {
                    Err(error) => (error, true),
                    Ok(slices) => {
                        return self.repository.put_json(name, &Unit { slices, ..unit }).await.map(|()| view.finish());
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
                    let slices = self.write_slices(planned, Err(&cause)).await?;
                    let cause = Some(format!("the previous backup's keys are kept for {cause}"));
                    return self.repository.put_json(name, &Unit { level: Level::Stale, cause, slices, ..unit }).await;
                }
            }
        }
    }

    /// Returns a slice for each keyspace that still exists. Without a view, these are the previous backup's.
    async fn write_slices(&self, planned: &Unit, view: Result<&dyn View, &str>) -> anyhow::Result<Vec<Slice>> {
        let mut slices = Vec::new();
        for keyspace in &self.plan.draft.keyspaces {
            if keyspace.pool != planned.shard.pool() {
                continue;
            }
            let written = match (view, planned.slice(keyspace.id)) {
                (Ok(view), old) => self.write_slice(view, keyspace, old).await,
                (Err(_), Some(old)) => verify_slice(&self.repository, old, &Silent).await.map(|()| old.clone()),
                (Err(cause), None) => Err(Unavailable(cause.to_owned()).into()),
            };
            match written {
                Ok(slice) => slices.push(slice),
                Err(_) if self.source.is_dropped(keyspace.id).await => {}
                Err(error) => return Err(error.context(format!("cannot back up keyspace {}", keyspace.name))),
            }
        }
        Ok(slices)
    }

    async fn write_slice(&self, view: &dyn View, keyspace: &Settings, old: Option<&Slice>) -> anyhow::Result<Slice> {
        let kept = old.map_or(&[][..], |old| layers_to_keep(&old.layers));
        match self.write_differences(view, keyspace, kept).await {
            Err(damage) if damage.is::<Damaged>() => {
                self.reporter.warn(&format!("the previous backup is damaged: {damage}; writing its keys again"));
                self.write_differences(view, keyspace, &[]).await
            }
            written => written,
        }
    }

    /// Reads a slice, and writes the records in which it differs from the layers `kept`.
    async fn write_differences(&self, view: &dyn View, keyspace: &Settings, kept: &[Layer]) -> anyhow::Result<Slice> {
        // Each attempt has its own name, so that a late upload of an abandoned one overwrites nothing.
        let name = format!("{}_{}_{:016x}", self.id, keyspace.id, rand::random::<u64>());
        let mut writer = LayerWriter::new(&self.repository, name);
        let mut base = Merge::open(&self.repository, kept).await?;
        let mut old = base.next().await?;
        let mut last_key = None;
        let mut summary = Summary::new();
        let mut pages = view.pages(keyspace);
        let mut widest_gap = None;
        while let Some((page, gap)) = pages.try_next().await? {
            widest_gap = gap.into_iter().chain(widest_gap).min_by_key(|gap| gap.reached);
            let bytes = page.iter().map(Record::bytes).sum::<usize>() as u64;
            let total = self.read_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            self.reporter.set_read_bytes(total);
            for record in page {
                let is_ascending = last_key.replace(record.key.clone()).is_none_or(|last| last < record.key);
                ensure!(is_ascending, "the cluster returned keys out of order; use the kvctl of the nodes' release");
                let mut unchanged = None;
                while let Some(passed) = old.take_if(|old| old.key <= record.key) {
                    if passed.key < record.key {
                        writer.push(&Record::deletion(passed.key)).await?;
                    } else if passed.is_same_write(&record) {
                        unchanged = Some(passed);
                    }
                    old = base.next().await?;
                }
                summary.add(unchanged.as_ref().unwrap_or(&record));
                if unchanged.is_none() {
                    writer.push(&record).await?;
                }
            }
        }
        while let Some(passed) = old {
            writer.push(&Record::deletion(passed.key)).await?;
            old = base.next().await?;
        }
        let added = writer.finish().await?;
        let layers = kept.iter().cloned().chain(added).collect();
        Ok(Slice { keyspace: keyspace.id, layers, content: summary.finish(), gaps: Vec::from_iter(widest_gap) })
    }
}
