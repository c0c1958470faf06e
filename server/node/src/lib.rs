//! The ringkv server process, which runs the stores of `ringkv_shard` on real threads, sockets and files.
//!
//! [`config`] loads the settings. [`boot`] opens the [`data_dir`], founds or joins a [`cluster`], and starts one thread
//! per core, each with a [`host`] per store. The main thread then runs the [`supervisor`] and [`gossip`] until
//! shutdown. `docs/operate/operations.md` describes how to run a cluster.

// A print could block a serving thread.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod boot;
pub mod cluster;
pub mod config;
pub mod data_dir;
pub mod error;
pub mod gossip;
pub mod host;
pub mod memory;
pub mod monitor;
pub mod supervisor;
pub mod sys;
mod systemd;
pub mod tls;
pub mod watchdog;
