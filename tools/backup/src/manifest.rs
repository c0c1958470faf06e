//! The files that describe backups: a *pending* file while one is written, and its *manifest* once it is complete.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, anyhow, bail};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ring::hash::Routing;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::repository::{Repository, damaged};

/// The version of the format that this build reads and writes.
pub const FORMAT: u32 = 1;
/// The folder of the manifests and pending files.
pub const BACKUPS: &str = "backups";
/// The most layers of a keyspace. It bounds the memory of a reader.
pub const LAYERS_MAX: usize = 8;
/// The last time that RFC 3339 can express, Unix ms.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// The name of a backup, such as `20261227T110952.123Z-9f3a1c07`: the time at which it began, and a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupId {
    /// Unix ms.
    pub started_ms: u64,
    /// Tells apart backups that began in the same millisecond.
    pub random: u32,
}

impl BackupId {
    /// Returns the name of the backup's manifest within its location.
    pub fn manifest_file(self) -> String {
        format!("{BACKUPS}/{self}.manifest")
    }

    pub(crate) fn pending_file(self) -> String {
        format!("{BACKUPS}/{self}.pending")
    }

    /// Returns the time at which the backup began, in RFC 3339.
    pub fn started(self) -> String {
        let time = UNIX_EPOCH + Duration::from_millis(self.started_ms.min(TIME_MS_MAX));
        humantime::format_rfc3339_millis(time).to_string()
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.started().replace(['-', ':'], ""), self.random)
    }
}

impl FromStr for BackupId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BackupId, &'static str> {
        let parse = || {
            let (time, random) = text.split_once('-')?;
            let part = |from, to| time.get(from..to);
            let (date, minute) = ([part(0, 4)?, part(4, 6)?, part(6, 11)?].join("-"), part(11, 13)?);
            let time = humantime::parse_rfc3339(&format!("{date}:{minute}:{}", part(13, 20)?)).ok()?;
            let started_ms = time.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64;
            Some(BackupId { started_ms, random: u32::from_str_radix(random, 16).ok()? })
        };
        parse().filter(|id| id.to_string() == text).ok_or("expected an ID as `kvctl backup list` shows it")
    }
}

/// The description of a complete backup. It needs no other manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// See [`FORMAT`].
    pub format: u32,
    /// The cluster's ID.
    pub cluster: String,
    /// The replica count of the cluster's default pool.
    pub default_replicas: u8,
    /// The size of the segments that this backup has added.
    pub written_bytes: u64,
    /// All keyspaces of the cluster.
    pub keyspaces: Vec<Keyspace>,
}

/// What a restore needs to create a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The ID in the old cluster.
    pub id: u32,
    /// The keyspace's name.
    pub name: String,
    /// How keys map to the ring.
    pub routing: Routing,
    /// The replica count of its pool.
    pub replicas: u8,
    /// The retention of its change log, if it has one.
    pub watch_ms: Option<u64>,
    /// `None` for a strong keyspace.
    pub eventual: Option<EventualSetting>,
}

/// One keyspace of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyspace {
    /// The settings at the time of the backup.
    pub settings: Settings,
    /// The full layer, and then its deltas from the oldest to the newest. An empty keyspace has no layer.
    pub layers: Vec<Layer>,
    /// What merging the layers must yield.
    pub content: Content,
    /// The shards that may lack writes.
    pub gaps: Vec<Gap>,
}

/// A sorted run of records, stored as numbered segments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// The name of its folder, which starts with the ID of the backup that wrote it and a `_`.
    pub name: String,
    /// The number of its files.
    pub segments: u64,
    /// The number of its records, including deletions.
    pub records: u64,
    /// The size of its files.
    pub bytes: u64,
}

/// A summary of all records of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The number of keys.
    pub keys: u64,
    /// The highest version of any key.
    pub version_max: u64,
    /// The hash of the encoded records in key order, in hexadecimal.
    pub sha256: String,
}

/// An eventual shard of which a part was read from fewer than all owners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The shard's ID.
    pub shard: String,
    /// The number of owners that were read.
    pub reached: u8,
    /// The number of all owners.
    pub owners: u8,
}

/// Keeps a prune away from the layers of a running backup: its own, and those that it builds on.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pending {
    pub format: u32,
    pub layers: Vec<String>,
}

impl Manifest {
    /// Returns the layers of all keyspaces.
    pub fn layers(&self) -> impl Iterator<Item = &Layer> {
        self.keyspaces.iter().flat_map(|keyspace| &keyspace.layers)
    }

    /// Returns the number of keys in all keyspaces.
    pub fn keys(&self) -> u64 {
        self.keyspaces.iter().fold(0, |sum, keyspace| sum.saturating_add(keyspace.content.keys))
    }

    /// Returns the size of all segments that a restore reads.
    pub fn bytes(&self) -> u64 {
        self.layers().fold(0, |sum, layer| sum.saturating_add(layer.bytes))
    }

    /// Returns whether each eventual shard was read from all its owners.
    pub fn reached_all_owners(&self) -> bool {
        self.keyspaces.iter().all(|keyspace| keyspace.gaps.is_empty())
    }
}

/// The backups of a location, the oldest first.
#[derive(Debug, PartialEq, Eq)]
pub struct Catalog {
    /// The backups that have a manifest.
    pub complete: BTreeSet<BackupId>,
    /// The backups that are running or were interrupted. One that has just ended is complete too.
    pub pending: BTreeSet<BackupId>,
}

impl Repository {
    /// Lists the backups.
    pub async fn catalog(&self) -> anyhow::Result<Catalog> {
        let names = self.list(BACKUPS).await?;
        let ids = |suffix| names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse().ok()).collect();
        Ok(Catalog { complete: ids(".manifest"), pending: ids(".pending") })
    }

    /// Returns the manifest of `id`, or else of the newest backup.
    pub async fn find(&self, id: Option<BackupId>) -> anyhow::Result<(BackupId, Manifest)> {
        let catalog = self.catalog().await?;
        let id = id.or(catalog.complete.last().copied());
        let id = id.context("the location has no complete backup; check it with `kvctl backup list`")?;
        match self.manifest(id).await? {
            Some(manifest) => Ok((id, manifest)),
            None if catalog.pending.contains(&id) => {
                Err(damaged(&id.to_string(), "is incomplete: it is still running, or was interrupted"))
            }
            None => Err(anyhow!("the location has no backup {id}; `kvctl backup list` shows its backups")),
        }
    }

    /// Returns the manifest of `id`, or `None` if it has none.
    pub async fn manifest(&self, id: BackupId) -> anyhow::Result<Option<Manifest>> {
        let manifest: Option<Manifest> = self.get_json(&id.manifest_file()).await?;
        if manifest.iter().flat_map(|it| &it.keyspaces).any(|keyspace| keyspace.layers.len() > LAYERS_MAX) {
            return Err(damaged(&id.manifest_file(), "lists too many layers"));
        }
        Ok(manifest)
    }

    pub(crate) async fn put_json(&self, name: &str, content: &impl Serialize) -> anyhow::Result<()> {
        self.put(name, serde_json::to_vec(content)?).await.map(drop)
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<Option<T>> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let Some(body) = self.get(name).await? else { return Ok(None) };
        let malformed = |error| damaged(name, format_args!("is malformed: {error}"));
        let Header { format } = serde_json::from_slice(&body).map_err(malformed)?;
        if format != FORMAT {
            bail!("{name} has the format {format}, but this kvctl reads only format {FORMAT}; use a newer kvctl");
        }
        serde_json::from_slice(&body).map(Some).map_err(malformed)
    }
}
