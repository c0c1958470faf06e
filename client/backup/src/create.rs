//! Writes a backup in three steps: its plan, each of its units, and its manifest.
//!
//! Each step ends with a file, so any process can take the next one. That both resumes a backup and shares its work.

mod unit;

pub(crate) use unit::{Page, Source, Unavailable, View};

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use anyhow::{bail, ensure};
use ringkv_admin::text::count;
use serde::{Deserialize, Serialize};

use crate::layer::{DATA, verify_slice};
use crate::manifest::{BackupId, FORMAT, Layer, Manifest, Unit};
use crate::prune::is_abandoned;
use crate::reporter::{Phase, Reporter, Silent};
use crate::repository::{Damaged, Repository, unless_damaged};
use crate::{Jobs, refused};
use unit::UnitWriter;

/// The content of a pending file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The future manifest. Each unit has the level to try first, and the slices of the previous backup.
    #[serde(flatten)]
    pub draft: Manifest,
    /// The handle of the snapshot.
    pub snapshot: Option<String>,
    /// Whether a unit fails instead of falling back to a lower level.
    pub requires_snapshot: bool,
}

/// The share of the units that one process writes. Its text is `I/N`, where I counts from 1.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    index: usize,
    count: usize,
}

impl Part {
    /// All units.
    pub const ALL: Part = Part { index: 0, count: 1 };
}

impl FromStr for Part {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Part, &'static str> {
        let numbers = text.split_once('/').and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()));
        match numbers {
            Some((number @ 1.., count)) if number <= count => Ok(Part { index: number - 1, count }),
            _ => Err("expected I/N with I from 1 to N, such as 2/4"),
        }
    }
}

/// The result of one process's work on a backup.
#[derive(Debug)]
pub struct Written {
    /// The number of units that this process has read from the cluster.
    pub units: usize,
    /// The manifest, or `None` while other parts have units left.
    pub manifest: Option<Manifest>,
}

/// Writes the pending file. Unless `is_full`, the backup builds on the newest one, if that is of the same cluster.
pub(crate) async fn begin(
    repository: &Repository,
    id: BackupId,
    plan: &Plan,
    is_full: bool,
    reporter: &dyn Reporter,
) -> anyhow::Result<()> {
    if let Some(newest) = repository.catalog().await?.complete.pop_last().filter(|_| !is_full) {
        match repository.manifest(newest).await {
            Ok(Some(base)) if base.format == FORMAT && base.cluster == plan.draft.cluster => {
                let mut slices =
                    BTreeMap::from_iter(base.units.into_iter().map(|it| ((it.shard, it.range), it.slices)));
                let mut plan = plan.clone();
                for unit in &mut plan.draft.units {
                    unit.slices = slices.remove(&(unit.shard, unit.range)).unwrap_or_default();
                }
                repository.put_json(&id.pending_file(), &plan).await?;
                // A prune deletes a manifest before it reads the pending files. It sees this one, or the base is gone.
                if repository.catalog().await?.complete.contains(&newest) {
                    return Ok(());
                }
            }
            Ok(_) => {}
            Err(error) if error.is::<Damaged>() => {
                reporter.warn(&format!("the previous backup is damaged: {error}; writing a full backup"));
            }
            Err(error) => return Err(error),
        }
    }
    repository.put_json(&id.pending_file(), plan).await
}

/// Returns the plan of the unfinished backup `id`.
pub(crate) async fn read_plan(repository: &Repository, id: BackupId) -> anyhow::Result<Plan> {
    let missing = || refused(format!("the location has no unfinished backup {id}; see `kvctl backup list`"));
    repository.get_json(&id.pending_file()).await?.ok_or_else(missing)
}

