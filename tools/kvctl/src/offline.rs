//! Offline tools that work on the files of a stopped node: `wal`, `sst`, `repair` and `recover`.
//!
//! They lock the data directory, so that no node can start meanwhile, and validate files with the storage crate's own
//! readers. They write only with `--accept-loss`. This module defines their common corruption report.

mod data_dir;
mod objects;
pub mod recover;
pub mod repair;
pub mod sst;
mod tables;
pub mod wal;

use std::path::Path;
use std::process::ExitCode;

use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::error::{DiskError, StorageError};
use serde_json::{Value, json};

/// Exit code for corrupt data. All other failures, such as a path that cannot be opened, exit with 2.
pub const EXIT_CORRUPT: u8 = 4;

/// Opens the directory `path` as a disk that refuses writes.
fn read_only_disk(path: &Path) -> anyhow::Result<PosixDisk> {
    Ok(PosixDisk::with_root(Root::read_only(path)?)?)
}

/// One corruption report.
struct Corruption {
    file: String,
    /// Byte offset in the file. `None` if the device returned an error without an offset.
    offset: Option<u64>,
    expected: String,
    got: String,
    /// Range of the keys that may be affected, for a corrupt SSTable or block.
    key_range: Option<(String, String)>,
}

/// Formats a JSON value for a table cell: strings without quotes, and null as an empty string.
fn unquoted(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl Corruption {
    /// Converts a corruption error for a file under `root`. Any other error is returned as `Err`.
    fn from_error(root: &Path, error: StorageError) -> anyhow::Result<Corruption> {
        let full_path = |path: &str| root.join(path).display().to_string();
        match error {
            StorageError::Corruption { path, offset, expected, got } => {
                Ok(Corruption { file: full_path(&path), offset: Some(offset), expected, got, key_range: None })
            }
            error if error.is_corruption() => {
                let (file, offset) = match &error {
                    StorageError::Disk(DiskError::Io { path, offset, .. }) => (full_path(path), *offset),
                    _ => (root.display().to_string(), None),
                };
                Ok(Corruption {
                    file,
                    offset,
                    expected: "readable data".to_owned(),
                    got: error.to_string(),
                    key_range: None,
                })
            }
            error => Err(anyhow::Error::new(error).context(root.display().to_string())),
        }
    }

    fn to_json(&self) -> Value {
        let Corruption { file, offset, expected, got, key_range } = self;
        let mut object =
            json!({ "kind": "corruption", "file": file, "offset": offset, "expected": expected, "got": got });
        if let Some((from, to)) = key_range {
            object["keys_from"] = json!(from);
            object["keys_to"] = json!(to);
        }
        object
    }

    /// Returns the exit code for corrupt data.
    fn exit_code() -> ExitCode {
        ExitCode::from(EXIT_CORRUPT)
    }
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Corruption { file, expected, got, .. } = self;
        let at = self.offset.map_or_else(String::new, |offset| format!(" at offset {offset}"));
        write!(f, "CORRUPT {file}{at}: expected {expected}, got {got}")?;
        match &self.key_range {
            Some((from, to)) => write!(f, "; keys from {from} to {to}"),
            None => Ok(()),
        }
    }
}
