//! Backs up a running cluster: [`Cluster::begin_backup`] fixes a plan, and [`Cluster::write_backup`] carries it out.

mod changes;
mod eventual;
mod pins;
mod source;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use ringkv::internal::{ClientExt, SnapshotExt};
use ringkv::snapshot::Snapshot;
use ringkv::{Client, Part};
use ringkv_admin::restores::{PROGRESS, restored_keyspace};
use ringkv_admin::{Admin, AdminError, ClusterClock, ClusterMap};
use ringkv_wire::access::{Grant, Right, TokenInfo};
use ringkv_wire::msg::admin::{Command, SettingsChange};
use ringkv_wire::ring::topology::KeyspaceInfo;

use crate::create::{self, Plan, Unavailable, Written};
use crate::manifest::{BackupId, FORMAT, Level, Manifest, Settings, Unit};
use crate::reporter::Reporter;
use crate::repository::{Full, Repository, unless_damaged};
use crate::{Jobs, Work, prune, refused};
use changes::Cursors;
use source::ClusterSource;

/// [`Cluster::resumable_backup`] passes over an older backup, so that a daily job does not finish yesterday's, ms.
const RESUME_AGE_MS_MAX: u64 = 12 * 3_600_000;
/// A backup warns if the cluster's time is this much before that of an earlier backup, ms.
const CLOCK_LAG_MS_MAX: u64 = 60_000;

/// Whether a backup reads from a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotUse {
    /// The backup fails without a snapshot.
    Required,
    /// The backup falls back to lower [levels](Level).
    Preferred,
    /// The backup starts at [`Level::Shard`], and pauses no write.
    Never,
}

/// The options of a new backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions {
    /// Whether it reads from a snapshot.
    pub snapshot: SnapshotUse,
    /// Whether it stores all keys again, instead of building on the newest backup.
    pub is_full: bool,
    /// Whether it compares each slice from a change log with the cluster now, and not only when that is due.
    pub compares: bool,
    /// Whether it reads all layers on which it builds now, and not only once a day.
    pub verifies: bool,
}

/// A running cluster.
pub struct Cluster {
    pub(crate) admin: Admin,
    pub(crate) clock: ClusterClock,
    builder: ringkv::Builder,
    /// The time for which a backup waits for a shard. It tries to take its snapshot for half as long. Default: 120 s.
    pub wait: Duration,
}

impl Cluster {
    /// Fetches the cluster's time and its newest map. The clients of `builder` must reach the cluster of `admin`.
    pub async fn new(mut admin: Admin, builder: ringkv::Builder) -> anyhow::Result<Cluster> {
        let clock = admin.synchronize().await.map_err(|error| match error {
            AdminError::Denied(_) => {
                AdminError::Denied("a backup needs the grant read on the whole cluster, and a restore admin".into())
            }
            other => other,
        })?;
        Ok(Cluster { clock, admin, builder, wait: Duration::from_secs(120) })
    }

    pub(crate) async fn client(&self, keyspace: &str) -> anyhow::Result<Client> {
        let client = self.builder.clone().keyspace(keyspace).connect().await?;
        anyhow::ensure!(client.map().await?.cluster == self.admin.map.cluster, "the seeds lead to another cluster now");
        Ok(client)
    }

    /// Returns a client of any keyspace, or `None` if the cluster has no keyspace.
    async fn any_client(&self) -> anyhow::Result<Option<Client>> {
        let Some(keyspace) = self.admin.map.keyspaces.first() else { return Ok(None) };
        self.client(&keyspace.name).await.map(Some)
    }

    fn check_not_restoring(&self) -> anyhow::Result<()> {
        let refusal = |_| Err(refused("the cluster has an unfinished restore; finish it with `kvctl backup restore`"));
        self.admin.map.keyspace(PROGRESS).map_or(Ok(()), refusal)
    }

    /// Makes this cluster the owner of a location, and returns the ID of the previous owner.
    ///
    /// # Errors
    /// Without `is_forced`, refuses a cluster unless the location has a backup of it or of its predecessor. Its
    /// backups would displace those that hold the data.
    pub async fn adopt(&self, repository: &Repository, is_forced: bool) -> anyhow::Result<Option<String>> {
        self.check_not_restoring()?;
        let map = &self.admin.map;
        let previous = repository.owner().await?;
        let mut is_allowed = is_forced || previous.as_ref().is_none_or(|owner| *owner == map.cluster.to_string());
        for cluster in map.predecessor.into_iter().chain([map.cluster]).map(|id| id.to_string()) {
            is_allowed =
                is_allowed || previous.as_ref() == Some(&cluster) || repository.has_backup_of(&cluster).await?;
        }
        if !is_allowed {
            return Err(refused(
                "this cluster does not continue the location's cluster, and its prunes would delete that cluster's \
                 backups; first restore one of them in full (without --keyspace), or pass --force",
            ));
        }
        repository.set_owner(&map.cluster.to_string()).await.map(|()| previous)
    }

