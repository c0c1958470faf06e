//! The budget of file descriptors that the clusters of a process share.
//!
//! `cargo test` runs one test per core, and the usual limit is 1,024 descriptors. On a large machine the clusters would
//! use them up, and unrelated code would fail. A cluster that does not fit therefore waits for another one to end.

use crate::Error;
use crate::cluster::WAIT_LIMIT;
use rustix::process::{Resource, getrlimit};
use std::sync::{Condvar, Mutex, PoisonError};

/// The descriptors that the clusters leave to the rest of the process.
const SPARE: u64 = 128;
/// The descriptors of a node: its runtimes, sockets and files, and its share of a few clients.
const PER_NODE: u64 = 28;
/// The descriptors of a node's links to one peer. Both ends of a link are in this process.
const PER_PEER: u64 = 4;

/// The sum of all shares. Poisoning is harmless: a panic under this lock cannot leave a partial update.
static USED: Mutex<u64> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

/// The descriptors of one cluster. Dropping the value returns them to the budget.
pub(crate) struct Share(u64);

impl Share {
    /// Waits until a cluster of `nodes` nodes fits. Fails if it never can, or if no cluster ends for 60 s.
    pub fn take(nodes: u64) -> Result<Share, Error> {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let count = nodes * (PER_NODE + PER_PEER * nodes.saturating_sub(1));
        let mut used = USED.lock().unwrap_or_else(PoisonError::into_inner);
        let mut is_hopeless = count + SPARE > limit;
        while *used + count + SPARE > limit {
            if is_hopeless {
                return Err(Error::OpenFiles { needed: *used + count + SPARE, limit });
            }
            let (guard, wait) = RELEASED.wait_timeout(used, WAIT_LIMIT).unwrap_or_else(PoisonError::into_inner);
            used = guard;
            is_hopeless = wait.timed_out();
        }
        *used += count;
        Ok(Share(count))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        *USED.lock().unwrap_or_else(PoisonError::into_inner) -= self.0;
        RELEASED.notify_all();
    }
}
