//! The ringkv server: configuration, boot, hosts.

pub mod boot;
pub mod cluster;
pub mod config;
pub mod data_dir;
pub mod host;
pub mod supervisor;
pub mod sys;
