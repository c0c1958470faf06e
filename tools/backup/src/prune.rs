//! Deletes old backups, and then the layers that nothing refers to: a mark-and-sweep collection without locks.

use std::collections::BTreeSet;

use anyhow::{Context, bail};

use crate::layer::DATA;
use crate::manifest::{BackupId, Catalog, Pending};
use crate::repository::Repository;

/// A backup that has been pending for this long counts as abandoned once a newer one is complete, ms.
pub const ABANDONED_MS: u64 = 7 * 86_400_000;
/// The number of times that a prune tries to get a stable view of the backups.
const ATTEMPTS: usize = 10;

/// The backups that a prune keeps: those to which either rule applies.
#[derive(Clone, Copy)]
pub struct Retention {
    /// The number of newest backups, at least 1.
    pub newest: usize,
    /// The age below which all backups are kept, ms.
    pub within_ms: u64,
}

/// The decision of a prune.
pub struct Plan {
    /// The backups that stay, the oldest first.
    pub kept: Vec<BackupId>,
    /// The complete backups to delete, the oldest first.
    pub expired: Vec<BackupId>,
    abandoned: Vec<BackupId>,
}

/// Decides what to delete at `now_ms`, and changes nothing. Fails if a backup that would stay has a damaged manifest.
pub async fn plan(repository: &Repository, retention: Retention, now_ms: u64) -> anyhow::Result<Plan> {
    let Catalog { complete, pending } = repository.catalog().await?;
    let age_ms = |id: &BackupId| now_ms.saturating_sub(id.started_ms);
    let mut expired = Vec::from_iter(complete);
    let old = expired.partition_point(|id| age_ms(id) >= retention.within_ms);
    let kept = expired.split_off(old.min(expired.len().saturating_sub(retention.newest)));
    for &id in &kept {
        let advice = || format!("nothing was pruned; if backup {id} is damaged, delete its manifest first");
        repository.manifest(id).await.with_context(advice)?;
    }
    // A backup that is taken for abandoned withdraws, so it must never be the only one that another prune keeps.
    let is_abandoned = |id: &BackupId| age_ms(id) >= ABANDONED_MS && Some(id) < kept.last();
    Ok(Plan { abandoned: pending.into_iter().filter(is_abandoned).collect(), kept, expired })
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
    let (running, used) = mark(repository).await?;
    let mut freed_bytes = 0;
    for layer in layers.difference(&used) {
        let writer = layer.split_once('_').and_then(|(id, _)| id.parse().ok());
        if writer.is_some_and(|id| !running.contains(&id)) {
            freed_bytes += repository.delete_folder(&format!("{DATA}/{layer}")).await?;
        }
    }
    Ok(freed_bytes)
}

/// Returns the pending backups, and the layers that any backup refers to.
///
/// A reference passes from a manifest to a pending file and on to the next manifest, and a listing is not atomic. The
/// result therefore counts only if the listings before and after it are equal.
async fn mark(repository: &Repository) -> anyhow::Result<(BTreeSet<BackupId>, BTreeSet<String>)> {
    for _ in 0..ATTEMPTS {
        let (catalog, mut used) = (repository.catalog().await?, BTreeSet::new());
        for &id in &catalog.complete {
            let manifest = repository.manifest(id).await?;
            used.extend(manifest.iter().flat_map(|manifest| manifest.layers()).map(|layer| layer.name.clone()));
        }
        for &id in &catalog.pending {
            let pending: Option<Pending> = repository.get_json(&id.pending_file()).await?;
            used.extend(pending.into_iter().flat_map(|pending| pending.layers));
        }
        if repository.catalog().await? == catalog {
            return Ok((catalog.pending, used));
        }
    }
    bail!("other commands keep changing the location, so no space was freed; run the prune again")
}
