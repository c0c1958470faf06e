//! Range and prefix scans on the blocking client.

use super::Client;
use crate::client::scan::ScanState;
use crate::{CallOptions, Error, KeyRange, Page, Row, ScanToken};
use std::fmt;
use std::task::Poll;

impl Client {
    /// Reads the keys of `range` with their values, in ascending order. See [`crate::Client::scan`].
    ///
    /// ```
    /// # let cluster = ringkv_testing::TestCluster::start(1)?;
    /// # let client = cluster.blocking_client()?;
    /// client.put("user/2", "Grace")?;
    /// client.put("user/1", "Ada")?;
    /// let mut keys = Vec::new();
    /// for row in client.scan(ringkv::KeyRange::prefix("user/")).limit(10) {
    ///     keys.push(row?.key);
    /// }
    /// assert_eq!(keys, ["user/1", "user/2"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn scan(&self, range: KeyRange) -> Scan {
        Scan { client: self.clone(), state: ScanState::new(range) }
    }
}

/// A scan that is read with [`Scan::next_page`], or as an [`Iterator`] of rows. It behaves like [`crate::Scan`].
#[must_use = "a scan does nothing until it is read"]
pub struct Scan {
    client: Client,
    state: ScanState,
}

impl Scan {
    /// Sets the number of rows in a page. See [`crate::Scan::page_size`].
    pub fn page_size(mut self, rows: usize) -> Scan {
        self.state.spec.page_size = rows;
        self
    }

    /// Ends the scan after `rows` rows. See [`crate::Scan::limit`].
    pub fn limit(mut self, rows: u64) -> Scan {
        self.state.spec.limit = rows;
        self
    }

    /// Leaves the values on the stores. See [`crate::Scan::keys_only`].
    pub fn keys_only(mut self) -> Scan {
        self.state.spec.keys_only = true;
        self
    }

    /// Reads one shard after the other. See [`crate::Scan::unordered`].
    pub fn unordered(mut self) -> Scan {
        self.state.spec.unordered = true;
        self
    }

    /// Starts after the page that returned `token`. See [`crate::Scan::resume`].
    pub fn resume(mut self, token: ScanToken) -> Scan {
        self.state.spec.resume = Some(token);
        self
    }

    /// Sets the read level, and the timeout of each request. See [`crate::Scan::options`].
    pub fn options(mut self, options: &CallOptions) -> Scan {
        self.state.options = *options;
        self
    }

    /// Returns the next page, or `None` at the end of the scan. See [`crate::Scan::next_page`].
    pub fn next_page(&mut self) -> Result<Option<Page>, Error> {
        if let Some(rest) = self.state.take_rest() {
            return Ok(Some(rest));
        }
        let ScanState { merge, spec, options, .. } = &mut self.state;
        self.client.run(async |client| merge.next_page(client, spec, options).await)
    }
}

impl Iterator for Scan {
    type Item = Result<Row, Error>;

    fn next(&mut self) -> Option<Result<Row, Error>> {
        if let Poll::Ready(item) = self.state.next_row() {
            return item;
        }
        let page = self.next_page();
        self.state.first_row(page)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("spec", &self.state.spec).finish_non_exhaustive()
    }
}
