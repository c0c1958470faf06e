//! Helpers for tests that list, copy or fill directories.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::can_run;

/// Returns `dir` and everything below it, each directory before its entries.
pub fn walk(dir: &Path) -> Vec<PathBuf> {
    let below = fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| walk(&entry.path()));
    std::iter::once(dir.to_owned()).chain(below).collect()
}

/// Returns the files below `dir`. A file that another thread removes meanwhile is left out.
pub fn files_under(dir: &Path) -> BTreeMap<PathBuf, Metadata> {
    let file = |path: PathBuf| path.metadata().ok().filter(Metadata::is_file).map(|metadata| (path, metadata));
    walk(dir).into_iter().filter_map(file).collect()
}

/// Returns the disk space that the files below `dir` take, in bytes. A file with several links counts once.
pub fn used_bytes(dir: &Path) -> u64 {
    let blocks = BTreeMap::from_iter(files_under(dir).values().map(|file| (file.ino(), file.blocks())));
    512 * blocks.values().sum::<u64>()
}

/// Returns the content of everything below `dir`, which is `None` for a directory.
pub fn contents_under(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    walk(dir).into_iter().map(|path| (path.clone(), fs::read(path).ok())).collect()
}

/// Copies everything below `from` to `to`. A file that another thread renames or removes meanwhile is left out.
///
/// # Panics
/// After any other I/O error.
pub fn copy_dir(from: &Path, to: &Path) {
    for path in walk(from) {
        let copy = to.join(path.strip_prefix(from).expect("the path is below the directory"));
        match if path.is_dir() { fs::create_dir_all(copy) } else { fs::copy(&path, copy).map(drop) } {
            Err(error) if error.kind() != ErrorKind::NotFound => panic!("cannot copy {}: {error}", path.display()),
            _ => {}
        }
    }
}

/// A tmpfs of a limited size on the directory `D`, such as a `TempDir`. Dropping it unmounts it.
pub struct Tmpfs<D: AsRef<Path>>(D);

impl<D: AsRef<Path>> Tmpfs<D> {
    /// Mounts `mib` MiB. Without the permission to mount, reports the test as skipped and returns `None`.
    pub fn mount(dir: D, mib: u32) -> Option<Tmpfs<D>> {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "none"]).arg(dir.as_ref());
        can_run("the permission to mount a tmpfs", &mut mount).then(|| Tmpfs(dir))
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.0.as_ref()
    }
}

impl<D: AsRef<Path>> Drop for Tmpfs<D> {
    fn drop(&mut self) {
        let _best_effort = Command::new("umount").arg("-l").arg(self.path()).output();
    }
}
