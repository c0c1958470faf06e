//! Scripted cluster tests for membership changes: moves, dead nodes, resets, splits and keyspaces. Also for slow
//! links, and for eventual keyspaces.
//!
//! The tests that edit messages are in `tests/canaries`, where the store is compiled for a wrapped host.

mod crashes;
mod eventual;
mod harness;
mod keyspaces;
mod moves;
mod read_levels;
mod repair;
mod slow_links;
mod splits;
mod transfer;
mod upgrades;
mod watch;
