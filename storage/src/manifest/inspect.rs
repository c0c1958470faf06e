//! Read-only access to a manifest.

use super::{LoadedManifest, TreeRecord};
use crate::disk::Disk;
use crate::error::StorageError;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// Reads the state of all trees from the manifest in `dir`. No file is written, so the result may not be durable yet.
///
/// # Errors
/// The same as [`super::Manifest::open`]. A missing `CURRENT` is corruption if `has_tables` is true, and otherwise
/// gives an empty result.
pub async fn read_trees<D: Disk>(
    disk: &D,
    dir: &str,
    has_tables: bool,
) -> Result<BTreeMap<ShardId, TreeRecord>, StorageError> {
    let loaded = LoadedManifest::read(disk, dir, &disk.list(dir).await?, has_tables).await?;
    Ok(loaded.map(|loaded| loaded.trees).unwrap_or_default())
}
