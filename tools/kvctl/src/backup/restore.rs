//! Restores a verified backup into a new cluster, through ordinary admin commands and writes.
//!
//! The keyspace [`PROGRESS`] exists from the first change to the last. It names the backup, holds a lock, and records
//! how far each keyspace has come. Only while it exists does a restore touch a keyspace that has data.

use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use indicatif::ProgressBar;
use ringkv::eventual::Resolve;
use ringkv::{Client, KeyRange};
use ringkv_admin::Admin;
use ringkv_admin::wait::repeat;
use ringkv_backup::layer::Merge;
use ringkv_backup::manifest::{BackupId, Keyspace, Manifest, Settings};
use ringkv_backup::repository::Repository;
use ringkv_backup::restore::{Checkpoint, Totals, write_records};
use ringkv_process::errln;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_KEYSPACE, DEFAULT_POOL, NodeState, ShardState};
use ringkv_wire::version;

use super::source::fetch_newest_map;
use super::{connect, wall_ms};
use crate::{ClusterArgs, refused};

/// The keyspace of an unfinished restore.
pub const PROGRESS: &str = "restore-in-progress";
/// The key in [`PROGRESS`] whose value is the ID of the backup.
const BACKUP_KEY: &str = "backup";
/// The progress of a finished keyspace. That of any other is `+` and the last key that is known to be written.
const DONE: &[u8] = b"done";
/// A restore that was killed delays the next one by this time.
const LOCK_TTL: Duration = Duration::from_secs(15);
/// New shards get this long to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A restore of one backup into one cluster.
pub struct Restore<'a> {
    pub repository: &'a Repository,
    pub id: BackupId,
    pub manifest: &'a Manifest,
    pub args: &'a ClusterArgs,
    pub admin: Admin,
    pub totals: Totals,
}

impl Restore<'_> {
    /// Fails unless the cluster is new, or has an unfinished restore of this backup. Changes nothing.
    pub async fn check_target(&mut self) -> anyhow::Result<()> {
        fetch_newest_map(&mut self.admin).await;
        if self.admin.map.keyspace(PROGRESS).is_some() {
            return self.check_backup(&connect(self.args, PROGRESS).await?).await;
        }
        for info in &self.admin.map.keyspaces {
            let has_keys = async || {
                let scan = connect(self.args, &info.name).await?.scan(KeyRange::all());
                anyhow::Ok(scan.keys_only().limit(1).next_page().await?.is_some())
            };
            let what = match info.name == DEFAULT_KEYSPACE && info.eventual.is_none() {
                true if has_keys().await? => "has keys in",
                true => continue,
                false => "already has",
            };
            return Err(refused(format!(
                "the cluster {what} the keyspace {:?}, and a restore never overwrites data; nothing was restored. \
                 Restore into a new cluster",
                info.name
            )));
        }
        Ok(())
    }

    async fn check_backup(&self, progress: &Client) -> anyhow::Result<()> {
        let found = progress.get(BACKUP_KEY).await?.map(|found| String::from_utf8_lossy(&found).into_owned());
        match found.filter(|other| *other != self.id.to_string()) {
            Some(other) => Err(refused(format!(
                "the cluster has an unfinished restore of backup {other}; finish it with `--backup {other}`, or \
                 restore into a new cluster"
            ))),
            None => Ok(()),
        }
    }

    /// Restores the backup, or the rest of it. [`Restore::check_target`] must have succeeded just before.
    pub async fn run(&mut self, bar: &ProgressBar) -> anyhow::Result<()> {
        if self.admin.map.keyspace(PROGRESS).is_none() {
            self.prepare().await?;
        }
        let progress = connect(self.args, PROGRESS).await?;
        // Two restores at a time would add each counter twice.
        let lock = progress.lock("lock", LOCK_TTL).await.context("another restore may be running")?;
        self.check_backup(&progress).await?;
        progress.put(BACKUP_KEY, self.id.to_string()).await?;
        let keyspaces = async {
            for keyspace in &self.manifest.keyspaces {
                let name = &keyspace.settings.name;
                bar.set_message(name.clone());
                self.restore_keyspace(keyspace, &progress, bar).await.with_context(|| format!("in keyspace {name}"))?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            restored = keyspaces => restored?,
            Err(error) = lock.keep_alive() => return Err(error).context("the restore has lost its lock"),
        }
        if self.admin.map.keyspace(DEFAULT_KEYSPACE).is_none() {
            self.apply(create_plain(DEFAULT_KEYSPACE)).await?;
        }
        self.apply(Command::DropKeyspace { name: PROGRESS.into() }).await
    }

    async fn apply(&mut self, command: Command) -> anyhow::Result<()> {
        let epoch = self.admin.apply(command).await?;
        Ok(self.admin.refresh(epoch).await?)
    }

    /// Gives the empty cluster new shards, whose versions are above those of the old cluster.
    async fn prepare(&mut self) -> anyhow::Result<()> {
        if self.admin.map.keyspace(DEFAULT_KEYSPACE).is_some() {
            self.apply(Command::DropKeyspace { name: DEFAULT_KEYSPACE.into() }).await?;
        }
        self.apply(Command::RaiseVersions { first_index: first_index(self.id, self.manifest, wall_ms()) }).await?;
        // The new shards have the IDs of the old ones, so writes must wait until no old group can accept them.
        let has_settled = async || {
            fetch_newest_map(&mut self.admin).await;
            self.admin.map.shards.iter().all(|shard| shard.state != ShardState::New)
        };
        if !repeat(SETTLE_TIMEOUT, Duration::from_millis(100), has_settled, |&all| all).await {
            bail!("the new shards have not elected their leaders; check `kvctl status`");
        }
        self.apply(create_plain(PROGRESS)).await
    }

    async fn restore_keyspace(
        &mut self,
        keyspace: &Keyspace,
        progress: &Client,
        bar: &ProgressBar,
    ) -> anyhow::Result<()> {
        let (settings, mark) = (&keyspace.settings, format!("keyspace/{}", keyspace.settings.name));
        let Some(written) = self.open_keyspace(settings, (progress, &mark)).await? else {
            bar.inc(keyspace.content.keys);
            return Ok(());
        };
        let client = connect(self.args, &settings.name).await?;
        let records = Merge::open(self.repository, &keyspace.layers).await?;
        write_records(
            client,
            &settings.name,
            records,
            Checkpoint { client: progress, key: &mark, written },
            &mut self.totals,
            bar,
        )
        .await?;
        // The recording starts last, so that the change log holds no second copy of the data.
        if settings.watch_ms.is_some() {
            self.apply(Command::WatchKeyspace { name: settings.name.clone(), retention_ms: settings.watch_ms }).await?;
        }
        progress.put(mark, DONE.to_vec()).await?;
        Ok(())
    }

    /// Creates a keyspace, unless an earlier run has. Returns the last key that it has, or `None` if it is finished.
    async fn open_keyspace(
        &mut self,
        settings: &Settings,
        (progress, mark): (&Client, &str),
    ) -> anyhow::Result<Option<Bytes>> {
        // A repeated write would count twice, or become another sibling.
        let is_idempotent = settings.eventual.is_none_or(|it| matches!(it.resolve, Resolve::Lww | Resolve::Set));
        fetch_newest_map(&mut self.admin).await;
        if self.admin.map.keyspace(&settings.name).is_some() {
            match progress.get(mark).await?.map(|found| found.value) {
                None => bail!("another client has created the keyspace; stop that client, and drop the keyspace"),
                Some(state) if state == DONE => return Ok(None),
                Some(state) if is_idempotent => return Ok(Some(state.slice(state.len().min(1)..))),
                Some(_) => self.apply(Command::DropKeyspace { name: settings.name.clone() }).await?,
            }
        }
        progress.put(mark.to_owned(), "+").await?;
        self.apply(create_like(settings, self.manifest.default_replicas, &self.admin.map)).await?;
        Ok(Some(Bytes::new()))
    }
}

