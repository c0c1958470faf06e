//! Scans and range deletes in eventual keyspaces.

use super::{Counter, Handle, Lww, Set, Siblings};
#[cfg(doc)]
use crate::ErrorKind;
use crate::client::batch::delete_scanned;
use crate::client::results;
use crate::internal::ClientExt;
use crate::key::IntoRange;
use crate::request::{DeleteRange, Mode, Options, Task};
use crate::scan::{Page, Scan};
use crate::{Client, Error, Result};
use ringkv_session::EventualOp;
use ringkv_session::scan::{EventualScan, EventualStep, ScanSpec};

impl<M: Mode> Handle<M> {
    /// Reads the next page of `scan`, which the first call starts with `spec`.
    pub(crate) async fn next_page(
        &self,
        client: &Client<M>,
        scan: &mut Option<Box<EventualScan>>,
        spec: ScanSpec,
        options: Options,
    ) -> Result<Option<Page>> {
        if options.level.is_some() {
            return Err(Error::invalid(
                "an eventual keyspace has no read levels, and reads from R replicas; leave the level out",
            ));
        }
        let scan = match scan {
            Some(scan) => scan,
            None => {
                scan.insert(Box::new(EventualScan::new(&*client.map().run(options).await?, client.keyspace, spec)?))
            }
        };
        loop {
            let read = match scan.step() {
                EventualStep::Read(read) => self.call("", EventualOp::Scan(read), |it| results::eventual(it, false)),
                EventualStep::Page(page) => return Ok(page),
            };
            scan.on_reply(*read.run_with(options).await?)?;
        }
    }
}

/// Defines `scan` for each handle, with the documentation that precedes the handle's name.
macro_rules! scan_methods {
    ($($(#[$doc:meta])* $handle:ident),*) => {$(
        impl<M: Mode> $handle<M> {
            $(#[$doc])*
            pub fn scan(&self, range: impl IntoRange) -> Scan<M> {
                Scan::eventual(&self.0, range.into_range())
            }
        }
    )*};
}

scan_methods!(
    /// Reads the keys with a prefix or in a [range](IntoRange), with their values and TTLs, **in no key order**.
    ///
    /// Each key appears at most once, as a get from R replicas would have returned it during the scan. The scan is not
    /// a snapshot, and repairs nothing. Replicas store keys by their hash, so they read all keys of the keyspace's pool
    /// even for a short range.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("cache").eventual(ringkv::eventual::Resolve::Lww).await?;
    /// # let cache = client.lww("cache").await?;
    /// cache.put_many([("page:home", "a"), ("page:help", "b"), ("user:1", "c")]).await?;
    /// assert_eq!(cache.scan("page:").collect().await?.len(), 2);
    /// assert_eq!(cache.delete_range("page:").await?, 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Those of [`Scan::next_page`], with [`ErrorKind::Timeout`] if the client reaches fewer than R replicas of a
    /// shard, and [`ErrorKind::InvalidInput`] after [`Scan::reverse`] or [`Scan::read_level`].
    Lww,
    /// Like [`Lww::scan`], with one row for each sibling. The rows of a key are adjacent and in one page. The page size
    /// and the limit count keys, and a keys-only scan has one row for each key.
    Siblings,
    /// Like [`Lww::scan`], with one row for each element. The rows of a key are adjacent and in one page. The page size
    /// and the limit count keys, and a keys-only scan has one row for each key.
    Set,
    /// Like [`Lww::scan`]. The value of a row is the sum in decimal, as for the counters of a strong keyspace.
    Counter
);

macro_rules! delete_range_methods {
    ($($handle:ident),*) => {$(
        impl<M: Mode> $handle<M> {
            /// Deletes the keys that [`Self::scan`] finds, with the deletes of [`Self::delete_many`], and returns their
            /// number. It has the rules and the errors of [`Client::delete_range`].
            pub fn delete_range(&self, range: impl IntoRange) -> Task<'static, u64, DeleteRange, M> {
                let scan = self.scan(range);
                let handle = self.clone();
                let delete = move |keys: Vec<_>| handle.delete_many(keys);
                self.0.client.task(|_, options, own| delete_scanned(scan, options, own, delete))
            }
        }
    )*};
}

delete_range_methods!(Lww, Siblings, Set);
