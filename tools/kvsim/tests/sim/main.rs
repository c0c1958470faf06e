//! Tests that run the simulator: on scripts, on seeds, and with planted bugs.

mod accidents;
mod canaries;
mod clocks;
mod eventual;
mod gossip;
mod harness;
mod lasting;
mod late_requests;
mod membership;
mod overload;
mod read_snapshots;
mod regressions;
mod seeds;
mod shrink;
mod store;
mod transactions;

/// The simulator allocates heavily, and mimalloc is faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
