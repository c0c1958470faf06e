//! HEADER NEEDED.

pub mod affinity;
pub mod clock;