/// Returns a log index that the old cluster has not reached, also after the backup: the Unix time in µs.
///
/// A log starts at 0 or at the time of an earlier restore or recovery, and grows by less than 1 entry per µs. The other
/// two terms matter only if this machine's clock is behind.
fn first_index(id: BackupId, manifest: &Manifest, now_ms: u64) -> u64 {
    let saved = manifest.keyspaces.iter().map(|keyspace| version::index_of(keyspace.content.version_max) + 1);
    saved.fold(now_ms.max(id.started_ms).saturating_mul(1000), u64::max)
}

fn create_plain(name: &str) -> Command {
    let (name, routing) = (name.to_owned(), Routing::HashTag);
    Command::CreateKeyspace { name, routing, replicas: None, shards: None, watch_ms: None, eventual: None }
}

/// Returns the command that creates a keyspace with `settings`, as far as the cluster of `map` can offer them.
fn create_like(settings: &Settings, old_default: u8, map: &ClusterMap) -> Command {
    let hosts = map.nodes.iter().filter(|node| node.state == NodeState::Active && node.weight > 0).count();
    let hosts = u8::try_from(hosts).unwrap_or(u8::MAX);
    // A keyspace that had the default replica count gets that of the new cluster.
    let replicas = (settings.replicas != old_default).then(|| settings.replicas.min(hosts));
    let copies = replicas.or(map.pool(DEFAULT_POOL).map(|pool| pool.replicas)).unwrap_or(1);
    let lower = |quorum: Option<u8>| quorum.map(|quorum| quorum.min(copies).min(hosts));
    let eventual = settings.eventual.map(|old| EventualSetting {
        read_quorum: lower(old.read_quorum),
        write_quorum: lower(old.write_quorum),
        ..old
    });
    let (name, old) = (settings.name.clone(), settings.replicas);
    if copies < old {
        errln!("kvctl: keyspace {name} had {old} replicas, and gets {copies}; `kvctl keyspace alter` changes that");
    }
    if eventual != settings.eventual {
        errln!("kvctl: keyspace {name} gets a lower R or W in this cluster; `kvctl keyspace alter` changes that");
    }
    Command::CreateKeyspace { name, routing: settings.routing, replicas, shards: None, watch_ms: None, eventual }
}
