//! Watches, which report the writes to a range of keys. [`Client::watch`] starts one.

pub use ringkv_session::watch::{Cursor, Event};

use crate::bytes::detach;
use crate::client::results;
use crate::driver::clock;
use crate::fork::Process;
use crate::internal::{ClientExt, Detail};
use crate::key::IntoRange;
use crate::request::{Async, Mode, Options, Plain, Subscribe, Task};
use crate::{Client, Error, ErrorKind, Result};
use futures_util::future::BoxFuture;
use futures_util::stream::{FusedStream, FuturesUnordered, Stream, StreamExt};
use ringkv_session::watch::{RETRY_DELAY, Watcher};
use ringkv_session::{Command, QueryReply, ShardId};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The writes to a range of keys, from [`Client::watch`]. The watch of a blocking client is an [`Iterator`].
///
/// Each write is reported once, in version order within its shard, also across failovers. Writes to different shards
/// have no order. The [expiry](Event::is_expiry) of a key is reported too, about 0.5 s after its TTL has ended.
///
/// Read the watch with [`Watch::next_batch`], [`Watch::next`], or as a [`Stream`] of single events. All ways are
/// cancellation-safe. The watch outlasts an outage by itself, and [is behind](Watch::is_behind) meanwhile. Each error
/// is therefore final, and ends the stream.
///
/// A watch that is not read stops polling. It then holds at most one reply per shard, which is about 256 KiB plus one
/// value or one command. Dropping the watch ends it.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
/// let mut watch = client.watch(ringkv::KeyRange::key("leader")).await?;
/// client.put("leader", "ada").await?;
/// let event = watch.next().await.ok_or("the watch has ended")??;
/// assert_eq!(event.value, Some("ada".into()));
/// # Ok(()) });
/// ```
#[must_use = "a watch reports nothing unless it is read"]
pub struct Watch<M = Async> {
    pub(crate) client: Client<M>,
    watcher: Watcher,
    /// The open polls outlive a dropped [`Watch::next_batch`], so no reply is lost.
    polls: FuturesUnordered<BoxFuture<'static, (ShardId, Result<QueryReply, Detail>)>>,
    /// The process that has opened the polls.
    process: Process,
    /// Whether the stream has returned its last error.
    is_terminated: bool,
}

/// Consecutive events of a watch. A batch never ends inside an atomic command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch<V = crate::Bytes> {
    /// The events, in version order within each shard. The list may be empty.
    pub events: Vec<Event<V>>,
    /// The position after the events. Save it once they are handled.
    pub cursor: Cursor,
}

impl<M: Mode> Client<M> {
    /// Starts to watch a prefix or a [range](IntoRange). The watch reports every write that begins after this call has
    /// returned. For a single key, pass [`KeyRange::key`](crate::KeyRange::key).
    ///
    /// The keyspace must record its changes: run `kvctl keyspace alter NAME --watch 1h`, or call
    /// [`Client::set_watch_retention`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
    /// let mut watch = client.watch("job/").await?;
    /// client.put("job/7", "queued").await?;
    /// let mut changed = Vec::new();
    /// while changed.is_empty() {
    ///     let batch = watch.next_batch().await?;
    ///     changed.extend(batch.events.into_iter().map(|event| event.key));
    ///     println!("resume from {}", batch.cursor);
    /// }
    /// assert_eq!(changed, ["job/7"]);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] if the keyspace does not record its changes, the range ends before it starts, the
    ///   [`part`](Task::part) is invalid, or the cursor of [`resume`](Task::resume) belongs to another watch.
    /// - [`ErrorKind::Timeout`] if a shard of the range has no leader, and the other errors of [`Client::get`].
    pub fn watch(&self, range: impl IntoRange) -> Task<'static, Watch<M>, Subscribe, M> {
        let range = range.into_range();
        self.task(|client, options, Subscribe { cursor, part }| async move {
            let part = part.transpose()?.unwrap_or_default();
            let limit = client.time_limit(options)?;
            let map = client.map().run(options).await?;
            let watcher = Watcher::of_part(&map, client.keyspace, range, part)?;
            if let Some(cursor) = cursor {
                return Ok(Watch::new(&client, watcher.after(&cursor)?));
            }
            let mut watch = Watch::new(&client, watcher);
            let started = |watcher: &mut Watcher| watcher.error().map(Err).or(watcher.is_started().then_some(Ok(())));
            let late =
                || Error::new(ErrorKind::Timeout, "the watch did not start in time; retry, or raise the timeout");
            let timeout = client.has_explicit_timeout(options)?.then(|| limit.left());
            watch.take_within(timeout, started).await?.ok_or_else(late)?;
            Ok(watch)
        })
    }
}

fn detach_event(mut event: Event) -> Event {
    event.key = detach(event.key);
    event.value = event.value.map(detach);
    event
}

/// Takes an output from a watcher, if it has one.
type Take<T> = fn(&mut Watcher) -> Option<Result<T, Detail>>;

