//! Locates a store's directory, determines the store's identity, and locks the node's data directory.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::wal::store_identity;
use ringkv_wire::ids::{Incarnation, StoreId};
use serde::Deserialize;

/// The supported version of the `identity` file (`storage/FORMAT.md` §4).
const IDENTITY_VERSION: i64 = 5;

/// Arguments that select a store.
#[derive(Debug, Clone, Args)]
pub struct StoreArgs {
    /// The store's directory, e.g. `data/store-0000`, or `data/store-0000.57` after a reset. Its node must be stopped.
    #[arg(value_name = "STORE_DIR")]
    path: PathBuf,
    /// Node ID [default: from the data directory's `identity` file].
    #[arg(long, value_name = "N")]
    node: Option<u32>,
    /// Store number within the node [default: from the directory name].
    #[arg(long, value_name = "N")]
    store: Option<u16>,
    /// Incarnation of the data directory, as 16 hex digits [default: from the `identity` file].
    #[arg(long, value_name = "HEX", value_parser = parse_incarnation)]
    incarnation: Option<u64>,
}

/// A store's directory. While this value exists, no node can open the enclosing data directory.
pub struct StoreDir {
    /// The path as given on the command line.
    pub path: PathBuf,
    /// The store's ID.
    pub id: StoreId,
    /// The identity that seeds the WAL's checksums.
    pub wal_identity: [u8; 16],
    /// Whether every store in the data directory has had a WAL. If so, a missing WAL is corruption.
    pub initialized: bool,
    _lock: Option<File>,
}

/// The fields of the `identity` file that these tools need.
#[derive(Deserialize)]
pub struct Identity {
    /// `None` until the node has founded or joined a cluster.
    pub node: Option<u32>,
    /// The cluster ID in hex digits. `None` like `node`.
    pub cluster: Option<String>,
    incarnation: String,
    /// The number of stores.
    #[serde(default)]
    pub stores: u16,
    /// The number of times that the node has started as a member.
    #[serde(default)]
    pub boots: u32,
    initialized: bool,
}

impl Identity {
    /// Returns the directory `name` in `data` as that of the node's store number `store`. The caller must hold the lock
    /// of `data`.
    pub fn store_dir(&self, data: &Path, name: &str, store: u16) -> anyhow::Result<StoreDir> {
        let incarnation = parse_incarnation(&self.incarnation).map_err(anyhow::Error::msg)?;
        let id = StoreId::new(self.node.unwrap_or(0), store);
        let wal_identity = store_identity(id, Incarnation(incarnation));
        Ok(StoreDir { path: data.join(name), id, wal_identity, initialized: self.initialized, _lock: None })
    }
}

/// Returns the name of a store's first directory. The names of its map files begin with it, also after a reset.
pub fn base_name(store: StoreId) -> String {
    format!("store-{:04}", store.store)
}

/// Parsed before [`Identity`], because another version may have different fields.
#[derive(Deserialize)]
struct VersionOnly {
    version: i64,
}

/// How the data directory is locked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LockMode {
    /// For reading. Other offline tools may read at the same time.
    Shared,
    /// For writing. No other process may hold the lock.
    Exclusive,
}

impl StoreArgs {
    /// Selects the store at `path`, with its identity taken from the data directory.
    pub fn from_path(path: PathBuf) -> StoreArgs {
        StoreArgs { path, node: None, store: None, incarnation: None }
    }
}

