//! Scripted cluster tests for membership changes: moves, dead nodes, resets, splits and keyspaces. Also for slow
//! links. The tests that edit messages are in [`crate::canaries`].

mod crashes;
mod creation;
mod file_damage;
mod identity;
mod keyspaces;
mod locks;
mod moves;
mod read_levels;
mod repair;
mod resize;
mod slow_links;
mod splits;
mod transfer;
mod upgrades;
pub mod watch;
