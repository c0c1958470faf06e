//! The checksummed files of a backup location, on any object store.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use ring::digest::{self, SHA256};

use super::location::explain;

/// The largest file, and the largest content of a segment, in bytes. A record merges at most 9 objects of 16 MiB.
pub const FILE_BYTES_MAX: u64 = 256 << 20;
/// A file ends with a newline, 64 hexadecimal digits and another newline.
const TRAILER_BYTES: usize = 66;

/// The error for a file that is missing, truncated or corrupt. Reading it again will not help.
#[derive(Debug)]
pub struct Damaged(pub String);

impl fmt::Display for Damaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Damaged {}

/// Returns a [`Damaged`] error for the file or the keyspace `name`.
pub fn damaged(name: &str, problem: impl fmt::Display) -> anyhow::Error {
    Damaged(format!("{name} {problem}")).into()
}

/// Returns a digest in hexadecimal.
pub fn hex(digest: digest::Context) -> String {
    digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the end of a file. The checksum covers the name, so that a file in the place of another is detected.
fn trailer(name: &str, body: &[u8]) -> String {
    let mut digest = digest::Context::new(&SHA256);
    [name.as_bytes(), b"\n", body].into_iter().for_each(|part| digest.update(part));
    format!("\n{}\n", hex(digest))
}

/// A directory or an S3 prefix that holds backups.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    /// The size of the records at which a segment ends, before compression.
    pub segment_bytes: usize,
}

impl Repository {
    pub fn new(store: Arc<dyn ObjectStore>) -> Repository {
        Repository { store, segment_bytes: 4 << 20 }
    }

    /// Writes a file atomically and durably, and returns its size.
    pub async fn put(&self, name: &str, mut body: Vec<u8>) -> anyhow::Result<u64> {
        body.extend(trailer(name, &body).into_bytes());
        let bytes = body.len() as u64;
        self.store.put(&Path::from(name), body.into()).await.map_err(|error| explain("write", name, &error))?;
        Ok(bytes)
    }

    /// Returns the verified content of a file, or `None` if there is no such file.
    pub async fn get(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        let mut body = match self.store.get(&Path::from(name)).await {
            Ok(file) if file.meta.size > FILE_BYTES_MAX => return Err(damaged(name, "is too large for a backup file")),
            Ok(file) => file.bytes().await.map_err(|error| explain("read", name, &error))?,
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(explain("read", name, &error)),
        };
        let end = body.split_off(body.len().saturating_sub(TRAILER_BYTES));
        if end != trailer(name, &body) {
            return Err(damaged(name, "is truncated or corrupt: its checksum does not match"));
        }
        Ok(Some(body))
    }

    /// Deletes a file, if it exists.
    pub async fn delete(&self, name: &str) -> anyhow::Result<()> {
        match self.store.delete(&Path::from(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(explain("delete", name, &error)),
        }
    }

    /// Deletes all files in `folder`, and returns their size.
    pub async fn delete_folder(&self, folder: &str) -> anyhow::Result<u64> {
        let files = self.store.list(Some(&Path::from(folder))).map_err(|error| explain("list", folder, &error));
        let delete = async |file: anyhow::Result<object_store::ObjectMeta>| {
            let file = file?;
            self.delete(file.location.as_ref()).await.map(|()| file.size)
        };
        files.map(delete).buffer_unordered(8).try_fold(0, async |sum, bytes| Ok(sum + bytes)).await
    }

    /// Returns the names of the files and folders that are directly in `folder`.
    pub async fn list(&self, folder: &str) -> anyhow::Result<BTreeSet<String>> {
        let listed = self.store.list_with_delimiter(Some(&Path::from(folder))).await;
        let listed = listed.map_err(|error| explain("list", folder, &error))?;
        let paths = listed.objects.iter().map(|file| &file.location).chain(&listed.common_prefixes);
        Ok(paths.filter_map(Path::filename).map(str::to_owned).collect())
    }
}
