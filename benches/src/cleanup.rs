//! A scratch directory that is removed even if this program is killed.
//!
//! A child process holds the read end of a pipe and removes the directory when the pipe closes.

use anyhow::{Context, Result};
use std::fs;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A directory that is removed when this value is dropped, or when the process exits in any other way.
pub struct ScratchDir {
    dir: TempDir,
    cleaner: Child,
}

impl ScratchDir {
    /// Creates a uniquely named directory in `parent` and starts its cleanup process.
    pub fn new(parent: &Path) -> Result<ScratchDir> {
        let create = || TempDir::with_prefix_in("enginebench-", fs::canonicalize(parent)?);
        let dir = fs::create_dir_all(parent).and_then(|()| create());
        let dir =
            dir.with_context(|| format!("cannot create a folder in {}; choose another --dir", parent.display()))?;
        let mut command = Command::new(std::env::current_exe()?);
        // Use a separate process group, so that Ctrl-C in the terminal does not also kill the cleanup process.
        let command = command.arg("cleanup").arg(dir.path()).stdin(Stdio::piped()).process_group(0);
        let cleaner = command.spawn().context("cannot start the cleanup process")?;
        Ok(ScratchDir { dir, cleaner })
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
pub fn wait_and_remove(dir: &Path) -> Result<()> {
    drop(io::stdin().read_to_end(&mut Vec::new()));
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).context(format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}
