//! The `identity` file: TOML text that records the owner of a data directory (`storage/FORMAT.md` §4).

use crate::data_dir::{DirError, FixedSettings};
use ringkv_wire::ids::{ClusterId, Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// The format version that this build reads and writes.
const VERSION: i64 = 2;
const FILE_NAME: &str = "identity";
const TEMP_FILE_NAME: &str = "identity.new";

/// The identity of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The node ID.
    pub node: NodeId,
    /// The number of stores.
    pub stores: u16,
    /// A random non-zero number chosen at creation. It distinguishes this directory from a wiped and recreated one.
    pub incarnation: Incarnation,
    /// Whether every store has created its WAL.
    pub initialized: bool,
    /// The number of times that the node has started. Gossip orders the node's records by it.
    pub boots: u32,
    /// The settings that determine where keys are stored. Empty until the first map is recorded.
    pub settings: FixedSettings,
}

#[derive(Deserialize, Serialize)]
struct IdentityFile {
    version: i64,
    cluster: String,
    node: u32,
    stores: u16,
    incarnation: String,
    #[serde(rename = "made")]
    initialized: bool,
    #[serde(default)]
    boots: u32,
    settings: FixedSettings,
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
        let first: VersionOnly = toml::from_str(&text).map_err(|e| corrupt(e.to_string()))?;
        if first.version != VERSION {
            return Err(DirError::UnsupportedVersion { dir: dir.to_owned(), got: first.version, known: VERSION });
        }
        let text: IdentityFile = toml::from_str(&text).map_err(|e| corrupt(e.to_string()))?;
        let hex = |what: &str, digits: &str, length: usize| match u128::from_str_radix(digits, 16) {
            Ok(n) if digits.len() == length && n != 0 => Ok(n),
            _ => Err(corrupt(format!("{what} {digits:?} must be {length} hex digits and not all zero"))),
        };
        let cluster = ClusterId(hex("cluster", &text.cluster, 32)?.to_be_bytes());
        let incarnation = Incarnation(hex("incarnation", &text.incarnation, 16)? as u64);
        if text.stores == 0 || text.node == 0 {
            return Err(corrupt("node and stores must be at least 1".into()));
        }
        let (node, stores, initialized, settings) = (NodeId(text.node), text.stores, text.initialized, text.settings);
        Ok(Some(Identity { cluster, node, stores, incarnation, initialized, boots: text.boots, settings }))
    }

    /// Replaces the identity file in `dir` atomically and durably: write, fsync, rename, fsync the directory.
    ///
    /// # Errors
    /// Returns the first I/O error. The file then has either its old or its new content.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let text = IdentityFile {
            version: VERSION,
            cluster: self.cluster.to_string(),
            node: self.node.0,
            stores: self.stores,
            incarnation: format!("{:016x}", self.incarnation.0),
            initialized: self.initialized,
            boots: self.boots,
            settings: self.settings.clone(),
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
