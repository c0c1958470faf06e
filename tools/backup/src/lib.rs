//! The backups, exports and imports of `kvctl`. See `docs/design/backup.md`.
//!
//! - [`location`] opens a [`repository`] of checksummed files. A [`manifest`] lists each keyspace's [`layer`]s of
//!   [`record`]s.
//! - [`create`] writes a backup, [`restore`] loads one into a cluster, and [`prune`] deletes old ones.
//! - [`mod@line`] is the format of an export, and [`import`] writes its lines.
//!
//! The `release` profile optimizes this crate, but not `kvctl`. Generic and `async` functions are compiled in the crate
//! that calls them, so the public calls that loop over keys take trait objects and return boxed futures.

pub mod create;
pub mod import;
pub mod layer;
pub mod line;
pub mod location;
pub mod manifest;
pub mod prune;
pub mod record;
pub mod repository;
pub mod restore;

#[cfg(test)]
mod tests;

/// A boxed future that may fail.
pub type Work<'a, T> = futures_util::future::LocalBoxFuture<'a, anyhow::Result<T>>;
