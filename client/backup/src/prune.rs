//! Deletes old backups, and then the layers that nothing refers to: a mark-and-sweep collection without locks.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use serde::Deserialize;

use crate::layer::{DATA, verify};
use crate::manifest::{BackupId, Layer, Manifest, Unit};
use crate::repository::{Catalog, Damaged, Repository};
use crate::{Jobs, refused};

/// An unfinished backup counts as abandoned once a complete one is this much newer, ms.
pub const ABANDONED_MS: u64 = 7 * 86_400_000;
/// The number of times that a prune tries to get a stable view of the backups.
const ATTEMPTS: usize = 10;

/// The backups that a prune keeps: those to which either rule applies.
#[derive(Clone, Copy)]
pub struct Retention {
    /// The number of newest backups, at least 1.
    pub newest: usize,
    /// All backups that began less than this long before the newest one are kept, ms.
    pub within_ms: u64,
}

/// The decision of a prune.
pub struct Plan {
    /// The backups that stay, the oldest first.
    pub kept: Vec<BackupId>,
    /// The complete backups to delete, the oldest first.
    pub expired: Vec<BackupId>,
    /// A backup that stays, and whose data was read and found intact. It is `None` if no backup was due for deletion.
    pub verified: Option<BackupId>,
    abandoned: Vec<BackupId>,
}

/// The order in which a prune prefers backups, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    MayLackData,
    MayBeTorn,
    Good,
}

impl Quality {
    fn of(manifest: &Manifest) -> Quality {
        match manifest {
            _ if manifest.may_lack_data() => Quality::MayLackData,
            _ if manifest.may_be_torn() => Quality::MayBeTorn,
            _ => Quality::Good,
        }
    }
}

/// The layers to which a pending file refers: `layers` in format 1, and otherwise those of its `units`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct References {
    layers: Vec<String>,
    units: Vec<Unit>,
}

pub(crate) fn is_abandoned(pending: BackupId, complete: BackupId) -> bool {
    complete.started_ms.saturating_sub(pending.started_ms) >= ABANDONED_MS
}

/// Chooses the backups to delete, and changes nothing. Besides those of `retention`, the newest intact backup that is
/// not degraded stays, or else the newest of the least degraded ones.
///
/// # Errors
/// Fails if no backup is intact, or one that would stay has a damaged manifest or pending file.
pub async fn plan(repository: &Repository, retention: Retention, jobs: &Jobs) -> anyhow::Result<Plan> {
    // A wrong key must not pass for damage.
    repository.owner().await?.context("the location has no backups; check its name")?;
    let Catalog { complete, pending } = repository.catalog().await?;
    let mut kept = BTreeSet::new();
    let mut candidates = Vec::new();
    let mut newest_ms = None;
    for (rank, &id) in complete.iter().rev().enumerate() {
        let Some(manifest) = repository.manifest(id).await.transpose() else { continue };
        let started_ms = manifest.as_ref().map_or(id.started_ms, |manifest| manifest.started_ms);
        let age_ms = newest_ms.get_or_insert(started_ms).saturating_sub(started_ms);
        let stays = rank < retention.newest || age_ms < retention.within_ms;
        kept.extend(stays.then_some(id));
        if stays || !manifest.as_ref().is_err_and(|error| error.is::<Damaged>()) {
            let advice = || format!("nothing was pruned; if backup {id} is damaged, delete its manifest first");
            candidates.push((Quality::of(&manifest.with_context(advice)?), id));
        }
    }
    candidates.sort_unstable();
    let best = candidates.last().map(|&(_, id)| id);
    let verified = if kept == complete { None } else { Some(last_intact(repository, candidates, jobs).await?) };
    kept.extend(verified);
    // A backup that is taken for abandoned withdraws, so it must never be the one on which another prune relies.
    let (abandoned, running): (Vec<_>, _) =
        pending.into_iter().partition(|&id| verified.or(best).is_some_and(|best| is_abandoned(id, best)));
    for name in running.into_iter().map(BackupId::pending_file) {
        let advice = || format!("nothing was pruned; if {name} is damaged, delete it first");
        repository.get_json::<References>(&name).await.with_context(advice)?;
    }
    let expired = complete.difference(&kept).copied().collect();
    Ok(Plan { abandoned, kept: Vec::from_iter(kept), expired, verified })
}

async fn last_intact(
    repository: &Repository,
    candidates: Vec<(Quality, BackupId)>,
    jobs: &Jobs,
) -> anyhow::Result<BackupId> {
    for (_, id) in candidates.into_iter().rev() {
        let Some(manifest) = repository.manifest(id).await? else { continue };
        match verify(repository, &manifest, jobs).await {
            // Another prune has deleted the backup meanwhile.
            Err(_) if !repository.catalog().await?.complete.contains(&id) => {}
            Err(error) if error.is::<Damaged>() => jobs.reporter.warn(&format!("backup {id} is damaged: {error}")),
            verified => return verified.map(|()| id),
        }
    }
    Err(refused("nothing was pruned, because no backup of the location is intact; run `kvctl backup create` first"))
}

/// Carries out `plan`, and returns the size of the deleted segments.
pub async fn prune(repository: &Repository, plan: &Plan) -> anyhow::Result<u64> {
    for file in
        plan.expired.iter().map(|id| id.manifest_file()).chain(plan.abandoned.iter().map(|id| id.pending_file()))
    {
        repository.delete(&file).await?;
    }
    // The layers are listed first, so the pending file of each one is older than the view below.
    let layers = repository.list(DATA).await?;
    let (listed, used) = mark(repository).await?;
    let mut freed_bytes = 0;
    for layer in layers.difference(&used) {
        // The unused layers of a complete backup stay too, because a late process of that backup may still list them.
        if Layer::writer(layer).is_some_and(|id| !listed.contains(&id)) {
            freed_bytes += repository.delete_folder(&format!("{DATA}/{layer}")).await?;
        }
    }
    Ok(freed_bytes)
}

/// Returns all backups, and the layers that any of them refers to.
///
/// A reference passes from a manifest to a pending file and on to the next manifest, and a listing is not atomic. The
/// result therefore counts only if the listings before and after it are equal.
async fn mark(repository: &Repository) -> anyhow::Result<(BTreeSet<BackupId>, BTreeSet<String>)> {
    for _ in 0..ATTEMPTS {
        let catalog = repository.catalog().await?;
        let mut used = BTreeSet::new();
        for &id in &catalog.complete {
            let manifest = repository.manifest(id).await?;
            used.extend(manifest.iter().flat_map(|manifest| manifest.layers()).map(|layer| layer.name.clone()));
        }
        for &id in &catalog.pending {
            let References { layers, units } = repository.get_json(&id.pending_file()).await?.unwrap_or_default();
            let slices = units.into_iter().flat_map(|unit| unit.slices);
            used.extend(slices.flat_map(|slice| slice.layers).map(|layer| layer.name).chain(layers));
        }
        if repository.catalog().await? == catalog {
            return Ok((&catalog.pending | &catalog.complete, used));
        }
    }
    bail!("other commands keep changing the location, so no space was freed; run the prune again")
}
