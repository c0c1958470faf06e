//! The checks of Raft groups: their logs, configurations and replicas, and the durable state behind their messages.

pub(super) mod applied;
mod configs;
pub(super) mod digests;
pub(super) mod durability;
pub(super) mod group;
mod lifecycle;
pub(super) mod persist_before_send;
mod replica_view;
pub(super) mod splits;
mod step;
mod store_status;

#[cfg(test)]
mod tests;
