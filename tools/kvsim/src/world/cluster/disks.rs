//! The latency model of a simulated disk, including injected slowdowns and hangs.
//!
//! A fault can also set a *trigger*: a callback that runs while a chosen disk operation is in flight. The simulator
//! uses it to crash a node in the middle of recovery.

use crate::world::executor::Executor;
use crate::world::rng::SimRng;
use ringkv_storage::disk::fault::{LatencyModel, OpKind};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

type Trigger = (u64, Box<dyn FnOnce()>);

/// Determines how long each operation of one disk takes.
pub struct DiskLatency {
    exec: Executor,
    rng: SimRng,
    /// Minimum and maximum extra latency per operation. `(0, 0)` adds none.
    extra_ns: Cell<(u64, u64)>,
    /// The percentage of the reads that have a fixed latency, and that latency.
    slow_reads: Cell<(u64, u64)>,
    reads: Cell<u64>,
    /// Operations that start before this virtual time complete after it.
    hung_until_ns: Cell<u64>,
    /// The number of operations to skip, and the action to run at the next one.
    trigger: RefCell<Option<Trigger>>,
}

impl DiskLatency {
    /// Creates the model of a healthy disk.
    pub fn new(exec: Executor, rng: SimRng) -> DiskLatency {
        let (extra_ns, slow_reads, reads, hung_until_ns, trigger) = Default::default();
        DiskLatency { exec, rng, extra_ns, slow_reads, reads, hung_until_ns, trigger }
    }

    /// Makes a random `percent` of the later reads take `read_ns` nanoseconds. 0 percent restores the usual latency.
    pub fn set_slow_reads(&self, percent: u64, read_ns: u64) {
        self.slow_reads.set((percent, read_ns));
    }

    /// Returns the number of reads that have started.
    pub fn reads(&self) -> u64 {
        self.reads.get()
    }

    /// Adds a random latency between `slow_ns.0` and `slow_ns.1` to every later operation. `(0, 0)` removes it.
    pub fn set_slow(&self, slow_ns: (u64, u64)) {
        self.extra_ns.set(slow_ns);
    }

    /// Returns whether a fault delays the operations now.
    pub fn is_slow(&self) -> bool {
        self.extra_ns.get().1 > 0 || self.slow_reads.get().0 > 0 || self.exec.now_ns() < self.hung_until_ns.get()
    }

    /// Blocks operations that start from now on until the virtual time `until_ns`. Passing 0 ends the hang for new
    /// operations only.
    pub fn hang_until(&self, until_ns: u64) {
        self.hung_until_ns.set(until_ns);
    }

    /// Skips `skip_ops` operations, then runs `action` while the next one is in flight.
    pub fn set_trigger(&self, skip_ops: u64, action: impl FnOnce() + 'static) {
        *self.trigger.borrow_mut() = Some((skip_ops, Box::new(action)));
    }

    /// Cancels the pending trigger, if any.
    pub fn clear_trigger(&self) {
        self.trigger.take();
    }

    fn advance_trigger(&self) {
        let mut trigger = self.trigger.borrow_mut();
        match trigger.take() {
            // Defer the action, because the caller is in the middle of a disk operation.
            Some((0, action)) => self.exec.run_at(self.exec.now_ns(), action),
            Some((skip_ops, action)) => *trigger = Some((skip_ops - 1, action)),
            None => {}
        }
    }

    /// Returns this model as the callback that the fault disk expects.
    pub fn latency_model(self: &Rc<DiskLatency>) -> LatencyModel {
        let latency = self.clone();
        Rc::new(move |kind| {
            latency.advance_trigger();
            let ns = latency.sample_ns(kind);
            let exec = latency.exec.clone();
            Box::pin(async move { exec.sleep(ns).await })
        })
    }

    fn sample_ns(&self, kind: OpKind) -> u64 {
        self.reads.update(|reads| reads + u64::from(kind == OpKind::Read));
        let (slow_percent, slow_read_ns) = self.slow_reads.get();
        let base = match kind {
            OpKind::Read if slow_percent > 0 && self.rng.ratio(slow_percent, 100) => slow_read_ns,
            OpKind::Sync => self.rng.between(100_000, 2_000_000),
            OpKind::Read | OpKind::Map | OpKind::Write => self.rng.between(20_000, 200_000),
            _ => self.rng.between(5_000, 100_000),
        };
        let (low, high) = self.extra_ns.get();
        let slow = if high == 0 { 0 } else { self.rng.between(low, high) };
        base + slow + self.hung_until_ns.get().saturating_sub(self.exec.now_ns())
    }
}
