//! Cluster membership at startup, taken from the configuration or fetched from a seed node.

pub mod members;
pub mod seeds;
