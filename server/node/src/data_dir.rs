//! The data directory: whose it is, and that only one process has it (FORMAT.md §4).

mod identity;

pub use identity::Identity;

use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

/// Why a directory is not served.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// Another process has it.
    #[error("{dir}: another process has this data directory open ({holder}); stop it first")]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// What the lock file says of its holder.
        holder: String,
    },
    /// It belongs to someone else.
    #[error("{dir} belongs to {theirs}, this is {ours}: use another --data-dir, or the settings it was made with")]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// Who it belongs to.
        theirs: String,
        /// Who asks.
        ours: String,
    },
    /// Made by a newer ringkv.
    #[error("{dir}: format version {got}, this build reads up to {known}: use a newer kvnode")]
    UnsupportedVersion {
        /// The directory.
        dir: PathBuf,
        /// Its version.
        got: i64,
        /// The newest this build reads.
        known: i64,
    },
    /// Its identity cannot be read, or is not there although stores are.
    #[error("{dir}: {what}; it is left untouched")]
    Corruption {
        /// The directory.
        dir: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The system refused.
    #[error("{path}: {what}: {source}")]
    Io {
        /// Where.
        path: PathBuf,
        /// What was tried.
        what: &'static str,
        /// The system's word.
        source: io::Error,
    },
}

/// An open data directory; the lock is held until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    _lock: File,
}

/// Who asks for a directory.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedIdentity {
    /// The node.
    pub node: NodeId,
    /// The cluster; `None`: whichever the directory says, or a new one.
    pub cluster: Option<ClusterId>,
    /// The stores it must have; `None`: as many as it has.
    pub stores: Option<u16>,
    /// The stores to make when it is new and `stores` does not say.
    pub stores_if_new: u16,
}

impl DataDir {
    /// Opens `path`, making it when it is not there: locks it, reads or writes its identity, refuses what is not ours.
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
                    placement: BTreeMap::new(),
                };
                identity.write(&path).map_err(fail("write the identity", &path))?;
                identity
            }
        };
        let dir = DataDir { path, identity, _lock: lock };
        dir.check(expected)?;
        Ok(dir)
    }

    /// Whose it is.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The directory, absolute.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Records that every store's log exists: from now on a store without one is damage.
    pub fn mark_initialized(&mut self) -> io::Result<()> {
        if self.identity.initialized {
            return Ok(());
        }
        let updated = Identity { initialized: true, ..self.identity.clone() };
        updated.write(&self.path)?;
        self.identity = updated;
        Ok(())
    }

    /// Refuses a map by which keys would be looked for in other shards than they were written to. The first one is noted.
    pub fn check_key_placement(&mut self, map: &ClusterMap) -> Result<(), DirError> {
        let mut identity = self.identity.clone();
        let pools =
            map.pools.iter().map(|pool| (format!("pool {}", pool.id), format!("{} shards", 1u32 << pool.shard_bits)));
        let keyspaces = map.keyspaces.iter().map(|keyspace| {
            let routing = match keyspace.routing {
                Routing::Whole => "whole keys".to_owned(),
                Routing::Prefix(end) => format!("keys up to byte {end}"),
                Routing::HashTag => "hash tags".to_owned(),
            };
            (format!("keyspace {}", keyspace.id.0), format!("pool {} by {routing}", keyspace.pool))
        });
        for (name, placement) in pools.chain(keyspaces) {
            let known = identity.placement.entry(name.clone()).or_insert_with(|| placement.clone());
            if *known != placement {
                let cluster = |placement: &str| format!("a cluster with {name} in {placement}");
                let (dir, theirs, ours) = (self.path.clone(), cluster(known), cluster(&placement));
                return Err(DirError::Foreign { dir, theirs, ours });
            }
        }
        if identity != self.identity {
            identity.write(&self.path).map_err(|source| DirError::Io {
                path: self.path.clone(),
                what: "write the identity",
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
                foreign(format!("a node of {} stores", actual.stores), format!("one configured with {stores}"))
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
            // For the message only.
            let _ = file.take(64).read_to_string(&mut holder);
            let holder = if holder.trim().is_empty() { "unknown".into() } else { holder.trim().to_owned() };
            return Err(DirError::Locked { dir: dir.to_owned(), holder });
        }
        Err(e) => return Err(fail("lock")(e.into())),
    }
    // Who holds it is for the message of others only, and the disk may be full.
    let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "pid {}", std::process::id()));
    Ok(file)
}

/// Stores without an identity: someone lost the file, and a new one would make them strangers to themselves.
fn reject_orphan_stores(dir: &Path) -> Result<(), DirError> {
    let names = std::fs::read_dir(dir).map_err(|source| DirError::Io { path: dir.to_owned(), what: "list", source })?;
    for name in names.flatten() {
        let name = name.file_name().to_string_lossy().into_owned();
        if name.starts_with("store-") {
            let what = format!("{name} is here, but no identity file that says whose it is");
            return Err(DirError::Corruption { dir: dir.to_owned(), what });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
