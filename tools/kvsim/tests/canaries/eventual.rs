//! Canaries of eventual keyspaces. Each is a short script that plants a bug at the moment at which it does harm.
//!
//! A script runs twice. Without its bug it must pass all checks, and with it the checker must report the expected
//! violation. No seed has to be lucky, so these canaries run in debug builds too.

mod anti_entropy;
#[expect(dead_code, reason = "the membership tests use the other methods")]
#[path = "../membership/eventual/harness.rs"]
mod harness;
mod owners;
mod purge;
mod stage;
mod writes;
