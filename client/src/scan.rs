//! Range and prefix scans, which [`Client::scan`] starts.

pub use ringkv_session::scan::{Page, Row, ScanToken};

#[cfg(doc)]
use crate::ErrorKind;
use crate::bytes::detach;
use crate::client::results;
use crate::eventual::Handle;
use crate::internal::ClientExt;
use crate::key::IntoRange;
use crate::request::{Async, Mode, Options, Plain, Task};
use crate::snapshot::Pinned;
use crate::{Advice, Client, Error, KeyRange, Part, ReadLevel, Result};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use ringkv_session::Admission;
use ringkv_session::scan::{EventualScan, Fetch, ScanMerge, ScanSpec, ScanStep};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, mem, vec};

type PageResult = Result<Option<Page>>;

impl<M: Mode> Client<M> {
    /// Reads the keys with a prefix or in a [range](IntoRange), and their values, in ascending bytewise order across
    /// all shards.
    ///
    /// The scan returns each key at most once. It returns every key that exists from its start to its end, with a value
    /// that the key had in that time. It may or may not show concurrent writes; see [`Client::snapshot`]. The stores
    /// keep no state for it, so it survives failovers and can pause for any time. It holds about 50 MiB at most.
    ///
    /// A range whose keys all have one hash tag or routed prefix is read from one shard. Any other range needs all
    /// shards of the keyspace.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put_many([("user/2", "Grace"), ("user/1", "Ada")]).await?;
    /// let users = client.scan("user/").limit(10).collect().await?;
    /// assert!(users.iter().map(|row| &row.value).eq(["Ada", "Grace"]));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Nothing is checked or sent before the first page is requested. See [`Scan::next_page`].
    pub fn scan(&self, range: impl IntoRange) -> Scan<M> {
        Scan::new(self, range.into_range())
    }
}

/// A scan of a key range, from [`Client::scan`]. Read it with [`Scan::collect`], [`Scan::next`] or
/// [`Scan::next_page`], or as a [`Stream`] of rows. The scan of a blocking client is an [`Iterator`].
///
/// The scan of an eventual keyspace has no key order; see [`Lww::scan`](crate::eventual::Lww::scan).
///
/// Set its parameters before the first read. Only the timeout and the read level have an effect later.
///
/// After an error with [`Advice::Retry`], the stream goes on where it was. It ends after any other error.
#[must_use = "a scan does nothing until it is read"]
pub struct Scan<M = Async, T = Row> {
    pub(crate) client: Client<M>,
    pub(crate) spec: ScanSpec,
    options: Options,
    merge: Merge<M>,
    decode: fn(Row) -> Result<T>,
    /// Whether `decode` can fail.
    is_typed: bool,
    /// The page that is being returned row by row: its remaining rows, and the page without rows.
    current: Option<(vec::IntoIter<Row>, Page)>,
    /// Whether the rows have ended with an error.
    has_failed: bool,
    /// The read of the next page, which owns the merge. It outlives a cancelled call, so no reply is lost.
    reading: Option<BoxFuture<'static, (Merge<M>, PageResult)>>,
}

/// The state machine of a scan, which is created with the cluster map at the first read.
enum Merge<M> {
    Strong(Option<Box<ScanMerge>>),
    Pinned(Pinned, Option<Box<ScanMerge>>),
    Eventual(Handle<M>, Option<Box<EventualScan>>),
    /// A parameter was invalid, so every read fails.
    Invalid(Error),
}

