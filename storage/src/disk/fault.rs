//! [`FaultDisk`], a deterministic in-memory disk with fault injection.
//!
//! Unit tests, fuzzers and the simulator all use this one implementation. It is single-threaded and has no clock: the
//! same seed and the same calls give the same outcome.
//!
//! # Model
//! Each file has *visible* content, which reads see (the page cache and the device's cache), and *durable* content
//! (stable storage). A completed write changes the visible content, and a sync makes it durable.
//!
//! Directory entries work the same way. A creation, rename or removal is visible at once, and is durable after
//! [`sync_dir`](crate::disk::Disk::sync_dir) on the containing directory. This also holds for a new directory, whose
//! parent must be synced.
//!
//! **Process crash** ([`FaultDisk::crash_process`], like `kill -9`). Completed writes and directory changes survive,
//! whether synced or not. An operation in flight takes effect entirely, in part (whole 512-byte sectors) or not at all.
//!
//! **Power loss** ([`FaultDisk::crash_power`]). Each unsynced sector holds its old content or any version written since
//! the last sync. A sector is never torn internally. A file that grew has either its old or its new size. Of the
//! unsynced directory changes, either a prefix or an arbitrary subset survives. A rename is atomic.
//!
//! After either crash, all earlier handles fail. Continue with the [`FaultDisk`] that the crash method returns.
//!
//! **Dropped futures.** A write or sync whose future was dropped may take effect at any later time.
//!
//! **Faults while running.** A [`Fault`] occurs at random ([`Faults`]) or once, on a chosen operation
//! ([`FaultDisk::inject`]). A failed sync marks the unsynced sectors clean, as ext4, XFS and Btrfs do. Reads still see
//! those sectors and the next sync succeeds, but any of them may be missing after a power loss.
//!
//! # Faults that each kind of file must tolerate
//! - **WAL** (`log/`): a single replica recovers from power loss at any point, torn writes, a failed sync and a full
//!   disk. It detects a flipped bit, a lost or misdirected write and a misdirected read in any synced batch that a
//!   later batch confirms. The store then stops, and its Raft group repairs it. A single replica cannot detect that the
//!   disk acknowledged a sync but dropped whole sectors of the last batch ([`Fault::LostSync`] or [`Fault::LostWrite`]
//!   at the tail).
//! - **Tables** (`tables/`): a table is written once and synced before the manifest refers to it. Every block read and
//!   every [`Disk::map`](crate::disk::Disk::map) detects corruption and misdirected I/O. `EIO` on one block fails only
//!   the operations that need that block.
//! - **Manifest** (`MANIFEST-*`, `CURRENT`): the same as the WAL. An older state is never mistaken for the latest.
//!
//! Power loss, process crashes and errors that the disk reports (failed sync, `EIO`, no space) may hit all replicas of
//! a group at once without data loss. Silent faults are tolerated only on a minority of the replicas.

mod content;
mod knobs;
mod ops;
mod state;
pub mod testing;

pub use knobs::{Fault, Faults, Injection, OpKind};
pub use ops::FaultFile;
pub use testing::block_on;

use state::State;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;

/// Returns a future that the disk awaits before an operation takes effect. The simulator adds virtual delay with it.
pub type LatencyModel = Rc<dyn Fn(OpKind) -> Pin<Box<dyn Future<Output = ()>>>>;

/// Callback for each write that a sync makes durable. The arguments are the path, the offset and the data.
pub type SyncObserver = Rc<dyn Fn(&str, u64, &[u8])>;

/// Handle to an in-memory disk, valid for one simulated process lifetime. Clones are cheap.
///
/// The [`Disk`](super::Disk) operations fail on a handle from before a crash. The methods that inject faults or inspect
/// the disk work on any handle.
#[derive(Clone)]
pub struct FaultDisk {
    state: Rc<RefCell<State>>,
    boot: u64,
}

impl FaultDisk {
    /// Creates an empty disk. `seed` determines every random choice.
    pub fn new(seed: u64) -> FaultDisk {
        FaultDisk { state: Rc::new(RefCell::new(State::new(seed))), boot: 0 }
    }

    /// Simulates `kill -9` and returns the handle for the next process.
    ///
    /// Completed writes survive. Operations in flight may or may not take effect.
    #[must_use = "handles from before the crash no longer work; use the returned one"]
    pub fn crash_process(&self) -> FaultDisk {
        self.state.borrow_mut().crash_process();
        self.live_handle()
    }

    /// Simulates a power loss and returns the handle for the next process. Each unsynced sector may be lost.
    #[must_use = "handles from before the crash no longer work; use the returned one"]
    pub fn crash_power(&self) -> FaultDisk {
        self.state.borrow_mut().crash_power();
        self.live_handle()
    }

    /// Returns a handle to the same disk that is valid for the current process lifetime.
    pub fn live_handle(&self) -> FaultDisk {
        FaultDisk { state: self.state.clone(), boot: self.state.borrow().boot }
    }

    /// Returns an independent copy of the disk with a new seed, to explore several outcomes from one state.
    ///
    /// The copy has no operations in flight and no sync observer.
    pub fn fork(&self, seed: u64) -> FaultDisk {
        let state = self.state.borrow().fork(seed);
        let boot = state.boot;
        FaultDisk { state: Rc::new(RefCell::new(state)), boot }
    }

    /// Sets the rates of random faults. They remain in effect after a crash.
    pub fn set_faults(&self, faults: Faults) {
        self.state.borrow_mut().knobs.faults = faults;
    }

