//! Scripted tests of the mechanisms of a store, in clusters without a meta group.

mod addresses;
mod cloned_clients;
mod compaction;
mod corrupt_commands;
mod corruption;
mod expiry;
mod flush_schedule;
mod follower;
mod group_commit;
mod idle;
mod lagging_follower;
mod outage;
mod slices;
mod uncached_commands;
