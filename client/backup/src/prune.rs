//! Deletes old and unfinished backups, and then the files that no other backup needs.

mod sweep;

use std::collections::BTreeSet;

use anyhow::Context;

use crate::layer::verify;
use crate::manifest::{BACKUPS, BackupId, Level, Manifest};
use crate::reporter::Reporter;
use crate::repository::{Catalog, Damaged, Full, Outdated, Repository, unless_damaged};
use crate::{Jobs, refused};
pub(crate) use sweep::idle;
use sweep::{References, abandon, sweep};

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
    /// The unfinished backups to give up. No process works on them, and a newer backup is complete.
    pub abandoned: Vec<BackupId>,
}

/// The result of a prune.
pub struct Pruned {
    /// The unfinished backups that were given up. On a full location, these are all on which no process works.
    pub abandoned: Vec<BackupId>,
    /// The size of the deleted data.
    pub freed_bytes: u64,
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

/// Chooses the backups to delete, and deletes nothing. Besides those of `retention`, the newest intact backup that is
/// not degraded stays, or else the newest of the least degraded ones. The newest one from a snapshot stays too.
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
    let mut newest_snapshot = None;
    let advice = |id| format!("nothing was pruned; if backup {id} is damaged, remove it with `kvctl backup delete`");
    for (rank, &id) in complete.iter().rev().enumerate() {
        let Some(manifest) = repository.manifest(id).await.transpose() else { continue };
        if let Some(outdated) = manifest.as_ref().err().filter(|error| error.is::<Outdated>()) {
            jobs.reporter.warn(&outdated.to_string());
            kept.insert(id);
            continue;
        }
        let started_ms = manifest.as_ref().map_or(id.started_ms, |manifest| manifest.started_ms);
        let age_ms = newest_ms.get_or_insert(started_ms).saturating_sub(started_ms);
        let stays = rank < retention.newest || age_ms < retention.within_ms;
        kept.extend(stays.then_some(id));
        if stays || !manifest.as_ref().is_err_and(|error| error.is::<Damaged>()) {
            let manifest = manifest.with_context(|| advice(id))?;
            let is_snapshot = manifest.level().0 == Level::Snapshot && manifest.half_restored.is_empty();
            newest_snapshot = newest_snapshot.or(is_snapshot.then_some(id));
            candidates.push((Quality::of(&manifest), id));
        }
    }
    candidates.sort_unstable();
    let best = candidates.last().map(|&(_, id)| id);
    let verified = if kept == complete { None } else { Some(last_intact(repository, candidates, jobs).await?) };
    kept.extend(verified.into_iter().chain(newest_snapshot));
    // A backup that is given up withdraws, so it must never be the one on which another prune relies.
    let is_superseded = |id: &BackupId| !complete.contains(id) && verified.or(best).is_some_and(|best| *id < best);
    let abandoned = idle(repository, pending.iter().copied().filter(is_superseded).collect()).await?;
    for &id in pending.iter().filter(|id| !abandoned.contains(id)) {
        repository.get_json::<References>(&id.pending_file()).await.with_context(|| advice(id))?;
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
            Err(error) if error.is::<Damaged>() => {
                jobs.reporter.warn(&format!("backup {id} is damaged: {error}"));
                repository.request_comparison().await;
            }
            verified => return verified.map(|_| id),
        }
    }
    Err(refused("nothing was pruned, because no backup of the location is intact; run `kvctl backup create --compare`"))
}

/// Carries out `plan`. It needs no free space.
pub async fn prune(repository: &Repository, plan: &Plan) -> anyhow::Result<Pruned> {
    for &id in &plan.expired {
        // A late process must not publish the backup again.
        abandon(repository, id).await?;
        repository.delete(&id.manifest_file()).await?;
    }
    let Catalog { complete, pending } = repository.catalog().await?;
    let mut abandoned = plan.abandoned.clone();
    let mut unfinished = Vec::new();
    for id in pending.into_iter().filter(|id| !plan.abandoned.contains(id)) {
        // A process was killed between the manifest and the deletion of the pending file.
        if complete.contains(&id) {
            repository.delete(&id.pending_file()).await?;
        } else {
            unfinished.push(id);
        }
    }
    for &id in &abandoned {
        abandon(repository, id).await?;
    }
    let mut freed_bytes = sweep(repository).await?;
    // These backups could be resumed, but not without space.
    if !unfinished.is_empty() && is_full(repository).await? {
        for id in idle(repository, unfinished).await? {
            abandon(repository, id).await?;
            abandoned.push(id);
        }
        freed_bytes += sweep(repository).await?;
    }
    Ok(Pruned { abandoned, freed_bytes })
}

/// Returns whether the location lacks the space for one more segment.
async fn is_full(repository: &Repository) -> anyhow::Result<bool> {
    let name = format!("{BACKUPS}/probe");
    let mut content = vec![0; repository.segment_bytes];
    // The file system may compress.
    rand::fill(&mut content[..]);
    match repository.put(&name, content).await {
        Ok(_) => repository.delete(&name).await.map(|()| false),
        Err(error) => error.downcast::<Full>().map(|_| true),
    }
}

/// Gives up the unfinished backups `ids`, and frees their data if it can.
pub(crate) async fn give_up(repository: &Repository, ids: &[BackupId], reporter: &dyn Reporter) -> anyhow::Result<()> {
    for &id in ids {
        abandon(repository, id).await?;
    }
    // A damaged old backup must not prevent a new one.
    if let Err(error) = sweep(repository).await {
        reporter.warn(&format!("{error:#}"));
    }
    Ok(())
}

/// Deletes the backup `id`, whether it is complete, damaged or unfinished, and the data that no other backup needs. A
/// process that still works on it fails. Returns the size of the deleted data.
///
/// # Errors
/// Without `is_forced`, refuses to delete a backup unless another one of at least its quality stays.
pub async fn delete(repository: &Repository, id: BackupId, is_forced: bool) -> anyhow::Result<u64> {
    // A wrong key must not pass for damage.
    repository.owner().await?;
    let Catalog { complete, pending } = repository.catalog().await?;
    if !complete.contains(&id) && !pending.contains(&id) {
        return Err(refused(format!("the location has no backup {id}; `kvctl backup list` shows its backups")));
    }
    let quality = async |id| anyhow::Ok(unless_damaged(repository.manifest(id).await)?.as_ref().map(Quality::of));
    let own = if is_forced { None } else { quality(id).await? };
    let mut may_go = own.is_none();
    for &other in complete.iter().rev().filter(|&&other| other != id) {
        may_go = may_go || quality(other).await? >= own;
    }
    if !may_go {
        return Err(refused(format!("no other backup is as good as {id}; create one first, or pass --force")));
    }
    abandon(repository, id).await?;
    repository.delete(&id.manifest_file()).await?;
    sweep(repository).await.with_context(|| format!("backup {id} is deleted"))
}
