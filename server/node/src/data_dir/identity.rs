//! The identity file.

use crate::data_dir::DirError;
use ringkv_wire::ids::{ClusterId, Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// The format this build writes, and the newest it reads.
const VERSION: i64 = 1;
const FILE_NAME: &str = "identity";
const TEMP_FILE_NAME: &str = "identity.new";

/// Whose a data directory is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// How many stores it has.
    pub stores: u16,
    /// Made with the directory: tells it from a wiped or copied one.
    pub incarnation: Incarnation,
    /// Every store's log has existed.
    pub initialized: bool,
    /// What decides in which shard a key is, by pool and keyspace. Empty where an older build made it.
    pub placement: BTreeMap<String, String>,
}

#[derive(Deserialize, Serialize)]
struct IdentityFile {
    version: i64,
    cluster: String,
    node: u32,
    stores: u16,
    incarnation: String,
    made: bool,
    #[serde(default)]
    places: BTreeMap<String, String>,
}

/// Read first: a newer file may have other fields.
#[derive(Deserialize)]
struct VersionOnly {
    version: i64,
}

impl Identity {
    /// The identity in `dir`; `None` when there is none.
    pub fn read(dir: &Path) -> Result<Option<Identity>, DirError> {
        let path = dir.join(FILE_NAME);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(DirError::Io { path, what: "read", source }),
        };
        let corrupt =
            |what: String| DirError::Corruption { dir: dir.to_owned(), what: format!("its identity: {what}") };
        let first: VersionOnly = toml::from_str(&text).map_err(|e| corrupt(e.to_string()))?;
        if first.version > VERSION {
            return Err(DirError::UnsupportedVersion { dir: dir.to_owned(), got: first.version, known: VERSION });
        }
        let text: IdentityFile = toml::from_str(&text).map_err(|e| corrupt(e.to_string()))?;
        let hex = |what: &str, digits: &str, length: usize| match u128::from_str_radix(digits, 16) {
            Ok(n) if digits.len() == length && n != 0 => Ok(n),
            _ => Err(corrupt(format!("{what} {digits:?} is not {length} hex digits, not all zero"))),
        };
        let cluster = ClusterId(hex("cluster", &text.cluster, 32)?.to_be_bytes());
        let incarnation = Incarnation(hex("incarnation", &text.incarnation, 16)? as u64);
        if text.stores == 0 || text.node == 0 {
            return Err(corrupt("node and stores count from 1".into()));
        }
        let (node, stores, initialized, placement) = (NodeId(text.node), text.stores, text.made, text.places);
        Ok(Some(Identity { cluster, node, stores, incarnation, initialized, placement }))
    }

    /// Writes it into `dir`, whole or not at all, durably.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let text = IdentityFile {
            version: VERSION,
            cluster: self.cluster.to_string(),
            node: self.node.0,
            stores: self.stores,
            incarnation: format!("{:016x}", self.incarnation.0),
            made: self.initialized,
            places: self.placement.clone(),
        };
        let text = toml::to_string(&text).map_err(io::Error::other)?;
        let temporary = dir.join(TEMP_FILE_NAME);
        let mut file = File::create(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&temporary, dir.join(FILE_NAME))?;
        File::open(dir)?.sync_all()
    }
}
