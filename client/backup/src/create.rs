//! Writes a backup in three steps: its plan, each of its units, and its manifest.
//!
//! Each step ends with a file, so any process can take the next one. That both resumes a backup and shares its work.

mod slice;
mod unit;

#[cfg(test)]
pub(crate) use slice::COMPARISON_PERIOD_MS;
pub(crate) use slice::Doubt;
pub(crate) use unit::{Page, Source, Unavailable, View};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{bail, ensure};
use ringkv::Part;
use ringkv_wire::ids::Position;
use serde::{Deserialize, Serialize};

use crate::layer::{DATA, verify_layer};
use crate::manifest::{BackupId, FORMAT, Layer, Level, LogCursor, Manifest, Quality, Unit, UnitList};
use crate::prune;
use crate::reporter::{Phase, Reporter};
use crate::repository::{Damaged, Full, Repository, unless_damaged};
use crate::{Jobs, refused};
use unit::UnitWriter;

/// The number of heartbeats within [`Repository::idle_after`].
const HEARTBEATS: u32 = 5;
/// The number of units whose cursors share a file.
const CURSOR_FILE_UNITS: usize = 256;

/// The content of a pending file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The future manifest. Each unit has the level to try first, and no slices.
    #[serde(flatten)]
    pub draft: Manifest,
    /// The handle of the snapshot.
    pub snapshot: Option<String>,
    /// Whether a unit fails instead of falling back to a lower level.
    pub requires_snapshot: bool,
    /// Whether each slice from a change log is also read in full.
    #[serde(default)]
    pub compares: bool,
    /// Whether the layers of each slice from a change log are read.
    #[serde(default)]
    pub verifies: bool,
    /// The units of the backup on which this one builds.
    #[serde(default)]
    pub base: UnitList,
    /// For each unit, the IDs of its watched keyspaces with the ends of their logs before the snapshot. They
    /// have files of their own, because their number is that of the shards times that of the keyspaces.
    #[serde(skip)]
    pub cursors: Vec<Vec<(u32, LogCursor)>>,
}

impl Plan {
    fn cursor(&self, unit: usize, keyspace: u32) -> Option<LogCursor> {
        self.cursors.get(unit)?.iter().find(|(id, _)| *id == keyspace).map(|&(_, cursor)| cursor)
    }
}

/// The result of one process's work on a backup.
#[derive(Debug, Default)]
pub struct Written {
    /// The number of units that this process has read from the cluster.
    pub units: usize,
    /// The size of the keys and values that it has read from the cluster.
    pub read_bytes: u64,
    /// Whether damage in earlier backups was found meanwhile. This backup does not share it.
    pub has_found_damage: bool,
    /// The manifest, or `None` while other parts have units left.
    pub manifest: Option<Manifest>,
}

/// Writes the pending file and the cursors. The backup builds on `base`, if that is of the same cluster.
///
/// `base` must have been complete before the snapshot. A change log cannot take a base back to an earlier state.
pub(crate) async fn begin(
    repository: &Repository,
    id: BackupId,
    mut plan: Plan,
    base: Option<BackupId>,
    reporter: &dyn Reporter,
) -> anyhow::Result<()> {
    repository.put(&id.permit_file(), Vec::new()).await?;
    let head = match base {
        Some(base) => unless_damaged_base(repository.manifest_head(base).await, reporter)?,
        None => None,
    };
    let head = head.filter(|head| head.format > 1 && head.cluster == plan.draft.cluster);
    let has_base = head.is_some();
    plan.base = head.map(|head| UnitList { units: head.units, unit_list: head.unit_list }).unwrap_or_default();
    repository.put_json(&id.pending_file(), &plan).await?;
    // A prune deletes a manifest before it reads the pending files. It sees this one, or the base is gone.
    if let Some(base) = base.filter(|_| has_base)
        && !repository.catalog().await?.complete.contains(&base)
    {
        plan.base = UnitList::default();
        repository.put_json(&id.pending_file(), &plan).await?;
    }
    for (number, cursors) in plan.cursors.chunks(CURSOR_FILE_UNITS).enumerate() {
        if cursors.iter().any(|of_unit| !of_unit.is_empty()) {
            repository.put_json(&cursor_file(id, number), &Cursors { units: cursors.to_vec() }).await?;
        }
    }
    Ok(())
}

/// The content of a file of cursors.
#[derive(Default, Serialize, Deserialize)]
struct Cursors {
    units: Vec<Vec<(u32, LogCursor)>>,
}

fn unless_damaged_base<T: Default>(read: anyhow::Result<T>, reporter: &dyn Reporter) -> anyhow::Result<T> {
    read.or_else(|error| {
        let damage = error.downcast::<Damaged>()?;
        reporter.warn(&format!("the previous backup is damaged: {damage}; writing a full backup"));
        Ok(T::default())
    })
}

