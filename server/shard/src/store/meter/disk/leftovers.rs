//! Measures the folders of a store that no replica uses.

use crate::data_dir::{DIVERGED_SUFFIX, LOST_AND_FOUND};
use crate::file_pair::split_path;
use crate::host::StoreDisk;
use ringkv_storage::disk::{Disk, OpenMode};

/// The depth of the deepest file in such a folder. The limit also ends a cycle of symbolic links.
const DEPTH_MAX: usize = 2;

/// The sizes of the folders.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Leftovers {
    /// The directories from before a reset.
    pub(super) reset_bytes: u64,
    /// The files of diverged replicas, and those that an offline repair has set aside.
    pub(super) kept_bytes: u64,
}

impl Leftovers {
    /// Measures the store whose first directory is `base`, and which uses that of the reset epoch `current`, if any.
    pub(super) async fn measure(disk: &StoreDisk, base: &str, current: Option<u64>) -> Option<Leftovers> {
        let (parent, base_name) = split_path(base);
        let mut found = Leftovers::default();
        for name in disk.list(parent).await.ok()? {
            let Some(suffix) = name.strip_prefix(base_name) else { continue };
            let path = format!("{base}{suffix}");
            match crate::data_dir::reset_epoch_of(suffix) {
                None if suffix == DIVERGED_SUFFIX => found.kept_bytes += folder_bytes(disk, path).await,
                None => {}
                epoch if epoch == current => {
                    found.kept_bytes += folder_bytes(disk, format!("{path}/{LOST_AND_FOUND}")).await;
                }
                Some(_) => found.reset_bytes += folder_bytes(disk, path).await,
            }
        }
        Some(found)
    }
}

/// Returns the size of the readable files below `path`.
async fn folder_bytes(disk: &StoreDisk, path: String) -> u64 {
    let mut bytes = 0;
    let mut unvisited = vec![(path, 0)];
    while let Some((path, depth)) = unvisited.pop() {
        if depth < DEPTH_MAX
            && let Ok(names) = disk.list(&path).await
        {
            unvisited.extend(names.iter().map(|name| (format!("{path}/{name}"), depth + 1)));
        } else if let Ok(file) = disk.open(&path, OpenMode::Read).await {
            bytes += disk.size(&file).await.unwrap_or(0);
        }
    }
    bytes
}
