//! The benchmark harness behind the `kvbench` and `enginebench` programs.
//!
//! This crate re-exports the load generator, [`kvload`]. It adds what `kvctl` does not need: the other targets,
//! histories for `lincheck`, the audit of eventual keyspaces, and the tables and charts of [`report`].

pub mod audit;
mod history;
pub mod report;
mod targets;
mod watch;

pub use history::Recorder;
pub use kvload::*;
#[cfg(feature = "etcd")]
pub use targets::etcd::{Etcd, EtcdConnector};
pub use targets::eventual::{Eventual, EventualConnector};
pub use targets::null::{NullConnector, NullTarget};
pub use targets::redis::{Redis, RedisConnector};
pub use watch::Watcher;
