//! Tests of crashes, disk errors and corruption.

pub mod corruption;
pub mod crash;
pub mod faults;
pub mod repair;
