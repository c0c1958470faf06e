//! The parts of a tree with which `ringkv-db` uses the engine from several threads. They may change in any release.
//!
//! An [`Engine`](crate::engine::Engine) belongs to one thread, which keeps the manifest. Other threads can:
//!
//! - **Write records** to a [`ConcurrentMemtable`], through its [`MemtableWriter`].
//! - **Read** such memtables and a [`Version`], by key through a [`BlockSource`] or in order with a [`MergeIter`].
//! - **Write tables** with [`write_tables`] and a [`TableFactory`] of their own. The engine's thread installs them with
//!   [`Installer::flush_with`](crate::tree::Installer::flush_with) or
//!   [`Tree::compact_with`](crate::tree::Tree::compact_with).

pub use crate::cache::{BlockCache, BlockSlots, BlockSource, IterCache, SpareChunk, prefaulted_chunk};
pub use crate::engine::table_factory::{FactoryContext, TableFactory};
pub use crate::memtable::concurrent::{ConcurrentMemtable, MemtableMemory, MemtableWriter, record_bytes};
pub use crate::tree::blocks::block_fetch::{CachedFetcher, RecentBlocks};
pub use crate::tree::compact::CompactionWriter;
pub use crate::tree::dead_data::skips::{SkipMeter, Skipped};
pub use crate::tree::iter::MergeIter;
pub use crate::tree::run::{DetachedRun, Run};
pub use crate::tree::table_output::{OutputOptions, UninstalledTables, write_tables};
pub use crate::tree::version::{LookupStep, ResumePoint, Version};
