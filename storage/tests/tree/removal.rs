//! Tests of the ways in which data leaves a tree.

pub mod dead_data;
pub mod drop_tree;
pub mod expiry;
pub mod restrict_keys;
