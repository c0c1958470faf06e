//! The checksummed or encrypted files of a backup location.

mod catalog;
mod encryption;

pub use catalog::Catalog;
pub use encryption::Key;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use ring::digest::{self, SHA256};
use tokio::sync::RwLock;

use crate::location::Location;

/// The largest file, and the largest content of a segment, in bytes. A record merges at most 9 objects of 16 MiB.
pub const FILE_BYTES_MAX: u64 = 256 << 20;
/// A file ends with a newline, 64 hexadecimal digits and another newline.
const TRAILER_BYTES: usize = 66;
/// The most attempts to get answers that agree. Another command may change a file between two requests.
const READS_MAX: usize = 5;
/// The advice for a location whose answers contradict each other.
pub(crate) const WRONG_ANSWERS_REMEDY: &str = "check its server, and any gateway or cache in front of that";

/// The error for a file that is missing, corrupt, or not of the given key. Reading it again will not help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Damaged(pub String);

/// The error for a location that has no space for a file.
#[derive(Debug, thiserror::Error)]
#[error("{0}; the location is full, so run `kvctl backup prune`, or enlarge it to 3 times the size of a backup")]
pub struct Full(pub String);

/// Returns a [`Damaged`] error for the file or the keyspace `name`.
pub fn damaged(name: &str, problem: impl fmt::Display) -> anyhow::Error {
    Damaged(format!("{name} {problem}")).into()
}

/// Treats a damaged file as a missing one.
pub(crate) fn unless_damaged<T>(read: anyhow::Result<Option<T>>) -> anyhow::Result<Option<T>> {
    read.or_else(|error| if error.is::<Damaged>() { Ok(None) } else { Err(error) })
}

pub(crate) fn too_large(name: &str) -> anyhow::Error {
    damaged(name, "is too large for a backup file")
}

/// Returns the end of a file. The checksum covers the name, so that a file in the place of another is detected.
fn trailer(name: &str, body: &[u8]) -> String {
    let mut digest = digest::Context::new(&SHA256);
    [name.as_bytes(), b"\n", body].into_iter().for_each(|part| digest.update(part));
    let digits = ringkv_wire::hex::encode(digest.finish().as_ref());
    format!("\n{digits}\n")
}

/// A directory or an S3 prefix that holds backups.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn Location>,
    /// The key of all files. With a key, a file that is not encrypted counts as damaged.
    pub key: Option<Key>,
    /// The size of the records at which a segment ends, before compression.
    pub segment_bytes: usize,
    /// The time without a heartbeat after which no process counts as working on an unfinished backup.
    pub idle_after: Duration,
    /// Each upload of this process holds a shared lock, so that a backup which gives up can wait for them.
    pub(crate) uploads: Arc<RwLock<()>>,
}

impl Repository {
    pub(crate) fn new(store: Arc<dyn Location>) -> Repository {
        let idle_after = Duration::from_secs(10);
        Repository { store, key: None, segment_bytes: 4 << 20, idle_after, uploads: Arc::default() }
    }

    /// Writes a file atomically and durably, and returns its size.
    pub async fn put(&self, name: &str, mut body: Vec<u8>) -> anyhow::Result<u64> {
        match &self.key {
            Some(key) => body = key.encrypt(name, &body)?,
            None => body.extend(trailer(name, &body).into_bytes()),
        }
        let bytes = body.len() as u64;
        anyhow::ensure!(bytes <= FILE_BYTES_MAX, "{name} would exceed 256 MiB");
        self.store.put(name, body.into()).await?;
        Ok(bytes)
    }

    /// Returns the verified content of a file, or `None` if there is no such file.
    ///
    /// Commands delete data because a file is missing or [`Damaged`], and a gateway can answer wrongly. Both results
    /// therefore need proof: two equal reads, and a listing that agrees with them on the file's existence and size.
    pub async fn get(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
        let mut previous = None;
        for _ in 0..READS_MAX {
            let stored = match self.store.get(name).await {
                Err(error) if error.is::<Damaged>() => self.store.get(name).await?,
                read => read?,
            };
            let content = stored.clone().map(|stored| self.decode(name, stored)).transpose();
            if let Ok(Some(_)) = content {
                return content;
            }
            let bytes = stored.as_ref().map(|stored| stored.len() as u64);
            if previous.as_ref() == Some(&stored) && self.file_sizes(folder).await?.remove(name) == bytes {
                return content;
            }
            previous = Some(stored);
        }
        bail!("the reads of {name} contradict the listing of its folder; {WRONG_ANSWERS_REMEDY}")
    }

    /// Like [`Repository::get`], but trusts one read. It suits only a caller that loses nothing by a wrong answer.
    pub(crate) async fn get_unproven(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        self.store.get(name).await?.map(|stored| self.decode(name, stored)).transpose()
    }

    /// Decrypts the stored bytes of the file `name`, or checks and removes their trailer.
    fn decode(&self, name: &str, mut body: Bytes) -> anyhow::Result<Bytes> {
        if let Some(key) = &self.key {
            return key.decrypt(name, body);
        } else if body.starts_with(encryption::MAGIC) {
            return Err(damaged(name, "of the location is encrypted; pass its key with --key-file"));
        }
        let end = body.split_off(body.len().saturating_sub(TRAILER_BYTES));
        if end != trailer(name, &body) {
            return Err(damaged(name, "is truncated or corrupt: its checksum does not match"));
        }
        Ok(body)
    }

    /// Deletes a file, if it exists.
    pub async fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.store.delete(name).await
    }

    /// Returns the size of each file that is directly in `folder`, by its whole name.
    pub(crate) async fn file_sizes(&self, folder: &str) -> anyhow::Result<BTreeMap<String, u64>> {
        let entries = self.store.list(folder).await?.into_iter();
        Ok(entries.filter_map(|entry| Some((format!("{folder}/{}", entry.name), entry.bytes?))).collect())
    }

    /// Deletes all files in `folder`, and returns their size.
    pub async fn delete_folder(&self, folder: &str) -> anyhow::Result<u64> {
        let files = self.file_sizes(folder).await?;
        let delete = async |(name, bytes): (String, u64)| self.delete(&name).await.map(|()| bytes);
        stream::iter(files).map(delete).buffer_unordered(8).try_fold(0, async |sum, bytes| Ok(sum + bytes)).await
    }

    /// Returns the names of the files and folders that are directly in `folder`.
    pub async fn list(&self, folder: &str) -> anyhow::Result<BTreeSet<String>> {
        Ok(self.store.list(folder).await?.into_iter().map(|entry| entry.name).collect())
    }
}