impl StoreDir {
    /// Locks the data directory and determines the store's identity. Flags override the `identity` file.
    pub fn find(args: &StoreArgs, mode: LockMode) -> anyhow::Result<StoreDir> {
        let path = args.path.clone();
        let canonical = path.canonicalize().with_context(|| path.display().to_string())?;
        if canonical.join("identity").exists() {
            bail!("{} is a data directory; pass one of its stores, e.g. store-0000", path.display());
        }
        if !canonical.is_dir() || canonical.extension().is_some_and(|extension| extension == "reset") {
            bail!("{} is not a store directory; pass store-NNNN, or store-NNNN.EPOCH after a reset", path.display());
        }
        let data = canonical.parent().context("the file system root is not a store directory")?;
        let lock = lock_data_dir(data, mode)?;
        let identity = read_identity(data)?;
        let missing = |field: &str| {
            format!(
                "cannot determine {field}: no identity file in {} states it; pass --node, --store and --incarnation",
                data.display()
            )
        };
        let node = args
            .node
            .or(identity.as_ref().and_then(|identity| identity.node))
            .with_context(|| missing("the node ID"))?;
        let from_name = canonical.file_name().and_then(|name| store_number(name.to_str()?));
        let store = args
            .store
            .or(from_name)
            .with_context(|| format!("{}: name is not store-NNNN or store-NNNN.EPOCH; pass --store", path.display()))?;
        let recorded = identity.as_ref().map(|identity| parse_incarnation(&identity.incarnation));
        let recorded = recorded
            .transpose()
            .map_err(|e| anyhow::anyhow!("{}: invalid incarnation: {e}", data.join("identity").display()))?;
        let incarnation = args.incarnation.or(recorded).with_context(|| missing("the incarnation"))?;
        let id = StoreId::new(node, store);
        let wal_identity = store_identity(id, Incarnation(incarnation));
        Ok(StoreDir {
            path,
            id,
            wal_identity,
            initialized: identity.is_some_and(|identity| identity.initialized),
            _lock: lock,
        })
    }

    /// Returns a read-only disk rooted at the store's directory.
    pub fn disk(&self) -> anyhow::Result<PosixDisk> {
        Ok(PosixDisk::with_root(Root::read_only(&self.path)?)?)
    }
}

/// Locks a data directory, so that no node can open it. Fails if another process holds a conflicting lock.
///
/// A node creates the lock file first, so a directory without one is a copy. A copy can be read without a lock
/// (`None`), but cannot be locked exclusively.
pub fn lock_data_dir(data: &Path, mode: LockMode) -> anyhow::Result<Option<File>> {
    let path = data.join("LOCK");
    let mut file = match File::open(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound && mode == LockMode::Shared => return Ok(None),
        file => file.with_context(|| path.display().to_string())?,
    };
    let operation = match mode {
        LockMode::Shared => rustix::fs::FlockOperation::NonBlockingLockShared,
        LockMode::Exclusive => rustix::fs::FlockOperation::NonBlockingLockExclusive,
    };
    match rustix::fs::flock(&file, operation) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut holder = String::new();
            file.read_to_string(&mut holder).with_context(|| path.display().to_string())?;
            bail!("{} is locked by another process ({}); stop it first", data.display(), holder.trim())
        }
        Err(e) => Err(e).with_context(|| format!("cannot lock {}", path.display())),
    }
}

/// Returns the store's number if `name` is that of a store directory: `store-NNNN`, or `store-NNNN.EPOCH`.
pub fn store_number(name: &str) -> Option<u16> {
    let rest = name.strip_prefix("store-")?;
    let (number, epoch) = rest.split_once('.').unwrap_or((rest, "0"));
    epoch.parse::<u64>().ok().and(number.parse().ok())
}

/// Reads the `identity` file of a data directory. Returns `None` if there is no such file.
pub fn read_identity(data: &Path) -> anyhow::Result<Option<Identity>> {
    let path = data.join("identity");
    let text = match std::fs::read_to_string(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| path.display().to_string())?,
    };
    let first: VersionOnly = toml::from_str(&text).with_context(|| path.display().to_string())?;
    if first.version != IDENTITY_VERSION {
        let (path, got) = (path.display(), first.version);
        bail!(
            "{path}: format version {got} is not the supported {IDENTITY_VERSION}; use the kvctl of the node's build"
        );
    }
    toml::from_str(&text).map(Some).with_context(|| path.display().to_string())
}

fn parse_incarnation(digits: &str) -> Result<u64, String> {
    match u64::from_str_radix(digits, 16) {
        Ok(number) if digits.len() == 16 && number != 0 => Ok(number),
        _ => Err(format!("expected 16 hex digits, not all zero, got {digits:?}")),
    }
}
