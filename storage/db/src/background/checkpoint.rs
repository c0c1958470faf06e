//! Checkpoints: point-in-time copies of a database that hard-link its table files.

use crate::journal;
use crate::state::Core;
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::files::{Root, sync_path};
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::engine::TABLES_DIR;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::manifest::Manifest;
use ringkv_storage::tree::Tree;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Creates a checkpoint of `tree` in `dir`, which must not exist.
///
/// The checkpoint is built under a temporary name, and is renamed only when it is complete and durable.
pub(super) async fn create<D: Disk>(tree: &Tree<D>, core: &Core, dir: &Path) -> Result<(), StorageError> {
    let io_error =
        |operation: &'static str| move |error: io::Error| DiskError::io(&dir.display().to_string(), operation, error);
    if dir.exists() {
        return Err(io_error("create checkpoint")(io::ErrorKind::AlreadyExists.into()).into());
    }
    let partial = partial_path(dir);
    match fs::remove_dir_all(&partial) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("remove partial")(error).into()),
        _ => {}
    }
    let result = write_contents(tree, core, &partial).await.and_then(|()| {
        fs::rename(&partial, dir).map_err(io_error("rename"))?;
        sync_parent(dir).map_err(io_error("sync parent directory"))?;
        Ok(())
    });
    if result.is_err() {
        // Remove the partial checkpoint, because nothing else would reclaim its space.
        let _ = fs::remove_dir_all(&partial);
    }
    result
}

/// Writes the table links, a manifest and an empty journal to `partial`, and syncs all but the directory's name.
async fn write_contents<D: Disk>(tree: &Tree<D>, core: &Core, partial: &Path) -> Result<(), StorageError> {
    let disk = PosixDisk::open(partial)?;
    disk.create_dir(TABLES_DIR).await?;
    let version = tree.levels().version();
    for table in version.tables() {
        let from = core.options.path.join(table.path());
        let io_error = |error| DiskError::io(&partial.display().to_string(), "link or copy a table", error);
        link_or_copy(&from, &partial.join(table.path())).map_err(io_error)?;
    }
    if let Some(error) = version.corruption() {
        return Err(error);
    }
    disk.sync_dir(TABLES_DIR).await?;
    let seed = core.options.seed;
    let ids = move |n: u64| (u128::from(seed) << 64 | u128::from(n)).to_le_bytes();
    let manifest = Manifest::open(disk.clone(), "", false, ids).await?;
    manifest.edit().await.apply(tree.levels().shard(), version.to_record()).await?;
    let last = version.flushed_index();
    journal::create(&Root::open(partial)?, last, core.options.journal_options())?;
    Ok(disk.sync_dir("").await?)
}

/// Returns the temporary name of an incomplete checkpoint.
fn partial_path(dir: &Path) -> PathBuf {
    let mut name = OsString::from(dir);
    name.push(".partial");
    PathBuf::from(name)
}

/// Creates a hard link, or a synced copy if the file system cannot link the file.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EXDEV | libc::EPERM | libc::EMLINK)) => {
            fs::copy(from, to)?;
            sync_path(to)
        }
        linked => linked,
    }
}

fn sync_parent(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."));
    sync_path(parent)
}
