//! The ringkv server process, which runs the stores of `ringkv_shard` on real threads, sockets and files.
//!
//! [`config`] loads the settings. [`boot`] resolves the [`cluster`] members, opens the [`data_dir`] and starts one
//! thread per core, each with a [`host`] per store. The main thread then runs the [`supervisor`] and [`gossip`]
//! until shutdown. `docs/operations.md` describes how to run a cluster.

pub mod boot;
pub mod cluster;
pub mod config;
pub mod data_dir;
pub mod error;
pub mod gossip;
pub mod host;
pub mod supervisor;
pub mod sys;