impl<M: Mode> Merge<M> {
    /// Reads the next page. An error leaves the merge ready for another attempt.
    async fn next_page(&mut self, client: &Client<M>, spec: ScanSpec, mut options: Options) -> PageResult {
        let client = &client.look_up(&mut options).await?;
        let (merge, pinned) = match self {
            Merge::Invalid(error) => return Err(error.clone()),
            Merge::Eventual(handle, scan) => return handle.next_page(client, scan, spec, options).await,
            Merge::Strong(Some(merge)) => (merge, None),
            Merge::Pinned(pinned, Some(merge)) => (merge, Some(pinned.handle())),
            Merge::Pinned(pinned, merge) => {
                let map = client.map().run(options).await?;
                let new = ScanMerge::pinned(&map, client.keyspace, spec, pinned.handle(), pinned.unit)?;
                (merge.insert(Box::new(new)), Some(pinned.handle()))
            }
            Merge::Strong(merge) => {
                let is_checked = options.admission == Admission::Checked;
                let admission = if is_checked { Admission::Ahead } else { options.admission };
                let map = client.map().run(Options { admission, ..options }).await?;
                (merge.insert(Box::new(ScanMerge::new(&map, client.keyspace, spec)?)), None)
            }
        };
        loop {
            let fetches = match merge.step() {
                ScanStep::Fetch(fetches) => fetches,
                ScanStep::Page(page) => return Ok(Some(page)),
                ScanStep::Done => return Ok(None),
            };
            let calls = client.mode.calls()?;
            let submit = |(at, fetch)| {
                let is_beside = at > 0 && options.admission == Admission::Checked;
                let options = if is_beside { Options { admission: Admission::Beside, ..options } } else { options };
                let command = pinned.map_or_else(|| Fetch::command(fetch), |handle| handle.command(fetch));
                calls.submit(options.call(command)).map(move |reply| (reply, fetch))
            };
            let mut replies: FuturesUnordered<_> = fetches.iter().enumerate().map(submit).collect();
            while let Some((reply, fetch)) = replies.next().await {
                merge.on_reply(fetch, results::query(reply)?.payload)?;
            }
            options.admission = Admission::Later;
        }
    }
}

impl<M: Mode> Scan<M> {
    pub(crate) fn new(client: &Client<M>, range: KeyRange) -> Self {
        let client = client.clone();
        let spec = ScanSpec::new(range);
        let options = Options::default();
        Scan {
            client,
            spec,
            options,
            merge: Merge::Strong(None),
            decode: Ok,
            is_typed: false,
            current: None,
            has_failed: false,
            reading: None,
        }
    }

    pub(crate) fn eventual(handle: &Handle<M>, range: KeyRange) -> Self {
        Scan { merge: Merge::Eventual(handle.clone(), None), ..Scan::new(&handle.client, range) }
    }

    pub(crate) fn pinned(client: &Client<M>, range: KeyRange, pinned: Pinned) -> Self {
        Scan { merge: Merge::Pinned(pinned, None), ..Scan::new(client, range) }
    }
}

impl<M: Mode, T> Scan<M, T> {
    /// Returns the same scan with another type of rows.
    pub(crate) fn decoded<U>(self, decode: fn(Row) -> Result<U>) -> Scan<M, U> {
        let Scan { client, spec, options, merge, current, has_failed, reading, .. } = self;
        Scan { client, spec, options, merge, decode, is_typed: true, current, has_failed, reading }
    }

    /// Sets the number of rows in a page, at least 1. Default: 1,000. A page also ends once it holds 4 MiB.
    pub fn page_size(mut self, rows: usize) -> Self {
        self.spec.page_size = rows;
        self
    }

    /// Ends the scan after `rows` rows. The stores then read little more than that, so prefer it to dropping the scan.
    pub fn limit(mut self, rows: u64) -> Self {
        self.spec.limit = rows;
        self
    }

    /// Reads the keys in descending order, from the end of the range. A page costs about as much as an ascending one.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put_many([(("order", 9), "tea"), (("order", 10), "milk")]).await?;
    /// let newest = client.scan(("order",)).reverse().limit(1).collect().await?;
    /// assert_eq!(newest[0].value, "milk");
    /// # Ok(()) });
    /// ```
    pub fn reverse(mut self) -> Self {
        self.spec.reverse = true;
        self
    }

    /// Reads one shard after the other, so that the keys are sorted only within each shard. All other guarantees hold.
    ///
    /// A page then needs one request instead of one per shard, which is cheaper if the keyspace has many shards.
    pub fn unordered(mut self) -> Self {
        self.spec.unordered = true;
        self
    }

