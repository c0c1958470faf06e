//! The manifest, which describes a complete backup.

pub(crate) mod format_1;
mod id;
mod unit_list;

pub use id::BackupId;
pub(crate) use unit_list::UnitList;

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::access::TokenInfo;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::admin::SettingsChange;
use ringkv_wire::ring::hash::Routing;
use serde::{Deserialize, Serialize};

use crate::layer::record::Record;

/// The version of the format that this build writes. It also reads the earlier ones.
pub const FORMAT: u32 = 3;
/// The folder of the manifests and pending files.
pub const BACKUPS: &str = "backups";
/// The most layers of a slice. It bounds the memory of a reader.
pub const LAYERS_MAX: usize = 8;

/// The description of a complete backup. It needs no other manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// See [`FORMAT`].
    pub format: u32,
    /// The cluster's ID.
    pub cluster: String,
    /// The cluster's time when the backup began, Unix ms.
    pub started_ms: u64,
    /// A time that no write in the backup follows, Unix ms. The formats before 3 have only `started_ms`.
    #[serde(default)]
    pub as_of_ms: u64,
    /// The cluster's settings. Format 1 has none of them.
    pub settings: SettingsChange,
    /// The hashes and the grants of the cluster's tokens, if the backup's credential could list them.
    pub tokens: Option<Vec<TokenInfo>>,
    /// The replica count of the cluster's default pool.
    pub default_replicas: u8,
    /// The size of the segments that this backup has added.
    pub written_bytes: u64,
    /// All keyspaces of the cluster.
    pub keyspaces: Vec<Settings>,
    /// The size limit for each name, in bytes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub size_limits: BTreeMap<String, u64>,
    /// The names of the keyspaces that lack keys, because their restore was unfinished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub half_restored: Vec<String>,
    /// The units. Those with a slice of a keyspace cover the ring exactly once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub units: Vec<Unit>,
    /// The layer in which format 3 stores the units.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit_list: Option<Layer>,
}

/// The settings with which a restore creates a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The ID in the old cluster.
    pub id: u32,
    /// The ID of its pool in the old cluster, or 0 in format 1.
    #[serde(default)]
    pub pool: u8,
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

/// The consistency of a unit. A backup has the lowest level of its units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// An earlier state, from a replica without a leader or from the previous backup. It may lack acknowledged writes.
    Stale,
    /// A paged scan, which may have torn an atomic command. Only format 1 and live exports have this level.
    Scan,
    /// One instant of the shard during the backup.
    Shard,
    /// One instant that all units of this level share.
    Snapshot,
    /// The merge of the owners of an eventual shard. It sorts last, because it does not lower the level of a backup.
    Eventual,
}

/// How good a backup is, the worst first. Every command that lists, chooses, records or deletes a backup goes by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quality {
    /// A command has found damage in one of its layers.
    Damaged,
    /// It lacks a slice, or a part of a keyspace whose restore was unfinished.
    Partial,
    /// It may lack writes that were acknowledged before it began.
    MayLackWrites,
    /// It may hold only a part of a transaction.
    MayBeTorn,
    /// None of these.
    Good,
}

/// The hash range of one shard, which is read, resumed and restored on its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unit {
    /// The shard that owned the range when the backup began.
    pub shard: ShardId,
    /// The first and the last ring position.
    pub range: (u32, u32),
    /// The consistency of all its slices.
    pub level: Level,
    /// The reason why the level is not higher.
    pub cause: Option<String>,
    /// One slice for each keyspace of the shard's pool.
    pub slices: Vec<Slice>,
}

