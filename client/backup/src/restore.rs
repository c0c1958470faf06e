//! Restores a verified backup, or one of its keyspaces, through ordinary admin commands and writes.
//!
//! A *progress keyspace* exists from the first write to the last. It names the backup, holds a lock for each part, and
//! has a checkpoint for each slice. A restore writes only to a keyspace that is empty, or whose ID it has recorded
//! there. Several parts may prepare the cluster at the same time, so each such step can be repeated.

mod choice;
mod commands;
mod layout;
mod parts;
mod slice;
mod versions;
pub(crate) mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ringkv::internal::{ClientExt, scan_any_mode};
use ringkv::{Client, KeyRange, Lock, Part};
use ringkv_admin::AdminError;
use ringkv_admin::restores::{PROGRESS, check_unreserved};
use ringkv_admin::text::{count, names};
use ringkv_admin::wait::repeat;
use ringkv_wire::access::{Grant, Right};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ids::{ClusterId, Position};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_KEYSPACE, KeyspaceInfo, ShardState};

use crate::cluster::Cluster;
use crate::manifest::{BackupId, Manifest, Settings, Slice, Unit};
use crate::reporter::Phase;
use crate::repository::Repository;
use crate::verify::{Verified, verify};
use crate::{Jobs, Work, refused};
use commands::{create_plain, create_token, drop_keyspace, raise_versions};
use layout::Layout;
use parts::Finished;
pub use parts::Missing;
use slice::{Keys, SliceLoader};
use writer::Writer;

/// The key in the progress keyspace whose value is the arguments that select the restored data.
const SOURCE_KEY: &str = "backup";
/// The value of a [claim](Restore::claim_key) whose keyspace may repeat versions.
const LOW_VERSIONS: &str = "low versions";
/// The key of the lock of a whole restore. That of a part has the part's number after it.
const LOCK_KEY: &str = "lock";
/// A restore that was killed delays the next one by this time.
const LOCK_TTL: Duration = Duration::from_secs(15);
/// Unlike a success, a refusal can arrive before any store has the map that has caused it. That map gets this long.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// New shards get this long to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of a backup that a restore loads.
#[derive(Clone, Debug)]
pub enum Scope {
    /// All keyspaces and the cluster's settings, into a new cluster.
    Cluster {
        /// Whether the tokens are restored too.
        has_tokens: bool,
    },
    /// One keyspace, into any cluster.
    Keyspace {
        /// The name in the backup.
        name: String,
        /// The name in the cluster. A keyspace of that name must be empty, and of the same type and routing.
        target: String,
    },
}

impl Scope {
    fn progress_keyspace(&self) -> String {
        match self {
            Scope::Cluster { .. } => PROGRESS.to_owned(),
            Scope::Keyspace { target, .. } => format!("{PROGRESS}.{target}"),
        }
    }

    /// Returns `manifest` without the keyspaces that are not restored.
    fn select(&self, mut manifest: Manifest) -> Manifest {
        if let Scope::Keyspace { name, .. } = self {
            manifest.retain_keyspaces(|keyspace| keyspace.name == *name);
            manifest.half_restored.retain(|other| other == name);
        }
        manifest
    }

    /// Checks the target's name, and the credential's grants.
    fn check(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let Scope::Keyspace { target, .. } = self else { return Ok(cluster.require(Right::Admin, None)?) };
        check_unreserved(target)?;
        for name in [target, &self.progress_keyspace()] {
            if Grant::keyspace(Right::Admin, name).validate().is_err() {
                return Err(refused("the target's name must have 1 to 235 ASCII letters, digits, `_`, `-` and `.`"));
            }
            cluster.require(Right::Admin, Some(name))?;
        }
        Ok(())
    }

    /// Returns the backup of an unfinished restore into the same target.
    async fn unfinished_backup(&self, cluster: &Cluster) -> anyhow::Result<Option<BackupId>> {
        let Some(progress) = cluster.admin.map.keyspace(&self.progress_keyspace()) else { return Ok(None) };
        let source = cluster.client(&progress.name).await?.get(SOURCE_KEY).await?;
        Ok(source.and_then(|source| str::from_utf8(&source).ok()?.split(' ').next()?.parse().ok()))
    }
}

