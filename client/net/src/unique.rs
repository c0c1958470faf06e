//! Random identifiers that stay unique when a process or a virtual machine is cloned.

use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

/// Returns 64 bits for a client ID or an admin request ID. Each call costs a system call.
///
/// The cluster takes a repeated ID for a retry. `rand::random` is unfit for such IDs: `fork` copies its state, so all
/// children draw the same numbers. A cloned virtual machine also copies the kernel's state, so the result includes the
/// time in nanoseconds.
pub fn unique_id() -> u64 {
    let random = getrandom::u64().unwrap_or_else(|_| RandomState::new().hash_one(()));
    let time_ns = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
    random ^ time_ns ^ u64::from(std::process::id()) << 40
}