    /// Returns the location's newest backup, if it is of this cluster, unfinished, and less than 12 hours old. It must
    /// also do all that `options` ask for: unless they need no snapshot, it has begun with one of all strong shards.
    pub async fn resumable_backup(
        &self,
        repository: &Repository,
        options: BackupOptions,
    ) -> anyhow::Result<Option<BackupId>> {
        let Some(id) = repository.catalog().await?.unfinished() else { return Ok(None) };
        if unless_damaged(repository.get(&id.permit_file()).await)?.is_none() {
            return Ok(None);
        }
        let fits = |Plan { draft, base, compares, verifies, .. }: &Plan| {
            let is_full = base.units.is_empty() && base.unit_list.is_none();
            let has_checks = (*compares || !options.compares) && (*verifies || !options.verifies);
            (options.snapshot == SnapshotUse::Never || !draft.may_be_torn())
                && (is_full || (has_checks && !options.is_full))
                && (draft.format, &draft.cluster) == (FORMAT, &self.admin.map.cluster.to_string())
                && draft.started_ms.abs_diff(self.clock.now_ms()) < RESUME_AGE_MS_MAX
        };
        let name = id.pending_file();
        // The pending files of format 1 have other fields.
        Ok(unless_damaged(repository.get_json(&name).await)?.filter(fits).map(|_| id))
    }

    /// Finishes the [resumable backup](Cluster::resumable_backup), if that still has its snapshot and fits into the
    /// location. Otherwise gives up all unfinished backups on which no process works, and returns `None`: a new backup
    /// is then the better one.
    ///
    /// # Errors
    /// Refuses a backup on which another process works. Each would release the snapshot that the other still reads.
    pub async fn resume_backup(
        &self,
        repository: &Repository,
        options: BackupOptions,
        jobs: &Jobs,
    ) -> anyhow::Result<Option<(BackupId, Written)>> {
        let usage = options.snapshot;
        let reporter = &*jobs.reporter;
        repository.claim(&self.admin.map.cluster.to_string(), reporter).await?;
        let catalog = repository.catalog().await?;
        let mut idle =
            prune::idle(repository, catalog.pending.difference(&catalog.complete).copied().collect()).await?;
        if let Some(id) = self.resumable_backup(repository, options).await? {
            if !idle.contains(&id) {
                return Err(refused(format!("another process is writing backup {id}; wait for it, or stop it")));
            }
            reporter.warn(&format!("resuming backup {id}"));
            match self.write(repository, (id, usage != SnapshotUse::Never), Part::WHOLE, jobs).await {
                Err(error) if error.is::<Full>() || (error.is::<Unavailable>() && usage != SnapshotUse::Never) => {
                    reporter.warn(&format!("starting a new backup: {error:#}"));
                }
                written => return written.map(|written| Some((id, written))),
            }
        }
        let catalog = repository.catalog().await?;
        idle.retain(|id| catalog.pending.contains(id) && !catalog.complete.contains(id));
        for id in &idle {
            reporter.warn(&format!("giving up the unfinished backup {id}"));
            // A shard keeps only a few snapshots.
            if let Ok(Some(plan)) = repository.get_json::<Plan>(&id.pending_file()).await
                && let Ok(source) = ClusterSource::new(self, &plan).await
            {
                source.close(true).await;
            }
        }
        if !idle.is_empty() {
            prune::give_up(repository, &idle, reporter).await?;
        }
        Ok(None)
    }

