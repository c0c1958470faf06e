//! Deletes old and unfinished backups, and then the files that no other backup needs.

mod scrub;
mod sweep;

use std::collections::BTreeSet;

use anyhow::Context;

use crate::manifest::{BACKUPS, BackupId, Level, Quality};
use crate::reporter::Reporter;
use crate::repository::{Catalog, Damaged, Full, Repository, unless_damaged};
use crate::{Jobs, refused};
use scrub::Scrubber;
pub(crate) use sweep::idle;
use sweep::{References, abandon, sweep};

/// The backups that a prune keeps: those to which either rule applies.
#[derive(Clone, Copy)]
pub struct Retention {
    /// The number of newest backups, at least 1. Damaged ones do not count.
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
    /// The best backup. It stays, and its data was read and found intact.
    pub verified: Option<BackupId>,
    /// Whether the prune has found damage that had no record.
    pub has_found_damage: bool,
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

/// Chooses the backups to delete, and deletes nothing. Besides those of `retention`, the newest intact backup that is
/// not degraded stays, or else the newest of the least degraded ones. The newest one from a snapshot stays too.
///
/// It reads all data of those backups, and a daily share of the other data that stays.
///
/// # Errors
/// Fails if no backup is intact, or one that would stay has a damaged manifest or pending file.
pub async fn plan(repository: &Repository, retention: Retention, jobs: &Jobs) -> anyhow::Result<Plan> {
    // A wrong key must not pass for damage.
    repository.owner().await?.context("the location has no backups; check its name")?;
    let Catalog { complete, pending, damaged } = repository.catalog().await?;
    let mut scrubber = Scrubber::new(repository, damaged, jobs);
    let mut kept = BTreeSet::new();
    let mut newest_ms = None;
    let mut undamaged = 0;
    // The best backup so far, and its quality.
    let mut verified = None;
    let mut best = None;
    let mut has_snapshot = false;
    let advice = |id| format!("nothing was pruned; if backup {id} is damaged, remove it with `kvctl backup delete`");
    for &id in complete.iter().rev() {
        let Some(manifest) = repository.manifest(id).await.transpose() else { continue };
        let started_ms = manifest.as_ref().map_or(id.started_ms, |manifest| manifest.started_ms);
        let now_ms = *newest_ms.get_or_insert(started_ms);
        let stays = undamaged < retention.newest || now_ms.saturating_sub(started_ms) < retention.within_ms;
        let manifest = match manifest {
            Err(error) if error.is::<Damaged>() && !stays => continue,
            read => read.with_context(|| advice(id))?,
        };
        let mut quality = manifest.quality(&scrubber.damaged);
        let is_first_snapshot = !has_snapshot && manifest.level().0 == Level::Snapshot && quality > Quality::Partial;
        let may_be_best = quality > Quality::Damaged && Some(quality) > best;
        if may_be_best || is_first_snapshot {
            quality = scrubber.read_all(id, &manifest).await?;
        } else if stays {
            quality = scrubber.read_share(id, &manifest, now_ms).await?;
        }
        kept.extend(stays.then_some(id));
        if Some(quality) > best {
            best = Some(quality);
            verified = Some(id);
        }
        if quality > Quality::Damaged {
            undamaged += 1;
            has_snapshot |= is_first_snapshot;
            kept.extend(is_first_snapshot.then_some(id));
        }
    }
    if best == Some(Quality::Damaged) {
        let remedy = "run `kvctl backup create --verify`";
        return Err(refused(format!("nothing was pruned, because no backup of the location is intact; {remedy}")));
    }
    kept.extend(verified);
    // A backup that is given up withdraws, so it must never be the one on which another prune relies.
    let is_superseded = |id: &BackupId| !complete.contains(id) && verified.is_some_and(|best| *id < best);
    let abandoned = idle(repository, pending.iter().copied().filter(is_superseded).collect()).await?;
    for &id in pending.iter().filter(|id| !abandoned.contains(id)) {
        repository.get_json::<References>(&id.pending_file()).await.with_context(|| advice(id))?;
    }
    let expired = complete.difference(&kept).copied().collect();
    Ok(Plan { abandoned, kept: Vec::from_iter(kept), expired, verified, has_found_damage: scrubber.has_found_damage })
}

/// Carries out `plan`. It needs no free space.
pub async fn prune(repository: &Repository, plan: &Plan) -> anyhow::Result<Pruned> {
    for &id in &plan.expired {
        // A late process must not publish the backup again.
        abandon(repository, id).await?;
        repository.delete(&id.manifest_file()).await?;
    }
    let Catalog { complete, pending, .. } = repository.catalog().await?;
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
/// Without `is_forced`, refuses to delete a backup unless another one of at least its [`Quality`] stays. It reads
/// all data of that one first.
pub async fn delete(repository: &Repository, id: BackupId, is_forced: bool, jobs: &Jobs) -> anyhow::Result<u64> {
    // A wrong key must not pass for damage.
    repository.owner().await?;
    let Catalog { complete, pending, damaged } = repository.catalog().await?;
    if !complete.contains(&id) && !pending.contains(&id) {
        return Err(refused(format!("the location has no backup {id}; `kvctl backup list` shows its backups")));
    }
    let manifest = if is_forced { None } else { unless_damaged(repository.manifest(id).await)? };
    let own = manifest.map(|manifest| manifest.quality(&damaged));
    let mut scrubber = Scrubber::new(repository, damaged, jobs);
    let mut may_go = own.is_none();
    let mut others = complete.iter().rev().filter(|&&other| other != id);
    while !may_go && let Some(&other) = others.next() {
        match repository.manifest(other).await {
            Ok(Some(manifest)) if Some(manifest.quality(&scrubber.damaged)) >= own => {
                may_go = Some(scrubber.read_all(other, &manifest).await?) >= own;
            }
            Err(error) if !error.is::<Damaged>() => return Err(error),
            _ => {}
        }
    }
    if !may_go {
        return Err(refused(format!("no other backup is as good as {id}; create one first, or pass --force")));
    }
    abandon(repository, id).await?;
    repository.delete(&id.manifest_file()).await?;
    sweep(repository).await.with_context(|| format!("backup {id} is deleted"))
}
