//! Read-only access to a manifest.

use super::{CURRENT, LoadedManifest, TreeRecord, join};
use crate::disk::Disk;
use crate::error::{StorageError, corruption};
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
    match disk.list(dir).await?.iter().any(|name| name == CURRENT) {
        true => Ok(LoadedManifest::read(disk, dir).await?.trees),
        false if has_tables => {
            Err(corruption(&join(dir, CURRENT), 0, "a CURRENT file, because SSTables exist", "no file"))
        }
        false => Ok(BTreeMap::new()),
    }
}
