//! HEADER NEEDED.

pub mod members;
pub mod seeds;
