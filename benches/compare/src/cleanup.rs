//! A scratch directory that is removed even if this program is killed.
//!
//! A child process holds the read end of a pipe and removes the directory when the pipe closes.

use crate::error::Error;
use std::fs;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A directory that is removed when this value is dropped, or when the process exits in any other way.
pub struct ScratchDir {
    dir: TempDir,
    cleaner: Child,
}

impl ScratchDir {
    /// Creates a uniquely named directory in `parent` and starts its cleanup process.
    pub fn new(parent: &Path) -> Result<ScratchDir, Error> {
        fs::create_dir_all(parent).map_err(Error::file("create", parent))?;
        let parent = fs::canonicalize(parent).map_err(Error::file("resolve", parent))?;
        let dir = TempDir::with_prefix_in("ringkv-compare-", &parent)
            .map_err(Error::file("create a directory in", &parent))?;
        let program = std::env::current_exe().map_err(Error::file("locate", Path::new("the current executable")))?;
        let mut command = Command::new(&program);
        // Use a separate process group, so that Ctrl-C in the terminal does not also kill the cleanup process.
        let command = command.arg("cleanup").arg(dir.path()).stdin(Stdio::piped()).process_group(0);
        let cleaner = command.spawn().map_err(Error::file("start", &program))?;
        Ok(ScratchDir { dir, cleaner })
    }

    /// Returns the path of `name` inside the directory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        drop(self.cleaner.stdin.take());
        drop(self.cleaner.wait());
    }
}

/// Blocks until standard input closes, then removes `dir`.
///
/// # Errors
/// [`Error::File`] if `dir` exists and cannot be removed.
pub fn wait_and_remove(dir: &Path) -> Result<(), Error> {
    drop(io::stdin().read_to_end(&mut Vec::new()));
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::file("remove", dir)(error)),
        _ => Ok(()),
    }
}
