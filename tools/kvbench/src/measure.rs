//! Measurement primitives: latency histograms, per-second counters, and detection of host noise.

pub(crate) mod counters;
pub(crate) mod hiccups;
pub(crate) mod latency;
pub(crate) mod stalls;