/// The keys of one keyspace in one unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    /// The [ID](Settings::id) of the keyspace.
    pub keyspace: u32,
    /// The full layer, and then its deltas from the oldest to the newest. An empty slice has no layer.
    pub layers: Vec<Layer>,
    /// The result of merging the layers.
    pub content: Content,
    /// The shards that may lack writes.
    pub gaps: Vec<Gap>,
    /// Set if the layers stem from an ancestor of the unit's shard, and so have the keys of other units too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<Filter>,
    /// How the backup has read the slice.
    #[serde(default)]
    pub reading: Reading,
    /// The start of the last backup that has read all its keys, Unix ms.
    #[serde(default)]
    pub read_in_full_ms: u64,
    /// The start of the last backup that has read or written all its layers, Unix ms.
    #[serde(default)]
    pub verified_ms: u64,
    /// Whether the keys are unknown, because neither a replica nor the previous backup had them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
    /// A position in the keyspace's change log. The layers have all writes before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<LogCursor>,
}

/// Selects the keys of one keyspace within a hash range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// The keyspace's ID, which is part of the hash.
    pub keyspace: u32,
    /// The keyspace's routing.
    pub routing: Routing,
    /// The first and the last ring position.
    pub range: (u32, u32),
}

/// A position in the change log of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogCursor {
    /// The epoch in which the log was turned on.
    pub since_epoch: u64,
    /// The number of the next change record.
    pub record: u64,
    /// A checksum of the first write in the record before that, unless that record has expired.
    pub last_write: Option<u32>,
}

/// How a backup has read a slice. All but the first read every key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reading {
    /// Only the writes since the previous backup, from the change log.
    Log,
    /// The keyspace has no change log.
    #[default]
    Keys,
    /// The previous backup has no intact slice with a cursor.
    First,
    /// The log lacks writes since the previous backup.
    Gap,
    /// The shard's leader has not answered.
    Unreachable,
    /// The changes have added up to half of the slice.
    Rewritten,
    /// The periodic comparison has found that the layers and the log yield the cluster's keys.
    Compared,
    /// That comparison has found a difference. This backup has the cluster's keys, but earlier ones may be wrong.
    Corrected,
}

impl Reading {
    /// Returns the reason for this way of reading, and a remedy if it needs one.
    pub fn cause(self) -> &'static str {
        match self {
            Reading::Log => "the change log has all writes",
            Reading::Keys => "the keyspace has no change log",
            Reading::First => "no intact earlier backup has a position in the change log",
            Reading::Gap => {
                "the change log has a gap: its retention has run out, it was turned off, or writes were lost"
            }
            Reading::Unreachable => "the change log cannot be read",
            Reading::Rewritten => "the changes have added up to half of the data",
            Reading::Compared => "a comparison has found no difference",
            Reading::Corrected => "a comparison has found a difference",
        }
    }
}

impl Filter {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        (self.range.0..=self.range.1).contains(&self.routing.position(KeyspaceId(self.keyspace), key).0)
    }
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
    /// The CRC-32C of its encoded records. The formats before 3 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<u32>,
}

/// A summary of all records of a slice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The number of keys.
    pub keys: u64,
    /// The highest version of any key.
    pub version_max: u64,
    /// Whether both numbers are only upper bounds, because a change log does not tell which keys are new.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_bound: bool,
    /// Before format 3, the hash of the encoded records in key order, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
}

impl Content {
    pub(crate) fn add(&mut self, record: &Record) {
        self.keys = self.keys.saturating_add(1);
        self.version_max = self.version_max.max(record.version);
    }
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

impl Unit {
    /// Returns the unit's slice of `keyspace`.
    pub fn slice(&self, keyspace: u32) -> Option<&Slice> {
        self.slices.iter().find(|slice| slice.keyspace == keyspace)
    }
}

impl Layer {
    /// Returns the backup that has written the folder `name`.
    pub(crate) fn writer(name: &str) -> Option<BackupId> {
        name.split_once('_')?.0.parse().ok()
    }
}

impl Manifest {
    /// Returns the slices of all units.
    pub fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.units.iter().flat_map(|unit| &unit.slices)
    }

    /// Returns the slices of `keyspace`.
    pub fn slices_of(&self, keyspace: u32) -> impl Iterator<Item = &Slice> {
        self.units.iter().filter_map(move |unit| unit.slice(keyspace))
    }

