//! Recognizes a data directory that release 0.3 has not upgraded, by the protocol version of its cluster map.

use super::{MAP_FILE, STORE_PREFIX};
use crate::map_file::{node_copy_version, store_copy_version};
use ringkv_wire::limits::VERSION_MIN;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory's cluster map has an active version below [`VERSION_MIN`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{dir} uses protocol version {version} of release 0.1 or 0.2, which this release does not support; nothing was \
     changed; first run release 0.3 on all nodes, without --max-protocol-version, until `kvctl node list` shows the \
     active version {VERSION_MIN}"
)]
pub struct OldRelease {
    dir: PathBuf,
    version: u16,
}

/// Checks that `dir` is not too old for this build. The call blocks, and needs no lock because it only reads.
///
/// A directory without an intact map passes: it is new, or the caller reports the damage.
///
/// # Errors
/// [`OldRelease`]. The caller must then change nothing, so that the old programs can still use the directory.
pub fn check_release(dir: &Path) -> Result<(), OldRelease> {
    let node_version = fs::read(dir.join(MAP_FILE)).ok().and_then(|bytes| node_copy_version(&bytes));
    // A node that has lost its own copy starts from that of a store.
    match node_version.or_else(|| highest_store_version(dir)) {
        Some(version) if version < VERSION_MIN => Err(OldRelease { dir: dir.to_owned(), version }),
        _ => Ok(()),
    }
}

fn highest_store_version(dir: &Path) -> Option<u16> {
    let names = fs::read_dir(dir).ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let copies = names.filter(|name| name.starts_with(STORE_PREFIX) && name.contains(".map."));
    copies.filter_map(|name| store_copy_version(fs::read(dir.join(name)).ok()?.into())).max()
}
