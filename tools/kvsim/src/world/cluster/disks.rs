//! How long a disk takes.

use crate::world::executor::Executor;
use crate::world::rng::SimRng;
use ringkv_storage::disk::fault::{LatencyModel, OpKind};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

type Trigger = (u64, Box<dyn FnOnce()>);

/// The delays of one disk.
pub struct DiskLatency {
    exec: Executor,
    rng: SimRng,
    /// Shortest and longest extra time of a write or sync, ns; (0, 0): none.
    extra_ns: Cell<(u64, u64)>,
    /// Operations that begin before this end after it, ns.
    hung_until_ns: Cell<u64>,
    /// Operations that pass before the trap, and what happens then.
    trigger: RefCell<Option<Trigger>>,
}

impl DiskLatency {
    /// An ordinary disk.
    pub fn new(exec: Executor, rng: SimRng) -> DiskLatency {
        DiskLatency { exec, rng, extra_ns: Cell::new((0, 0)), hung_until_ns: Cell::new(0), trigger: RefCell::default() }
    }

    /// From now on each write, sync and read takes so much more.
    pub fn set_slow(&self, slow_ns: (u64, u64)) {
        self.extra_ns.set(slow_ns);
    }

    /// Nothing that begins from now on ends before `until_ns`; 0: all is well again for what begins later.
    pub fn hang_until(&self, until_ns: u64) {
        self.hung_until_ns.set(until_ns);
    }

    /// After `passing` more operations have begun, `what` happens before the next one ends.
    pub fn set_trigger(&self, skip_ops: u64, action: impl FnOnce() + 'static) {
        *self.trigger.borrow_mut() = Some((skip_ops, Box::new(action)));
    }

    /// Forgets the trap.
    pub fn clear_trigger(&self) {
        self.trigger.take();
    }

    fn advance_trigger(&self) {
        let mut trigger = self.trigger.borrow_mut();
        match trigger.take() {
            // Not here: whoever calls holds the disk.
            Some((0, action)) => self.exec.run_at(self.exec.now_ns(), action),
            Some((skip_ops, action)) => *trigger = Some((skip_ops - 1, action)),
            None => {}
        }
    }

    /// The delays, as the fault disk asks for them.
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
        let base = match kind {
            OpKind::Sync => self.rng.between(100_000, 2_000_000),
            OpKind::Read | OpKind::Map | OpKind::Write => self.rng.between(20_000, 200_000),
            _ => self.rng.between(5_000, 100_000),
        };
        let (low, high) = self.extra_ns.get();
        let slow = if high == 0 { 0 } else { self.rng.between(low, high) };
        base + slow + self.hung_until_ns.get().saturating_sub(self.exec.now_ns())
    }
}
