//! The data directory: its exclusive lock, its identity and its copy of the cluster map (`storage/FORMAT.md` §4).
//!
//! An `flock` on the `LOCK` file keeps a second process out. The `identity` file records the incarnation and the store
//! count, and later the cluster and the node ID. [`ringkv_shard::data_dir`] defines the names and the format.

pub mod saved_map;
mod watch;

pub use ringkv_shard::data_dir::{Identity, Membership};
pub use watch::Watch;

use ringkv_pki::{FOUNDING_DIR, JOIN_TOKEN_FILE, KEY_FILE};
use ringkv_process::journal::sandbox_remedy;
use ringkv_shard::data_dir::{IDENTITY_FILE, IdentityError, LOCK_FILE, MAP_FILE, STORE_PREFIX};
use ringkv_storage::disk::private;
use ringkv_storage::error::remedy;
use ringkv_wire::ids::Incarnation;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// Another process holds the lock.
    #[error("{dir} is locked by another process ({holder}); stop that process first")]
    Locked {
        /// The data directory.
        dir: PathBuf,
        /// The content of the lock file (`pid N`), or `unknown`.
        holder: String,
    },
    /// The directory has more stores than the configuration.
    #[error(
        "{dir} has {recorded} stores, not {configured}, and stores can only be added; restore --stores {recorded} \
         (--cores may be lower), or drain and remove the node and join again with an empty directory"
    )]
    FewerStores {
        /// The data directory.
        dir: PathBuf,
        /// The store count in the identity file.
        recorded: u16,
        /// The store count in the configuration.
        configured: u16,
    },
    /// The node has no seeds, but it may have asked to join a cluster before.
    #[error(
        "{dir} belongs to a node that was waiting to join a cluster; pass --seeds or --tls again, or delete the directory to \
         found a new single-node cluster"
    )]
    SeedsRequired {
        /// The data directory.
        dir: PathBuf,
    },
    /// Another version of ringkv created the directory.
    #[error("{dir}: {cause}")]
    UnsupportedVersion {
        /// The data directory.
        dir: PathBuf,
        /// The versions, and the remedy.
        cause: IdentityError,
    },
    /// The identity file is invalid or is missing although stores exist, or no cluster map is readable.
    #[error("{dir}: {what}; no data was modified")]
    Corruption {
        /// The data directory.
        dir: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// The directory has no identity file, and holds something that a node did not create.
    #[error("{dir} holds `{name}`, but no ringkv node's data; give --data-dir an empty or a new directory")]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// The name of one of its entries.
        name: String,
    },
    /// The path is relative, and the working directory is gone.
    #[error("cannot resolve {path}, because the working directory was deleted; give --data-dir an absolute path")]
    NoWorkingDir {
        /// The configured path.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error("{path}: cannot {what}: {source}{}", sandbox_remedy(.source).unwrap_or(remedy(.source)))]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// An open data directory. The lock is held until this value and its [`Watch`] are dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    watch: Watch,
}

impl DataDir {
    /// Returns whether `path` has an identity file.
    pub fn exists(path: &Path) -> bool {
        path.join(IDENTITY_FILE).exists()
    }

