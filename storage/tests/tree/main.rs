//! Integration tests of the LSM engine through its public API, mostly on the fault-injecting disk.

mod basic;
mod change_logs;
mod disk_reads;
mod failures;
mod flush_boundaries;
mod formats;
mod harness;
mod levels;
mod model;
mod pages;
mod real_disk;
mod removal;
mod snapshot;
