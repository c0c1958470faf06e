//! Tests of the commands, metrics and pages that show the state of a cluster.

mod addresses;
pub mod dashboard;
pub mod disk;
mod doctor;
pub mod health;
pub mod monitoring;
pub mod page;
mod racks;
