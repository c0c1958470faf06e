//! Black-box tests of `kvnode` clusters on loopback.

mod bootstrap;
mod faults;
mod gossip;
mod healing;
mod identity;
mod limits;
mod membership;
mod memory;
mod monitor;
pub mod nodes;
mod raw;
mod settings;