impl<M: Mode> Watch<M> {
    fn new(client: &Client<M>, watcher: Watcher) -> Self {
        let polls = FuturesUnordered::new();
        let process = Process::current();
        Watch { client: client.clone(), watcher, polls, process, is_terminated: false }
    }

    /// Waits for the next events, by default without a time limit. At a timeout, it returns a batch without events.
    ///
    /// If only other keys of the keyspace are written, the call returns a batch without events after a quarter of the
    /// retention. Its cursor replaces the saved one, which would otherwise fall out of the retention. The call
    /// also returns when [`Watch::is_behind`] changes.
    ///
    /// # Errors
    /// Each error ends the watch, and every later call repeats it:
    ///
    /// - [`ErrorKind::Compacted`] if the next changes are no longer kept.
    /// - [`ErrorKind::InvalidInput`] if the keyspace no longer records its changes, or the cluster has never had the
    ///   position of the cursor.
    /// - [`ErrorKind::NoKeyspace`], [`ErrorKind::AccessDenied`] and [`ErrorKind::Closed`].
    /// - Any error with [`Advice::Reconnect`](crate::Advice::Reconnect) if another cluster has replaced this one.
    pub fn next_batch(&mut self) -> Task<'_, Batch, Plain, M> {
        self.client.clone().task(move |_, options, _| async move {
            Ok(match self.take_within(options.timeout, |watcher| watcher.next_batch(clock::now())).await? {
                Some(batch) => {
                    Batch { events: batch.events.into_iter().map(detach_event).collect(), cursor: batch.cursor }
                }
                None => Batch { events: Vec::new(), cursor: self.cursor() },
            })
        })
    }

    /// Returns the position after the last event that this watch has returned, in a batch or from the stream.
    pub fn cursor(&self) -> Cursor {
        self.watcher.cursor().clone()
    }

    /// Returns whether a shard has not answered for the client's call timeout, so that its newest writes may be
    /// missing. The watch reports them once the shard is back. The result changes only while the watch is read.
    pub fn is_behind(&self) -> bool {
        self.watcher.outage().is_some()
    }

    async fn take_within<T>(&mut self, timeout: Option<std::time::Duration>, take: Take<T>) -> Result<Option<T>> {
        let client = self.client.clone();
        let output = poll_fn(|cx| self.poll_until(cx, take));
        match timeout {
            Some(timeout) => client.wait_for(output, timeout).await?.transpose(),
            None => output.await.map(Some),
        }
    }

    pub(crate) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Event>>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        let item = ready!(self.poll_until(cx, |watcher| watcher.next_event(clock::now())));
        self.is_terminated = item.is_err() && self.watcher.error().is_some();
        Poll::Ready(Some(item.map(detach_event)))
    }

    /// Polls the shards until `take` returns the watcher's output.
    fn poll_until<T>(&mut self, cx: &mut Context<'_>, take: Take<T>) -> Poll<Result<T>> {
        // Otherwise the open polls would time out while the application handles a batch.
        self.client.mode.keep_driving()?;
        let calls = self.client.mode.calls()?;
        if !self.process.is_current() {
            self.process = Process::current();
            self.polls = FuturesUnordered::new();
            self.watcher.on_polls_cancelled();
        }
        loop {
            if let Some(output) = take(&mut self.watcher) {
                return Poll::Ready(Ok(output?));
            }
            while let Some((shard, call)) = self.watcher.next_poll() {
                let calls = calls.clone();
                let pause = Options::within(RETRY_DELAY).call(Command::Sleep);
                self.polls.push(Box::pin(async move {
                    let reply = results::query(calls.submit(call).await);
                    if reply.is_err() {
                        let _always_times_out = calls.submit(pause).await;
                    }
                    (shard, reply)
                }));
            }
            let was_behind = self.is_behind();
            let mut has_replies = false;
            while let Poll::Ready(Some((shard, reply))) = self.polls.poll_next_unpin(cx) {
                self.watcher.on_reply(shard, reply);
                has_replies = true;
            }
            match self.watcher.outage() {
                _ if !has_replies => return Poll::Pending,
                Some(cause) if !was_behind => tracing::warn!("a watch is behind, and goes on by itself: {cause}"),
                None if was_behind && self.watcher.error().is_none() => tracing::info!("a watch is no longer behind"),
                _ => {}
            }
        }
    }
}

impl Watch {
    /// Waits for the next event or an error of [`Watch::next_batch`]. Returns `None` once the watch has ended.
    pub async fn next(&mut self) -> Option<Result<Event>> {
        poll_fn(|cx| self.poll_event(cx)).await
    }
}

impl Stream for Watch {
    type Item = Result<Event>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(cx)
    }
}

impl FusedStream for Watch {
    fn is_terminated(&self) -> bool {
        self.is_terminated
    }
}

impl<M: Mode> fmt::Debug for Watch<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("cursor", &format_args!("{}", self.watcher.cursor())).finish_non_exhaustive()
    }
}
