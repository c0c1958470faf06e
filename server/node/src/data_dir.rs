//! The data directory: its exclusive lock and its identity check (`storage/FORMAT.md` §4).
//!
//! An `flock` on the `LOCK` file keeps a second process out. The `identity` file records the cluster, the node, the
//! store count and the fixed settings, so that a node with other settings cannot open the data by mistake.

mod identity;
mod settings;

pub use identity::Identity;
pub use settings::FixedSettings;

use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::topology::ClusterMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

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
    /// The directory was created with a different node ID, cluster ID or store count.
    #[error("{dir} belongs to {theirs}, not to {ours}; use another --data-dir or restore the original settings")]
    Foreign {
        /// The data directory.
        dir: PathBuf,
        /// A description of the recorded value.
        theirs: String,
        /// A description of the configured value.
        ours: String,
    },
    /// A setting that determines where keys are stored differs from the recorded one.
    #[error(
        "{dir} was created with other settings: {changes}; existing keys could become unreachable, so no data was \
         modified; restore the old settings, or create a new cluster in empty directories"
    )]
    SettingsChanged {
        /// The data directory.
        dir: PathBuf,
        /// Each changed setting with its old and new value.
        changes: String,
    },
    /// Another version of ringkv created the directory.
    #[error(
        "{dir} has format version {got}, but this build supports only {known}; use {} kvnode",
        if got > known { "a newer" } else { "an empty directory or an older" }
    )]
    UnsupportedVersion {
        /// The data directory.
        dir: PathBuf,
        /// The version in the identity file.
        got: i64,
        /// The version that this build reads.
        known: i64,
    },
    /// The identity file is invalid, or it is missing although stores exist.
    #[error("{dir}: {what}; no data was modified")]
    Corruption {
        /// The data directory.
        dir: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// A file system operation failed.
    #[error("{path}: cannot {what}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// An open data directory. The lock is held until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    _lock: File,
}

/// The identity that the configuration requires of the data directory.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedIdentity {
    /// The node ID.
    pub node: NodeId,
    /// The cluster ID. `None` accepts any ID, and gives a new directory a random one.
    pub cluster: Option<ClusterId>,
    /// The store count. `None` accepts any count.
    pub stores: Option<u16>,
    /// The store count for a new directory if `stores` is `None`.
    pub stores_if_new: u16,
}

impl DataDir {
    /// Opens and locks the directory at `path`. Creates the directory and its identity file if they do not exist.
    ///
    /// # Errors
    /// Fails if the directory is locked or inaccessible, or if its identity is corrupt, of another version or
    /// different from `expected`.
    pub fn open(path: &Path, expected: &ExpectedIdentity) -> Result<DataDir, DirError> {
        let fail = |what, path: &Path| {
            let path = path.to_owned();
            move |source| DirError::Io { path, what, source }
        };
        std::fs::create_dir_all(path).map_err(fail("create the data directory", path))?;
        let path = path.canonicalize().map_err(fail("resolve", path))?;
        let lock = lock(&path)?;
        let identity = match Identity::read(&path)? {
            Some(identity) => identity,
            None => {
                reject_orphan_stores(&path)?;
                let identity = Identity {
                    cluster: expected.cluster.unwrap_or_else(|| ClusterId(rand::random())),
                    node: expected.node,
                    stores: expected.stores.unwrap_or(expected.stores_if_new),
                    incarnation: ringkv_wire::ids::Incarnation(rand::random_range(1..=u64::MAX)),
                    initialized: false,
                    boots: 0,
                    settings: FixedSettings::default(),
                };
                identity.write(&path).map_err(fail("write the identity file", &path))?;
                identity
            }
        };
        let dir = DataDir { path, identity, _lock: lock };
        dir.check(expected)?;
        Ok(dir)
    }

