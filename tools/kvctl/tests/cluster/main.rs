//! Tests of kvctl's online commands on `kvnode` processes. Build `kvnode` first.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod backup;
mod data;
mod demo;
mod harness;
mod manage;
mod monitor;
mod recover;
mod security;
