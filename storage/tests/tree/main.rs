//! The engine by its public face: what goes in comes out, whatever happened in between.

mod basic;
mod corruption;
mod crash;
mod expiry;
mod faults;
mod flush_boundaries;
mod format_v1;
mod harness;
mod levels;
mod model;
mod real_disk;
mod repair;
mod restrict_keys;
mod snapshot;
