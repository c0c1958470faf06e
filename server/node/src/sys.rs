//! Thin wrappers around Linux system calls: CPU affinity and clocks.

pub mod affinity;
pub mod clock;
