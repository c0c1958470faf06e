//! HEADER NEEDED.

pub(crate) mod counters;
pub(crate) mod hiccups;
pub(crate) mod latency;
pub(crate) mod stalls;