    /// Takes the snapshot of a new backup, and stores its plan. The nodes keep the snapshot until the backup ends, or
    /// no process has worked on it for an hour.
    ///
    /// # Errors
    /// Refuses a location of another cluster or another key, before it pauses any write.
    pub async fn begin_backup(
        &self,
        repository: &Repository,
        options: BackupOptions,
        reporter: &dyn Reporter,
    ) -> anyhow::Result<BackupId> {
        let BackupOptions { snapshot: usage, is_full, compares, verifies } = options;
        let map = &self.admin.map;
        self.check_not_restoring()?;
        self.require(Right::Read, None)?;
        let mut draft = describe(&self.admin.map, self.clock.now_ms());
        repository.claim(&draft.cluster, reporter).await?;
        let id = repository.next_id(draft.started_ms).await?;
        let base = repository.catalog().await?.complete.pop_last().filter(|_| !is_full);
        let is_clock_behind = id.started_ms - draft.started_ms > CLOCK_LAG_MS_MAX;
        if is_clock_behind {
            reporter.warn(&format!(
                "the cluster's time is {} s before that of an earlier backup. If the nodes' clocks are behind, \
                 this backup's keys expire too early; correct the clocks, and run a new backup",
                (id.started_ms - draft.started_ms) / 1000
            ));
        }
        if self.own_token().is_some_and(|token| token.allows(Right::Admin, None)) {
            match self.admin.tokens().await {
                Ok(tokens) => draft.tokens = Some(tokens),
                Err(error) => reporter.warn(&format!("the backup has no tokens: {error}")),
            }
        }
        let client = self.any_client().await?;
        // Without cursors, the next backup reads all keys, and so corrects their expiries.
        let cursors = match client.as_ref().filter(|_| !is_clock_behind) {
            Some(client) => Cursors::take(client, map, self.clock, self.wait).await,
            None => Cursors::default(),
        };
        let (snapshot, cause) = match client.filter(|_| usage != SnapshotUse::Never) {
            Some(client) => pins::take_snapshot(&client, &draft.keyspaces, usage, self.wait / 2).await?,
            None => (None, Some("no snapshot was requested".to_owned())),
        };
        if let Some(cause) = cause.as_ref().filter(|_| usage != SnapshotUse::Never) {
            reporter.warn(&format!("the backup falls back to a lower level: {cause}"));
        }
        let handle = snapshot.as_ref().map(|snapshot| snapshot.handle().to_string());
        draft.units = units(map, &draft.keyspaces, snapshot.as_ref(), cause);
        draft.as_of_ms = self.clock.now_ms();
        let cursors = draft.units.iter().map(|unit| cursors.of(map, unit)).collect();
        let requires_snapshot = usage == SnapshotUse::Required;
        let plan =
            Plan { draft, snapshot: handle, requires_snapshot, compares, verifies, cursors, base: Default::default() };
        let begun = create::begin(repository, id, plan, base, reporter).await;
        match snapshot {
            Some(snapshot) if begun.is_ok() => snapshot.keep_on_drop(),
            Some(snapshot) => drop(snapshot.release().await),
            None => {}
        }
        begun.map(|()| id)
    }

