//! The replication protocols of ringkv as pure state machines: Raft, the client session table and gossip.
//!
//! - [`raft`] implements one replica of a Raft group, including log time, the replicated clock of a shard.
//! - [`effects`] defines the work that a Raft step asks its caller to perform.
//! - [`admission`] decides whether a write may enter a shard's log.
//! - [`sessions`] deduplicates retried writes.
//! - [`transaction`] commits transactions across shards, and keeps their locks.
//! - [`change_log`] records the writes to watched keyspaces.
//! - [`lock_queue`] orders the waiters of locks.
//! - [`link_health`] tells all protocols whether another store is reachable.
//! - [`commit_time`] scales the timeouts to the speed of the cluster.
//! - [`freshness`] bounds the staleness of a follower's state.
//! - [`client_clock`] shows a store that its clock has stood still.
//! - [`leadership`] decides which replica should lead, from the heartbeats between stores.
//! - [`lineage`] finds copied and rolled-back data directories, and [`verifier`] replicas that differ.
//! - [`clock`] hides the large steps of the system clock.
//! - [`space`] divides the free disk space among the kinds of work.
//! - [`conditions`] keeps the list of a store's problems.
//! - [`meta`] computes the next cluster map on the leader of the meta group.
//! - [`planner`] decides which replicas move when nodes join, drain or fail.
//! - [`recovery`] computes the map with which the survivors of a lost majority continue.
//! - [`restart_lease`] allows one rolling restart at a time.
//! - [`eventual`] replicates eventual keyspaces without a leader.
//! - [`access`] decides who may connect and what they may send.
//! - [`share`] keeps one tenant from filling the resources that all use.
//! - [`gossip`] detects failed nodes and spreads node addresses.
//!
//! This crate performs no I/O and reads no clock or global RNG. Time and random bits are arguments, so the simulator
//! runs the same code as the server, deterministically.

pub mod access;
mod cluster;
pub mod commit_time;
pub mod conditions;
mod counters;
pub mod effects;
pub mod eventual;
mod integrity;
pub mod link_health;
pub mod overload;
pub mod raft;
mod replica;
pub mod share;
pub mod space;
pub mod transaction;

pub use cluster::{gossip, leadership, meta, planner, recovery, reporter, restart_lease, spreading};
pub use integrity::{clock, lineage, verifier};
pub use replica::{admission, change_log, client_clock, command, freshness, lock_queue, sessions};
