//! The simulated environment: executor, clocks, network, hosts, nodes and random number generators.
//!
//! These modules replace every source of nondeterminism that a store or client would see in production.

pub mod admin;
pub mod clock;
pub mod cluster;
pub mod cpu;
pub mod executor;
pub mod flaw;
pub mod host;
pub mod net;
pub mod rng;
