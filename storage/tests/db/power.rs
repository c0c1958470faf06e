//! A file system that ends at once, as by a power cut: what its log and page cache had not written is lost.
//!
//! Needs root, loop devices and the file system's tools; says so where it has not got them. The device below is a file, which keeps all
//! that was ever written to it: a disk that loses its own cache is not tested here.

use super::child::{
    CHECKPOINT, ChildProcess, IN_CHECKPOINT, SharedCounters, acked_slot, open, started_slot, verify_last_write,
};
use rand::RngExt;
use ringkv_storage::disk::fault::testing::skipped;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const ROUNDS: usize = 6;
const DISK_BYTES: u64 = 2 << 30;
/// `EXT4_IOC_SHUTDOWN` and `XFS_IOC_GOINGDOWN`: `_IOR('X', 125, u32)`.
const SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
/// Nothing is written any more, not even the file system's journal.
static NO_LOG_FLUSH: u32 = 2;

/// A file system on a loop device, gone when it is dropped.
struct LoopDisk {
    image: PathBuf,
    mount_point: PathBuf,
    dir: tempfile::TempDir,
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let command = || format!("{program} {}", args.join(" "));
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{}: {error}", command()))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{}: {}", command(), String::from_utf8_lossy(&output.stderr).trim())),
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

impl LoopDisk {
    fn create(mkfs: &[&str]) -> Result<LoopDisk, String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let disk = LoopDisk { image: dir.path().join("image"), mount_point: dir.path().join("at"), dir };
        let image = File::create(&disk.image).and_then(|file| file.set_len(DISK_BYTES));
        image.and_then(|()| std::fs::create_dir(&disk.mount_point)).map_err(|error| error.to_string())?;
        run(mkfs[0], &[&mkfs[1..], &[path_str(&disk.image)]].concat())?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        run("mount", &["-o", "loop", path_str(&self.image), path_str(&self.mount_point)])
    }

    /// Writes nothing any more.
    fn cut_power(&self) -> Result<(), String> {
        let dir = File::open(&self.mount_point).map_err(|error| error.to_string())?;
        // SAFETY: the ioctl reads one u32 at the address, which is there.
        let done = unsafe { libc::ioctl(dir.as_raw_fd(), SHUTDOWN, &raw const NO_LOG_FLUSH) };
        if done == 0 { Ok(()) } else { Err(std::io::Error::last_os_error().to_string()) }
    }

    /// Takes it off; what its last user had in flight may hold it for a moment.
    fn unmount(&self) {
        for _ in 0..200 {
            match run("umount", &[path_str(&self.mount_point)]) {
                Ok(()) => return,
                Err(_) => std::thread::sleep(Duration::from_millis(25)),
            }
        }
        panic!("{} cannot be unmounted", self.mount_point.display());
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Not mounted any more when a test went well up to its last cut; lazily, so that nothing is left behind when it did not.
        let _ = run("umount", &["-l", path_str(&self.mount_point)]);
        let _ = std::fs::remove_file(&self.image);
    }
}

/// Every write that a sync covered is there; batches whole or not; no write without all before it; the last checkpoint is whole.
fn check_synced_writes_survive(mkfs: &[&str]) {
    let disk = match LoopDisk::create(mkfs) {
        Ok(disk) => disk,
        Err(error) => return skipped("power cut", format!("no file system: {error}")),
    };
    let (db_dir, counters_path) = (disk.mount_point.join("db"), disk.dir.path().join("told"));
    let counters = SharedCounters::open(&counters_path);
    let mut lost = 0;
    for round in 0..ROUNDS {
        let before = counters.get(acked_slot(0));
        let mut process = ChildProcess::start("synced", &disk.mount_point, &counters_path);
        process.wait_until("synced", || counters.get(acked_slot(0)) > before);
        std::thread::sleep(Duration::from_micros(rand::rng().random_range(0..600_000)));
        if round.is_multiple_of(3) {
            // It dies, and what the next one finds is durable before anybody writes.
            process.kill();
            counters.set(acked_slot(0), 0);
            process = ChildProcess::start("opened", &disk.mount_point, &counters_path);
            process.wait_until("opened", || counters.get(acked_slot(0)) > 0);
        }
        // Before the cut, for what is promised behind it no power cut would let anybody hear of: the process lives on here, and a sync
        // that ext4 was in the middle of is told to have succeeded though its blocks stay marked as never written (Linux 6.18; a dozen
        // lines of C that msync a reserved file see the same, those of a file of written zeros do not).
        let min = counters.get(acked_slot(0));
        if let Err(error) = disk.cut_power() {
            return skipped("power cut", error);
        }
        process.kill();
        let max = counters.get(started_slot(0));
        disk.unmount();
        disk.mount().expect("mounted again");
        let db = open(&db_dir);
        let last = verify_last_write(&db, 0);
        assert!((min..=max).contains(&last), "round {round}: {last} of {min} to {max}");
        lost += max - last;
        counters.set(acked_slot(0), last);
        drop(db);
        assert_checkpoint_complete(&disk, &counters);
    }
    eprintln!("{} writes, {lost} of them lost that nobody had synced", counters.get(acked_slot(0)));
    disk.unmount();
}

fn assert_checkpoint_complete(disk: &LoopDisk, counters: &SharedCounters) {
    let (number, min) = (counters.get(CHECKPOINT), counters.get(IN_CHECKPOINT));
    if number > 0 {
        let last = verify_last_write(&open(&disk.mount_point.join(format!("checkpoint-{number}"))), 0);
        assert!(last >= min, "checkpoint {number}: {last} of {min}");
    }
    // The one that was being made has a name of its own, or is whole.
    let next = disk.mount_point.join(format!("checkpoint-{}", number + 1));
    if next.exists() {
        assert!(verify_last_write(&open(&next), 0) >= min);
        std::fs::remove_dir_all(next).unwrap();
    }
}

#[test]
fn synced_writes_survive_ext4_shutdown() {
    check_synced_writes_survive(&["mkfs.ext4", "-q", "-F"]);
}

#[test]
fn synced_writes_survive_xfs_shutdown() {
    check_synced_writes_survive(&["mkfs.xfs", "-q", "-f"]);
}
