//! Restores a verified backup, or one of its keyspaces, through ordinary admin commands and writes.
//!
//! A *progress keyspace* exists from the first write to the last. It names the backup, holds a lock, and has a
//! checkpoint for each slice. A restore writes only to a keyspace that is empty, or whose ID it has recorded there.

mod commands;
mod slice;
pub(crate) mod writer;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ringkv::internal::{ClientExt, scan_any_mode};
use ringkv::{Client, KeyRange, Lock};
use ringkv_admin::restores::{PROGRESS, check_unreserved};
use ringkv_admin::text::names;
use ringkv_admin::wait::repeat;
use ringkv_wire::access::{Grant, Right};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ids::ClusterId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::protocol::Feature;
use ringkv_wire::ring::topology::{DEFAULT_KEYSPACE, KeyspaceInfo, ShardState};

use crate::cluster::Cluster;
use crate::layer::verify;
use crate::manifest::{BackupId, Manifest, Settings};
use crate::reporter::Phase;
use crate::repository::Repository;
use crate::{Jobs, Work, refused};
use commands::{create_like, create_plain, create_token, drop_keyspace, raise_versions};
use slice::SliceLoader;
use writer::Writer;

/// The key in the progress keyspace whose value is the arguments that select the restored data.
const SOURCE_KEY: &str = "backup";
const LOCK_KEY: &str = "lock";
/// A restore that was killed delays the next one by this time.
const LOCK_TTL: Duration = Duration::from_secs(15);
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

/// The data that one run of a restore has left out.
#[derive(Default)]
pub struct Totals {
    /// The keys whose TTL has run out since the backup.
    pub expired: u64,
    /// The values that only a merge of concurrent writes could add to their key, because they exceed its limits.
    pub omitted: u64,
}

/// A restore that has passed all checks.
pub struct Restore {
    /// The backup.
    pub id: BackupId,
    /// The part of the backup that is restored, with the names that the keyspaces get.
    pub manifest: Manifest,
    cluster: Cluster,
    repository: Repository,
    scope: Scope,
    jobs: Jobs,
}

impl Restore {
    /// Checks the cluster, and verifies the data of `scope` in the backup `id`. Changes nothing. The default backup
    /// is that of an unfinished restore, or else the newest.
    ///
    /// # Errors
    /// [`Damaged`](crate::repository::Damaged) for a damaged backup or a wrong key, and
    /// [`Refused`](ringkv_admin::AdminError::Refused) if the target has data or another unfinished restore.
    pub async fn check(
        cluster: Cluster,
        repository: Repository,
        (id, scope): (Option<BackupId>, Scope),
        jobs: Jobs,
    ) -> anyhow::Result<Restore> {
        scope.check(&cluster)?;
        let chosen = id.or(scope.unfinished_backup(&cluster).await?);
        let (id, mut manifest) = repository.find(chosen).await?;
        match &scope {
            Scope::Keyspace { name, target } => {
                let all = names(manifest.keyspaces.iter().map(|keyspace| &keyspace.name));
                manifest.retain_keyspaces(|keyspace| keyspace.name == *name);
                let missing =
                    format!("backup {id} has no keyspace {name:?}, but only: {all}; name an older one with --backup");
                manifest.keyspaces.first_mut().ok_or_else(|| refused(missing))?.name = target.clone();
                manifest.half_restored.retain(|other| other == name);
            }
            Scope::Cluster { has_tokens: true } if manifest.tokens.is_none() => {
                return Err(refused(format!(
                    "backup {id} has no tokens, which only an administrator's backup stores; leave out --tokens"
                )));
            }
            Scope::Cluster { has_tokens: true } => drop(cluster.admin.tokens().await?),
            Scope::Cluster { has_tokens: false } => {}
        }
        if let Some(name) = manifest.half_restored.first().filter(|_| chosen.is_none()) {
            return Err(refused(format!(
                "the newest backup has only a part of keyspace {name}, whose restore was unfinished; name an older one \
                 with --backup, or accept the missing keys with `--backup {id}`"
            )));
        }
        let mut restore = Restore { id, manifest, cluster, repository, scope, jobs };
        // The first check only saves the wait for the verification, which may take hours.
        restore.check_target().await?;
        verify(&restore.repository, &restore.manifest, &restore.jobs).await?;
        restore.cluster.clock = restore.cluster.admin.synchronize().await?;
        restore.check_target().await.map(|()| restore)
    }

