//! Tests of `kvnode`: its hosts, its files, one process, and clusters of processes.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod addresses;
mod cluster;
mod config_fuzz;
mod host;
mod large_cluster;
mod process;
