//! The `map` file: the cluster map with which the node starts (`storage/FORMAT.md` §4.2).
//!
//! Any committed map that lists the node will do, because each store keeps the newest one in its own files.

use super::cannot;
use crate::data_dir::{DirError, Identity, Membership};
use ringkv_shard::data_dir::{MAP_FILE, store_dir};
use ringkv_shard::map_file::{MapFiles, decode_node_copy, encode_node_copy, node_copy_version};
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::private::replace_file;
use ringkv_storage::wal::store_identity;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::limits::VERSION_MIN;
use ringkv_wire::protocol::{VersionMismatch, Versions, check_member};
use ringkv_wire::ring::topology::ClusterMap;
use std::io;
use std::path::Path;

/// Replaces the file in `dir` atomically and durably.
///
/// # Errors
/// [`DirError::Io`]. The file then has either its old or its new content.
pub fn write(dir: &Path, map: &ClusterMap) -> Result<(), DirError> {
    replace_file(dir, MAP_FILE, &encode_node_copy(map)).map_err(cannot("write the cluster map", &dir.join(MAP_FILE)))
}

/// Returns the map in `dir` if it is intact, and lists the node with `identity` or shows its removal.
pub fn load(dir: &Path, identity: &Identity) -> Option<ClusterMap> {
    let path = dir.join(MAP_FILE);
    let belongs = |map: &ClusterMap| match (identity.membership, Membership::find(map, identity.incarnation)) {
        (None, listed) => listed.is_some(),
        (Some(own), listed) => listed == Some(own) || map.cluster == own.cluster && map.is_removed(own.node),
    };
    let problem = match std::fs::read(&path).map(|bytes| decode_node_copy(&bytes)) {
        Ok(Some(map)) if belongs(&map) => return Some(map),
        Ok(Some(_)) => "it belongs to another node".to_owned(),
        Ok(None) => "it is corrupt".to_owned(),
        Err(e) if e.kind() == io::ErrorKind::NotFound && identity.membership.is_none() => return None,
        Err(e) => e.to_string(),
    };
    tracing::warn!("cannot use {}: {problem}; the node looks for another copy of the cluster map", path.display());
    None
}

/// Checks that the node's `versions` include the protocol version of the map in `dir`, if that is intact. The node must
/// not take the map of a later release for a corrupt one.
///
/// # Errors
/// [`VersionMismatch`] after a downgrade that came too late.
pub fn check_version(dir: &Path, versions: Versions) -> Result<(), VersionMismatch> {
    version(dir).map_or(Ok(()), |version| check_member(versions, version.max(VERSION_MIN)))
}

/// Returns whether the map in `dir` has a protocol version that this build supports only in files.
pub fn needs_full_stop(dir: &Path) -> bool {
    version(dir).is_some_and(|version| version < VERSION_MIN)
}

fn version(dir: &Path) -> Option<u16> {
    node_copy_version(&std::fs::read(dir.join(MAP_FILE)).ok()?)
}

/// Returns the map of the first store of `node` that has a readable copy.
pub async fn load_from_stores(dir: &Path, identity: &Identity, node: NodeId) -> Option<ClusterMap> {
    let disk = PosixDisk::open(dir).ok()?;
    for store in 0..identity.stores {
        let store_identity = store_identity(StoreId { node, store }, identity.incarnation);
        // The store reports its own unreadable files when it opens.
        if let Ok((_, Some(stored))) = MapFiles::load(&disk, &store_dir(store, 0), store_identity).await {
            return Some(ClusterMap::clone(&stored.map));
        }
    }
    None
}
