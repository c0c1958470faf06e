//! Leaderless replication for eventual keyspaces, as pure state machines. `docs/design/eventual.md` explains it.
//!
//! Replicas exchange whole objects and combine them with one function, [`merge`]. Replication, read repair, hinted
//! handoff, anti-entropy and replica moves are five ways to deliver an object to that function.
//!
//! - [`Replica`] is one replica of one shard. [`Hints`] holds a store's writes for replicas that are unreachable.
//! - `object` has [`merge`] and the updates of the four data types, and `merkle` has the Merkle tree.
//! - `journal` builds the log entries, and holds back output until they are durable.
//! - `step` has the arguments and the output of a step.
//!
//! The caller owns the tree, the log and the network. It reads the keys of an input before the step, and carries out
//! the step's [`Effects`] before the next one.

mod hints;
mod journal;
mod merkle;
mod object;
mod precedence;
mod replica;
mod step;

pub use hints::Hints;
pub use journal::Journal;
pub use object::{apply, merge};
pub use precedence::Precedence;
pub use replica::{ClientRequest, Input, Replica, SoleRead};
pub use step::{Action, Answer, Coordinated, Counters, DiskRoom, Effects, Local, Peers, Rows, Scan, ScanPurpose, Step};