    /// Returns the name of `keyspace`.
    pub fn name_of(&self, keyspace: u32) -> &str {
        self.keyspaces.iter().find(|settings| settings.id == keyspace).map_or("", |settings| &settings.name)
    }

    /// Returns the layers of all slices.
    pub fn layers(&self) -> impl Iterator<Item = &Layer> {
        self.slices().flat_map(|slice| &slice.layers)
    }

    /// Returns the number of keys in all keyspaces, which may be [an upper bound](Content::is_bound).
    pub fn keys(&self) -> u64 {
        self.slices().fold(0, |sum, slice| sum.saturating_add(slice.content.keys))
    }

    /// Returns the size of all segments that a restore needs. The children of a split share those of their parent.
    pub fn bytes(&self) -> u64 {
        let mut shared = BTreeSet::new();
        let mut sum = 0u64;
        for slice in self.slices() {
            let new = slice.layers.iter().filter(|layer| slice.filter.is_none() || shared.insert(&layer.name));
            sum = new.fold(sum, |sum, layer| sum.saturating_add(layer.bytes));
        }
        sum
    }

    /// Returns the number of slices for each way of reading them.
    pub fn readings(&self) -> BTreeMap<Reading, usize> {
        let mut counts = BTreeMap::new();
        self.slices().for_each(|slice| *counts.entry(slice.reading).or_default() += 1);
        counts
    }

    /// Returns the lowest level of any unit, and its cause.
    pub fn level(&self) -> (Level, Option<&str>) {
        let lowest = self.units.iter().min_by_key(|unit| unit.level);
        lowest.map_or((Level::Snapshot, None), |unit| (unit.level, unit.cause.as_deref()))
    }

    /// Returns the quality of the backup in a location with the layers `damaged`.
    pub fn quality(&self, damaged: &BTreeSet<String>) -> Quality {
        if self.layers().any(|layer| damaged.contains(&layer.name)) {
            Quality::Damaged
        } else if !self.half_restored.is_empty() || self.slices().any(|slice| slice.is_missing) {
            Quality::Partial
        } else if self.level().0 == Level::Stale || self.slices().any(|slice| !slice.gaps.is_empty()) {
            Quality::MayLackWrites
        } else if self.may_be_torn() {
            Quality::MayBeTorn
        } else {
            Quality::Good
        }
    }

    /// Returns whether the backup may hold only a part of a transaction, because its shards are of different instants.
    /// The level `scan` is from a release without transactions.
    pub fn may_be_torn(&self) -> bool {
        matches!(self.level().0, Level::Stale | Level::Shard)
    }

    /// Returns whether the backup is less than [good](Quality::Good) even without damage.
    pub fn is_degraded(&self) -> bool {
        self.quality(&BTreeSet::new()) < Quality::Good
    }

    /// Returns the Unix time after which the backup has no write, ms.
    pub fn state_ms(&self) -> u64 {
        self.as_of_ms.max(self.started_ms)
    }

    /// Removes the other keyspaces with their slices.
    pub(crate) fn retain_keyspaces(&mut self, keep: impl FnMut(&Settings) -> bool) {
        self.keyspaces.retain(keep);
        self.units.retain_mut(|unit| {
            unit.slices.retain(|slice| self.keyspaces.iter().any(|keyspace| keyspace.id == slice.keyspace));
            !unit.slices.is_empty()
        });
    }

    /// Returns whether the slices of each keyspace cover the ring once and in order, each with few enough layers.
    pub(crate) fn is_valid(&self) -> bool {
        let mut ends = BTreeMap::from_iter(self.keyspaces.iter().map(|keyspace| (keyspace.id, 0)));
        let are_adjacent = self.units.iter().all(|&Unit { range: (first, last), ref slices, .. }| {
            let follows = |slice: &Slice| ends.insert(slice.keyspace, u64::from(last) + 1) == Some(first.into());
            first <= last && slices.iter().all(follows)
        });
        are_adjacent
            && ends.values().all(|&end| end == 1 << 32)
            && self.slices().all(|slice| slice.layers.len() <= LAYERS_MAX)
    }
}
