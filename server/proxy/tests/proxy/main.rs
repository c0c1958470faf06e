//! End-to-end tests of the `kvproxy` binary with real Redis servers, a real cluster, and hostile clients.

#![expect(clippy::unwrap_used, reason = "test code: a panic is a test failure")]

mod cluster;
mod harness;
mod import;
mod limits;
mod process;
mod ring;
mod state;
mod tls;
