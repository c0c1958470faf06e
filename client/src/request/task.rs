//! Calls that may consist of several operations, and their options.

use super::{Async, Mode, to_ms};
use crate::eventual::Resolve;
use crate::watch::Cursor;
use crate::{BatchError, Client, Error, Part, ReadLevel};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending};
use ringkv_session::{Admission, Call, Command};
use ringkv_wire::value::ttl_to_ms;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A call that may consist of several operations, with the result `T` and the options `O`. Set those, then await it.
#[must_use = "a call does nothing without `.await`, or `.wait()` on a blocking client"]
pub struct Task<'a, T, O = Plain, M = Async, E = Error> {
    pub(crate) client: Client<M>,
    options: Options,
    start: Option<(O, Start<'a, T, O, M, E>)>,
    running: BoxFuture<'a, Result<T, E>>,
}

type Start<'a, T, O, M, E> = Box<dyn FnOnce(Client<M>, Options, O) -> BoxFuture<'a, Result<T, E>> + Send + 'a>;

/// A call on several keys. It returns one `T` per key in input order, or a [`BatchError`] if any key has failed.
pub type Batch<T, O, M = Async> = Task<'static, Vec<T>, O, M, BatchError<T>>;

/// Marks a [`Task`] whose only option is the timeout.
#[derive(Debug, Default)]
pub struct Plain;

/// Marks a [`Task`] that has a read level.
#[derive(Debug, Default)]
pub struct Read;

/// Marks a [`Task`] that can set a TTL.
#[derive(Debug, Default)]
pub struct Write;

/// The options of [`Client::create_keyspace`].
#[derive(Debug, Default)]
pub struct Create {
    pub(crate) resolve: Option<Resolve>,
    pub(crate) may_exist: bool,
}

/// The options of a [scan in a transaction](crate::transaction::Transaction::scan).
#[derive(Debug, Default)]
pub struct Rows {
    pub(crate) limit: Option<u64>,
    pub(crate) reverse: bool,
}

/// The options of [`Client::watch`].
#[derive(Debug, Default)]
pub struct Subscribe {
    pub(crate) cursor: Option<Cursor>,
    pub(crate) part: Option<Result<Part, Error>>,
}

/// The options of [`Client::delete_range`].
#[derive(Default)]
pub struct DeleteRange(pub(crate) Option<Box<dyn FnMut(u64) + Send>>);

impl fmt::Debug for DeleteRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeleteRange").finish_non_exhaustive()
    }
}

/// The options that a task passes on to its operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    pub timeout: Option<Duration>,
    pub level: Option<ReadLevel>,
    pub ttl_ms: Option<u64>,
    pub admission: Admission,
    pub omits_values: bool,
}

impl Options {
    pub fn within(timeout: Duration) -> Options {
        Options { timeout: Some(timeout), ..Options::default() }
    }

    pub fn call(self, command: Command) -> Call {
        let Options { timeout, level, ttl_ms, admission, omits_values } = self;
        Call { timeout_ms: timeout.map(to_ms), level, ttl_ms, admission, omits_values, ..Call::new(command) }
    }
}

impl<M: Mode> Client<M> {
    /// Returns a task that calls `start` with a client for this keyspace and the caller's options.
    pub(crate) fn task<'a, T, O, E, F>(
        &self,
        start: impl FnOnce(Client<M>, Options, O) -> F + Send + 'a,
    ) -> Task<'a, T, O, M, E>
    where
        T: Send + 'a,
        O: Default + Send + 'static,
        E: From<Error> + Send + 'a,
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let task: Task<'a, T, O, M, E> = self.cluster_task(start);
        match task.start {
            Some((_, start)) if self.lazy.is_some() => self.cluster_task(|lazy, mut options, own| async move {
                let client = lazy.look_up(&mut options).await?;
                start(client, options, own).await
            }),
            start => Task { start, ..task },
        }
    }

    /// Like [`Client::task`], for a call that needs no keyspace. It starts at its first poll, and a client stays lazy.
    pub(crate) fn cluster_task<
        'a,
        T: Send + 'a,
        O: Default,
        E: Send + 'a,
        F: Future<Output = Result<T, E>> + Send + 'a,
    >(
        &self,
        start: impl FnOnce(Client<M>, Options, O) -> F + Send + 'a,
    ) -> Task<'a, T, O, M, E> {
        let start: Start<'a, T, O, M, E> = Box::new(|client, options, own| start(client, options, own).fuse().boxed());
        let start = Some((O::default(), start));
        Task { client: self.clone(), options: Options::default(), start, running: pending().boxed() }
    }
}

impl<T: 'static, O: 'static, M: Mode> Task<'static, T, O, M> {
    /// Passes the result of a task that has not started to `convert`.
    pub(crate) fn convert<U: Send + 'static>(
        self,
        convert: impl FnOnce(T) -> Result<U, Error> + Send + 'static,
    ) -> Task<'static, U, O, M> {
        let start = self.start.map(|(own, start)| {
            let converted: Start<'static, U, O, M, Error> = Box::new(|client, options, own| {
                start(client, options, own).map(|result| result.and_then(convert)).fuse().boxed()
            });
            (own, converted)
        });
        Task { client: self.client, options: self.options, start, running: pending().boxed() }
    }
}

