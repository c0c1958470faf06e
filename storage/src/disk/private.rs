//! File modes that keep stored data from other users, whatever the process's umask.

use crate::disk::files::sync_path;
use crate::disk::transient::retry;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The mode of every new file.
pub const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;
/// The permissions of the group and of other users.
const SHARED_BITS: u32 = 0o077;

/// Creates the directory `path` and its missing parents with mode 0700. Succeeds if the directory exists.
///
/// # Errors
/// Returns the error of the operating system.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    retry(|| DirBuilder::new().recursive(true).mode(DIR_MODE).create(path))
}

/// Replaces the file `name` in `dir` by one with mode 0600, atomically and durably. The call blocks: it writes and
/// syncs `name.new`, renames it, and syncs the directory.
///
/// # Errors
/// Returns the error of the operating system. The file then has its old or its new content.
pub fn replace_file(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let file = File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(&temporary)?;
    retry(|| file.write_all_at(content, 0))?;
    retry(|| file.sync_all())?;
    retry(|| fs::rename(&temporary, dir.join(name)))?;
    sync_path(dir)
}

/// Takes all permissions from other users on those entries of `dir` whose names `is_own` accepts, and on their content.
///
/// The same applies to `dir` itself, unless it also holds other entries, which other users may need. Symbolic links are
/// not followed. A failure is only logged, because a volume may belong to another user or have no file modes.
pub fn restrict_dir(dir: &Path, is_own: impl Fn(&str) -> bool) {
    if let Err(error) = try_restrict_dir(dir, is_own) {
        tracing::warn!(
            "other users may be able to read {0}, because its permissions cannot be changed: {error}; run `chmod -R \
             go= {0}` as its owner",
            dir.display()
        );
    }
}

fn try_restrict_dir(dir: &Path, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut own = Vec::new();
    let mut has_other_entries = false;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Some(name) if is_own(name) => own.push(entry.path()),
            Some("lost+found") => {}
            _ => has_other_entries = true,
        }
    }
    let mut has_changed = false;
    while let Some(path) = own.pop() {
        // The content of a private directory is out of reach already.
        if restrict(&path)? {
            has_changed = true;
            if path.is_dir() {
                own.extend(fs::read_dir(&path)?.flatten().map(|entry| entry.path()));
            }
        }
    }
    if has_changed {
        tracing::info!("other users could read the data in {}; it is now private", dir.display());
    }
    if !has_other_entries {
        restrict(dir)?;
    }
    Ok(())
}

/// Returns whether `path` had permissions for other users.
fn restrict(path: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode();
    if metadata.is_symlink() || mode & SHARED_BITS == 0 {
        return Ok(false);
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !SHARED_BITS)).map(|()| true)
}