    /// Reads only the keys of [part](Part) `index` of `count`, so that `count` processes share the scan. Together they
    /// get each key once. Pages, the limit and the count apply to the keys of the part.
    ///
    /// The first read fails with [`ErrorKind::InvalidInput`] unless `index` is from 1 to `count`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put_many([("user/1", "Ada"), ("user/2", "Grace"), ("user/3", "Edsger")]).await?;
    /// let first = client.scan("user/").part(1, 2).count().await?;
    /// let second = client.scan("user/").part(2, 2).count().await?;
    /// assert_eq!(first + second, 3);
    /// # Ok(()) });
    /// ```
    pub fn part(mut self, index: u32, count: u32) -> Self {
        match Part::new(index, count) {
            Ok(part) => self.spec.part = part,
            Err(error) => self.merge = Merge::Invalid(error.into()),
        }
        self
    }

    /// Starts after the page that returned `token` from [`Page::resume_token`].
    ///
    /// The cluster, the keyspace, the range, the part and the order must be those of that page's scan. The other
    /// parameters may differ, and a limit counts from here.
    pub fn resume(mut self, token: ScanToken) -> Self {
        self.spec.resume = Some(token);
        self
    }

    /// Sets the timeout of each request to a shard. A timeout on [`Scan::next_page`], [`Scan::collect`] or
    /// [`Scan::count`] limits that whole call.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Sets the consistency level. The default is [`Builder::read_level`](crate::Builder::read_level).
    pub fn read_level(mut self, level: ReadLevel) -> Self {
        self.options.level = Some(level);
        self
    }

    fn poll_page(&mut self, cx: &mut Context<'_>, options: Options) -> Poll<PageResult> {
        let reading = self.reading.get_or_insert_with(|| {
            let client = self.client.clone();
            let spec = self.spec.clone();
            let options = Options { admission: self.options.admission, ..options };
            let mut merge = mem::replace(&mut self.merge, Merge::Strong(None));
            Box::pin(async move {
                let page = merge.next_page(&client, spec, options).await;
                (merge, page)
            })
        });
        let (merge, mut page) = ready!(reading.as_mut().poll(cx));
        self.merge = merge;
        self.reading = None;
        if page.is_ok() {
            self.options.admission = Admission::Later;
        }
        for row in page.iter_mut().flatten().flat_map(|page| &mut page.rows) {
            row.key = detach(mem::take(&mut row.key));
            row.value = detach(mem::take(&mut row.value));
        }
        Poll::Ready(page)
    }

