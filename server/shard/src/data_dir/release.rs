//! Recognizes a data directory that release 0.3 has not upgraded, by the protocol version of its cluster map.

use super::{IDENTITY_FILE, Identity, MAP_FILE, store_dir};
use crate::map_file::{node_copy_version, store_copy_version};
use ringkv_wire::limits::VERSION_MIN;
use std::io;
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

/// Checks that `dir` is not too old for this build. The call needs no lock, because it only uses `read_file`.
///
/// A directory without an intact map passes: it is new, or the caller reports the damage.
///
/// # Errors
/// [`OldRelease`]. The caller must then change nothing, so that the old programs can still use the directory.
pub fn check_release(dir: &Path, read_file: impl Fn(PathBuf) -> io::Result<Vec<u8>>) -> Result<(), OldRelease> {
    let read = |name: &str| read_file(dir.join(name)).ok();
    let node_version = read(MAP_FILE).and_then(|bytes| node_copy_version(&bytes));
    // A node that has lost its own copy starts from that of a store.
    match node_version.or_else(|| highest_store_version(read)) {
        Some(version) if version < VERSION_MIN => Err(OldRelease { dir: dir.to_owned(), version }),
        _ => Ok(()),
    }
}

fn highest_store_version(read: impl Fn(&str) -> Option<Vec<u8>>) -> Option<u16> {
    let text = String::from_utf8(read(IDENTITY_FILE)?).ok()?;
    let stores = Identity::decode(&text).ok()?.stores;
    let names = (0..stores).flat_map(|store| [0, 1].map(|copy| format!("{}.map.{copy}", store_dir(store, 0))));
    names.filter_map(|name| store_copy_version(read(&name)?.into())).max()
}
