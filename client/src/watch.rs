//! The async watch, which drives a [`Watcher`] with the client's calls.

use crate::client::results;
use crate::{Batch, Bytes, Client, Cursor, Error, Event, KeyRange, ShardId, clock};
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{FusedStream, FuturesUnordered, Stream, StreamExt};
use ringkv_session::watch::Watcher;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// The writes to a range of keys, from [`Client::watch`] or [`Client::watch_from`].
///
/// Each write is reported once, in version order within its shard, also across failovers. Writes to different shards
/// have no order. The expiry of a key is not a write. Read the watch with [`Watch::next_batch`], or as a [`Stream`] of
/// single events. The stream ends after the first error that a retry cannot cure. Both ways are cancellation-safe.
///
/// A watch that is not read stops polling. It then holds at most one reply per shard, which is about 256 KiB plus one
/// value or one command. Dropping the watch ends it.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.set_watch_retention("default", Some(std::time::Duration::from_secs(3600))).await?;
/// use futures_util::TryStreamExt;
///
/// let mut watch = client.watch(ringkv::KeyRange::key("leader")).await?;
/// client.put("leader", "ada").await?;
/// let event = watch.try_next().await?.ok_or("the watch has ended")?;
/// assert_eq!(event.value, Some("ada".into()));
/// # Ok(()) });
/// ```
#[must_use = "a watch reports nothing unless it is read"]
pub struct Watch {
    client: Client,
    watcher: Watcher,
    /// The open polls outlive a dropped [`Watch::next_batch`], so no reply is lost.
    polls: FuturesUnordered<BoxFuture<'static, (ShardId, Result<Bytes, Error>)>>,
    /// Whether the stream has returned its last error.
    is_terminated: bool,
}

impl Client {
    /// Starts to watch `range`. The watch reports every write that begins after this call has returned.
    ///
    /// The keyspace must record its changes: run `kvctl keyspace alter NAME --watch 1h`, or call
    /// [`Client::set_watch_retention`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.set_watch_retention("default", Some(std::time::Duration::from_secs(3600))).await?;
    /// let mut watch = client.watch(ringkv::KeyRange::prefix("job/")).await?;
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
    /// - [`Error::WatchDisabled`] if the keyspace does not record its changes.
    /// - [`Error::InvertedRange`] if the range ends before it starts.
    /// - [`Error::Deadline`] if a shard of the range has no leader, and the other errors of [`Client::get`].
    pub async fn watch(&self, range: KeyRange) -> Result<Watch, Error> {
        let mut watch = Watch::new(self, Watcher::new(&*self.map().await?, self.keyspace, range)?);
        let started = |watcher: &mut Watcher| watcher.take_error().map(Err).or(watcher.is_started().then_some(Ok(())));
        poll_fn(|cx| watch.poll_until(cx, started)).await?;
        Ok(watch)
    }

    /// Resumes a watch of `range` after `cursor`, which may come from another client or process.
    ///
    /// The call does not contact the cluster. The first read of the watch tells whether the changes are still kept.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.set_watch_retention("default", Some(std::time::Duration::from_secs(3600))).await?;
    /// use futures_util::TryStreamExt;
    /// use ringkv::KeyRange;
    ///
    /// let saved = client.watch(KeyRange::prefix("job/")).await?.cursor().to_string();
    /// // No watch runs during this write.
    /// client.put("job/7", "queued").await?;
    /// let mut watch = client.watch_from(KeyRange::prefix("job/"), &saved.parse()?).await?;
    /// assert_eq!(watch.try_next().await?.map(|missed| missed.key), Some("job/7".into()));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`Error::WatchCursor`] if the cursor belongs to another cluster, keyspace or range.
    /// - [`Error::InvertedRange`] if the range ends before it starts.
    /// - [`Error::KeyspaceDropped`] if the keyspace was dropped.
    pub async fn watch_from(&self, range: KeyRange, cursor: &Cursor) -> Result<Watch, Error> {
        Ok(Watch::new(self, Watcher::resume(&*self.map().await?, self.keyspace, range, cursor)?))
    }
}

impl Watch {
    fn new(client: &Client, watcher: Watcher) -> Watch {
        Watch { client: client.clone(), watcher, polls: FuturesUnordered::new(), is_terminated: false }
    }

    /// Waits for the next events, without a time limit. A batch never ends inside an atomic command.
    ///
    /// If only other keys of the keyspace are written, the call returns a batch without events after a quarter of the
    /// retention. Its cursor replaces the saved one, which would otherwise fall out of the retention.
    ///
    /// # Errors
    /// After an error with [`Advice::Retry`](crate::Advice::Retry), the same watch continues without a gap. That is
    /// [`Error::Deadline`] if a shard had no leader for the call timeout. The following errors end the watch, and every
    /// later call repeats them:
    ///
    /// - [`Error::Compacted`] if the next changes are no longer kept.
    /// - [`Error::WatchDisabled`] if the keyspace no longer records its changes.
    /// - [`Error::WatchCursor`] if the cluster has never had the position of the cursor.
    /// - [`Error::KeyspaceDropped`], [`Error::Closed`] and [`Error::Forked`].
    pub async fn next_batch(&mut self) -> Result<Batch, Error> {
        poll_fn(|cx| self.poll_until(cx, |watcher| watcher.next_batch(clock::now()))).await
    }

    /// Like [`Watch::next_batch`], but returns `None` if no batch arrives within `timeout`.
    pub async fn next_batch_timeout(&mut self, timeout: Duration) -> Result<Option<Batch>, Error> {
        let client = self.client.clone();
        match select(pin!(self.next_batch()), pin!(client.sleep(timeout))).await {
            Either::Left((batch, _)) => batch.map(Some),
            Either::Right((slept, _)) => slept.map(|()| None),
        }
    }

    /// Returns the position after the last event that this watch has returned, in a batch or from the stream.
    pub fn cursor(&self) -> Cursor {
        self.watcher.cursor().clone()
    }

    /// Continues on `client`, which has the same keyspace.
    pub(crate) fn move_to(&mut self, client: Client) {
        (self.client, self.polls) = (client, FuturesUnordered::new());
        self.watcher.on_polls_cancelled();
    }

    /// Polls the shards until `take` returns the watcher's output.
    fn poll_until<T>(&mut self, cx: &mut Context<'_>, take: impl Fn(&mut Watcher) -> Option<T>) -> Poll<T> {
        loop {
            if let Some(output) = take(&mut self.watcher) {
                return Poll::Ready(output);
            }
            while let Some((shard, call)) = self.watcher.next_poll() {
                let calls = self.client.calls.clone();
                let poll = async move { (shard, results::query(calls.submit(call).await).map(|reply| reply.payload)) };
                self.polls.push(Box::pin(poll));
            }
            let mut has_replies = false;
            while let Poll::Ready(Some((shard, payload))) = self.polls.poll_next_unpin(cx) {
                self.watcher.on_reply(shard, payload);
                has_replies = true;
            }
            if !has_replies {
                return Poll::Pending;
            }
        }
    }
}

impl Stream for Watch {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        let item = ready!(self.poll_until(cx, Watcher::next_event));
        self.is_terminated = item.is_err() && self.watcher.has_ended();
        Poll::Ready(Some(item))
    }
}

impl FusedStream for Watch {
    fn is_terminated(&self) -> bool {
        self.is_terminated
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("cursor", &format_args!("{}", self.watcher.cursor())).finish_non_exhaustive()
    }
}
