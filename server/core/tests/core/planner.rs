//! Tests of the rebalancing planner.

mod checker;
mod harness;
mod properties;
mod scenarios;
mod space;
