//! Reads the backups that stay, so that no deletion relies on unread data, and no damage stays unknown for long.

use std::collections::BTreeSet;

use ringkv::Part;
use ringkv_wire::checksum;

use crate::layer::verify_layer;
use crate::manifest::{BackupId, Manifest, Quality};
use crate::repository::{Damaged, Repository};
use crate::verify::verify;
use crate::{DAY_MS, Jobs};

/// Daily prunes read each layer once in this many days.
const PERIOD_DAYS: u64 = 7;

/// What one command knows about the layers of a location.
pub struct Scrubber<'a> {
    repository: &'a Repository,
    jobs: &'a Jobs,
    /// The layers that this command has read.
    read: BTreeSet<String>,
    /// The layers that are known to be damaged.
    pub damaged: BTreeSet<String>,
    /// Whether a backup has turned out worse than the damage records said.
    pub has_found_damage: bool,
}

impl<'a> Scrubber<'a> {
    pub fn new(repository: &'a Repository, damaged: BTreeSet<String>, jobs: &'a Jobs) -> Scrubber<'a> {
        Scrubber { repository, jobs, read: BTreeSet::new(), damaged, has_found_damage: false }
    }

    /// Reads all data of a backup, and returns its quality.
    pub async fn read_all(&mut self, id: BackupId, manifest: &Manifest) -> anyhow::Result<Quality> {
        self.read.extend(manifest.layers().map(|layer| layer.name.clone()));
        let checked = verify(self.repository, manifest, Part::WHOLE, self.jobs).await?.check();
        self.judge(id, manifest, checked).await
    }

    /// Reads those layers of a backup that are due on the day of `now_ms`, and returns its quality.
    pub async fn read_share(&mut self, id: BackupId, manifest: &Manifest, now_ms: u64) -> anyhow::Result<Quality> {
        let is_due = |name: &str| (u64::from(checksum(name.as_bytes())) + now_ms / DAY_MS).is_multiple_of(PERIOD_DAYS);
        let due = manifest.layers().filter(|layer| is_due(&layer.name) && !self.damaged.contains(&layer.name));
        let reads = due.filter(|layer| self.read.insert(layer.name.clone())).cloned().map(|layer| {
            let repository = self.repository.clone();
            // One damaged layer must not cancel the reads of the others.
            async move { Ok(verify_layer(&repository, &layer).await) }
        });
        let checked = self.jobs.run(reads).await?.into_iter().collect();
        self.judge(id, manifest, checked).await
    }

    async fn judge(
        &mut self,
        id: BackupId,
        manifest: &Manifest,
        checked: anyhow::Result<()>,
    ) -> anyhow::Result<Quality> {
        let recorded = manifest.quality(&self.damaged);
        let Err(error) = checked else { return Ok(recorded) };
        let damage: Damaged = error.downcast()?;
        let catalog = self.repository.catalog().await?;
        // Another prune may have deleted the backup meanwhile.
        if catalog.complete.contains(&id) {
            self.jobs.reporter.warn(&format!("backup {id} is damaged: {damage}"));
            self.has_found_damage |= recorded > Quality::Damaged;
        }
        self.damaged.extend(catalog.damaged);
        Ok(Quality::Damaged)
    }
}