    /// Writes the remaining units of `part` of the backup `id`. The process that finds all units finished writes the
    /// manifest, and records the backup in the cluster, unless it is degraded or was resumed after 12 hours.
    ///
    /// # Errors
    /// After an error, another call resumes the backup. A backup that has lost its required snapshot, or has
    /// filled its location, is given up.
    pub fn write_backup<'a>(
        &'a self,
        repository: &'a Repository,
        id: BackupId,
        part: Part,
        jobs: &'a Jobs,
    ) -> Work<'a, Written> {
        self.write(repository, (id, false), part, jobs)
    }

    /// With `requires_snapshot`, the backup needs its snapshot even if it began without that option.
    fn write<'a>(
        &'a self,
        repository: &'a Repository,
        (id, requires_snapshot): (BackupId, bool),
        part: Part,
        jobs: &'a Jobs,
    ) -> Work<'a, Written> {
        Box::pin(async move {
            let cluster = self.admin.map.cluster.to_string();
            repository.claim(&cluster, &*jobs.reporter).await?;
            let plan = create::read_plan(repository, id).await;
            if let manifest @ Some(_) = repository.manifest(id).await? {
                return Ok(Written { manifest, ..Written::default() });
            }
            let mut plan = plan?;
            plan.requires_snapshot |= requires_snapshot;
            if plan.draft.cluster != cluster {
                return Err(refused(format!("backup {id} is of another cluster; run a new backup")));
            }
            let is_recent = self.clock.now_ms().saturating_sub(plan.draft.started_ms) < RESUME_AGE_MS_MAX;
            let source = Arc::new(ClusterSource::new(self, &plan).await?);
            let is_required = plan.requires_snapshot;
            let written = match create::write(repository, (id, plan), source.clone(), (part, jobs)).await {
                Err(error) if is_required && error.is::<Unavailable>() => {
                    source.close(true).await;
                    prune::give_up(repository, &[id], &*jobs.reporter).await?;
                    return Err(error.context("the required snapshot cannot be read, so the backup was given up"));
                }
                Err(error) if error.is::<Full>() => {
                    source.close(true).await;
                    return Err(error);
                }
                written => written,
            };
            source.close(written.as_ref().is_ok_and(|written| written.manifest.is_some())).await;
            let written = written.with_context(|| format!("`--backup {id}` resumes it"))?;
            if is_recent && written.manifest.as_ref().is_some_and(|manifest| !manifest.is_degraded()) {
                match self.admin.apply(Command::RecordBackup).await {
                    Ok(_) | Err(AdminError::Refused(_)) => {}
                    Err(error) => {
                        let warning = format!("the backup is complete, but the cluster may not know its age: {error}");
                        jobs.reporter.warn(&warning);
                    }
                }
            }
            Ok(written)
        })
    }

    /// Fails unless the credential has `right` on `keyspace`, or with `None` on the whole cluster.
    pub(crate) fn require(&self, right: Right, keyspace: Option<&str>) -> Result<(), AdminError> {
        if self.own_token().is_none_or(|token| token.allows(right, keyspace)) {
            return Ok(());
        }
        let scope = keyspace.map_or(String::new(), |name| format!(", or on the keyspace {name}"));
        Err(AdminError::Denied(format!(
            "the token needs the grant {} on the whole cluster{scope}",
            Grant::cluster(right)
        )))
    }

    /// Returns the token of the credential, in a secured cluster.
    fn own_token(&self) -> Option<&TokenInfo> {
        self.admin.map.security.as_ref()?.tokens.first()
    }
}

/// Returns the manifest of `map`, without units and tokens.
fn describe(map: &ClusterMap, started_ms: u64) -> Manifest {
    let replicas = |pool| map.pool(pool).map_or(1, |pool| pool.replicas);
    let settings = |info: &KeyspaceInfo| Settings {
        id: info.id.0,
        pool: info.pool,
        name: info.name.clone(),
        routing: info.routing,
        replicas: replicas(info.pool),
        watch_ms: info.watch.map(|watch| watch.retention_ms),
        eventual: info.eventual,
    };
    Manifest {
        format: FORMAT,
        cluster: map.cluster.to_string(),
        started_ms,
        settings: SettingsChange {
            replace_after_ms: Some(map.settings.replace_after_ms),
            move_bytes_per_s: Some(map.settings.move_bytes_per_s),
            paused: Some(map.settings.paused),
            auto_split: Some(map.settings.auto_split),
            split_bytes: Some(map.settings.split_bytes),
        },
        default_replicas: map.default_replicas(),
        size_limits: map.size_limits.bytes.clone(),
        keyspaces: map.keyspaces.iter().filter(|info| restored_keyspace(&info.name).is_none()).map(settings).collect(),
        half_restored: map.keyspaces.iter().filter_map(|it| restored_keyspace(&it.name)).map(String::from).collect(),
        ..Manifest::default()
    }
}

/// Returns a unit for each shard. `cause` tells why `snapshot` lacks a strong pool.
fn units(map: &ClusterMap, keyspaces: &[Settings], snapshot: Option<&Snapshot>, cause: Option<String>) -> Vec<Unit> {
    let unit = |shard, level| {
        let range = map.hash_range(shard);
        let cause = cause.clone().filter(|_| level == Level::Shard);
        Unit { shard, range: (range.start().0, range.end().0), level, cause, slices: Vec::new() }
    };
    // A split may lie between the map and the snapshot, so the snapshot names its own shards.
    let pinned = snapshot.map_or(&[][..], |snapshot| &snapshot.handle().shards);
    let mut units = Vec::from_iter(pinned.iter().map(|pin| unit(pin.shard, Level::Snapshot)));
    for pool in &map.pools {
        if keyspaces.iter().any(|it| it.pool == pool.id) && pinned.iter().all(|pin| pin.shard.pool() != pool.id) {
            let level = if pool.eventual.is_some() { Level::Eventual } else { Level::Shard };
            units.extend(map.serving_shards().filter(|it| it.id.pool() == pool.id).map(|it| unit(it.id, level)));
        }
    }
    units
}
