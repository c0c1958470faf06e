//! Offline tools: the files of a store whose node is not running. All but `repair --accept-loss` read them without
//! changing a byte.

mod data_dir;
pub mod repair;
pub mod sst;
mod tables;
pub mod wal;

use std::path::Path;
use std::process::ExitCode;

use ringkv_storage::error::{DiskError, StorageError};
use serde_json::{Value, json};

/// Exit code when bytes at rest are not what was written. What cannot be read at all ends with 2, as everything does
/// that `kvctl` cannot do.
pub const EXIT_CORRUPT: u8 = 4;

/// One finding of damage, as it is told.
struct Corruption {
    file: String,
    /// Where in the file; `None` when the device itself refuses.
    offset: Option<u64>,
    expected: String,
    got: String,
    /// Of a table's block: from the first key up to the second its keys may have been.
    key_range: Option<(String, String)>,
}

/// A value without the quotes of JSON; nothing for null.
fn unquoted(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl Corruption {
    /// Damage below `root`; any other error is given back.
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
                    expected: "what was written".to_owned(),
                    got: error.to_string(),
                    key_range: None,
                })
            }
            error => Err(anyhow::Error::new(error).context(root.display().to_string())),
        }
    }

    fn to_json(&self) -> Value {
        let Corruption { file, offset, expected, got, key_range } = self;
        let mut object = json!({ "kind": "damage", "file": file, "offset": offset, "expected": expected, "got": got });
        if let Some((from, to)) = key_range {
            (object["keys_from"], object["keys_to"]) = (json!(from), json!(to));
        }
        object
    }

    /// The exit code that goes with it.
    fn exit_code() -> ExitCode {
        ExitCode::from(EXIT_CORRUPT)
    }
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Corruption { file, expected, got, .. } = self;
        let at = self.offset.map_or_else(String::new, |offset| format!(" at offset {offset}"));
        write!(f, "DAMAGED {file}{at}: expected {expected}, got {got}")?;
        match &self.key_range {
            Some((from, to)) => write!(f, "; keys from {from} to {to}"),
            None => Ok(()),
        }
    }
}
