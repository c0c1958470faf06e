//! Tests of the wire formats and of replica placement.

mod eventual;
mod frames;
mod golden;
mod json;
mod placement;
mod samples;
