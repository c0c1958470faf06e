//! The catalog of a location: its owner, the manifests and pending files of its backups, and its damage records.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Damaged, READS_MAX, Repository, WRONG_ANSWERS_REMEDY, damaged, unless_damaged};
use crate::manifest::{BACKUPS, BackupId, FORMAT, Manifest, UnitList, format_1};
use crate::refused;
use crate::reporter::Reporter;

/// The file that names the only cluster which may add backups.
const OWNER: &str = "backups/owner";
/// The end of the name of a damage record, after the name of its layer.
const DAMAGED: &str = ".damaged";

#[derive(Serialize, Deserialize)]
struct Owner {
    cluster: String,
}

/// The backups of a location, the oldest first.
#[derive(Debug, PartialEq, Eq)]
pub struct Catalog {
    /// The backups that have a manifest.
    pub complete: BTreeSet<BackupId>,
    /// The backups that are running or were interrupted. One that has just ended is complete too.
    pub pending: BTreeSet<BackupId>,
    /// The names of the layers in which a command has found damage.
    pub damaged: BTreeSet<String>,
}

impl Catalog {
    /// Returns the newest backup, if it has no manifest yet.
    pub fn unfinished(&self) -> Option<BackupId> {
        self.pending.last().filter(|&id| Some(id) > self.complete.last()).copied()
    }
}