/// Returns the plan of the unfinished backup `id`.
pub(crate) async fn read_plan(repository: &Repository, id: BackupId) -> anyhow::Result<Plan> {
    let missing = || refused(format!("the location has no unfinished backup {id}; see `kvctl backup list`"));
    let mut plan: Plan = repository.get_json(&id.pending_file()).await?.ok_or_else(missing)?;
    if plan.draft.format != FORMAT {
        return Err(refused(format!("an earlier release has begun backup {id}; run a new backup")));
    }
    if plan.draft.keyspaces.iter().any(|keyspace| keyspace.watch_ms.is_some()) {
        for number in 0..plan.draft.units.len().div_ceil(CURSOR_FILE_UNITS) {
            // A missing cursor only costs the next backup a full read.
            let found: Option<Cursors> = unless_damaged(repository.get_json(&cursor_file(id, number)).await)?;
            plan.cursors.extend(found.unwrap_or_default().units);
            plan.cursors.resize((number + 1) * CURSOR_FILE_UNITS, Vec::new());
        }
    }
    Ok(plan)
}

/// Writes the units of `part` that are missing or damaged, and then the manifest if no unit is left.
///
/// A backup that fills its location is given up, because its data would make every later backup fail too.
pub(crate) async fn write(
    repository: &Repository,
    (id, mut plan): (BackupId, Plan),
    source: Arc<dyn Source>,
    (part, jobs): (Part, &Jobs),
) -> anyhow::Result<Written> {
    let write = async {
        let base = unless_damaged_base(std::mem::take(&mut plan.base).read(repository).await, &*jobs.reporter)?;
        let repository = repository.clone();
        let reporter = jobs.reporter.clone();
        let read_bytes = AtomicU64::new(0);
        let damaged = repository.catalog().await?.damaged;
        let writer = Arc::new(UnitWriter { plan, id, repository, source, reporter, base, damaged, read_bytes });
        let units = write_units(&writer, part, jobs).await?;
        let has_found_damage = !writer.repository.catalog().await?.damaged.is_subset(&writer.damaged);
        let manifest = finish(&writer, part, jobs).await?;
        anyhow::Ok(Written { units, has_found_damage, read_bytes: writer.read_bytes.load(Ordering::Relaxed), manifest })
    };
    let written = tokio::select! {
        biased;
        written = write => written,
        never = send_heartbeats(repository, id) => match never {},
    };
    match written {
        Err(error) if error.is::<Full>() => {
            drop(repository.uploads.write().await);
            prune::give_up(repository, &[id], &*jobs.reporter).await?;
            Err(error.context("the backup was given up"))
        }
        written => written,
    }
}

/// Shows a prune that the backup `id` is running. A missed heartbeat can only cost this backup.
async fn send_heartbeats(repository: &Repository, id: BackupId) -> ! {
    while !repository.idle_after.is_zero() {
        tokio::time::sleep(repository.idle_after / HEARTBEATS).await;
        let _next_may_succeed = repository.put(&heartbeat_file(id), rand::random::<[u8; 8]>().into()).await;
    }
    std::future::pending().await
}

/// Returns the number of units that were read from the cluster.
async fn write_units(writer: &Arc<UnitWriter>, part: Part, jobs: &Jobs) -> anyhow::Result<usize> {
    let units = &writer.plan.draft.units;
    let own = Vec::from_iter((0..units.len()).filter(|&number| part.contains(Position(units[number].range.0))));
    jobs.reporter.start_phase(Phase::Backup, own.len() as u64);
    let writes = own.into_iter().map(|number| {
        let writer = writer.clone();
        async move {
            let name = unit_file(writer.id, &writer.plan.draft.units[number]);
            let is_new = !is_intact(&writer, &name).await?;
            if is_new {
                writer.write(number, &name).await?;
            }
            writer.reporter.advance(1);
            Ok(usize::from(is_new))
        }
    });
    Ok(jobs.run(writes).await?.into_iter().sum())
}

/// Writes the manifest, unless another part has units left.
async fn finish(writer: &UnitWriter, part: Part, jobs: &Jobs) -> anyhow::Result<Option<Manifest>> {
    let UnitWriter { repository, id, plan, .. } = writer;
    let reads = plan.draft.units.iter().map(|unit| finished_unit(repository.clone(), unit_file(*id, unit)));
    let Some(finished) = jobs.run(reads).await?.into_iter().collect() else {
        ensure!(part.count() > 1, "files of the running backup were deleted; run a new backup");
        return Ok(None);
    };
    let mut manifest = assemble(writer, finished);
    ensure!(manifest.is_valid(), "the units do not cover the ring; run a new backup");
    commit(repository, *id, &mut manifest, &*jobs.reporter).await?;
    Ok(Some(manifest))
}

