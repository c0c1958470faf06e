//! The storage engine of ringkv: a log-structured merge (LSM) tree with lazy leveling.
//!
//! A ringkv server builds each store from a [`wal`] and an [`engine`] on any [`disk::Disk`]. Apart from the real
//! disk implementations, this crate never spawns a thread, sleeps or reads a clock. The caller drives its futures, so
//! the deterministic simulator runs the production code.
//!
//! An application that needs an embedded database uses the crate `ringkv-db`, which adds threads and a journal.
//!
//! # Terms
//!
//! The terms follow the path of a write.
//!
//! 1. The **WAL** (write-ahead log, [`wal`]) makes a write durable. All shards of a store share one WAL, which is also
//!    their Raft log.
//! 2. A **memtable** (`memtable`, private) holds recently applied writes in memory.
//! 3. A **flush** (`tree::flush`, private) writes a memtable to disk, after which recovery no longer needs its WAL
//!    entries.
//! 4. An **SSTable**, or *table* ([`sst`]), is an immutable file of sorted records, with an index and a filter. Its
//!    blocks are cached in the block cache (`cache`, private).
//! 5. A **run** (`tree::run`, private) is a sorted sequence of tables whose key ranges do not overlap. Each flush adds
//!    a run to level 0, and each lower level is one run. A lookup searches the runs from newest to oldest.
//! 6. A **compaction** merges overlapping tables into a lower level, and drops overwritten, deleted and expired data.
//!    [`compaction`] picks the tables, `tree::compact` (private) merges them, and [`throttle`] slows writes when
//!    flushes or compactions fall behind.
//! 7. The **manifest** ([`manifest`]) is the durable record of which tables belong to each tree.
//! 8. A **tree** ([`tree`]) is one LSM tree: the memtables and runs of one shard. Its keys are divided into keyspaces
//!    ([`key`]).
//! 9. The **engine** ([`engine`]) manages all trees of a store. They share one manifest, one block cache and one table
//!    directory.
//!
//! `storage/FORMAT.md` specifies the on-disk formats, and `docs/design/engine.md` explains the design.

mod cache;
pub mod compaction;
pub mod disk;
pub mod engine;
pub mod error;
pub mod internals;
pub mod key;
pub mod limits;
pub mod manifest;
mod memtable;
pub mod sst;
pub mod throttle;
pub mod tree;
pub mod util;
pub mod wal;
