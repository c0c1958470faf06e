//! The subcommands that change a running cluster: its nodes, keyspaces, shards and settings.

pub mod cluster;
pub mod compact;
pub mod keyspace;
pub mod moves;
pub mod node;
pub mod plan;
pub mod repair;
pub mod split;
pub mod verify;
pub mod wait;
