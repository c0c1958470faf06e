//! Range and prefix scans on the async client.

use super::results;
use crate::{CallOptions, Client, Error, KeyRange, Page, Row, ScanToken};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use ringkv_session::scan::{ScanMerge, ScanSpec, ScanStep};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, mem, vec};

type PageResult = Result<Option<Page>, Error>;

impl Client {
    /// Reads the keys of `range` with their values, in ascending bytewise order across all shards.
    ///
    /// The scan returns each key at most once. It returns every key that exists from its start to its end, with a value
    /// that the key had in that time. It is not a snapshot: it may or may not show concurrent writes. The stores keep
    /// no state for it, so it survives failovers and can pause for any time. It holds about 50 MiB at most.
    ///
    /// A range whose keys all have one hash tag or routed prefix is read from one shard. Any other range needs all
    /// shards of the keyspace.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// use futures_util::TryStreamExt;
    /// use ringkv::KeyRange;
    ///
    /// client.put("user/2", "Grace").await?;
    /// client.put("user/1", "Ada").await?;
    /// let (mut users, mut names) = (client.scan(KeyRange::prefix("user/")), Vec::new());
    /// while let Some(row) = users.try_next().await? {
    ///     names.push(row.value);
    /// }
    /// assert_eq!(names, ["Ada", "Grace"]);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Nothing is checked or sent before the first page is requested. See [`Scan::next_page`].
    pub fn scan(&self, range: KeyRange) -> Scan {
        Scan { client: self.clone(), state: ScanState::new(range), reading: None }
    }
}

/// A scan of a key range, from [`Client::scan`]. Read it with [`Scan::next_page`], or as a [`Stream`] of rows.
///
/// Set its parameters before the first read. Only [`Scan::options`] has an effect later.
///
/// After [`Error::Deadline`] or [`Error::Overloaded`], the stream goes on where it was. It ends after any other error.
#[must_use = "a scan does nothing until it is read"]
pub struct Scan {
    client: Client,
    state: ScanState,
    /// The read of the next page, which owns the merge. It outlives a cancelled call, so no reply is lost.
    reading: Option<BoxFuture<'static, (Merge, PageResult)>>,
}

/// The merge of a scan, which is created with the cluster map at the first read.
pub(crate) struct Merge(Option<Box<ScanMerge>>);

/// The state that the async and the blocking scan have in common.
pub(crate) struct ScanState {
    pub spec: ScanSpec,
    pub options: CallOptions,
    pub merge: Merge,
    /// The page that is being returned row by row: its remaining rows, and the page without rows.
    current: Option<(vec::IntoIter<Row>, Page)>,
    /// Whether the rows have ended with an error.
    has_failed: bool,
}

impl Merge {
    /// Reads the next page. An error leaves the merge ready for another attempt.
    pub async fn next_page(&mut self, client: &Client, spec: &ScanSpec, options: &CallOptions) -> PageResult {
        let merge = match &mut self.0 {
            Some(merge) => merge,
            None => self.0.insert(Box::new(ScanMerge::new(&*client.map().await?, client.keyspace, spec.clone())?)),
        };
        loop {
            let fetches = match merge.step() {
                ScanStep::Fetch(fetches) => fetches,
                ScanStep::Page(page) => return Ok(Some(page)),
                ScanStep::Done => return Ok(None),
            };
            let mut replies = FuturesUnordered::new();
            for fetch in fetches {
                replies.push(async move { (results::query(client.submit(fetch.command(), options).await), fetch) });
            }
            while let Some((reply, fetch)) = replies.next().await {
                merge.on_reply(&fetch, reply?.payload)?;
            }
        }
    }
}

impl ScanState {
    pub fn new(range: KeyRange) -> ScanState {
        let (spec, options) = (ScanSpec::new(range), CallOptions::new());
        ScanState { spec, options, merge: Merge(None), current: None, has_failed: false }
    }

    /// Returns the rows of the current page that have not been returned one by one, if there are any.
    pub fn take_rest(&mut self) -> Option<Page> {
        let (rows, mut page) = self.current.take().filter(|(rows, _)| rows.len() > 0)?;
        page.rows = rows.collect();
        Some(page)
    }

