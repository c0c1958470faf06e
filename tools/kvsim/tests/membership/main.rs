//! Scripted cluster tests for membership changes: moves, dead nodes, resets and keyspaces.

mod crashes;
mod harness;
mod keyspaces;
mod moves;
mod repair;

// Some tests edit the stores' messages with the host wrapper of the canaries.
#[path = "../canaries/disk.rs"]
mod disk;
#[expect(dead_code, reason = "only the canaries use the other hooks")]
#[path = "../canaries/flaw.rs"]
mod flaw;
#[path = "../canaries/host.rs"]
mod host;
