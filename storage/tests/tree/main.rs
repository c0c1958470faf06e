//! Integration tests of the LSM engine through its public API, mostly on the fault-injecting disk.

mod basic;
mod corruption;
mod crash;
mod dead_data;
mod drop_tree;
mod expiry;
mod faults;
mod flush_boundaries;
mod format_v1;
mod frozen;
mod harness;
mod levels;
mod model;
mod pages;
mod real_disk;
mod repair;
mod restrict_keys;
mod snapshot;
