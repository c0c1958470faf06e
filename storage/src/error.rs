//! Error types: [`DiskError`] for a failed file operation, and [`StorageError`] for the WAL and the engine.

use ringkv_wire::ids::{ReplicaId, ShardId};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A failed file operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DiskError {
    /// The file or directory does not exist.
    #[error("{path}: file or directory not found")]
    NotFound {
        /// The file's path, relative to the disk's root.
        path: String,
    },
    /// A file or directory that is in use no longer has its name, so a restart would not find its data.
    #[error("{} was deleted, renamed or replaced while it was in use", .path.display())]
    Displaced {
        /// The absolute path.
        path: std::path::PathBuf,
    },
    /// The file system is full, or a quota is exceeded.
    #[error("{path}: no space left on the disk; free space or raise the quota")]
    NoSpace {
        /// The file's path.
        path: String,
    },
    /// A write stored fewer bytes than requested.
    #[error("{path}: short write at offset {offset}: wrote {got} of {wanted} bytes")]
    ShortWrite {
        /// The file's path.
        path: String,
        /// File offset of the write.
        offset: u64,
        /// Number of bytes requested.
        wanted: usize,
        /// Number of bytes written.
        got: usize,
    },
    /// A section of a file could not be loaded in full.
    #[error("{path}: section of {bytes} bytes at offset {offset} is incomplete")]
    Section {
        /// The file's path.
        path: String,
        /// File offset of the section.
        offset: u64,
        /// Length of the section in bytes.
        bytes: u64,
    },
    /// Any other I/O error.
    #[error(
        "{path}: {what}{}: {source}{}",
        .offset.map_or_else(String::new, |offset| format!(" at {offset}")),
        remedy(.source)
    )]
    Io {
        /// The file's path.
        path: String,
        /// The operation that failed, such as `"read"`.
        what: &'static str,
        /// File offset of the operation, if it has one.
        offset: Option<u64>,
        /// The error from the operating system.
        source: Arc<io::Error>,
    },
}

/// Returns the remedy for an error that the process's environment causes, with its separator, or an empty string.
pub fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::FileTooLarge => "; raise the limit on file sizes (`ulimit -f`)",
        ErrorKind::PermissionDenied => "; give the user of this process access to the directory and its files",
        ErrorKind::ReadOnlyFilesystem => "; mount the file system for writing",
        _ if is_exhausted(error) => "; raise the limit on open files (`ulimit -n`), or close other files",
        _ => "",
    }
}

/// Returns whether `error` means that the process or the system has no free file descriptor.
pub(crate) fn is_exhausted(error: &io::Error) -> bool {
    // `ENFILE` and `EMFILE`.
    matches!(error.raw_os_error(), Some(23 | 24))
}

/// Linux error numbers that indicate corrupt or unreadable data, in this order:
///
/// - `EIO`: a general device failure.
/// - `ENODATA`, `EILSEQ`, `EREMOTEIO`: an unreadable sector, a device checksum mismatch and a failed target. Direct I/O
///   reports these instead of `EIO`.
/// - `EBADMSG`, `EUCLEAN`: corrupt file system metadata.
const DEVICE_ERRORS: [i32; 6] = [5, 61, 84, 121, 74, 117];

impl DiskError {
    /// Wraps an error from the operation `what` on `path`. A missing file and a full disk get their own variants.
    pub fn io(path: &str, what: &'static str, source: io::Error) -> DiskError {
        let path = path.to_owned();
        match source.kind() {
            ErrorKind::NotFound => DiskError::NotFound { path },
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DiskError::NoSpace { path },
            _ => DiskError::Io { path, what, offset: None, source: Arc::new(source) },
        }
    }

    /// Adds the file offset `position` to a [`DiskError::Io`]. Other variants are returned unchanged.
    pub(crate) fn at_offset(mut self, position: u64) -> DiskError {
        if let DiskError::Io { offset, .. } = &mut self {
            *offset = Some(position);
        }
        self
    }
}

impl StorageError {
    /// Returns the path of the file or directory if the cause of the error is [`DiskError::Displaced`].
    pub fn displaced_path(&self) -> Option<&std::path::Path> {
        let cause = match self {
            StorageError::Disk(cause) => cause,
            StorageError::Poisoned { cause } => cause,
            _ => return None,
        };
        if let DiskError::Displaced { path } = cause { Some(path) } else { None }
    }

    /// Returns whether stored data is corrupt, missing, or unreadable by the device.
    ///
    /// A full disk, a missing permission and a newer format version are not corruption.
    pub fn is_corruption(&self) -> bool {
        match self {
            StorageError::Corruption { .. } | StorageError::Disk(DiskError::Section { .. }) => true,
            _ => self.is_device_error(),
        }
    }

    /// Returns whether the device has failed an operation. Unlike wrong bytes, that may pass without any loss.
    pub fn is_device_error(&self) -> bool {
        match self {
            StorageError::Disk(DiskError::Io { source, .. }) => {
                source.raw_os_error().is_some_and(|code| DEVICE_ERRORS.contains(&code))
            }
            _ => false,
        }
    }
}

