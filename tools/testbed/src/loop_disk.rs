//! A real file system of a chosen kind, size and sector size, for tests.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{eventually, or_skip};

/// A file system on a loop device. Dropping it unmounts it and deletes its image.
pub struct LoopDisk {
    device: String,
    mount_point: PathBuf,
}

impl LoopDisk {
    /// Formats a device of `mib` MiB with the command line `mkfs`, and mounts it on a new folder in `dir`.
    ///
    /// Without root, loop devices or support for that file system, reports the test as skipped and returns `None`.
    pub fn mount(dir: &Path, mkfs: &str, mib: u64, sector_bytes: u32) -> Option<LoopDisk> {
        let create = || -> anyhow::Result<LoopDisk> {
            let image = dir.join("image");
            let mount_point = dir.join("mounted");
            File::create(&image)?.set_len(mib << 20)?;
            fs::create_dir(&mount_point)?;
            let device = run(&format!("losetup --find --show --sector-size {sector_bytes}"), &image)?;
            let disk = LoopDisk { device, mount_point };
            fs::remove_file(image)?;
            run(mkfs, Path::new(&disk.device))?;
            run(&format!("mount {}", disk.device), disk.path())?;
            Ok(disk)
        };
        or_skip("a file system on a loop device", create())
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Unmounts the file system once it is no longer busy, and mounts it again.
    pub fn remount(&self) {
        eventually(|| run("umount", self.path()));
        run(&format!("mount {}", self.device), self.path()).expect("cannot remount");
    }

    /// Takes all free space with a file called `filler`, as another program would.
    pub fn fill(&self) {
        let mut filler = File::create(self.path().join("filler")).expect("cannot create the filler");
        // A sync releases space that the file system had only reserved.
        for step_bytes in [1 << 20, 4096, 4096] {
            let step = vec![1; step_bytes];
            let error = std::iter::repeat_with(|| filler.write_all(&step)).find_map(Result::err);
            assert_eq!(error.map(|error| error.kind()), Some(io::ErrorKind::StorageFull));
            rustix::fs::syncfs(&filler).expect("cannot sync the file system");
        }
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _best_effort = (run("umount --lazy", self.path()), run("losetup --detach", Path::new(&self.device)));
    }
}

/// Runs the words of `command` with `path` as the last argument, and returns the output.
fn run(command: &str, path: &Path) -> anyhow::Result<String> {
    let output = Command::new("env").args(command.split(' ')).arg(path).stdin(Stdio::null()).output()?;
    anyhow::ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
