//! Administers a ringkv cluster: health, safe restarts, keyspaces and nodes. `kvctl` is built on this crate.
//!
//! ```no_run
//! use ringkv_admin::{Admin, KeyspaceOptions};
//! use std::time::Duration;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mut admin = Admin::builder().seeds(["db1:7400", "db2:7400"]).connect().await?;
//! admin.create_keyspace("orders", KeyspaceOptions::default()).await?;
//!
//! let survey = admin.survey().await?;
//! println!("the cluster is {:?}", survey.health.verdict());
//!
//! let node = admin.node("db3")?.id;
//! admin.wait_until_can_stop(&[node], Duration::from_secs(300)).await?;
//! # Ok(()) }
//! ```
//!
//! An [`Admin`] does the I/O, and needs a tokio runtime with I/O and timers. A [`Survey`] is the cluster map with the
//! status of every store. The rules in [`health`], [`stop`] and [`doctor`] are pure functions of a survey.
//!
//! The cluster applies a command at most once. `Ok` means that it is applied, and an [`AdminError`] that it is not,
//! unless [`AdminError::may_be_applied`] is true. A [`WaitError`] ends only a wait: the cluster's work goes on.

mod admin;
mod builder;
pub mod disk;
pub mod doctor;
pub mod health;
pub mod restart;
pub mod restores;
#[cfg(test)]
mod scene;
pub mod stop;
mod survey;
#[doc(hidden)]
pub mod text;
pub mod wait;

// The tests of kvctl include `scene.rs` too, so that file names this crate as they do.
#[cfg(test)]
extern crate self as ringkv_admin;

pub use admin::Admin;
pub use admin::clock::{ClockSteps, ClusterClock};
pub use admin::commands::{KeyspaceOptions, find_node, find_rack};
pub use admin::eviction::EvictOptions;
pub use admin::usage::KeyspaceUsage;
pub use builder::Builder;
pub use ringkv_net::Credential;
pub use ringkv_net::admin::AdminError;
/// The protocol's types, such as the commands and the parts of a map or a status.
pub use ringkv_wire as wire;
pub use ringkv_wire::ids::{NodeId, ShardId, StoreId};
pub use ringkv_wire::ring::topology::ClusterMap;
pub use survey::{NoStatus, Replies, Survey, overview, parse_status};
pub use wait::WaitError;
