//! The storage engine of ringkv: log, memtable, SSTables, merged in levels.
//!
//! ```
//! use ringkv_storage::db::{Db, Durability};
//!
//! # fn main() -> Result<(), ringkv_storage::db::Error> {
//! # let dir = tempfile::tempdir().unwrap();
//! # let path = dir.path().join("db");
//! let db = Db::open(&path)?;
//! let (users, by_year) = (db.tree("users")?, db.tree("by year")?);
//! let mut batch = db.batch(); // All of it or nothing, over any trees.
//! batch.put(&users, b"ada", b"1815");
//! batch.put(&by_year, b"1815 ada", b"");
//! db.write(batch, Durability::Synced)?; // When it returns, it survives a power cut.
//! assert_eq!(users.get(b"ada")?.as_deref(), Some(&b"1815"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! Two ways in:
//! - [`db`] is the engine as a library: an embedded, ordered key-value store for one process, which any thread may call. An application
//!   needs nothing else of this crate, and [`error`] for what a [`db::Error::Storage`] holds.
//! - The other modules are what a ringkv server builds a store of: [`engine`] and [`tree`] over any [`disk::Disk`], beside [`wal`], one log
//!   for many shards. Apart from the real disks they never spawn, sleep or read a clock: whoever uses them drives their futures, so that
//!   a simulator runs the code that ships.
//!
//! Every byte that rests is in `FORMAT.md`.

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

/// The programs on the crate's page run, too.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