impl Repository {
    /// Lists the backups.
    pub async fn catalog(&self) -> anyhow::Result<Catalog> {
        let names = self.list_backups().await?;
        let ids = |suffix| names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse().ok()).collect();
        let damaged = names.iter().filter_map(|name| name.strip_suffix(DAMAGED)).map(String::from).collect();
        Ok(Catalog { complete: ids(".manifest"), pending: ids(".pending"), damaged })
    }

    /// Lists the folder of the manifests. The owner file sorts after them, so a listing without it was cut short.
    async fn list_backups(&self) -> anyhow::Result<BTreeSet<String>> {
        for _ in 0..READS_MAX {
            let names = self.list(BACKUPS).await?;
            if names.contains("owner") || self.store.get(OWNER).await?.is_none() {
                return Ok(names);
            }
        }
        bail!("the listing of the location lacks {OWNER}, so it is incomplete; {WRONG_ANSWERS_REMEDY}")
    }

    /// Returns the ID of a backup that begins at `now_ms`. It sorts last even if an earlier clock was ahead. Only
    /// intact files count, because creating a file of any name needs no key.
    pub(crate) async fn next_id(&self, now_ms: u64) -> anyhow::Result<BackupId> {
        let Catalog { complete, pending, .. } = self.catalog().await?;
        let mut started_ms = now_ms;
        for id in complete.union(&pending).filter(|id| id.started_ms >= now_ms) {
            for name in [id.pending_file(), id.manifest_file()] {
                if unless_damaged(self.get(&name).await)?.is_some() {
                    started_ms = id.started_ms + 1;
                }
            }
        }
        Ok(BackupId { started_ms, random: rand::random() })
    }

    /// Returns the manifest of `id`, or else of the newest backup.
    pub async fn find(&self, id: Option<BackupId>) -> anyhow::Result<(BackupId, Manifest)> {
        let catalog = self.catalog().await?;
        let id = id.or(catalog.complete.last().or(catalog.pending.last()).copied());
        let id = id.context("the location has no backups; check its name")?;
        match self.manifest(id).await? {
            Some(manifest) => Ok((id, manifest)),
            None if catalog.pending.contains(&id) => {
                Err(damaged(&id.to_string(), "is incomplete: it is still running, or was interrupted"))
            }
            None => Err(anyhow!("the location has no backup {id}; `kvctl backup list` shows its backups")),
        }
    }

    /// Returns `error`, which arose in `layer`. If it is damage, all later commands learn of it by a record.
    pub(crate) async fn record_damage(&self, layer: &str, error: anyhow::Error) -> anyhow::Error {
        // Each command reads a list of units itself.
        let needs_record = error.is::<Damaged>() && !UnitList::is_list(layer);
        if needs_record && self.put(&format!("{BACKUPS}/{layer}{DAMAGED}"), Vec::new()).await.is_err() {
            let remedy = "(this cannot be recorded in the location, so give the next backup --verify)";
            return damaged(&error.to_string(), remedy);
        }
        error
    }

    /// Deletes the damage record of `layer`, if the location allows that.
    pub(crate) async fn forget_damage(&self, layer: &str) {
        let _only_costs_a_new_layer = self.delete(&format!("{BACKUPS}/{layer}{DAMAGED}")).await;
    }

    /// Returns the newest backup that has no write from after `time_ms`, a Unix time.
    pub async fn newest_as_of(&self, time_ms: u64) -> anyhow::Result<BackupId> {
        for id in self.catalog().await?.complete.into_iter().rev() {
            match self.manifest_head(id).await {
                Ok(Some(head)) if head.state_ms() <= time_ms => return Ok(id),
                // An older backup must not silently take the place of the one that was asked for.
                Err(error) if !error.is::<Damaged>() || id.started_ms <= time_ms => return Err(error),
                _ => {}
            }
        }
        Err(refused("the location has no backup from before that time; `kvctl backup list` shows its backups"))
    }

    /// Returns the manifest of `id`, or `None` if it has none.
    pub async fn manifest(&self, id: BackupId) -> anyhow::Result<Option<Manifest>> {
        let Some(mut manifest) = self.manifest_head(id).await? else { return Ok(None) };
        let list = UnitList { units: std::mem::take(&mut manifest.units), unit_list: manifest.unit_list.clone() };
        manifest.units = match list.read(self).await {
            Err(error) if error.is::<Damaged>() && self.is_withdrawn(id).await? => return Ok(None),
            units => units?,
        };
        let invalid = || damaged(&id.manifest_file(), "lists invalid units or layers");
        if manifest.is_valid() { Ok(Some(manifest)) } else { Err(invalid()) }
    }

    /// Returns whether the backup `id`, which has a list of units, was deleted or given up. Its process may have
    /// written the manifest afterwards, and may have been killed before it could delete that again.
    async fn is_withdrawn(&self, id: BackupId) -> anyhow::Result<bool> {
        Ok(self.get(&id.permit_file()).await?.is_none() || self.manifest_head(id).await?.is_none())
    }

    /// Like [`Repository::manifest`], but reads only one file. In format 3, that has no units.
    pub(crate) async fn manifest_head(&self, id: BackupId) -> anyhow::Result<Option<Manifest>> {
        let name = &id.manifest_file();
        let Some(body) = self.get(name).await? else { return Ok(None) };
        match format_of(name, &body)? {
            1 => Ok(Some(parse::<format_1::Manifest>(name, &body)?.upgrade(id))),
            _ => parse(name, &body).map(Some),
        }
    }

    /// Returns the ID of the cluster that owns the location, or `None` for an unused location. Without an intact owner
    /// file, as in format 1, that is the cluster of the newest intact manifest.
    ///
    /// # Errors
    /// [`Damaged`] if none of these files can be read, which usually means that the key is wrong.
    pub async fn owner(&self) -> anyhow::Result<Option<String>> {
        let manifests = self.catalog().await?.complete.into_iter().rev().map(BackupId::manifest_file);
        let mut damage = None;
        for name in [OWNER.to_owned()].into_iter().chain(manifests) {
            match self.get_json(&name).await {
                Ok(Some(Owner { cluster })) => return Ok(Some(cluster)),
                Err(error) if !error.is::<Damaged>() => return Err(error),
                other => damage = damage.or(other.err()),
            }
        }
        damage.map_or(Ok(None), Err)
    }

    /// Returns whether the location has a backup of `cluster`.
    pub(crate) async fn has_backup_of(&self, cluster: &str) -> anyhow::Result<bool> {
        for id in self.catalog().await?.complete.into_iter().rev() {
            if unless_damaged(self.manifest_head(id).await)?.is_some_and(|manifest| manifest.cluster == cluster) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) async fn set_owner(&self, cluster: &str) -> anyhow::Result<()> {
        self.put_json(OWNER, &Owner { cluster: cluster.to_owned() }).await
    }

    /// Makes `cluster` the owner of an unused location, and refuses one that another cluster owns.
    pub(crate) async fn claim(&self, cluster: &str, reporter: &dyn Reporter) -> anyhow::Result<()> {
        match self.owner().await? {
            None => self.set_owner(cluster).await,
            Some(owner) if owner == cluster => match self.get(OWNER).await {
                Err(damage) if damage.is::<Damaged>() => {
                    reporter.warn(&format!("{damage}; writing it again"));
                    self.set_owner(cluster).await
                }
                read => read.map(drop),
            },
            Some(owner) => Err(refused(format!(
                "the location belongs to cluster {owner}, but this is cluster {cluster}; use another location, or run \
                 `kvctl backup adopt` once this cluster is restored or recovered"
            ))),
        }
    }

    pub(crate) async fn put_json(&self, name: &str, content: &impl Serialize) -> anyhow::Result<()> {
        self.put(name, serde_json::to_vec(content)?).await.map(drop)
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<Option<T>> {
        self.get(name).await?.map(|body| format_of(name, &body).and_then(|_| parse(name, &body))).transpose()
    }
}

fn parse<T: DeserializeOwned>(name: &str, body: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(body).map_err(|error| damaged(name, format_args!("is malformed: {error}")))
}

/// Returns the format of a JSON file, and refuses a later one. Only manifests and pending files state theirs.
fn format_of(name: &str, body: &[u8]) -> anyhow::Result<u32> {
    #[derive(Deserialize)]
    struct Header {
        format: Option<u32>,
    }
    match parse::<Header>(name, body)?.format.unwrap_or(FORMAT) {
        format @ 1..=FORMAT => Ok(format),
        format => bail!("{name} has the format {format}, but this kvctl reads only 1 to {FORMAT}; use a newer kvctl"),
    }
}
