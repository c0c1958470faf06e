//! Opens the directory or the S3 prefix that a command names.

mod directory;
#[cfg(feature = "s3")]
mod s3;

use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::reporter::{Reporter, Silent};
use crate::repository::Repository;

/// The future of a request to a [`Location`].
pub(crate) type Reply<'a, T> = BoxFuture<'a, anyhow::Result<T>>;

/// A place that stores files. Names are relative, and use `/` as the separator.
pub(crate) trait Location: Send + Sync {
    /// Writes a file atomically and durably.
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> Reply<'a, ()>;
    /// Returns a file, or `None` if there is no such file. Fails without reading a file that is too large.
    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>>;
    /// Deletes a file, if it exists.
    fn delete<'a>(&'a self, name: &'a str) -> Reply<'a, ()>;
    /// Returns the files and folders that are directly in `folder`, which need not exist.
    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Entry>>;
}

/// A file or a folder in a listing.
pub(crate) struct Entry {
    pub name: String,
    /// The size of a file, or `None` for a folder.
    pub bytes: Option<u64>,
}

/// Opens `location`. If `may_create`, a missing directory is created, and only its owner can read it.
pub fn open(location: &str, may_create: bool) -> anyhow::Result<Repository> {
    open_with(location, may_create, Arc::new(Silent))
}

/// Like [`open`], and warns `reporter` when requests begin to wait for an unavailable S3 server.
#[cfg_attr(not(feature = "s3"), expect(unused_variables, reason = "a directory has no outages"))]
pub fn open_with(location: &str, may_create: bool, reporter: Arc<dyn Reporter>) -> anyhow::Result<Repository> {
    let store: Arc<dyn Location> = match location.split_once("://") {
        // These messages do not repeat the location, because a URL may contain a password.
        Some(("s3", path)) if path.contains(['@', ':', '?']) => bail!(
            "an S3 location has the form s3://BUCKET/PREFIX; pass the keys and the server in AWS_ACCESS_KEY_ID, \
             AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT"
        ),
        #[cfg(feature = "s3")]
        Some(("s3", path)) => Arc::new(s3::open(path, reporter)?),
        #[cfg(not(feature = "s3"))]
        Some(("s3", _)) => bail!(
            "this kvctl was built without the feature `s3`; use a directory, or install the complete program with \
             `cargo install --locked --path tools/kvctl --features s3` and run ~/.cargo/bin/kvctl"
        ),
        None if !location.to_ascii_lowercase().starts_with("s3:") => {
            if may_create {
                let created = directory::create(location.as_ref());
                created.with_context(|| format!("cannot create the directory {location}"))?;
            }
            std::fs::read_dir(location).with_context(|| format!("cannot open the directory {location}"))?;
            Arc::new(directory::Directory(location.into()))
        }
        _ => bail!("the location is neither a directory nor an S3 URL; give a path or s3://BUCKET/PREFIX"),
    };
    Ok(Repository::new(store))
}