/// An error from the WAL or the storage engine.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// A file operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Stored data differs from the data that was written, or is missing.
    #[error("{path}: corrupt at offset {offset}: expected {expected}, got {got}")]
    Corruption {
        /// The file's path, relative to the disk's root.
        path: String,
        /// File offset of the corrupt data.
        offset: u64,
        /// Description of the expected data.
        expected: String,
        /// Description of the data found.
        got: String,
    },
    /// The file has an older format, which this build does not read.
    #[error(
        "{path}: format version {got} is obsolete (this build needs {known}); use the ringkv release that wrote it, \
         or start a new cluster with empty data directories"
    )]
    ObsoleteVersion {
        /// The file's path.
        path: String,
        /// The file's format version.
        got: u32,
        /// The oldest format version that this build reads.
        known: u32,
    },
    /// A newer version of ringkv wrote the file.
    #[error("{path}: unsupported format version {got} (this build reads up to {known}); use a newer ringkv")]
    UnsupportedVersion {
        /// The file's path.
        path: String,
        /// The file's format version.
        got: u32,
        /// The newest format version that this build reads.
        known: u32,
    },
    /// The journal cannot create a segment, or the WAL has no space even for the records that release old segments.
    /// The operation can be retried.
    #[error("no space left for the write-ahead log; free disk space")]
    DiskFull,
    /// An appended entry does not continue its shard's Raft log. Nothing was written.
    #[error("{shard}: cannot append entry {got}: the Raft log accepts only indexes {first} to {next}")]
    LogGap {
        /// The shard that the entry belongs to.
        shard: ShardId,
        /// The lowest index that can be written. Writing below `next` truncates the log.
        first: u64,
        /// The index after the last entry.
        next: u64,
        /// The index of the rejected entry.
        got: u64,
    },
    /// A Raft hard state lowers the term, or changes the vote within a term. Nothing was written.
    #[error("{shard}: hard state rejected: it lowers the term or changes the vote within a term")]
    HardStateRegression {
        /// The shard that the hard state belongs to.
        shard: ShardId,
    },
    /// The WAL holds the state of another replica of the shard. Nothing was written.
    #[error("{shard}: the WAL holds replica {}, not replica {}; remove the stored replica first", stored.0, got.0)]
    ReplicaMismatch {
        /// The shard.
        shard: ShardId,
        /// The ID of the stored replica.
        stored: ReplicaId,
        /// The ID of the rejected replica.
        got: ReplicaId,
    },
    /// An entry or hard state belongs to a shard whose state was never written to the WAL.
    #[error("{shard}: unknown to this WAL; append the shard's state first")]
    UnknownShard {
        /// The unknown shard.
        shard: ShardId,
    },
    /// A write or fsync of the WAL or journal failed. All further writes are rejected until it is reopened.
    #[error("the write-ahead log is poisoned: {cause}; reopen it (restart the node) to recover the durable data")]
    Poisoned {
        /// The first error that occurred.
        cause: Arc<DiskError>,
    },
    /// An operation was abandoned partway, so its outcome is unknown. The store must be reopened.
    #[error("{what} was interrupted; reopen the store to recover")]
    Interrupted {
        /// The interrupted operation.
        what: &'static str,
    },
    /// A snapshot transfer requested an unknown table, or delivered data that does not match its announcement.
    #[error("snapshot transfer of table {table} failed: expected {expected}, got {got}")]
    Transfer {
        /// The table's ID in hexadecimal.
        table: String,
        /// Description of the expected data.
        expected: String,
        /// Description of the data found.
        got: String,
    },
}

/// Creates a [`StorageError::Corruption`] for the data at `offset` of `path`.
pub fn corruption(
    path: &str,
    offset: u64,
    expected: impl std::fmt::Display,
    got: impl std::fmt::Display,
) -> StorageError {
    StorageError::Corruption { path: path.to_owned(), offset, expected: expected.to_string(), got: got.to_string() }
}

/// Reports corruption at `offset` of `path` unless the computed checksum `got` equals the stored one.
#[inline]
pub(crate) fn check_crc(path: &str, offset: u64, expected: u32, got: u32) -> Result<(), StorageError> {
    if expected == got {
        return Ok(());
    }
    Err(corruption(path, offset, format!("crc {expected:#010x}"), format!("{got:#010x}")))
}

/// Checks that the format `version` of the file `path` is among the `readable` ones.
pub fn check_version(path: &str, version: u16, readable: RangeInclusive<u16>) -> Result<(), StorageError> {
    let got = u32::from(version);
    let oldest = u32::from(*readable.start());
    let newest = u32::from(*readable.end());
    if got < oldest {
        return Err(StorageError::ObsoleteVersion { path: path.to_owned(), got, known: oldest });
    }
    if got > newest {
        return Err(StorageError::UnsupportedVersion { path: path.to_owned(), got, known: newest });
    }
    Ok(())
}
