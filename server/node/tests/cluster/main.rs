//! Black-box tests of `kvnode` clusters on loopback.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod bootstrap;
mod faults;
mod gossip;
mod healing;
mod identity;
mod limits;
mod membership;
mod memory;
mod monitor;
mod nodes;
mod raw;
mod settings;