    /// Returns the directory's identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the directory's canonical path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably records that every store has created its WAL. Later boots treat a missing WAL as corruption.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn mark_initialized(&mut self) -> io::Result<()> {
        if self.identity.initialized {
            return Ok(());
        }
        let updated = Identity { initialized: true, ..self.identity.clone() };
        updated.write(&self.path)?;
        self.identity = updated;
        Ok(())
    }

    /// Durably increments the boot count and returns it. The first start has the count 1.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written, or if the count is at its maximum.
    pub fn count_boot(&mut self) -> io::Result<u32> {
        let boots = self.identity.boots.checked_add(1).ok_or_else(|| io::Error::other("`boots` is at its maximum"))?;
        let updated = Identity { boots, ..self.identity.clone() };
        updated.write(&self.path)?;
        self.identity = updated;
        Ok(boots)
    }

    /// Checks that `map` keeps every key where earlier boots stored it, and records its [`FixedSettings`].
    ///
    /// # Errors
    /// [`DirError::SettingsChanged`] if a recorded setting has changed; nothing is written then. [`DirError::Io`] if
    /// the identity file cannot be written.
    pub fn check_settings(&mut self, map: &ClusterMap) -> Result<(), DirError> {
        let identity = Identity { settings: FixedSettings::of(map), ..self.identity.clone() };
        if let Some(changes) = self.identity.settings.changes(&identity.settings) {
            return Err(DirError::SettingsChanged { dir: self.path.clone(), changes });
        }
        if identity != self.identity {
            identity.write(&self.path).map_err(|source| DirError::Io {
                path: self.path.clone(),
                what: "write the identity file",
                source,
            })?;
            self.identity = identity;
        }
        Ok(())
    }

    fn check(&self, expected: &ExpectedIdentity) -> Result<(), DirError> {
        let (actual, wants) = (&self.identity, expected);
        let foreign = |theirs: String, ours: String| Err(DirError::Foreign { dir: self.path.clone(), theirs, ours });
        if actual.node != wants.node {
            return foreign(format!("node {}", actual.node.0), format!("node {}", wants.node.0));
        }
        match wants.cluster {
            Some(cluster) if cluster != actual.cluster => {
                return foreign(format!("cluster {}", actual.cluster), format!("cluster {cluster}"));
            }
            _ => {}
        }
        match wants.stores {
            Some(stores) if stores != actual.stores => {
                foreign(format!("a node with {} stores", actual.stores), format!("a node with {stores} stores"))
            }
            _ => Ok(()),
        }
    }
}

fn lock(dir: &Path) -> Result<File, DirError> {
    let path = dir.join("LOCK");
    let fail = |what| {
        let path = path.clone();
        move |source| DirError::Io { path, what, source }
    };
    let mut options = File::options();
    let mut file = options.read(true).write(true).create(true).truncate(false).open(&path).map_err(fail("open"))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut holder = String::new();
            // Best effort: the holder appears only in the error message.
            let _ = file.take(64).read_to_string(&mut holder);
            let holder = if holder.trim().is_empty() { "unknown".into() } else { holder.trim().to_owned() };
            return Err(DirError::Locked { dir: dir.to_owned(), holder });
        }
        Err(e) => return Err(fail("lock")(e.into())),
    }
    // Best effort: the PID is only for other processes' error messages, and the disk may be full.
    let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "pid {}", std::process::id()));
    Ok(file)
}

/// Fails if `dir` has stores. Their identity file was lost, and their WALs would not open under a new incarnation.
fn reject_orphan_stores(dir: &Path) -> Result<(), DirError> {
    let names = std::fs::read_dir(dir).map_err(|source| DirError::Io { path: dir.to_owned(), what: "list", source })?;
    for name in names.flatten() {
        let name = name.file_name().to_string_lossy().into_owned();
        if name.starts_with("store-") {
            let what = format!("{name} exists, but the identity file is missing");
            return Err(DirError::Corruption { dir: dir.to_owned(), what });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