    /// Returns the next item of the stream or iterator, or `Pending` if that needs another page.
    pub fn next_row(&mut self) -> Poll<Option<Result<Row, Error>>> {
        match self.current.as_mut().and_then(|(rows, _)| rows.next()) {
            Some(row) => Poll::Ready(Some(Ok(row))),
            None if self.has_failed => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    /// Makes a page the current one, and returns the next item of the stream or iterator.
    pub fn first_row(&mut self, page: PageResult) -> Option<Result<Row, Error>> {
        self.has_failed = page.as_ref().is_err_and(|e| !matches!(e, Error::Deadline(_) | Error::Overloaded { .. }));
        let mut page = match page.transpose()? {
            Ok(page) => page,
            Err(error) => return Some(Err(error)),
        };
        self.current.insert((mem::take(&mut page.rows).into_iter(), page)).0.next().map(Ok)
    }
}

impl Scan {
    /// Sets the number of rows in a page, at least 1. Default: 1,000. A page also ends once it holds 4 MiB.
    pub fn page_size(mut self, rows: usize) -> Scan {
        self.state.spec.page_size = rows;
        self
    }

    /// Ends the scan after `rows` rows. The stores then read little more than that, so prefer it to dropping the scan.
    pub fn limit(mut self, rows: u64) -> Scan {
        self.state.spec.limit = rows;
        self
    }

    /// Leaves the values on the stores. The rows have empty values, and their usual versions and TTLs.
    pub fn keys_only(mut self) -> Scan {
        self.state.spec.keys_only = true;
        self
    }

    /// Reads one shard after the other, so that the keys ascend only within each shard. All other guarantees hold.
    ///
    /// A page then needs one request instead of one per shard, which is cheaper if the keyspace has many shards.
    pub fn unordered(mut self) -> Scan {
        self.state.spec.unordered = true;
        self
    }

    /// Starts after the page that returned `token` from [`Page::resume_token`].
    ///
    /// The cluster, the keyspace, the range and [`Scan::unordered`] must be those of that page's scan. The other
    /// parameters may differ, and a limit counts from here.
    pub fn resume(mut self, token: ScanToken) -> Scan {
        self.state.spec.resume = Some(token);
        self
    }

    /// Sets the read level, and the timeout of each request to a shard. The scan as a whole has no timeout.
    pub fn options(mut self, options: &CallOptions) -> Scan {
        self.state.options = *options;
        self
    }

    /// Returns the next page, which has at least one row, or `None` at the end of the scan.
    ///
    /// The call is cancellation-safe, and can be repeated after an error. In both cases the scan goes on without a gap
    /// or a duplicate.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # for name in ["ada", "edsger", "grace", "tony"] { client.put(name, "").await?; }
    /// let (mut scan, mut keys) = (client.scan(ringkv::KeyRange::new("a", "n")).page_size(2), Vec::new());
    /// while let Some(page) = scan.next_page().await? {
    ///     println!("another scan can continue from {:?}", page.resume_token());
    ///     keys.extend(page.rows.into_iter().map(|row| row.key));
    /// }
    /// assert_eq!(keys, ["ada", "edsger", "grace"]);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvertedRange`] if the range ends before its start.
    /// - [`Error::Scan`] if the page size is 0, or the token belongs to another scan.
    /// - The errors of [`Client::get`], except [`Error::KeySize`]. A shard that is unavailable or unreadable fails the
    ///   page, so a scan never leaves out its keys silently.
    pub async fn next_page(&mut self) -> Result<Option<Page>, Error> {
        match self.state.take_rest() {
            Some(rest) => Ok(Some(rest)),
            None => poll_fn(|cx| self.poll_page(cx)).await,
        }
    }

    fn poll_page(&mut self, cx: &mut Context<'_>) -> Poll<PageResult> {
        let reading = self.reading.get_or_insert_with(|| {
            let (client, spec, options) = (self.client.clone(), self.state.spec.clone(), self.state.options);
            let mut merge = Merge(self.state.merge.0.take());
            Box::pin(async move {
                let page = merge.next_page(&client, &spec, &options).await;
                (merge, page)
            })
        });
        let (merge, page) = ready!(reading.as_mut().poll(cx));
        (self.state.merge, self.reading) = (merge, None);
        Poll::Ready(page)
    }
}

impl Stream for Scan {
    type Item = Result<Row, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Poll::Ready(item) = self.state.next_row() {
            return Poll::Ready(item);
        }
        let page = ready!(self.poll_page(cx));
        Poll::Ready(self.state.first_row(page))
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("spec", &self.state.spec).finish_non_exhaustive()
    }
}