/// Writes the units of `part` that are missing or damaged, and then the manifest if no unit is left.
pub(crate) async fn write(
    repository: &Repository,
    (id, plan): (BackupId, Plan),
    source: Arc<dyn Source>,
    (part, jobs): (Part, &Jobs),
) -> anyhow::Result<Written> {
    let writer = Arc::new(UnitWriter::new(repository, (id, plan), source, jobs.reporter.clone()));
    let draft = &writer.plan.draft;
    let own = draft.units.iter().skip(part.index).step_by(part.count);
    jobs.reporter.start_phase(Phase::Backup, own.len() as u64);
    let writes = own.cloned().map(|planned| {
        let writer = writer.clone();
        let repository = repository.clone();
        let reporter = jobs.reporter.clone();
        async move {
            let name = unit_file(id, &planned);
            let is_new = !is_intact(&repository, &name, &*reporter).await?;
            if is_new {
                match writer.write(&planned, &name).await {
                    // The other units go on, so that a resumed backup has only this one left.
                    Err(error) if error.is::<Unavailable>() && !writer.plan.requires_snapshot => return Ok(Err(error)),
                    written => written?,
                }
            }
            reporter.advance(1);
            Ok(Ok(is_new))
        }
    });
    let results = jobs.run(writes).await?;
    let unreadable = count(results.iter().filter(|result| result.is_err()).count(), "shard");
    let units: anyhow::Result<usize> = results.into_iter().map(|is_new| is_new.map(usize::from)).sum();
    let units = units.map_err(|error| error.context(format!("{unreadable} cannot be read")))?;

    let finished = jobs.run(draft.units.iter().map(|it| finished_unit(repository.clone(), unit_file(id, it)))).await?;
    let Some(finished) = finished.into_iter().collect() else {
        ensure!(part.count > 1, "files of the running backup were deleted; run a new backup");
        return Ok(Written { units, manifest: None });
    };
    let manifest = assemble(id, draft, finished, &*jobs.reporter);
    ensure!(manifest.is_valid(), "the units do not cover the ring; run a new backup");
    commit(repository, id, &manifest, &*jobs.reporter).await?;
    Ok(Written { units, manifest: Some(manifest) })
}

fn unit_file(id: BackupId, unit: &Unit) -> String {
    format!("{DATA}/{id}_units/{}", unit.shard)
}

/// Reads the file of a finished unit. A unit whose file is damaged counts as unfinished.
async fn finished_unit(repository: Repository, name: String) -> anyhow::Result<Option<Unit>> {
    unless_damaged(repository.get_json(&name).await)
}

/// Returns whether an earlier process has finished the unit with the file `name`, and its data is still intact.
async fn is_intact(repository: &Repository, name: &str, reporter: &dyn Reporter) -> anyhow::Result<bool> {
    let Some(unit) = finished_unit(repository.clone(), name.to_owned()).await? else { return Ok(false) };
    for slice in &unit.slices {
        match verify_slice(repository, slice, &Silent).await {
            Err(damage) if damage.is::<Damaged>() => {
                reporter.warn(&format!("{damage}; reading shard {} again", unit.shard));
                return repository.delete(name).await.map(|()| false);
            }
            verified => verified?,
        }
    }
    Ok(true)
}

fn assemble(id: BackupId, draft: &Manifest, mut units: Vec<Unit>, reporter: &dyn Reporter) -> Manifest {
    units.sort_by_key(|unit| (unit.shard.pool(), unit.range));
    let mut manifest = Manifest { units: units.clone(), ..draft.clone() };
    manifest.retain_keyspaces(|keyspace| {
        let is_whole = units.iter().all(|unit| unit.shard.pool() != keyspace.pool || unit.slice(keyspace.id).is_some());
        if !is_whole {
            reporter.warn(&format!("keyspace {} was dropped during the backup, and is left out", keyspace.name));
        }
        is_whole
    });
    let added = manifest.layers().filter(|layer| Layer::writer(&layer.name) == Some(id));
    Manifest { written_bytes: added.fold(0, |sum, layer| layer.bytes.saturating_add(sum)), ..manifest }
}

/// Publishes the manifest, unless another process has. After an error the pending file stays.
async fn commit(
    repository: &Repository,
    id: BackupId,
    manifest: &Manifest,
    reporter: &dyn Reporter,
) -> anyhow::Result<()> {
    repository.claim(&manifest.cluster, reporter).await?;
    let before = repository.catalog().await?;
    if before.complete.contains(&id) {
        return Ok(());
    }
    if before.pending.contains(&id) {
        repository.put_json(&id.manifest_file(), manifest).await?;
        // Another part that ends at the same time may have deleted the pending file too.
        let after = repository.catalog().await?;
        if after.pending.contains(&id) || !after.complete.last().is_some_and(|&newest| is_abandoned(id, newest)) {
            let _left_to_prune = repository.delete(&id.pending_file()).await;
            return Ok(());
        }
        repository.delete(&id.manifest_file()).await?;
    }
    bail!("a prune has removed the backup as abandoned; run a new backup")
}
