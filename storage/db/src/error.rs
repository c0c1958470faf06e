//! Error type of the embedded database.

use ringkv_storage::error::{DiskError, StorageError};
use std::path::PathBuf;

/// An error from a database operation. [The crate documentation](crate#error-handling) says how to handle each.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The database is already open, in this or another process.
    #[error("{}: database is locked by another process or handle; close that one first", path.display())]
    InUse {
        /// The database's directory.
        path: PathBuf,
    },
    /// A key, value, tree name or batch is too large, or a key or tree name is empty. Nothing was written.
    #[error("invalid {what} size of {bytes} bytes: must be {min} to {max} bytes")]
    InvalidSize {
        /// `"key"` (also for a tree name), `"value"` or `"batch"`.
        what: &'static str,
        /// The actual size in bytes.
        bytes: usize,
        /// The minimum size in bytes.
        min: usize,
        /// The maximum size in bytes.
        max: usize,
    },
    /// The tree was removed by [`Db::remove_tree`](crate::Db::remove_tree). Nothing was written.
    #[error("the tree was removed; call `Db::tree` to create a new one")]
    TreeRemoved,
    /// All tree IDs have been used; IDs of removed trees are not reused. Nothing was written.
    #[error("cannot create a tree: all tree IDs are used; copy the trees into a new database")]
    NoMoreTrees,
    /// The value to increment is not 8 bytes long, or the sum overflows an `i64`. Nothing was written.
    #[error("cannot increment the counter: {reason}")]
    NotACounter {
        /// The check that failed.
        reason: &'static str,
    },
    /// A [`Builder`](crate::Builder) setting is out of range.
    #[error("{what}")]
    InvalidOption {
        /// A message with the setting's name, its value and the valid range.
        what: String,
    },
    /// The background thread has exited. Existing data stays readable. Reopen the database to resume writing.
    #[error("the background thread has exited, so writes fail until the database is reopened: {cause}")]
    BackgroundFailed {
        /// The error that stopped the thread.
        cause: StorageError,
    },
    /// An error from the disk, the journal or the tables.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<DiskError> for Error {
    fn from(error: DiskError) -> Error {
        Error::Storage(error.into())
    }
}