/// The error of a restore that has written nothing, because it does not fit the unfinished restore of its target.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Conflict(String);

/// The result of one run of a restore.
#[derive(Default)]
pub struct Totals {
    /// The other parts that have not finished. The target is restored only if there are none.
    pub missing: Missing,
    /// The keys whose TTL has run out since the backup.
    pub expired: u64,
    /// The values that only a merge of concurrent writes could add to their key, because they exceed its limits. This
    /// includes those of the finished parts.
    pub omitted: u64,
    /// The damaged or missing slices that this part and the finished parts have left out.
    pub lost: u64,
    /// The keyspaces that are outside the pool which they shared, or are eventual and have fewer shards than before.
    pub misplaced: Vec<String>,
    /// The keyspaces whose versions and fencing tokens may be below those that they had.
    pub low_versions: Vec<String>,
}

/// The options of a restore.
pub struct RestoreOptions {
    /// The backup. The default is that of an unfinished restore, or else the newest.
    pub backup: Option<BackupId>,
    /// Whether the user has named that backup by its ID. Otherwise a degraded one gives way to an older, complete one,
    /// and a half-restored keyspace is refused.
    pub is_named: bool,
    /// The keyspaces to load.
    pub scope: Scope,
    /// This process's share of the shards.
    pub part: Part,
    /// Whether damaged and missing slices are left out, instead of refusing the backup.
    pub is_partial: bool,
}

/// A restore that has passed all checks.
pub struct Restore {
    /// The backup.
    pub id: BackupId,
    /// The part of the backup that is restored, with the names that the keyspaces get.
    pub manifest: Manifest,
    /// The keys and the lost slices of this process's part.
    pub verified: Verified,
    layout: Layout,
    cluster: Cluster,
    repository: Repository,
    scope: Scope,
    part: Part,
    jobs: Jobs,
}

impl Restore {
    /// Checks the cluster, and verifies the selected data. Changes nothing in the cluster.
    ///
    /// # Errors
    /// [`Damaged`](crate::repository::Damaged) for a damaged manifest or a wrong key, and
    /// [`Refused`](ringkv_admin::AdminError::Refused) if the target has data or a slice is lost. [`Conflict`] if the
    /// target has another unfinished restore, or if this part has finished.
    pub async fn check(
        cluster: Cluster,
        repository: Repository,
        options: RestoreOptions,
        jobs: Jobs,
    ) -> anyhow::Result<Restore> {
        let RestoreOptions { backup, is_named, scope, part, is_partial } = options;
        scope.check(&cluster)?;
        let unfinished = scope.unfinished_backup(&cluster).await?;
        let (mut id, mut manifest) = repository.find(backup.or(unfinished)).await?;
        let is_accepted = is_named || is_partial || unfinished == Some(id);
        if !is_accepted && let Some(complete) = choice::complete_instead(&repository, (id, &manifest), &scope).await? {
            jobs.reporter.warn(&format!(
                "backup {id} is degraded, so the older, complete backup {} is restored; `--backup {id}` selects the \
                 newer one",
                complete.0
            ));
            (id, manifest) = complete;
        }
        let layout = Layout::of(&manifest);
        match &scope {
            Scope::Keyspace { name, target } => {
                let all = names(manifest.keyspaces.iter().map(|keyspace| &keyspace.name));
                manifest = scope.select(manifest);
                let missing = format!(
                    "backup {id} has no keyspace {name:?}, but only: {all}; select an earlier one with --at or --backup"
                );
                manifest.keyspaces.first_mut().ok_or_else(|| refused(missing))?.name = target.clone();
                // A limit belongs to a name, and only the cluster's administrator may set it.
                let keeps_limit = name == target && cluster.require(Right::Admin, None).is_ok();
                manifest.size_limits.retain(|other, _| keeps_limit && other == name);
            }
            Scope::Cluster { has_tokens: true } if manifest.tokens.is_none() => {
                return Err(refused(format!(
                    "backup {id} has no tokens, which only an administrator's backup stores; leave out --tokens"
                )));
            }
            Scope::Cluster { has_tokens: true } => drop(cluster.admin.tokens().await?),
            Scope::Cluster { has_tokens: false } => {}
        }
        if let Some(name) = manifest.half_restored.first().filter(|_| !is_named && unfinished != Some(id)) {
            return Err(refused(format!(
                "the chosen backup has only a part of keyspace {name}, whose restore was unfinished; name an older one \
                 with --backup, or accept the missing keys with `--backup {id}`"
            )));
        }
        let mut restore =
            Restore { id, manifest, verified: Verified::default(), layout, cluster, repository, scope, part, jobs };
        // The first check only saves the wait for the verification, which may take hours.
        restore.check_target().await?;
        restore.verified = verify(&restore.repository, &restore.manifest, part, &restore.jobs).await?;
        let lost = &restore.verified.lost;
        if let Some(first) = lost.first().filter(|_| !is_partial) {
            return Err(refused(format!(
                "backup {id} has {}, the first in keyspace {}; restore the other slices with --partial, or pass \
                 --backup with one that `kvctl backup list` shows as complete",
                count(lost.len(), "damaged or missing slice"),
                first.keyspace
            )));
        }
        restore.check_target().await.map(|()| restore)
    }

