//! Power-loss tests on real ext4 and XFS. A shutdown ioctl discards the page cache and the unwritten file system
//! journal.
//!
//! The tests need root, loop devices and `mkfs`, and report themselves as skipped otherwise. The loop device's backing
//! file keeps every write, so the loss of a device's own write cache is not tested.

#![expect(unsafe_code, reason = "an ioctl shuts the file system down")]

use super::child::{
    CHECKPOINT, ChildProcess, IN_CHECKPOINT, SharedCounters, acked_slot, started_slot, verify_last_write,
};
use super::harness::open;
use rand::RngExt;
use ringkv_testbed::{LoopDisk, skip};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

const ROUNDS: usize = 6;
const DISK_MIB: u64 = 2048;
/// `EXT4_IOC_SHUTDOWN` and `XFS_IOC_GOINGDOWN`: `_IOR('X', 125, u32)`.
const SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
/// Shutdown flag that stops all writes, including those of the file system's journal.
static NO_LOG_FLUSH: u32 = 2;

/// Shuts the file system down, so that nothing more reaches the device.
fn cut_power(disk: &LoopDisk) -> io::Result<()> {
    let dir = File::open(disk.path())?;
    // SAFETY: The ioctl reads one `u32`, and the pointer refers to a static `u32`.
    let done = unsafe { libc::ioctl(dir.as_raw_fd(), SHUTDOWN, &raw const NO_LOG_FLUSH) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Checks that after each power loss the database holds a prefix of the writes that includes all synced ones. Batches
/// must be atomic, and the last checkpoint must be complete.
fn check_synced_writes_survive(mkfs: &str) {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(dir.path(), mkfs, DISK_MIB, 512) else { return };
    let db_dir = disk.path().join("db");
    let counters_path = dir.path().join("counters");
    let counters = SharedCounters::open(&counters_path);
    let mut lost = 0;
    for round in 0..ROUNDS {
        let before = counters.get(acked_slot(0));
        let mut process = ChildProcess::start("synced-writers", disk.path(), &counters_path);
        process.wait_until("a synced write", || counters.get(acked_slot(0)) > before);
        std::thread::sleep(Duration::from_micros(rand::rng().random_range(0..600_000)));
        if round.is_multiple_of(3) {
            // Kill and restart the child first. All writes that recovery finds must be durable without a further write.
            process.kill();
            counters.set(acked_slot(0), 0);
            process = ChildProcess::start("recovery", disk.path(), &counters_path);
            process.wait_until("recovery", || counters.get(acked_slot(0)) > 0);
        }
        // Read the lower bound before the shutdown. Unlike in a real power loss, the child keeps running, and its later
        // acknowledgments are unreliable. On Linux 6.18, ext4 reports success for an interrupted sync of preallocated
        // blocks even though they stay marked as unwritten.
        let min = counters.get(acked_slot(0));
        if let Err(error) = cut_power(&disk) {
            return skip(format!("cannot shut the file system down: {error}"));
        }
        process.kill();
        let max = counters.get(started_slot(0));
        disk.remount();
        let db = open(&db_dir);
        let last = verify_last_write(&db, 0);
        assert!((min..=max).contains(&last), "round {round}: last write {last} not in {min}..={max}");
        lost += max - last;
        counters.set(acked_slot(0), last);
        drop(db);
        assert_checkpoint_complete(&disk, &counters);
    }
    eprintln!("{} writes, {lost} unsynced writes lost", counters.get(acked_slot(0)));
}

fn assert_checkpoint_complete(disk: &LoopDisk, counters: &SharedCounters) {
    let number = counters.get(CHECKPOINT);
    let min = counters.get(IN_CHECKPOINT);
    if number > 0 {
        let last = verify_last_write(&open(&disk.path().join(format!("checkpoint-{number}"))), 0);
        assert!(last >= min, "checkpoint {number} ends at write {last}, before {min}");
    }
    // A checkpoint that was in progress either still has its temporary name or is complete.
    let next = disk.path().join(format!("checkpoint-{}", number + 1));
    if next.exists() {
        assert!(verify_last_write(&open(&next), 0) >= min);
        std::fs::remove_dir_all(next).unwrap();
    }
}

#[test]
fn synced_writes_survive_ext4_shutdown() {
    check_synced_writes_survive("mkfs.ext4 -q -F");
}

#[test]
fn synced_writes_survive_xfs_shutdown() {
    check_synced_writes_survive("mkfs.xfs -q -f");
}

#[test]
fn buffered_writes_survive_a_shutdown_after_a_close() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(dir.path(), "mkfs.ext4 -q -F", 64, 512) else { return };
    let tree = || open(&disk.path().join("db")).tree("t").unwrap();
    let closed = tree();
    (0..100u32).for_each(|n| closed.put(&n.to_be_bytes(), b"value").unwrap());
    drop(closed);
    cut_power(&disk).unwrap();
    disk.remount();
    assert_eq!(tree().range(..).count(), 100);
}
