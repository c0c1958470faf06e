//! The `identity` file: TOML text that records the owner of a data directory (`storage/FORMAT.md` §4).

use crate::data_dir::DirError;
use ringkv_storage::disk::private::replace_file;
use ringkv_wire::ids::{ClusterId, Incarnation, NodeId};
use ringkv_wire::limits::STORES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

/// The format version that this build reads and writes.
const VERSION: i64 = 5;
pub(super) const FILE_NAME: &str = "identity";

/// The identity of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// A random non-zero number chosen at creation. It distinguishes this directory from a wiped and recreated one.
    pub incarnation: Incarnation,
    /// The number of stores.
    pub stores: u16,
    /// Whether the node has waited for a cluster with seeds. A cluster may then list it already.
    pub seeded: bool,
    /// The cluster and the node ID, once the node has founded or joined a cluster.
    pub membership: Option<Membership>,
    /// Whether every store has created its files.
    pub initialized: bool,
    /// The number of times that the node has started as a member. Gossip orders the node's records by it.
    pub boots: u32,
}

/// A node's place in a cluster. It never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The node ID.
    pub node: NodeId,
}

impl Membership {
    /// Returns the membership of the node that `map` lists with `incarnation`.
    pub fn find(map: &ClusterMap, incarnation: Incarnation) -> Option<Membership> {
        let node = map.nodes.iter().find(|node| node.incarnation == incarnation)?;
        Some(Membership { cluster: map.cluster, node: node.id })
    }
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    version: i64,
    incarnation: String,
    stores: u16,
    seeded: bool,
    cluster: Option<String>,
    node: Option<u32>,
    initialized: bool,
    boots: u32,
}

/// Parsed before the other fields, because a newer format may have different ones.
#[derive(Deserialize)]
struct VersionOnly {
    version: i64,
}

impl Identity {
    /// Reads the identity file in `dir`. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable, invalid or of another format version.
    pub fn read(dir: &Path) -> Result<Option<Identity>, DirError> {
        let path = dir.join(FILE_NAME);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(DirError::Io { path, what: "read", source }),
        };
        let corrupt =
            |what: String| DirError::Corruption { dir: dir.to_owned(), what: format!("invalid identity file: {what}") };
        let first: VersionOnly = toml::from_str(&text).map_err(|e| corrupt(e.message().to_owned()))?;
        if first.version != VERSION {
            return Err(DirError::UnsupportedVersion { dir: dir.to_owned(), got: first.version, known: VERSION });
        }
        let text: IdentityFile = toml::from_str(&text).map_err(|e| corrupt(e.message().to_owned()))?;
        let hex = |what: &str, digits: &str, length: usize| match u128::from_str_radix(digits, 16) {
            Ok(n) if digits.len() == length && n != 0 => Ok(n),
            _ => Err(corrupt(format!("{what} {digits:?} must be {length} hex digits and not all zero"))),
        };
        let incarnation = Incarnation(hex("incarnation", &text.incarnation, 16)? as u64);
        let membership = match (&text.cluster, text.node) {
            (Some(cluster), Some(node @ 1..)) => {
                Some(Membership { cluster: ClusterId(hex("cluster", cluster, 32)?.to_be_bytes()), node: NodeId(node) })
            }
            (None, None) if !text.initialized => None,
            _ => return Err(corrupt("a member needs a cluster ID and a node ID of at least 1".into())),
        };
        let IdentityFile { stores, seeded, initialized, boots, .. } = text;
        if !(1..=STORES_MAX).contains(&stores) {
            return Err(corrupt(format!("stores must be 1 to {STORES_MAX}")));
        }
        Ok(Some(Identity { incarnation, stores, seeded, membership, initialized, boots }))
    }

    /// Replaces the identity file in `dir` atomically and durably.
    ///
    /// # Errors
    /// Returns the first I/O error. The file then has either its old or its new content.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let text = IdentityFile {
            version: VERSION,
            incarnation: format!("{:016x}", self.incarnation.0),
            stores: self.stores,
            seeded: self.seeded,
            cluster: self.membership.map(|membership| membership.cluster.to_string()),
            node: self.membership.map(|membership| membership.node.0),
            initialized: self.initialized,
            boots: self.boots,
        };
        replace_file(dir, FILE_NAME, toml::to_string(&text).map_err(io::Error::other)?.as_bytes())
    }
}