    fn includes(&self, unit: &Unit) -> bool {
        self.part.contains(Position(unit.range.0))
    }

    /// Returns the name of the progress keyspace, and the value of its [`SOURCE_KEY`].
    fn identity(&self) -> (String, String) {
        let mut source = match &self.scope {
            Scope::Cluster { .. } => self.id.to_string(),
            Scope::Keyspace { name, .. } => format!("{} --keyspace {name}", self.id),
        };
        if self.part != Part::WHOLE {
            // Any part may be the last one, which restores the tokens.
            source.extend(matches!(self.scope, Scope::Cluster { has_tokens: true }).then_some(" --tokens"));
            source += &format!(" --part I/{}", self.part.count());
        }
        (self.scope.progress_keyspace(), source)
    }

    /// Identifies the keyspaces that have the names of the restored ones now.
    fn targets(&self) -> u32 {
        let found = self.manifest.keyspaces.iter().filter_map(|it| self.cluster.admin.map.keyspace(&it.name));
        parts::targets(found.map(|info| info.id.0), self.cluster.admin.map.first_index)
    }

    /// Fails unless the progress keyspace is new, or is that of an earlier run of this restore.
    async fn check_progress(&self, progress: &Client) -> anyhow::Result<()> {
        let (name, source) = self.identity();
        let rows = progress.scan(KeyRange::all()).keys_only().limit(2).collect().await?;
        let target = match &self.scope {
            Scope::Cluster { .. } => String::new(),
            Scope::Keyspace { target, .. } => format!(" --as {target}"),
        };
        match progress.get(SOURCE_KEY).await? {
            Some(other) if other.value != source => bail!(Conflict(format!(
                "the cluster has another unfinished restore; finish it with `--backup {}{target}`, or drop the \
                 keyspace {name} and those that it has restored",
                String::from_utf8_lossy(&other)
            ))),
            None if rows.iter().any(|row| !row.key.starts_with(LOCK_KEY.as_bytes())) => Err(refused(format!(
                "the keyspace {name} has keys that no restore wrote; move them to another keyspace, and drop it"
            ))),
            _ => match parts::missing_after(progress, self.part, self.targets()).await? {
                // Without a missing part, the last one was interrupted while it finished the restore.
                Some(missing) if missing.count > 0 => {
                    bail!(Conflict(format!("part {} has finished already; the restore lacks {missing}", self.part)))
                }
                _ => Ok(()),
            },
        }
    }

