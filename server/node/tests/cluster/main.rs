//! Black-box tests of `kvnode` clusters on loopback.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod faults;
mod gossip;
mod limits;
mod nodes;
mod settings;
