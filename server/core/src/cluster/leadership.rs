//! Judges the fitness of a store, and decides which replica should lead a shard. See `docs/design/failures.md`.
//!
//! Raft replaces a leader only if its heartbeats stop. A leader whose disk, CPU or links fail in part keeps sending
//! them (Huang et al., *Gray Failure*, HotOS 2017, §3). Each replica therefore has a [`Priority`], and a leader yields
//! if another voter has a better one. Nothing here affects safety.
//!
//! | Priority, best first | A replica has it if | Decided by |
//! |---|---|---|
//! | `Fit` | nothing below holds | |
//! | `Slow` | its store has long been much slower than its peers | `speed` |
//! | | it leads, and its majority needs a very slow link or disk | `group` |
//! | `Evicted` | the operator has turned off the leaders of its node | the store |
//! | `LowSpace` | its store is down to its disk reserve | the store |
//! | `Unable` | a WAL write or a read takes far longer than the peers' writes | `speed` |
//! | | its tree is corrupt, or applying or its links to a majority have stalled | `group` |
//! | | its store has failed, is stopping, lacks file descriptors, or cannot write or flush | the store |
//!
//! - The [`Monitor`] exchanges heartbeats with the store's peers. Its part `peer` judges the links to each of them, and
//!   `speed` compares the store with them. Eventual coordination, placement and the status use its verdict too.
//! - A [`Group`] follows the progress of one Raft replica, and tells when it should yield.

mod group;
mod monitor;
mod peer;
mod speed;

pub use group::{Behind, Group, GroupView, Successor};
pub use monitor::{Fitness, Local, Monitor, Outgoing};
pub use peer::Probe;
pub use ringkv_wire::msg::heartbeat::Priority;

const MS: u64 = 1_000_000;
/// The cap on one measurement, so that a pause does not lengthen the timeouts for long.
const SAMPLE_NS_MAX: u64 = 3_000 * MS;
/// With slower WAL writes, a change of leader stops a shard for about a second or more.
const SLOW_SYNC_NS: u64 = 200 * MS;
