//! Finds copied data directories, replicas that differ, and steps of the system clock.

pub mod clock;
pub mod lineage;
pub mod verifier;
