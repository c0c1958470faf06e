//! End-to-end tests of the offline tools. Each test writes a store, corrupts its files as needed, and runs `kvctl`.

#![expect(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod harness;
mod repair;
mod tables;
mod wal;
