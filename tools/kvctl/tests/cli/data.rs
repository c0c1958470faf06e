//! Tests of reads, writes and watches, through the clients and kvctl.

pub mod data_api;
pub mod eventual;
mod lock_processes;
mod parts;
pub mod read_levels;
pub mod scans;
pub mod watch;
