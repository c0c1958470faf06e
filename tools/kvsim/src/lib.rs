//! Deterministic simulation testing for ringkv.
//!
//! The simulator runs a whole cluster on one thread with a virtual clock, network and disk. The stores and the client
//! session are the production code; only their hosts and disks are simulated. A seed determines the cluster's shape,
//! the workload and the faults, and the same seed always produces the same trace hash.
//!
//! Raft's safety properties are checked after every step. After the faults end, the cluster must accept writes again,
//! the client history must be linearizable, no acknowledged write may be lost, and all replicas must converge.
//! Eventual keyspaces are an option of a run, and have a checker of their own.
//!
//! - [`plan`] derives a run's parameters from its seed, and [`sim`] executes the run.
//! - [`world`] simulates the executor, clocks, network and nodes.
//! - [`workload`] drives the clients, [`faults`] injects faults, and [`checker`] checks invariants.
//! - [`model`] interprets the logs on its own. Every result and every reply must equal the model's.
//! - [`report`] formats the results, and [`shrink`] minimizes a failing run.
//! - [`gossip`] is a separate simulation of gossip alone, with up to 1,000 nodes.
//! - [`load`] measures the batching of a cluster whose cores are modelled.
//!
//! See `docs/project/testing.md` for an overview.

pub mod checker;
pub mod faults;
pub mod gossip;
pub mod load;
pub mod model;
pub mod plan;
pub mod report;
pub mod shrink;
pub mod sim;
pub mod workload;
pub mod world;
