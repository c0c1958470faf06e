//! Black-box tests of `kvctl`, most of them on clusters of `kvnode` processes.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod arguments;
mod backup;
mod compatibility;
mod daily;
mod data;
mod demo;
mod harness;
mod manage;
mod monitor;
mod offline;
mod recover;
mod security;
