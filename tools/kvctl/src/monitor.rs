//! The subcommands that show the state of a cluster, and change nothing.

pub mod dashboard;
pub mod disk;
pub mod doctor;
pub mod ring;
pub mod scope;
pub mod status;
