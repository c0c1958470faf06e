//! Shares a worker's time between tenants, by round robin.
//!
//! All connections of a tenant draw on one slice. With a slice each, a tenant could take more time by connecting more.

use crate::limits::SLICE;
use ringkv_core::share::Tenant;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The slices of the tenants that have connections on one worker.
#[derive(Default)]
pub struct Slices(RefCell<BTreeMap<Tenant, Weak<Slice>>>);

impl Slices {
    /// Returns the slice of `tenant`.
    pub fn of(&self, tenant: Tenant) -> Rc<Slice> {
        let mut slices = self.0.borrow_mut();
        slices.get(&tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            if slices.len().is_power_of_two() {
                slices.retain(|_, slice| slice.strong_count() > 0);
            }
            let slice = Rc::new(Slice::default());
            slices.insert(tenant, Rc::downgrade(&slice));
            slice
        })
    }
}

/// The time that one tenant has used since it last let the worker serve its sockets.
#[derive(Default)]
pub struct Slice {
    used: Cell<Duration>,
    queue: tokio::sync::Mutex<()>,
}

impl Slice {
    /// Records that a connection has worked for `time`.
    pub fn charge(&self, time: Duration) {
        self.used.set(self.used.get() + time);
    }

    /// Returns whether further work should [wait](Slice::wait).
    pub fn is_used_up(&self) -> bool {
        self.used.get() >= SLICE
    }

    /// Waits behind the tenant's earlier callers, until the slice has time left.
    pub async fn wait(&self) {
        // The yield holds the lock, so the worker serves its sockets between any two slices.
        let _first = self.queue.lock().await;
        if self.is_used_up() {
            tokio::task::yield_now().await;
            self.used.set(Duration::ZERO);
        }
    }
}
