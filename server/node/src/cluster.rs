//! Cluster membership at startup, taken from the configuration or fetched from a seed node.

pub mod members;
mod pools;
pub mod seeds;
