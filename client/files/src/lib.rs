//! Writes files that hold data or secrets. The programs create no such file in another way, apart from the storage
//! engine, which they run under [`act_as_owner`].
//!
//! - A new file has mode 0600 and a new directory 0700, whatever the umask.
//! - Root writes in another user's directory as that user. The user thus owns the result, and cannot use a symbolic
//!   link to make root write anywhere else.
//!
//! All calls block.

mod owner;

pub use owner::{ActingAsOwner, act_as_owner};

use owner::resolve;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;
/// The bits that let the group or other users write.
const SHARED_WRITE_BITS: u32 = 0o022;

/// Creates the directory `path` and its missing parents. An existing directory is unchanged.
///
/// # Errors
/// Those of the operating system and of [`act_as_owner`].
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    let _owner = act_as_owner(path)?;
    let missing = path.ancestors().take_while(|dir| !dir.is_empty() && !dir.is_dir());
    for dir in Vec::from_iter(missing).into_iter().rev() {
        match DirBuilder::new().mode(DIR_MODE).create(dir) {
            Ok(()) => undo_umask(&dir.metadata()?, DIR_MODE, |mode| fs::set_permissions(dir, mode))?,
            // Another process has created it meanwhile.
            Err(_) if dir.is_dir() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Creates the file `path` with `content`, and syncs it.
///
/// # Errors
/// Those of the operating system and of [`act_as_owner`]. Fails if `path` exists, also as a symbolic link.
pub fn create_new(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let _owner = act_as_owner(directory_of(path))?;
    let mut file = open(File::options().write(true).create_new(true), path)?;
    file.write_all(content.as_ref())?;
    file.sync_all()
}

/// Creates or replaces the file `path` atomically, through a [`Replacement`].
///
/// # Errors
/// Those of the operating system and of [`act_as_owner`]. The file then has its old content.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let replacement = Replacement::begin(path)?;
    replacement.file().write_all(content.as_ref())?;
    replacement.finish()
}

/// Replaces the content of the existing file `path` atomically. The file keeps its owner and its mode, and a symbolic
/// link to it stays one, so that the application that uses it can still read it.
///
/// # Errors
/// Those of [`replace`].
pub fn rewrite(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let path = resolve(path)?;
    let old = path.metadata()?;
    let replacement = Replacement::begin(&path)?;
    replacement.file().write_all(content.as_ref())?;
    fchown(replacement.file(), Some(old.uid()), Some(old.gid()))?;
    replacement.file().set_permissions(Permissions::from_mode(old.mode() & 0o777))?;
    replacement.finish()
}

/// The target of a command's output, which a user has named.
#[derive(Debug)]
pub enum Output {
    /// A regular file, which changes only when the output is complete.
    File(Replacement),
    /// A device, a pipe or an open descriptor such as `/dev/stdout`. Its owner has chosen its mode.
    Stream(File),
}

impl Output {
    /// Opens `path`. If that is a symbolic link, its target gets the output.
    ///
    /// # Errors
    /// Those of the operating system and of [`act_as_owner`].
    pub fn open(path: &Path) -> io::Result<Output> {
        // Truncating would erase a file to which the shell has redirected the descriptor.
        let mut append = File::options();
        append.append(true);
        if ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"].iter().any(|dir| path.starts_with(dir)) {
            return append.open(path).map(Output::Stream);
        }
        let target = match resolve(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => {
                let _owner = act_as_owner(path)?;
                return open(append.create(true), path).map(Output::Stream);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => path.to_owned(),
            resolved => resolved?,
        };
        match target.symlink_metadata() {
            Ok(found) if !found.is_file() => open_special(&target, &found).map(Output::Stream),
            _ => Replacement::begin(&target).map(Output::File),
        }
    }

    /// Returns the file to write to.
    pub fn file(&self) -> &File {
        match self {
            Output::File(replacement) => replacement.file(),
            Output::Stream(file) => file,
        }
    }

    /// Ends a complete output.
    ///
    /// # Errors
    /// Those of [`Replacement::finish`].
    pub fn finish(self) -> io::Result<()> {
        match self {
            Output::File(replacement) => replacement.finish(),
            Output::Stream(_) => Ok(()),
        }
    }
}

/// A temporary file `PATH.RANDOM.partial` that replaces `PATH` when it is finished, and is deleted otherwise.
///
/// The result is private whatever the mode of the old file. A symbolic link at `PATH` is replaced and not followed.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    partial: PathBuf,
    path: PathBuf,
    is_finished: bool,
}

impl Replacement {
    /// Creates the temporary file. In a directory that only root can write to, it gets the owner of the old file.
    ///
    /// # Errors
    /// Those of the operating system and of [`act_as_owner`].
    pub fn begin(path: &Path) -> io::Result<Replacement> {
        let dir = directory_of(path);
        let _owner = act_as_owner(dir)?;
        let partial = path.with_added_extension(format!("{:016x}.partial", rand::random::<u64>()));
        let file = open(File::options().write(true).create_new(true), &partial)?;
        let replacement = Replacement { file, partial, path: path.to_owned(), is_finished: false };
        // In a shared directory, anybody could have planted the old file in order to get the new one.
        let is_for_root_only = dir.metadata().is_ok_and(|dir| dir.uid() == 0 && dir.mode() & SHARED_WRITE_BITS == 0);
        let old = path.symlink_metadata().ok().filter(|old| is_for_root_only && old.is_file() && old.uid() != 0);
        if let Some(old) = old {
            fchown(&replacement.file, Some(old.uid()), Some(old.gid()))?;
        }
        Ok(replacement)
    }

    /// Returns the temporary file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the temporary file and renames it. The new name is durable once the caller has synced the directory.
    ///
    /// # Errors
    /// Those of the operating system and of [`act_as_owner`]. The old file is then unchanged.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        let _owner = act_as_owner(directory_of(&self.path))?;
        fs::rename(&self.partial, &self.path)?;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if !self.is_finished {
            let _best_effort = fs::remove_file(&self.partial);
        }
    }
}

/// Opens the device or the pipe that was `found` at `path`.
fn open_special(path: &Path, found: &fs::Metadata) -> io::Result<File> {
    owner::refuse_planted(path, found.uid(), &rustix::fs::stat(directory_of(path))?)?;
    // Only root can have made a file of root, so that one needs no protection.
    let is_foreign = found.uid() != 0;
    let _owner = is_foreign.then(|| act_as_owner(directory_of(path))).transpose()?;
    let file = File::options().append(true).open(path)?;
    let opened = file.metadata()?;
    let is_same = (opened.dev(), opened.ino()) == (found.dev(), found.ino());
    is_same.then_some(file).ok_or_else(owner::just_replaced)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}

fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.mode(FILE_MODE).open(path)?;
    undo_umask(&file.metadata()?, FILE_MODE, |mode| file.set_permissions(mode))?;
    Ok(file)
}

/// Gives the owner the permissions of `mode`, if the umask has taken any. A file system without modes needs no call.
fn undo_umask(created: &fs::Metadata, mode: u32, set: impl FnOnce(Permissions) -> io::Result<()>) -> io::Result<()> {
    if created.mode() & mode == mode { Ok(()) } else { set(Permissions::from_mode(mode)) }
}
