//! End-to-end tests of the offline tools. Each test writes a store, corrupts its files as needed, and runs `kvctl`.

mod harness;
mod repair;
mod tables;
mod wal;
