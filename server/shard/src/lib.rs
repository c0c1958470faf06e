//! The event loop of one ringkv store.
//!
//! A *store* is a single-threaded unit with one write-ahead log (WAL), one storage engine, and replicas of many shards.
//! Each replica belongs to a Raft group or to an eventual shard, and keeps its data in an LSM tree. In each iteration,
//! the event loop passes network input to the replicas, applies committed entries, writes one WAL batch for all shards,
//! and sends the replies.
//!
//! [`store::run`] runs a store with a [`config::StoreConfig`], and a [`handle::StoreHandle`] stops and inspects it. All
//! I/O, time and randomness come from a [`host::Host`], so the simulator runs this code unchanged.
//!
//! See `docs/design/event-loop.md` and `docs/design/load.md` for the design.

pub mod config;
pub mod counters;
pub mod data_dir;
pub mod digest;
mod file_pair;
pub mod handle;
pub mod host;
pub mod map_file;
pub mod metrics;
pub mod node_context;
pub mod observer;
pub mod offline;
pub mod store;
