//! The launcher of child processes on loopback, which the demo, the benchmarks and the tests share.
//!
//! - A [`Cluster`] starts, kills and stops `kvnode` processes, and [`Relays`] cut the links between them.
//! - A [`Process`] is any server with a log file. It cannot outlive its parent.
//! - A [`Port`] is reserved against all other users of this crate, also in other processes.
//! - Tests find programs with [`fresh_program`], wait with [`eventually`], and report with [`skip`]. A [`RawConn`] lets
//!   them send frames that no client would.
//!
//! A test that needs no separate process can use `ringkv_testing::TestCluster` instead.
//!
//! ```no_run
//! use ringkv_testbed::{Cluster, fresh_program};
//!
//! // A test passes `env!("CARGO_BIN_EXE_kvctl")`.
//! let kvnode = fresh_program("kvnode", "target/debug/kvctl");
//! let mut cluster = Cluster::new(kvnode, tempfile::tempdir()?, 3)?;
//! cluster.set_flag("--io-backend", "epoll");
//! cluster.start_all()?;
//! cluster.found(Default::default())?;
//! cluster.kill(2);
//! cluster.start_with(2, &["--rack", "west"])?;
//! # anyhow::Ok(())
//! ```

mod cluster;
mod files;
mod loop_disk;
mod port;
mod process;
mod programs;
mod relay;
mod sockets;
mod testing;

pub use cluster::{Cluster, Node, admin_call};
pub use files::{Tmpfs, contents_under, copy_dir, files_under, used_bytes, walk};
pub use loop_disk::LoopDisk;
pub use port::Port;
pub use process::{Process, SpawnOptions};
pub use programs::fresh_program;
pub use relay::Relays;
pub use rustix::process::Signal;
pub use sockets::{RawConn, forward, http_exchange, http_get};
pub use testing::{
    TIMEOUT, block_on, can_run, eventually, in_shell, libfaketime, or_skip, rerun_test, skip, wait_for, wait_until,
};