pub(crate) fn units_folder(id: BackupId) -> String {
    format!("{DATA}/{id}_units")
}

pub(crate) fn heartbeat_file(id: BackupId) -> String {
    format!("{}/heartbeat", units_folder(id))
}

fn cursor_file(id: BackupId, number: usize) -> String {
    format!("{}/cursors-{number}", units_folder(id))
}

fn unit_file(id: BackupId, unit: &Unit) -> String {
    format!("{}/{}", units_folder(id), unit.shard)
}

/// Reads the file of a finished unit. A unit whose file is damaged counts as unfinished. A wrong answer only repeats
/// work, whereas a proof would list the files of all units for each one.
async fn finished_unit(repository: Repository, name: String) -> anyhow::Result<Option<Unit>> {
    let file = unless_damaged(repository.get_unproven(&name).await)?;
    Ok(file.and_then(|file| serde_json::from_slice(&file).ok()))
}

/// Returns whether an earlier process has finished the unit with the file `name`, and its layers are still intact.
async fn is_intact(writer: &UnitWriter, name: &str) -> anyhow::Result<bool> {
    let repository = &writer.repository;
    let Some(unit) = finished_unit(repository.clone(), name.to_owned()).await? else { return Ok(false) };
    if let Some(cause) = unit.cause.filter(|_| writer.plan.requires_snapshot) {
        return Err(Unavailable(cause).into());
    }
    for slice in &unit.slices {
        let mut checked = writer.check_records(&slice.layers);
        for layer in slice.layers.iter().filter(|it| writer.plan.verifies || Layer::writer(&it.name) == Some(writer.id))
        {
            checked = checked.and(verify_layer(repository, layer).await);
        }
        match checked {
            Err(damage) if damage.is::<Damaged>() => {
                writer.reporter.warn(&format!("{damage}; reading shard {} again", unit.shard));
                return repository.delete(name).await.map(|()| false);
            }
            verified => verified?,
        }
    }
    Ok(true)
}

fn assemble(writer: &UnitWriter, mut units: Vec<Unit>) -> Manifest {
    let draft = &writer.plan.draft;
    units.sort_by_key(|unit| (unit.shard.pool(), unit.range));
    let mut dropped = Vec::new();
    for keyspace in &draft.keyspaces {
        if units.iter().any(|unit| unit.shard.pool() == keyspace.pool && unit.slice(keyspace.id).is_none()) {
            writer.reporter.warn(&format!("keyspace {} was dropped during the backup, and is left out", keyspace.name));
            dropped.push(keyspace.id);
        }
    }
    let has_one_instant = units.iter().all(|unit| unit.level == Level::Snapshot);
    let as_of_ms = if has_one_instant { draft.as_of_ms } else { writer.source.now_ms() };
    let mut manifest = Manifest { units, as_of_ms, ..draft.clone() };
    manifest.retain_keyspaces(|keyspace| !dropped.contains(&keyspace.id));
    let added = manifest.layers().filter(|layer| Layer::writer(&layer.name) == Some(writer.id));
    Manifest { written_bytes: added.fold(0, |sum, layer| layer.bytes.saturating_add(sum)), ..manifest }
}

/// Publishes the manifest, unless another process has. After an error the pending file stays.
async fn commit(
    repository: &Repository,
    id: BackupId,
    manifest: &mut Manifest,
    reporter: &dyn Reporter,
) -> anyhow::Result<()> {
    repository.claim(&manifest.cluster, reporter).await?;
    // A sweep must find this list if the backup is not complete yet.
    manifest.unit_list = UnitList::write(repository, id, &manifest.units).await?;
    let before = repository.catalog().await?;
    if before.complete.contains(&id) {
        return Ok(());
    }
    let is_damaged = manifest.quality(&before.damaged) == Quality::Damaged;
    ensure!(!is_damaged, "damage has just been found in the data of a finished shard");
    let is_permitted = async || anyhow::Ok(repository.get(&id.permit_file()).await?.is_some());
    if before.pending.contains(&id) && is_permitted().await? {
        let units = std::mem::take(&mut manifest.units);
        repository.put_json(&id.manifest_file(), manifest).await?;
        manifest.units = units;
        // Whoever gives up a backup first deletes its permit, and looks for manifests before it deletes any data.
        if is_permitted().await? {
            let _left_to_prune = repository.delete(&id.pending_file()).await;
            return Ok(());
        }
        repository.delete(&id.manifest_file()).await?;
    }
    bail!("another command has given up the backup; run a new backup")
}