    /// Opens and locks the directory at `path`. Creates the directory and its identity file if they do not exist.
    ///
    /// `stores` is the configured store count. If it is `None`, a new directory gets `default_stores`. An existing
    /// one keeps its count until [`DataDir::grow`].
    ///
    /// # Errors
    /// Fails if the directory is locked, inaccessible or in use for something else, or if its identity is corrupt, of
    /// another version or has more stores.
    pub fn open(path: &Path, stores: Option<u16>, default_stores: u16) -> Result<DataDir, DirError> {
        if path.is_relative() && std::env::current_dir().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            return Err(DirError::NoWorkingDir { path: path.to_owned() });
        }
        private::create_dir_all(path).map_err(cannot("create the data directory", path))?;
        let path = path.canonicalize().map_err(cannot("resolve", path))?;
        // This check comes before the lock, whose file another program may use too.
        reject_foreign_content(&path)?;
        let lock = Rc::new(lock(&path)?);
        let identity = match read_identity(&path)? {
            Some(identity) => identity,
            None => {
                reject_orphan_stores(&path)?;
                let identity = Identity {
                    incarnation: Incarnation(rand::random_range(1..=u64::MAX)),
                    stores: stores.unwrap_or(default_stores),
                    seeded: false,
                    membership: None,
                    initialized_stores: 0,
                    boots: 0,
                };
                write_identity(&path, &identity)?;
                identity
            }
        };
        if let Some(configured) = stores.filter(|&stores| stores < identity.stores) {
            return Err(DirError::FewerStores { dir: path, recorded: identity.stores, configured });
        }
        private::restrict_dir(&path, is_own_entry);
        let watch = Watch { dir: path.clone(), lock, incarnation: Rc::new(Cell::new(identity.incarnation)) };
        Ok(DataDir { path, identity, watch })
    }

    /// Returns the check that the directory is still in place.
    pub fn watch(&self) -> Watch {
        self.watch.clone()
    }

    /// Returns the directory's identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the directory's canonical path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the error that this directory is corrupt in the way that `what` describes.
    pub(crate) fn corruption(&self, what: impl Into<String>) -> DirError {
        DirError::Corruption { dir: self.path.clone(), what: what.into() }
    }

    /// Durably records that the node is about to contact seeds. It then never founds a cluster by itself. The
    /// incarnation changes if the node last waited under another name or address.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn mark_seeded(&mut self, name_and_address: &str) -> Result<(), DirError> {
        // Machines made from one image have copies of one directory, and the cluster would take them for one node. So
        // the low half of the incarnation is a checksum of the node's name and address, and a mismatch draws a new one.
        let tag = ringkv_wire::checksum(name_and_address.as_bytes());
        let mut incarnation = self.identity.incarnation;
        if incarnation.0 as u32 != tag {
            incarnation = Incarnation(u64::from(rand::random_range(1..=u32::MAX)) << 32 | u64::from(tag));
        }
        self.update(Identity { seeded: true, incarnation, ..self.identity })
    }

    /// Durably records the node's first map, and then the cluster and the node ID that the map gives this incarnation.
    ///
    /// After a crash between the two steps, the next start finds the map and repeats the call.
    ///
    /// # Errors
    /// Fails if `map` does not list the incarnation, or if a file cannot be written.
    pub fn record_membership(&mut self, map: &ClusterMap) -> Result<Membership, DirError> {
        let Some(membership) = Membership::find(map, self.identity.incarnation) else {
            return Err(self.corruption("the cluster map does not list this node"));
        };
        saved_map::write(&self.path, map)?;
        self.update(Identity { membership: Some(membership), ..self.identity })?;
        Ok(membership)
    }

    /// Durably raises the store count to `stores`, if it is lower. The added stores create their files when they open.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn grow(&mut self, stores: u16) -> Result<(), DirError> {
        let before = self.identity.stores;
        if stores > before {
            self.update(Identity { stores, ..self.identity })?;
            tracing::info!(
                "the node grows from {before} to {stores} stores; the new ones open once the map lists them"
            );
        }
        Ok(())
    }

    /// Durably records that every store has created its files. Later boots treat missing files as corruption.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn mark_initialized(&mut self) -> Result<(), DirError> {
        self.update(Identity { initialized_stores: self.identity.stores, ..self.identity })
    }

    /// Durably increments the boot count and returns it. The first start has the count 1.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written, or if the count is at its maximum.
    pub fn count_boot(&mut self) -> Result<u32, DirError> {
        let boots = self.identity.boots.checked_add(1).ok_or_else(|| self.corruption("`boots` is at its maximum"))?;
        self.update(Identity { boots, ..self.identity })?;
        Ok(boots)
    }

    fn update(&mut self, identity: Identity) -> Result<(), DirError> {
        if identity != self.identity {
            write_identity(&self.path, &identity)?;
            self.identity = identity;
            self.watch.incarnation.set(identity.incarnation);
        }
        Ok(())
    }
}

