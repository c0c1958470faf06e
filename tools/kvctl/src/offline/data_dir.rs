//! Locates a store's directory, determines the store's identity, and locks the node's data directory.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;
use ringkv_files::ActingAsOwner;
use ringkv_shard::data_dir::{
    IDENTITY_FILE, Identity, LOCK_FILE, SCRATCH_SUFFIX, parse_incarnation, parse_store_dir, store_dir,
};
use ringkv_storage::wal::store_identity;
use ringkv_wire::ids::{Incarnation, StoreId};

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
    incarnation: Option<Incarnation>,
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
    /// Returns the directory in `data` that the store `id` uses after its reset in `reset_epoch`, or before any reset
    /// if that is 0. The caller must hold the lock of `data`.
    pub fn within(data: &Path, identity: &Identity, id: StoreId, reset_epoch: u64) -> StoreDir {
        let path = data.join(store_dir(id.store, reset_epoch));
        let wal_identity = store_identity(id, identity.incarnation);
        StoreDir { path, id, wal_identity, initialized: id.store < identity.initialized_stores, _lock: None }
    }

    /// Locks the data directory and determines the store's identity. Flags override the `identity` file.
    pub fn find(args: &StoreArgs, mode: LockMode) -> anyhow::Result<StoreDir> {
        let path = args.path.clone();
        let canonical = path.canonicalize().with_context(|| path.display().to_string())?;
        if canonical.join(IDENTITY_FILE).exists() {
            bail!("{} is a data directory; pass one of its stores, e.g. store-0000", path.display());
        }
        if !canonical.is_dir() || canonical.to_string_lossy().ends_with(SCRATCH_SUFFIX) {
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
        let membership = identity.and_then(|identity| identity.membership);
        let node = args.node.or(membership.map(|it| it.node.0)).with_context(|| missing("the node ID"))?;
        let from_name = canonical.file_name().and_then(|name| parse_store_dir(name.to_str()?)).map(|(store, _)| store);
        let store = args
            .store
            .or(from_name)
            .with_context(|| format!("{}: name is not store-NNNN or store-NNNN.EPOCH; pass --store", path.display()))?;
        let recorded = identity.map(|identity| identity.incarnation);
        let incarnation = args.incarnation.or(recorded).with_context(|| missing("the incarnation"))?;
        let id = StoreId::new(node, store);
        let wal_identity = store_identity(id, incarnation);
        Ok(StoreDir {
            path,
            id,
            wal_identity,
            initialized: identity.is_some_and(|identity| store < identity.initialized_stores),
            _lock: lock,
        })
    }
}

/// Locks a data directory, so that no node can open it. Fails if another process holds a conflicting lock.
///
/// A node creates the lock file first, so a directory without one is a copy. A copy can be read without a lock
/// (`None`), but cannot be locked exclusively.
pub fn lock_data_dir(data: &Path, mode: LockMode) -> anyhow::Result<Option<File>> {
    let path = data.join(LOCK_FILE);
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

/// Makes this thread, and the disks that it opens, write as the owner of `path`, a file or directory of a node.
///
/// The new files are private, so the node could not read those of another user.
pub fn write_as_owner(path: &Path) -> anyhow::Result<ActingAsOwner> {
    let acting = ringkv_files::act_as_owner(path)?;
    let owner = path.metadata().with_context(|| path.display().to_string())?.uid();
    ensure!(
        owner == rustix::process::geteuid().as_raw(),
        "{} belongs to user {owner}, so nothing was changed; run the command as that user or as root",
        path.display()
    );
    // An inherited umask could also take the owner's permissions from the engine's files.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    Ok(acting)
}

/// Reads the `identity` file of a data directory. Returns `None` if there is no such file.
pub fn read_identity(data: &Path) -> anyhow::Result<Option<Identity>> {
    let path = data.join(IDENTITY_FILE);
    let text = match std::fs::read_to_string(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| path.display().to_string())?,
    };
    Identity::decode(&text).map(Some).with_context(|| path.display().to_string())
}