    /// Returns the name of the progress keyspace, and the value of its [`SOURCE_KEY`].
    fn identity(&self) -> (String, String) {
        let source = match &self.scope {
            Scope::Cluster { .. } => self.id.to_string(),
            Scope::Keyspace { name, .. } => format!("{} --keyspace {name}", self.id),
        };
        (self.scope.progress_keyspace(), source)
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
            Some(other) if other.value != source => Err(refused(format!(
                "the cluster has another unfinished restore; finish it with `--backup {}{target}`, or drop the \
                 keyspace {name} and those that it has restored",
                String::from_utf8_lossy(&other)
            ))),
            None if rows.iter().any(|row| row.key != LOCK_KEY) => Err(refused(format!(
                "the keyspace {name} has keys that no restore wrote; move them to another keyspace, and drop it"
            ))),
            _ => Ok(()),
        }
    }

    async fn check_target(&self) -> anyhow::Result<()> {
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
        if let Some(progress) = progress
            && progress.get(claim_key(info)).await?.is_some()
        {
            return Ok(());
        }
        let resolve = |setting: Option<EventualSetting>| setting.map(|setting| setting.resolve);
        if (info.routing, resolve(info.eventual)) != (settings.routing, resolve(settings.eventual)) {
            return Err(occupied("has another type or routing for", info));
        }
        self.check_empty(info).await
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

    /// Restores the data, or the rest of it. After an error, another restore with the same arguments resumes.
    pub fn run(&mut self) -> Work<'_, Totals> {
        Box::pin(async move {
            let (name, source) = self.identity();
            let is_first_run = self.cluster.admin.map.keyspace(&name).is_none();
            if is_first_run {
                if let Scope::Cluster { .. } = self.scope {
                    self.replace_shards().await?;
                }
                self.apply(create_plain(&name)).await?;
            }
            let info = self.cluster.admin.map.keyspace(&name).context("another restore has just ended")?.clone();
            let progress = self.client_of(&info).await?;
            // Two restores at a time would add each counter twice.
            let lock = Arc::new(progress.lock(LOCK_KEY, LOCK_TTL).await.context("another restore may be running")?);
            self.cluster.clock = self.cluster.admin.synchronize().await?;
            if let Err(error) = self.check_target().await {
                // An unused progress keyspace would mark the result of a faster restore as unfinished.
                if is_first_run && progress.scan(KeyRange::all()).count().await? == 1 {
                    self.apply(drop_keyspace(&info)).await?;
                }
                return Err(error);
            }
            progress.put(SOURCE_KEY, source).await?;
            let totals = tokio::select! {
                totals = self.restore_all(&progress, &lock) => totals?,
                Err(error) = lock.keep_alive() => return Err(error).context("the restore has lost its lock"),
            };
            self.apply(drop_keyspace(&info)).await.map(|()| totals)
        })
    }

    async fn apply(&mut self, command: Command) -> anyhow::Result<()> {
        let epoch = self.cluster.admin.apply(command).await?;
        Ok(self.cluster.admin.refresh(epoch).await?)
    }

    /// Gives the empty cluster new shards, whose versions are above those of the old cluster.
    async fn replace_shards(&mut self) -> anyhow::Result<()> {
        if let Some(empty) = self.cluster.admin.map.keyspace(DEFAULT_KEYSPACE) {
            self.apply(drop_keyspace(empty)).await?;
        }
        self.apply(raise_versions(&self.manifest, self.cluster.clock.now_ms())).await?;
        // The new shards have the IDs of the old ones, so writes must wait until no old group can accept them.
        let admin = &mut self.cluster.admin;
        let has_settled = async || {
            admin.synchronize().await.is_ok() && admin.map.shards.iter().all(|shard| shard.state != ShardState::New)
        };
        if !repeat(SETTLE_TIMEOUT, Duration::from_millis(100), has_settled, |&all| all).await {
            bail!("the new shards have not elected their leaders; check `kvctl status`");
        }
        Ok(())
    }

    async fn restore_all(&mut self, progress: &Client, lock: &Arc<Lock>) -> anyhow::Result<Totals> {
        self.jobs.reporter.start_phase(Phase::Restore, self.manifest.keys());
        let mut totals = Totals::default();
        for settings in self.manifest.keyspaces.clone() {
            let restored = self.restore_keyspace(&settings, (progress, lock), &mut totals).await;
            restored.with_context(|| format!("in keyspace {}", settings.name))?;
        }
        let Scope::Cluster { has_tokens } = self.scope else { return Ok(totals) };
        if self.cluster.admin.map.keyspace(DEFAULT_KEYSPACE).is_none() {
            self.apply(create_plain(DEFAULT_KEYSPACE)).await?;
        }
        self.apply(Command::Configure(self.manifest.settings)).await?;
        // The limits follow the data, because a keyspace may have been above its limit. The new cluster's own remain.
        for (name, bytes) in self.manifest.size_limits.clone() {
            if !self.cluster.admin.map.size_limits.bytes.contains_key(&name) {
                self.apply(Command::LimitKeyspace { name, bytes: Some(bytes) }).await?;
            }
        }
        if self.manifest.settings.paused == Some(true) {
            self.jobs.reporter.warn("replica moves are paused, as in the old cluster; see `kvctl cluster settings`");
        }
        if self.cluster.admin.map.has_feature(Feature::BackupTime)
            && let Ok(source) = u128::from_str_radix(&self.manifest.cluster, 16)
        {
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
        Ok(totals)
    }

    async fn restore_keyspace(
        &mut self,
        settings: &Settings,
        (progress, lock): (&Client, &Arc<Lock>),
        totals: &mut Totals,
    ) -> anyhow::Result<()> {
        let name = &settings.name;
        let map = &self.cluster.admin.map;
        match map.keyspace(name) {
            Some(info) => self.check_keyspace(info, settings, Some(progress)).await?,
            None => {
                self.apply(create_like(settings, self.manifest.default_replicas, map, &*self.jobs.reporter)).await?
            }
        }
        let info = self.cluster.admin.map.keyspace(name).context("another client has dropped it")?;
        progress.put(claim_key(info), name.clone()).await?;
        // A write of a killed run may have reached any single owner.
        let writer = Writer::new(self.client_of(info).await?, name, true).await?;
        let slices = Vec::from_iter(self.manifest.slices_of(settings.id).filter(|slice| slice.content.keys > 0));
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
        let checkpoints = (0..).map(|number: usize| format!("slice/{name}/{}/{number}", info.id.0));
        self.jobs
            .run(slices.into_iter().zip(checkpoints).map(|(slice, key)| loader.clone().load(slice.clone(), key)))
            .await?;
        [totals.expired, totals.omitted] = [&loader.expired, &loader.omitted].map(|it| it.load(Ordering::Relaxed));
        // The recording starts last, so that the change log holds no second copy of the data.
        if settings.watch_ms.is_some() {
            self.apply(Command::WatchKeyspace { name: name.clone(), retention_ms: settings.watch_ms }).await?;
        }
        Ok(())
    }
}

/// Returns the key in the progress keyspace that lets the restore write to `info`. A keyspace ID is never reused.
fn claim_key(info: &KeyspaceInfo) -> String {
    format!("target/{}", info.id.0)
}

fn occupied(problem: &str, info: &KeyspaceInfo) -> anyhow::Error {
    refused(format!(
        "the cluster {problem} the keyspace {:?}, and a restore never overwrites data; restore into a new cluster, or \
         under a new name with --keyspace and --as",
        info.name
    ))
}
