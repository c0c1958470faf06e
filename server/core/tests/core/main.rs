//! Tests of the pure state machines through their public interfaces.

mod eventual;
mod meta;
mod planner;
mod raft;
mod sessions;
