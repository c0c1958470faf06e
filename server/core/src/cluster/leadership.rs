//! Decides which replica should lead a shard. See `docs/design/leadership.md`.
//!
//! Raft replaces a leader only if its heartbeats stop. A leader whose disk, CPU or links fail in part keeps sending
//! them (Huang et al., *Gray Failure*, HotOS 2017, §3). Each replica therefore has a [`Priority`], and a leader yields
//! if another voter has a better one. Nothing here affects safety.
//!
//! - The [`Monitor`] exchanges heartbeats with the store's peers, and compares the store with them.
//! - A [`Group`] follows the progress of one Raft replica, and tells when it should yield.

mod group;
mod monitor;

pub use group::{Group, GroupView};
pub use monitor::{Local, Monitor, Probe};
pub use ringkv_wire::msg::heartbeat::Priority;

const MS: u64 = 1_000_000;
