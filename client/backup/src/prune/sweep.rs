//! Gives up unfinished backups, and deletes the files that no backup needs: a mark-and-sweep collection without locks.
//!
//! `docs/design/backup.md` explains why the order of the steps makes that safe.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail};
use serde::Deserialize;

use crate::create::{heartbeat_file, units_folder};
use crate::layer::DATA;
use crate::manifest::{BACKUPS, BackupId, Layer, UnitList};
use crate::repository::{Catalog, Damaged, Repository, WRONG_ANSWERS_REMEDY, unless_damaged};

/// The number of times that a sweep tries to get a stable view of the backups.
const ATTEMPTS: usize = 10;

/// The layers to which a pending file refers: `layers` in format 1, its `units` in format 2, and then its `base`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct References {
    layers: Vec<String>,
    #[serde(flatten)]
    own: UnitList,
    base: UnitList,
}

/// Returns those of the unfinished backups `ids` on which no process works. That takes [`Repository::idle_after`].
pub async fn idle(repository: &Repository, ids: Vec<BackupId>) -> anyhow::Result<Vec<BackupId>> {
    let heartbeats = async || {
        let mut all = Vec::new();
        for &id in &ids {
            all.push(unless_damaged(repository.get(&heartbeat_file(id)).await)?);
        }
        anyhow::Ok(all)
    };
    let before = heartbeats().await?;
    if !ids.is_empty() && !repository.idle_after.is_zero() {
        tokio::time::sleep(repository.idle_after).await;
    }
    let unchanged = before.into_iter().zip(heartbeats().await?).map(|(before, after)| before == after);
    Ok(ids.iter().zip(unchanged).filter_map(|(&id, is_idle)| is_idle.then_some(id)).collect())
}

/// Makes sure that the unfinished backup `id` never becomes complete. A sweep then frees its data.
pub async fn abandon(repository: &Repository, id: BackupId) -> anyhow::Result<()> {
    // A process that still finds the permit after it has written the manifest relies on the pending file.
    repository.delete(&id.permit_file()).await?;
    repository.delete(&id.pending_file()).await
}

/// Deletes the files that no listed backup needs, and returns their size.
pub async fn sweep(repository: &Repository) -> anyhow::Result<u64> {
    let ended = repository.catalog().await?.complete;
    // The folders are listed first, so the pending file of each one is older than the view of the mark.
    let folders = repository.list(DATA).await?;
    let Marks { catalog, used } = mark(repository, &folders).await?;
    let mut by_writer = BTreeMap::<BackupId, Vec<&String>>::new();
    for folder in folders.difference(&used) {
        Layer::writer(folder).into_iter().for_each(|id| by_writer.entry(id).or_default().push(folder));
    }
    let mut freed_bytes = 0;
    for (id, mut unused) in by_writer {
        if catalog.complete.contains(&id) || catalog.pending.contains(&id) {
            // A late process can replace the manifest only with a list of units that it wrote before the backup ended.
            let is_final = ended.contains(&id) && count_lists(&folders, id) == 1;
            unused.retain(|folder| is_final && format!("{DATA}/{folder}") != units_folder(id));
        }
        for folder in unused {
            freed_bytes += repository.delete_folder(&format!("{DATA}/{folder}")).await?;
        }
    }
    for layer in catalog.damaged.difference(&used) {
        // The new layers of an unfinished backup are in no manifest yet.
        if Layer::writer(layer).is_some_and(|id| !catalog.pending.contains(&id)) {
            repository.forget_damage(layer).await;
        }
    }
    delete_leftovers(repository, &catalog).await.map(|()| freed_bytes)
}

/// Counts the lists of units that the processes of backup `id` have written. The formats before 3 have none.
fn count_lists(folders: &BTreeSet<String>, id: BackupId) -> usize {
    let prefix = id.to_string();
    let own = folders.range(prefix.clone()..).take_while(|folder| folder.starts_with(&prefix));
    own.filter(|folder| UnitList::is_list(folder)).count()
}

/// Deletes the permits of deleted backups, and the temporary files of killed processes.
async fn delete_leftovers(repository: &Repository, catalog: &Catalog) -> anyhow::Result<()> {
    for name in repository.list(BACKUPS).await? {
        let is_leftover = name.ends_with(".permit") || name.ends_with(".partial");
        let Some(id) = BackupId::from_prefix(&name).filter(|_| is_leftover) else { continue };
        // A newer backup may be about to write its pending file.
        let is_past = catalog.complete.last().is_some_and(|&newest| id < newest);
        if is_past && !catalog.complete.contains(&id) && !catalog.pending.contains(&id) {
            repository.delete(&format!("{BACKUPS}/{name}")).await?;
        }
    }
    Ok(())
}

/// All backups, and the layers that any of them refers to.
struct Marks {
    catalog: Catalog,
    used: BTreeSet<String>,
}

/// A reference passes from a manifest to a pending file and on to the next manifest, and a listing is not atomic. The
/// result therefore counts only if the listings before and after it are equal.
async fn mark(repository: &Repository, folders: &BTreeSet<String>) -> anyhow::Result<Marks> {
    let mut damage = None;
    for _ in 0..ATTEMPTS {
        let catalog = repository.catalog().await?;
        if lacks_a_backup(repository, &catalog, folders).await? {
            continue;
        }
        match used_layers(repository, &catalog).await {
            Ok(used) if repository.catalog().await? == catalog => return Ok(Marks { catalog, used }),
            Ok(_) => damage = None,
            // Another command may have deleted a backup, or a backup may be about to give up its base.
            Err(error) if error.is::<Damaged>() => damage = Some(error),
            Err(error) => return Err(error),
        }
    }
    let problem = "no space was freed, because the location keeps changing, or its listing lacks a backup";
    damage.map_or_else(|| bail!("{problem}; run a prune, or {WRONG_ANSWERS_REMEDY}"), Err)
}

/// Returns whether the writer of one of `folders` has a manifest or a pending file, although `catalog` lists neither.
async fn lacks_a_backup(
    repository: &Repository,
    catalog: &Catalog,
    folders: &BTreeSet<String>,
) -> anyhow::Result<bool> {
    let writers = BTreeSet::from_iter(folders.iter().filter_map(|folder| Layer::writer(folder)));
    for id in writers.into_iter().filter(|id| !catalog.complete.contains(id) && !catalog.pending.contains(id)) {
        // The manifest replaces the pending file, so this order cannot miss both.
        for name in [id.pending_file(), id.manifest_file()] {
            if repository.get_unproven(&name).await?.is_some() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

async fn used_layers(repository: &Repository, catalog: &Catalog) -> anyhow::Result<BTreeSet<String>> {
    let advice = |id| format!("no space was freed; if backup {id} is damaged, remove it with `kvctl backup delete`");
    let mut used = BTreeSet::new();
    for &id in &catalog.complete {
        let Some(manifest) = repository.manifest(id).await.with_context(|| advice(id))? else { continue };
        used.extend(manifest.layers().chain(&manifest.unit_list).map(|layer| layer.name.clone()));
    }
    for &id in &catalog.pending {
        let references = repository.get_json(&id.pending_file()).await.with_context(|| advice(id))?;
        let References { layers, own, base } = references.unwrap_or_default();
        used.extend(layers.into_iter().chain(base.unit_list.iter().map(|list| list.name.clone())));
        for list in [own, base] {
            let slices = list.read(repository).await.with_context(|| advice(id))?.into_iter().flat_map(|it| it.slices);
            used.extend(slices.flat_map(|slice| slice.layers).map(|layer| layer.name));
        }
    }
    Ok(used)
}