    /// Schedules one fault on one future operation.
    pub fn inject(&self, injection: Injection) {
        self.state.borrow_mut().knobs.injections.push(injection);
    }

    /// Returns the number of injections that have not fired yet.
    pub fn pending_injections(&self) -> usize {
        self.state.borrow().knobs.injections.len()
    }

    /// Returns how often each fault has occurred, at random or by injection.
    pub fn fault_counts(&self) -> BTreeMap<Fault, u64> {
        self.state.borrow().fault_counts.clone()
    }

    /// Limits the total size of all files, or lifts the limit (`None`). Growth beyond it fails with `NoSpace`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.borrow_mut().knobs.capacity = bytes;
    }

    /// Like [`FaultDisk::set_capacity`], but also reports the limit as the size of the file system. Without that, the
    /// limit is like a quota, for which a store keeps no reserve.
    pub fn set_size(&self, bytes: Option<u64>) {
        self.set_capacity(bytes);
        self.state.borrow_mut().knobs.size = bytes;
    }

    /// Returns the least free space that the disk has reported since the previous call, in bytes.
    pub fn take_least_free_bytes(&self) -> u64 {
        std::mem::replace(&mut self.state.borrow_mut().least_free_bytes, u64::MAX)
    }

    /// Returns the total size of all files in bytes, not counting removed files.
    pub fn used(&self) -> u64 {
        self.used_by_prefix("")
    }

    /// Returns the total size in bytes of the files whose path starts with `path`.
    pub fn used_by_prefix(&self, path: &str) -> u64 {
        self.state.borrow().used_by_prefix(path)
    }

    /// Makes all reads and writes that overlap `range` of a file fail with an I/O error, like bad sectors.
    ///
    /// The range replaces the previous one, so `0..0` heals the file. It follows the file across renames. Returns false
    /// if the file does not exist.
    pub fn set_bad_range(&self, path: &str, range: Range<u64>) -> bool {
        self.state.borrow_mut().set_bad_range(path, range)
    }

    /// Flips bit `bit` (0 to 7) of the byte at `offset`, in both the visible and the durable content.
    ///
    /// Returns false if the file or the byte does not exist.
    pub fn flip_bit(&self, path: &str, offset: u64, bit: u8) -> bool {
        assert!(bit < 8);
        self.state.borrow_mut().flip_bit(path, offset, bit)
    }

    /// Overwrites the visible and the durable content at `offset`, bypassing all faults and limits.
    ///
    /// Returns false if the file does not exist.
    pub fn poke(&self, path: &str, offset: u64, bytes: &[u8]) -> bool {
        self.state.borrow_mut().poke(path, offset, bytes)
    }

    /// Returns a file's visible content, bypassing all faults, or `None` if the file does not exist.
    pub fn peek(&self, path: &str) -> Option<Vec<u8>> {
        self.state.borrow().peek(path)
    }

    /// Returns the paths of all files, sorted.
    pub fn paths(&self) -> Vec<String> {
        self.state.borrow().names.keys().cloned().collect()
    }

    /// Returns the number of changes so far: writes, syncs, allocations and operations that modify or sync a directory.
    ///
    /// `write_durable` and `allocate` count as 2 changes each, because they include a sync.
    pub fn writes(&self) -> u64 {
        self.state.borrow().changes
    }

    /// Returns the number of reads so far, and their bytes.
    pub fn reads(&self) -> (u64, u64) {
        self.state.borrow().reads
    }

    /// Halts the disk after `n` more changes, as counted by [`FaultDisk::writes`].
    ///
    /// The next change stays in flight. Every operation then fails until [`FaultDisk::crash_process`] or
    /// [`FaultDisk::crash_power`] decides which data survives.
    pub fn crash_after_writes(&self, n: u64) {
        let mut state = self.state.borrow_mut();
        state.crash_at = Some(state.changes + n);
    }

    /// Returns true if [`FaultDisk::crash_after_writes`] has halted the disk.
    pub fn is_down(&self) -> bool {
        self.state.borrow().down
    }

    /// Lets `n` more changes through, then fails every change with `EIO` until [`FaultDisk::heal`] is called.
    pub fn fail_after(&self, n: u64) {
        let mut state = self.state.borrow_mut();
        state.fail_at = Some(state.changes + n);
    }

    /// Clears fault rates, injections, the capacity limit, bad ranges, `fail_after` and `crash_after_writes`.
    ///
    /// Data that is already lost or corrupt stays so.
    pub fn heal(&self) {
        self.state.borrow_mut().heal();
    }

    /// Sets the delay that is awaited before each operation takes effect.
    ///
    /// `write_durable` is delayed twice, for the write and for the sync. `latency` must not call into this disk.
    pub fn set_latency_model(&self, latency: LatencyModel) {
        self.state.borrow_mut().latency = Some(latency);
    }

    /// Sets a callback for each write that a sync makes durable.
    ///
    /// Unsynced writes that happen to survive a power loss are not reported. `observer` must not call into this disk.
    pub fn set_sync_observer(&self, observer: SyncObserver) {
        self.state.borrow_mut().sync_observer = Some(observer);
    }

    /// Makes each operation yield a random number of times, from 1 to `max`, before it takes effect.
    ///
    /// This reorders concurrent operations when no latency model is set. With 0, the default, operations complete on
    /// the first poll.
    pub fn set_yields(&self, max: u32) {
        self.state.borrow_mut().yields = max;
    }
}

#[cfg(test)]
mod tests;