    /// Fetches the newest map, and fails unless the restore may write to the cluster.
    async fn check_target(&mut self) -> anyhow::Result<()> {
        self.cluster.clock = self.cluster.admin.synchronize().await?;
        loop {
            let Err(error) = self.check_keyspaces().await else { return Ok(()) };
            // Another part may have dropped or created a keyspace during the check.
            let checked = self.cluster.admin.map.keyspaces.clone();
            if self.cluster.admin.synchronize().await.is_err() || self.cluster.admin.map.keyspaces == checked {
                return Err(error);
            }
        }
    }

    async fn check_keyspaces(&self) -> anyhow::Result<()> {
        let map = &self.cluster.admin.map;
        let name = self.scope.progress_keyspace();
        let progress = if map.keyspace(&name).is_some() { Some(self.cluster.client(&name).await?) } else { None };
        if let Some(progress) = &progress {
            self.check_progress(progress).await?;
        }
        let is_new_cluster = progress.is_none() && matches!(self.scope, Scope::Cluster { .. });
        for info in &map.keyspaces {
            match self.manifest.keyspaces.iter().find(|settings| settings.name == info.name) {
                _ if is_new_cluster && info.name == DEFAULT_KEYSPACE && info.eventual.is_none() => {
                    self.check_empty(info).await?
                }
                _ if is_new_cluster => return Err(occupied("already has", info)),
                Some(settings) => self.check_keyspace(info, settings, progress.as_ref()).await?,
                None => {}
            }
        }
        Ok(())
    }

    /// Fails unless this restore has begun to fill the keyspace `info`, or that is empty and fits `settings`.
    async fn check_keyspace(
        &self,
        info: &KeyspaceInfo,
        settings: &Settings,
        progress: Option<&Client>,
    ) -> anyhow::Result<()> {
        let is_claimed = async || match progress {
            Some(progress) => anyhow::Ok(progress.get(self.claim_key(info)).await?.is_some()),
            None => Ok(false),
        };
        if is_claimed().await? {
            return Ok(());
        }
        let resolve = |setting: Option<EventualSetting>| setting.map(|setting| setting.resolve);
        if (info.routing, resolve(info.eventual)) != (settings.routing, resolve(settings.eventual)) {
            return Err(occupied("has another type or routing for", info));
        }
        match self.check_empty(info).await {
            // Another part has begun to fill it meanwhile.
            Err(_) if is_claimed().await? => Ok(()),
            Err(error) if progress.is_some() && self.cluster.admin.map.first_index > 0 => Err(error.context(format!(
                "a restore cannot resume after a recovery; if there was one, drop keyspace {} and repeat the command",
                info.name
            ))),
            checked => checked,
        }
    }

    async fn check_empty(&self, info: &KeyspaceInfo) -> anyhow::Result<()> {
        let scan = scan_any_mode(&self.client_of(info).await?, KeyRange::all()).await?;
        scan.keys_only().limit(1).next_page().await?.map_or(Ok(()), |_| Err(occupied("has keys in", info)))
    }

    async fn client_of(&self, info: &KeyspaceInfo) -> anyhow::Result<Client> {
        let client = self.cluster.client(&info.name).await?;
        let is_same = client.map().await?.keyspace(&info.name).is_some_and(|found| found.id == info.id);
        ensure!(is_same, "another keyspace has the name {} now", info.name);
        Ok(client)
    }

