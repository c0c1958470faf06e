//! Flaws in Raft groups: in their elections, leases, membership and durable state.

pub mod data_at_rest;
pub mod elections;
pub mod membership;
mod scripted;
mod splits;
pub mod stale_reads;
pub mod time;
mod upgrades;
