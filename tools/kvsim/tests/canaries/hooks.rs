//! The means of planting a bug from outside a store: a wrapped host and disk, and editors for its files.

mod disk;
pub mod flaw;
pub mod host;
pub mod table_editor;
pub mod wal_editor;