    /// Restores the data of this part, or the rest of it. The part that ends last finishes the restore. After an error,
    /// another restore with the same arguments resumes.
    ///
    /// # Errors
    /// [`Conflict`] if another process restores the same part, another backup, or another number of parts.
    pub fn run(&mut self) -> Work<'_, Totals> {
        Box::pin(async move {
            let (name, source) = self.identity();
            let is_first_run = self.cluster.admin.map.keyspace(&name).is_none();
            if is_first_run {
                self.create_progress_keyspace(&name).await?;
            }
            if let Scope::Cluster { .. } = self.scope {
                self.await_new_shards().await?;
            }
            let info = self.cluster.admin.map.keyspace(&name).context("another restore has just ended")?.clone();
            let progress = self.client_of(&info).await?;
            let lock = Arc::new(self.lock_part(&progress).await?);
            if let Err(error) = self.check_target().await {
                // An unused progress keyspace would mark the result of a faster restore as unfinished.
                if is_first_run && progress.scan(KeyRange::all()).count().await? == 1 {
                    self.apply(drop_keyspace(&info)).await?;
                }
                return Err(error);
            }
            match progress.put(SOURCE_KEY, source).if_absent().await {
                Err(error) if error.is_condition_failed() => self.check_progress(&progress).await?,
                written => drop(written?),
            }
            let restore = async {
                let totals = self.restore_part(&progress, &lock).await?;
                if totals.missing.count == 0 {
                    self.restore_settings().await?;
                }
                anyhow::Ok(totals)
            };
            let totals = tokio::select! {
                totals = restore => totals?,
                Err(error) = lock.keep_alive() => return Err(error).context("the restore has lost its lock"),
            };
            if totals.missing.count == 0 {
                self.apply(drop_keyspace(&info)).await?;
            }
            Ok(totals)
        })
    }

    /// Two processes on one part would add each counter twice.
    async fn lock_part(&self, progress: &Client) -> anyhow::Result<Lock> {
        let key = if self.part == Part::WHOLE { LOCK_KEY.to_owned() } else { format!("{LOCK_KEY}/{}", self.part) };
        progress.lock(key, LOCK_TTL).timeout(2 * LOCK_TTL).await.map_err(|error| match error.kind() {
            ringkv::ErrorKind::Contended => Conflict(format!("another process is restoring part {}", self.part)).into(),
            _ => error.into(),
        })
    }

    async fn apply(&mut self, command: Command) -> anyhow::Result<()> {
        let epoch = self.cluster.admin.apply(command).await?;
        Ok(self.cluster.admin.refresh(epoch).await?)
    }

    /// Like [`Restore::apply`], but a refusal is no error if another part has made `is_done` true.
    async fn apply_unless(&mut self, command: Command, is_done: impl Fn(&ClusterMap) -> bool) -> anyhow::Result<()> {
        match self.apply(command).await {
            Err(error) if matches!(error.downcast_ref(), Some(AdminError::Refused(_))) => {
                if self.await_map(SPREAD_TIMEOUT, is_done).await { Ok(()) } else { Err(error) }
            }
            applied => applied,
        }
    }

    /// Returns whether the newest map satisfies `is_done` within `timeout`.
    async fn await_map(&mut self, timeout: Duration, is_done: impl Fn(&ClusterMap) -> bool) -> bool {
        let admin = &mut self.cluster.admin;
        let poll = async || admin.synchronize().await.is_ok() && is_done(&admin.map);
        repeat(timeout, Duration::from_millis(100), poll, |&is_done| is_done).await
    }

    /// This first makes sure that the new shards of the restore get versions above the old ones.
    async fn create_progress_keyspace(&mut self, name: &str) -> anyhow::Result<()> {
        if let Scope::Cluster { .. } = self.scope {
            if let Some(empty) = self.cluster.admin.map.keyspace(DEFAULT_KEYSPACE).cloned() {
                self.apply_unless(drop_keyspace(&empty), |map| map.is_dropped(empty.id)).await?;
            }
            let raise = raise_versions(&self.manifest, self.cluster.clock.now_ms(), None);
            self.apply_unless(raise, |map| map.keyspace(name).is_some()).await?;
        } else {
            self.raise_versions_of_new_pool().await?;
        }
        self.apply(create_plain(name)).await
    }

    /// The new shards have the IDs of the old ones, so writes must wait until no old group can accept them. Once the
    /// progress keyspace exists, no other part can replace the shards again.
    async fn await_new_shards(&mut self) -> anyhow::Result<()> {
        let has_settled = |map: &ClusterMap| map.shards.iter().all(|shard| shard.state != ShardState::New);
        if !self.await_map(SETTLE_TIMEOUT, has_settled).await {
            bail!("the new shards have not elected their leaders; check `kvctl status`");
        }
        Ok(())
    }

    async fn restore_part(&mut self, progress: &Client, lock: &Arc<Lock>) -> anyhow::Result<Totals> {
        self.jobs.reporter.start_phase(Phase::Restore, self.verified.keys);
        let mut totals = Totals::default();
        let mut ids = Vec::new();
        let first_index = self.cluster.admin.map.first_index;
        for settings in self.manifest.keyspaces.clone() {
            let restored = self.restore_keyspace(&settings, (progress, lock), &mut totals).await;
            ids.push(restored.with_context(|| format!("in keyspace {}", settings.name))?);
        }
        self.cluster.admin.synchronize().await?;
        ensure!(
            self.cluster.admin.map.first_index == first_index,
            "a recovery may have lost restored keys; drop the restored keyspaces, and repeat the command"
        );
        let lost = self.verified.lost.len() as u64;
        let own = Finished { targets: parts::targets(ids, first_index), omitted: totals.omitted, lost };
        parts::finish(progress, self.part, own, totals).await
    }

    async fn restore_settings(&mut self) -> anyhow::Result<()> {
        // The limits follow the data, because a keyspace may have been above its limit. The new cluster's own remain.
        for (name, bytes) in self.manifest.size_limits.clone() {
            if !self.cluster.admin.map.size_limits.bytes.contains_key(&name) {
                self.apply(Command::LimitKeyspace { name, bytes: Some(bytes) }).await?;
            }
        }
        let Scope::Cluster { has_tokens } = self.scope else { return Ok(()) };
        if self.cluster.admin.map.keyspace(DEFAULT_KEYSPACE).is_none() {
            self.apply(create_plain(DEFAULT_KEYSPACE)).await?;
        }
        self.apply(Command::Configure(self.manifest.settings)).await?;
        if self.manifest.settings.paused == Some(true) {
            self.jobs.reporter.warn("replica moves are paused, as in the old cluster; see `kvctl cluster settings`");
        }
        if let Ok(source) = u128::from_str_radix(&self.manifest.cluster, 16) {
            self.apply(Command::RecordRestore(ClusterId(source.to_be_bytes()))).await?;
        }
        // The tokens come last, so that no application connects to a cluster with a part of the data.
        if let Some(tokens) = self.manifest.tokens.clone().filter(|_| has_tokens) {
            let present = self.cluster.admin.tokens().await?;
            let clock = self.cluster.clock;
            let reporter = self.jobs.reporter.clone();
            for command in tokens.iter().filter_map(|token| create_token(token, &present, clock.now_ms(), &*reporter)) {
                let hashes = if let Command::CreateToken { hash, .. } = command { vec![hash] } else { Vec::new() };
                self.apply(command).await?;
                // A new token counts as pinning this cluster's CAs, but its credential has those of the old cluster.
                if self.cluster.admin.map.security.as_ref().is_some_and(|security| security.trust.revision > 0) {
                    self.apply(Command::RecordRepin { hashes, revision: 0 }).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the ID of the keyspace that has got the data.
    async fn restore_keyspace(
        &mut self,
        settings: &Settings,
        (progress, lock): (&Client, &Arc<Lock>),
        totals: &mut Totals,
    ) -> anyhow::Result<u32> {
        let name = &settings.name;
        let map = &self.cluster.admin.map;
        if map.keyspace(name).is_none() {
            let create = self.layout.create(settings, &self.manifest.keyspaces, map);
            self.apply_unless(create, |map| map.keyspace(name).is_some()).await?;
        }
        let info = &self.cluster.admin.map.keyspace(name).context("another client has dropped it")?.clone();
        self.check_keyspace(info, settings, Some(progress)).await?;
        let is_misplaced = self.layout.report_losses(settings, info, &self.cluster.admin.map, &*self.jobs.reporter);
        // No application relies on the pool of a copy.
        let is_copy = matches!(&self.scope, Scope::Keyspace { name, target } if name != target);
        if is_misplaced && !is_copy {
            totals.misplaced.push(name.clone());
        }
        let client = self.client_of(info).await?;
        // The claim keeps the result, because the restore's own writes move the logs apart again.
        let has_low_versions = match progress.get(self.claim_key(info)).await? {
            Some(claim) => claim.value == LOW_VERSIONS,
            None => !is_copy && !self.raise_versions_of(settings, info, &client).await?,
        };
        progress.put(self.claim_key(info), if has_low_versions { LOW_VERSIONS } else { "" }).await?;
        totals.low_versions.extend(has_low_versions.then(|| name.clone()));
        // A write of a killed run may have reached any single owner.
        let writer = Writer::new(client.clone(), name, true).await?;
        let all = self.manifest.units.iter().filter_map(|unit| Some((unit, unit.slice(settings.id)?)));
        let numbered = all.filter(|(_, slice)| slice.content.keys > 0).enumerate();
        let lost = BTreeSet::from_iter(self.verified.lost.iter().filter(|it| it.keyspace == *name).map(|it| &it.shard));
        let own = numbered.filter(|(_, (unit, _))| self.includes(unit) && !lost.contains(&unit.shard.to_string()));
        let slices: Vec<(usize, Slice)> = own.map(|(number, (_, slice))| (number, slice.clone())).collect();
        let loader = Arc::new(SliceLoader {
            repository: self.repository.clone(),
            writes_max: writer.writes_max().div_ceil(self.jobs.limit.min(slices.len()).max(1)),
            writer,
            progress: progress.clone(),
            lock: lock.clone(),
            clock: self.cluster.clock,
            reporter: self.jobs.reporter.clone(),
            expired: totals.expired.into(),
            omitted: totals.omitted.into(),
        });
        let prefix = format!("slice/{name}/{}", self.target_name(info));
        // Only a recorded write gets an expiry event. The other keys come first, so that they are not stored twice.
        let passes = if settings.watch_ms.is_some() { &[Keys::Lasting, Keys::Expiring][..] } else { &[Keys::All] };
        for &keys in passes {
            if keys == Keys::Expiring {
                self.start_recording(settings, &client).await?;
            }
            let load = |(number, slice): (usize, Slice)| {
                loader.clone().load(slice, keys, format!("{prefix}/{number}{}", keys.suffix()))
            };
            self.jobs.run(slices.iter().cloned().map(load)).await?;
        }
        [totals.expired, totals.omitted] = [&loader.expired, &loader.omitted].map(|it| it.load(Ordering::Relaxed));
        Ok(info.id.0)
    }

    /// Gives the keyspace of `client` the watch retention of `settings`, and waits until all shards record its changes.
    async fn start_recording(&mut self, settings: &Settings, client: &Client) -> anyhow::Result<()> {
        self.apply(Command::WatchKeyspace { name: settings.name.clone(), retention_ms: settings.watch_ms }).await?;
        let watch = async || {
            client.refresh_map().await?;
            client.watch(KeyRange::all()).await.map(drop)
        };
        Ok(repeat(SETTLE_TIMEOUT, Duration::from_millis(100), watch, Result::is_ok).await?)
    }

    /// Names the keyspace `info` in the keys of the progress keyspace. A keyspace ID is never reused. A recovery may
    /// lose restored keys, and raises the first index, so the earlier progress then counts no more.
    fn target_name(&self, info: &KeyspaceInfo) -> String {
        match self.cluster.admin.map.first_index {
            0 => info.id.0.to_string(),
            first_index => format!("{}@{first_index}", info.id.0),
        }
    }

    /// Returns the key in the progress keyspace that lets the restore write to `info`.
    fn claim_key(&self, info: &KeyspaceInfo) -> String {
        format!("target/{}", self.target_name(info))
    }
}

fn occupied(problem: &str, info: &KeyspaceInfo) -> anyhow::Error {
    refused(format!(
        "the cluster {problem} the keyspace {:?}, and a restore never overwrites data; restore into a new cluster, or \
         under a new name with --keyspace and --as",
        info.name
    ))
}
