//! Canaries of eventual keyspaces. Each is a short script that plants a bug at the moment at which it does harm.
//!
//! A script runs twice. Without its bug it must pass all checks, and with it the checker must report the expected
//! violation. These canaries need no known seed.

mod anti_entropy;
mod owners;
mod purge;
pub mod stage;
mod writes;