/// Reads the identity file in `dir`. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails if the file is unreadable, invalid or of another format version.
pub fn read_identity(dir: &Path) -> Result<Option<Identity>, DirError> {
    let path = dir.join(IDENTITY_FILE);
    let dir = dir.to_owned();
    match std::fs::read_to_string(&path).map(|text| Identity::decode(&text)) {
        Ok(Ok(identity)) => Ok(Some(identity)),
        Ok(Err(cause @ IdentityError::UnsupportedVersion { .. })) => Err(DirError::UnsupportedVersion { dir, cause }),
        Ok(Err(invalid)) => Err(DirError::Corruption { dir, what: invalid.to_string() }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(DirError::Io { path, what: "read", source }),
    }
}

/// Replaces the identity file in `dir` atomically and durably.
///
/// # Errors
/// [`DirError::Io`]. The file then has either its old or its new content.
pub fn write_identity(dir: &Path, identity: &Identity) -> Result<(), DirError> {
    let failed = cannot("write the identity file", dir);
    private::replace_file(dir, IDENTITY_FILE, identity.encode().as_bytes()).map_err(failed)
}

/// The locked `LOCK` file.
#[derive(Debug)]
struct DirLock(File);

impl Drop for DirLock {
    /// Unlocks explicitly. Closing is not enough, because a child process that another thread is starting shares the
    /// descriptor until its `exec`.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

fn lock(dir: &Path) -> Result<DirLock, DirError> {
    let path = dir.join(LOCK_FILE);
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(private::FILE_MODE);
    let mut file = options.open(&path).map_err(cannot("open", &path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            // Best effort: the holder appears only in the error message.
            let _ = file.take(64).read_to_string(&mut holder);
            let holder = if holder.trim().is_empty() { "unknown".into() } else { holder.trim().to_owned() };
            return Err(DirError::Locked { dir: dir.to_owned(), holder });
        }
        Err(TryLockError::Error(e)) => return Err(cannot("lock", &path)(e)),
    }
    // Best effort: the PID is only for other processes' error messages, and the disk may be full.
    let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "pid {}", std::process::id()));
    Ok(DirLock(file))
}

/// Returns the conversion of an OS error that occurred in the operation `what` on `path`.
fn cannot(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DirError {
    move |source| DirError::Io { path: path.to_owned(), what, source }
}

fn entry_names(dir: &Path) -> Result<Vec<String>, DirError> {
    let entries = std::fs::read_dir(dir).map_err(cannot("list", dir))?;
    Ok(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Returns whether a node creates an entry called `name` in its directory.
fn is_own_entry(name: &str) -> bool {
    let stem = name.trim_suffix(".new");
    matches!(stem, LOCK_FILE | IDENTITY_FILE | MAP_FILE | FOUNDING_DIR | JOIN_TOKEN_FILE | KEY_FILE)
        || name.starts_with(STORE_PREFIX)
        || name.starts_with(".probe-")
}

/// Fails if `dir` has no identity file and holds other data, which suggests a mistyped path.
///
/// A mount point, a service user's home directory, and the node's configuration, log and PID files are expected.
fn reject_foreign_content(dir: &Path) -> Result<(), DirError> {
    let names = entry_names(dir)?;
    let is_expected = |name: &str| {
        let is_companion = [".toml", ".log", ".pid", ".credential"].iter().any(|suffix| name.ends_with(suffix));
        is_own_entry(name) || is_companion || name == "lost+found" || name.starts_with('.')
    };
    match names.iter().find(|name| !is_expected(name)) {
        Some(name) if !names.iter().any(|name| name == IDENTITY_FILE) => {
            Err(DirError::Foreign { dir: dir.to_owned(), name: name.clone() })
        }
        _ => Ok(()),
    }
}

/// Fails if `dir` has stores. Their identity file was lost, and their WALs would not open under a new incarnation.
fn reject_orphan_stores(dir: &Path) -> Result<(), DirError> {
    for name in entry_names(dir)? {
        if name.starts_with(STORE_PREFIX) {
            let what = format!(
                "{name} exists, but the identity file is missing; move that file back, or empty the directory to start \
                 as a new node"
            );
            return Err(DirError::Corruption { dir: dir.to_owned(), what });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
