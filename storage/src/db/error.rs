//! What can go wrong.

use crate::error::StorageError;
use std::path::PathBuf;

/// Why a database did not do what it was asked.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// Another process, or another part of this one, has the database open.
    #[error("{}: in use: whoever has it open must close it first", path.display())]
    InUse {
        /// The database's directory.
        path: PathBuf,
    },
    /// A key or value is too long, or a key is empty. Nothing was written.
    #[error("a {what} of {bytes} bytes: from {min} to {max} are allowed")]
    InvalidSize {
        /// Key, value, name, or batch.
        what: &'static str,
        /// Its length.
        bytes: usize,
        /// The shortest allowed.
        min: usize,
        /// The longest allowed.
        max: usize,
    },
    /// The tree was removed by [`Db::remove_tree`](crate::db::Db::remove_tree). Nothing was written.
    #[error("the tree was removed")]
    TreeRemoved,
    /// As many trees were made in the database's life as it has numbers for. Nothing was written.
    #[error("no number is left for another tree: copy the trees into a new database")]
    NoMoreTrees,
    /// The value to be counted up is not eight bytes long, or the sum does not fit. Nothing was written.
    #[error("not a counter: {reason}")]
    NotACounter {
        /// What is wrong.
        reason: &'static str,
    },
    /// A setting makes no sense.
    #[error("{what}")]
    InvalidOption {
        /// What is wrong, and what would be right.
        what: String,
    },
    /// The background thread failed and takes no more work; what was written stays readable. Open the database again.
    #[error("the database takes no more writes until it is opened again: {cause}")]
    BackgroundFailed {
        /// Why.
        cause: StorageError,
    },
    /// From disk, log or tables.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<crate::error::DiskError> for Error {
    fn from(error: crate::error::DiskError) -> Error {
        Error::Storage(error.into())
    }
}
