//! HEADER NEEDED.

pub mod clock;
pub mod cluster;
pub mod executor;
pub mod host;
pub mod net;
pub mod rng;
