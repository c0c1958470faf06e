//! The `identity` file: TOML text that records the owner of a data directory (`storage/FORMAT.md` §4).

use ringkv_wire::ids::{ClusterId, Incarnation, NodeId};
use ringkv_wire::limits::STORES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use serde::{Deserialize, Serialize};

/// The format version that this build reads and writes.
const VERSION: i64 = 5;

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
    /// The stores with a number below this one have created their files.
    pub initialized_stores: u16,
    /// The number of times that the node has started as a member. Gossip orders the node's records by it.
    pub boots: u32,
}

/// A node's place in a cluster. Only an offline recovery changes it.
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

/// The reason why the text of an identity file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// Another version of ringkv wrote the file.
    #[error(
        "format version {got} is not the supported {known}; {}",
        if *got == 1 {
            "move the data to a new cluster with kvmigrate, as docs/operate/upgrades.md describes"
        } else {
            "use the programs of the release that wrote it"
        }
    )]
    UnsupportedVersion {
        /// The version in the file.
        got: i64,
        /// The version that this build reads.
        known: i64,
    },
    /// The text is not TOML, or a field is missing, unknown or out of range.
    #[error("invalid identity file: {0}; put an intact copy back, or empty the directory to start as a new node")]
    Invalid(String),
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
    /// The highest stores, which `initialized` does not cover yet.
    added_stores: Option<u16>,
    boots: u32,
}

/// Parsed before the other fields, because a newer format may have different ones.
#[derive(Deserialize)]
struct VersionOnly {
    version: i64,
}

impl Identity {
    /// Parses the text of an identity file.
    ///
    /// # Errors
    /// Fails if the text is invalid or of another format version.
    pub fn decode(text: &str) -> Result<Identity, IdentityError> {
        let corrupt = IdentityError::Invalid;
        let first: VersionOnly = toml::from_str(text).map_err(|e| corrupt(e.message().to_owned()))?;
        if first.version != VERSION {
            return Err(IdentityError::UnsupportedVersion { got: first.version, known: VERSION });
        }
        let text: IdentityFile = toml::from_str(text).map_err(|e| corrupt(e.message().to_owned()))?;
        let incarnation = parse_incarnation(&text.incarnation).map_err(corrupt)?;
        let membership = match (&text.cluster, text.node) {
            (Some(cluster), Some(node @ 1..)) => {
                let cluster = ClusterId(parse_hex("cluster", cluster, 32).map_err(corrupt)?.to_be_bytes());
                Some(Membership { cluster, node: NodeId(node) })
            }
            (None, None) if !text.initialized => None,
            _ => return Err(corrupt("a member needs a cluster ID and a node ID of at least 1".into())),
        };
        let IdentityFile { stores, seeded, initialized, boots, .. } = text;
        if !(1..=STORES_MAX).contains(&stores) {
            return Err(corrupt(format!("stores must be 1 to {STORES_MAX}")));
        }
        let initialized_stores = match text.added_stores {
            None if initialized => stores,
            None => 0,
            Some(added) if initialized && (1..stores).contains(&added) => stores - added,
            Some(_) => return Err(corrupt("added_stores needs `initialized`, and must be less than stores".into())),
        };
        Ok(Identity { incarnation, stores, seeded, membership, initialized_stores, boots })
    }

    /// Returns the text of the identity file.
    pub fn encode(&self) -> String {
        let text = IdentityFile {
            version: VERSION,
            incarnation: format!("{:016x}", self.incarnation.0),
            stores: self.stores,
            seeded: self.seeded,
            cluster: self.membership.map(|membership| membership.cluster.to_string()),
            node: self.membership.map(|membership| membership.node.0),
            initialized: self.initialized_stores > 0,
            added_stores: (1..self.stores)
                .contains(&self.initialized_stores)
                .then(|| self.stores - self.initialized_stores),
            boots: self.boots,
        };
        toml::to_string(&text).expect("TOML can represent strings, booleans and these integers")
    }
}

/// Parses an incarnation as the identity file states it.
///
/// # Errors
/// Returns a message unless `digits` is 16 hex digits that are not all zero.
pub fn parse_incarnation(digits: &str) -> Result<Incarnation, String> {
    parse_hex("incarnation", digits, 16).map(|number| Incarnation(number as u64))
}

fn parse_hex(what: &str, digits: &str, length: usize) -> Result<u128, String> {
    match u128::from_str_radix(digits, 16) {
        Ok(number) if digits.len() == length && number != 0 => Ok(number),
        _ => Err(format!("{what} {digits:?} must be {length} hex digits and not all zero")),
    }
}
