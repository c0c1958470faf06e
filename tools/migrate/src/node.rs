//! A node's data directory, and its identity file of version 1.

use anyhow::{Context, ensure};
use ringkv_storage::wal::store_identity;
use ringkv_wire::ids::{Incarnation, KeyspaceId, ShardId, StoreId};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A data directory, which no node can open while this value exists.
pub struct Node {
    pub dir: PathBuf,
    pub identity: Identity,
    incarnation: Incarnation,
    _lock: Option<File>,
}

#[derive(Deserialize)]
pub struct Identity {
    pub cluster: String,
    pub node: u32,
    stores: u16,
    incarnation: String,
    /// Texts such as `"pool 1" = "16 shards"` and `"keyspace 1" = "pool 1 by whole keys"`.
    places: BTreeMap<String, String>,
}

impl Node {
    pub fn open(dir: &Path) -> anyhow::Result<Node> {
        let path = dir.join("identity");
        let unreadable = || format!("cannot read {}", path.display());
        let table: toml::Table =
            fs::read_to_string(&path).with_context(unreadable)?.parse().with_context(unreadable)?;
        let is_old = table.get("version") == Some(&1.into());
        ensure!(is_old, "{} does not have version 1; kvnode opens the directory of a release", path.display());
        let identity: Identity = table.try_into().with_context(unreadable)?;
        let incarnation = Incarnation(u64::from_str_radix(&identity.incarnation, 16).with_context(unreadable)?);
        let lock = match File::open(dir.join("LOCK")) {
            // A copy may lack the file.
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            file => Some(file.with_context(|| format!("cannot lock {}", dir.display()))?),
        };
        if let Some(file) = &lock {
            file.try_lock_shared().with_context(|| format!("cannot lock {}; stop all nodes first", dir.display()))?;
        }
        Ok(Node { dir: dir.to_owned(), identity, incarnation, _lock: lock })
    }

    /// Iterates over the directory of each store, and the identity that seeds the checksums of its WAL.
    pub fn stores(&self) -> impl Iterator<Item = (PathBuf, [u8; 16])> {
        (0..self.identity.stores).map(|store| {
            let id = StoreId::new(self.identity.node, store);
            (self.dir.join(format!("store-{store:04}")), store_identity(id, self.incarnation))
        })
    }

    /// Iterates over the keyspaces of the cluster.
    pub fn keyspaces(&self) -> impl Iterator<Item = KeyspaceId> {
        self.identity.places.keys().filter_map(|name| name.strip_prefix("keyspace ")?.parse().ok()).map(KeyspaceId)
    }

    /// Iterates over the shards of the cluster, also those of which this node has no replica.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        let pools = self.identity.places.iter().filter_map(|(name, place)| {
            Some((name.strip_prefix("pool ")?.parse().ok()?, place.strip_suffix(" shards")?.parse().ok()?))
        });
        pools.flat_map(|(pool, shards)| (0..shards).map(move |index| ShardId::new(pool, index)))
    }
}
