//! Tests of the rebalancing planner.

mod budget;
mod checker;
mod harness;
mod large;
mod properties;
mod scenarios;
mod space;