    pub(crate) fn poll_row(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        while !self.has_failed {
            if let Some(row) = self.current.as_mut().and_then(|(rows, _)| rows.next()) {
                return Poll::Ready(Some((self.decode)(row)));
            }
            match ready!(self.poll_page(cx, self.options)) {
                Ok(Some(mut page)) => self.current = Some((mem::take(&mut page.rows).into_iter(), page)),
                Ok(None) => break,
                Err(error) => {
                    self.has_failed = error.advice() != Advice::Retry;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        Poll::Ready(None)
    }
}

impl<M: Mode, T: Send + 'static> Scan<M, T> {
    /// Leaves the values on the stores. The rows have empty values, and their usual versions and TTLs.
    pub fn keys_only(mut self) -> Scan<M> {
        self.spec.keys_only = true;
        Scan { is_typed: false, ..self.decoded(Ok) }
    }

    /// Returns the next page, which has at least one row, or `None` at the end of the scan.
    ///
    /// The call is cancellation-safe, and can be repeated after an error. In both cases the scan goes on without a gap
    /// or a duplicate.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # for name in ["ada", "edsger", "grace", "tony"] { client.put(name, "").await?; }
    /// let mut scan = client.scan("a".."n").page_size(2);
    /// let mut keys = Vec::new();
    /// while let Some(page) = scan.next_page().await? {
    ///     println!("another scan can continue from {:?}", page.resume_token());
    ///     keys.extend(page.rows.into_iter().map(|row| row.key));
    /// }
    /// assert_eq!(keys, ["ada", "edsger", "grace"]);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] if the range ends before its start, the page size is 0, the part is invalid, or
    ///   the token belongs to another scan.
    /// - [`ErrorKind::InvalidData`] once for each typed value that does not decode. Later calls return the other rows.
    /// - The errors of [`Client::get`]. A shard that is unavailable or unreadable fails the
    ///   page, so a scan never leaves out its keys silently.
    pub fn next_page(&mut self) -> Task<'_, Option<Page<T>>, Plain, M> {
        self.client.clone().cluster_task(move |client, options, _| async move {
            let timeout = options.timeout;
            // The stream may have returned only a part of its page.
            if let Some((rows, mut page)) = self.current.take().filter(|(rows, _)| rows.len() > 0) {
                page.rows = rows.collect();
                return self.decode_page(page).map(Some);
            }
            let options = Options { timeout: options.timeout.or(self.options.timeout), ..self.options };
            let page = client.within(timeout, poll_fn(|cx| self.poll_page(cx, options))).await??;
            page.map(|page| self.decode_page(page)).transpose()
        })
    }

    /// Decodes the rows of `page`. If one fails, the scan keeps the others for its next read.
    fn decode_page(&mut self, mut page: Page) -> Result<Page<T>> {
        let mut stored = mem::take(&mut page.rows);
        if !self.is_typed {
            return Ok(page.with_rows(stored.into_iter().map(self.decode).collect::<Result<_>>()?));
        }
        let mut rows = Vec::with_capacity(stored.len());
        if let Err(error) = stored.iter().try_for_each(|row| (self.decode)(row.clone()).map(|row| rows.push(row))) {
            stored.remove(rows.len());
            self.current = Some((stored.into_iter(), page));
            return Err(error);
        }
        Ok(page.with_rows(rows))
    }

    /// Reads all remaining rows into memory. Set a [limit](Scan::limit) unless the range is known to be small.
    ///
    /// # Errors
    /// The first error of [`Scan::next_page`].
    pub fn collect(mut self) -> Task<'static, Vec<T>, Plain, M> {
        self.client.clone().cluster_task(|client, options, _| async move {
            self.options.timeout = options.timeout.or(self.options.timeout);
            let rows = async {
                let mut rows = Vec::new();
                while let Some(row) = poll_fn(|cx| self.poll_row(cx)).await {
                    rows.push(row?);
                }
                crate::ok(rows)
            };
            client.within(options.timeout, rows).await?
        })
    }

    /// Counts the remaining keys. It transfers each key, but no values.
    ///
    /// # Errors
    /// The first error of [`Scan::next_page`].
    pub fn count(mut self) -> Task<'static, u64, Plain, M> {
        self.spec.keys_only = true;
        self.client.clone().cluster_task(|client, options, _| async move {
            let timeout = options.timeout;
            let options = Options { timeout: options.timeout.or(self.options.timeout), ..self.options };
            let mut keys = self.current.take().map_or(0, |(rows, _)| rows.len() as u64);
            let count = async {
                while let Some(page) = poll_fn(|cx| self.poll_page(cx, options)).await? {
                    keys += page.key_count() as u64;
                }
                crate::ok(keys)
            };
            client.within(timeout, count).await?
        })
    }
}

impl<T> Scan<Async, T> {
    /// Returns the next row or an error of [`Scan::next_page`], and `None` at the end. The call is cancellation-safe.
    pub async fn next(&mut self) -> Option<Result<T>> {
        poll_fn(|cx| self.poll_row(cx)).await
    }
}

impl<T> Stream for Scan<Async, T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        self.get_mut().poll_row(cx)
    }
}

impl<M, T> fmt::Debug for Scan<M, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("spec", &self.spec).finish_non_exhaustive()
    }
}