impl<T, O, M: Mode, E> Task<'_, T, O, M, E> {
    /// Sets the timeout, including retries. Unless the call states otherwise, the timeout covers all its operations,
    /// and the default is [`Builder::call_timeout`](crate::Builder::call_timeout).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    fn edit(mut self, edit: impl FnOnce(&mut O)) -> Self {
        if let Some((own, _)) = &mut self.start {
            edit(own);
        }
        self
    }

    /// Returns the task as a future in either mode, for another task that has `options`.
    pub(crate) fn run(mut self, options: Options) -> impl Future<Output = Result<T, E>> {
        self.options = options;
        std::future::poll_fn(move |cx| self.poll_result(cx))
    }

    pub(crate) fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, E>> {
        if let Some((own, start)) = self.start.take() {
            self.running = start(self.client.clone(), self.options, own);
        }
        self.running.as_mut().poll(cx)
    }
}

impl<T, M, E> Task<'_, T, Read, M, E> {
    /// Sets the consistency level. The default is [`Builder::read_level`](crate::Builder::read_level).
    pub fn read_level(mut self, level: ReadLevel) -> Self {
        self.options.level = Some(level);
        self
    }
}

impl<T, M, E> Task<'_, T, Write, M, E> {
    /// Lets the written keys expire after `ttl`, which is 1 ms to 100 years and is rounded up to milliseconds.
    ///
    /// An increment or an append sets it only if the key has no TTL yet, so a counter expires a fixed time after its
    /// first increment.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.options.ttl_ms = ttl.into().map(ttl_to_ms);
        self
    }
}

impl<T, M: Mode> Task<'_, T, Create, M> {
    /// Makes the keyspace [eventual](crate::eventual), with the data type `resolve`. R and W are a majority.
    pub fn eventual(self, resolve: Resolve) -> Self {
        self.edit(|create| create.resolve = Some(resolve))
    }

    /// Lets the call succeed if the keyspace exists with the same mode and data type. Any number of processes can
    /// then make the call when they start.
    pub fn if_absent(self) -> Self {
        self.edit(|create| create.may_exist = true)
    }
}

impl<T, M: Mode> Task<'_, T, Rows, M> {
    /// Ends the scan after `rows` rows.
    pub fn limit(self, rows: u64) -> Self {
        self.edit(|scan| scan.limit = Some(rows))
    }

    /// Reads the keys in descending order, from the end of the range.
    pub fn reverse(self) -> Self {
        self.edit(|scan| scan.reverse = true)
    }
}

impl<M: Mode> Task<'_, u64, DeleteRange, M> {
    /// Calls `report` after each page, with the number of keys that are deleted so far. A caller that cancels the call
    /// thus knows how far it got.
    pub fn on_progress(self, report: impl FnMut(u64) + Send + 'static) -> Self {
        self.edit(|delete| delete.0 = Some(Box::new(report)))
    }
}

impl<T, M: Mode> Task<'_, T, Subscribe, M> {
    /// Resumes after `cursor`, which may come from another client or process. It must belong to the same cluster,
    /// keyspace, range and part. The first read of the watch tells whether the changes are still kept.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
    /// let saved = client.watch("job/").await?.cursor().to_string();
    /// // No watch runs during this write.
    /// client.put("job/7", "queued").await?;
    /// let mut watch = client.watch("job/").resume(&saved.parse()?).await?;
    /// assert_eq!(watch.next().await.transpose()?.map(|missed| missed.key), Some("job/7".into()));
    /// # Ok(()) });
    /// ```
    pub fn resume(self, cursor: &Cursor) -> Self {
        self.edit(|subscribe| subscribe.cursor = Some(cursor.clone()))
    }

    /// Reports only the keys of [part](Part) `index` of `count`, so that `count` consumers share the watch. Together
    /// they get each write once, and all writes of one key or hash tag go to the same consumer.
    ///
    /// The call fails with [`InvalidInput`](crate::ErrorKind::InvalidInput) unless `index` is from 1 to `count`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
    /// let second_of_three = client.watch("job/").part(2, 3).await?;
    /// assert!(client.watch("job/").part(1, 3).resume(&second_of_three.cursor()).await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn part(self, index: u32, count: u32) -> Self {
        self.edit(|subscribe| subscribe.part = Some(Part::new(index, count).map_err(Error::from)))
    }
}

impl<T, O: Unpin, E> Future for Task<'_, T, O, Async, E> {
    type Output = Result<T, E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T, E>> {
        self.get_mut().poll_result(cx)
    }
}

impl<T, O, M, E> fmt::Debug for Task<'_, T, O, M, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("options", &self.options).finish_non_exhaustive()
    }
}
