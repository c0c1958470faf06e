//! Raft tests: scripts with golden output, a randomized simulation, and property tests with invalid input.

mod driver;
mod hostile;
mod installed;
mod model;
mod reconfigure;
mod replica;
mod scripts;
mod show;
mod world;
