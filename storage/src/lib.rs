//! The storage engine of ringkv: a log-structured merge (LSM) tree with leveled compaction.
//!
//! ```
//! use ringkv_storage::db::{Db, Durability};
//!
//! # fn main() -> Result<(), ringkv_storage::db::Error> {
//! # let dir = tempfile::tempdir().unwrap();
//! # let path = dir.path().join("db");
//! let db = Db::open(&path)?;
//! let (users, by_year) = (db.tree("users")?, db.tree("by year")?);
//! let mut batch = db.batch(); // A batch is atomic, even across trees.
//! batch.put(&users, b"ada", b"1815");
//! batch.put(&by_year, b"1815 ada", b"");
//! db.write(batch, Durability::Synced)?; // Once this returns, the batch survives a power failure.
//! assert_eq!(users.get(b"ada")?.as_deref(), Some(&b"1815"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! # Two ways to use this crate
//!
//! - **As an embedded database.** [`db`] is an ordered key-value store for one process, callable from any thread. An
//!   application needs only that module, and [`error`] to inspect a [`db::Error::Storage`].
//! - **As the storage layer of a ringkv server.** The server builds each of its stores from a [`wal`] and an [`engine`]
//!   on any [`disk::Disk`]. Apart from the real disk implementations, these modules never spawn a thread, sleep or read
//!   a clock. The caller drives their futures, so the deterministic simulator runs the production code.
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
//! 10. A **Db** ([`db::Db`]) is the embedded database: an engine with one LSM tree, background threads, and a *journal*
//!     in place of the WAL. Each named [`db::Tree`] is a keyspace of that LSM tree.
//!
//! `storage/FORMAT.md` specifies the on-disk formats, and `docs/design/storage-engine.md` explains the design.

mod cache;
pub mod compaction;
pub mod db;
pub mod disk;
pub mod engine;
pub mod error;
pub mod key;
pub mod limits;
pub mod manifest;
mod memtable;
pub mod sst;
pub mod throttle;
pub mod tree;
pub mod util;
pub mod wal;

/// Runs the examples in the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
