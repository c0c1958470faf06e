//! Watches whose events have typed values.

use super::{Codec, Typed};
use crate::key::IntoRange;
use crate::request::{Async, Mode, Plain, Subscribe, Task};
use crate::watch::{Batch, Cursor, Event, Watch};
use crate::{Client, Result};
use futures_util::stream::{FusedStream, Stream};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A [`Watch`] whose events have values of the type `T`, from [`Typed::watch`].
///
/// A value that does not decode is reported once, as `InvalidData`. The watch then goes on with all other events.
#[derive(Debug)]
#[must_use = "a watch reports nothing unless it is read"]
pub struct TypedWatch<T, M: Mode = Async> {
    pub(crate) raw: Watch<M>,
    decode: fn(Event) -> Result<Event<T>>,
    /// The events of the last raw batch that the caller has not received yet.
    held: VecDeque<Result<Event<T>>>,
    /// The position before that batch.
    before_held: Cursor,
}

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Client<M>> {
    /// Starts to watch a prefix or a range, like [`Client::watch`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
    /// let prices = client.typed::<u32>();
    /// let mut watch = prices.watch("price/").await?;
    /// prices.put("price/tea", 3).await?;
    /// assert_eq!(watch.next().await.ok_or("the watch has ended")??.value, Some(3));
    /// # Ok(()) });
    /// ```
    pub fn watch(&self, range: impl IntoRange) -> Task<'static, TypedWatch<T, M>, Subscribe, M> {
        self.raw.watch(range).convert(|raw| {
            Ok(TypedWatch { before_held: raw.cursor(), raw, decode: Self::decode_event, held: VecDeque::new() })
        })
    }

    fn decode_event(event: Event) -> Result<Event<T>> {
        let value = event.value.as_deref().map(|bytes| Self::decode_at(&event.key, bytes)).transpose()?;
        Ok(event.with_value(value))
    }
}

impl<T: Send, M: Mode> TypedWatch<T, M> {
    /// Waits for the next events, like [`Watch::next_batch`].
    pub fn next_batch(&mut self) -> Task<'_, Batch<T>, Plain, M> {
        self.raw.client.clone().task(move |_, options, _| async move {
            if self.held.is_empty() {
                self.before_held = self.raw.cursor();
                let batch = self.raw.next_batch().run(options).await?;
                self.held = batch.events.into_iter().map(self.decode).collect();
            }
            if let Some(first_error) = self.held.iter().position(Result::is_err) {
                self.held.remove(first_error).transpose()?;
            }
            Ok(Batch { events: self.held.drain(..).flatten().collect(), cursor: self.raw.cursor() })
        })
    }

    /// Like [`Watch::cursor`]. After a batch has failed to decode, it stays before that batch until the rest is read.
    pub fn cursor(&self) -> Cursor {
        if self.held.is_empty() { self.raw.cursor() } else { self.before_held.clone() }
    }

    /// Like [`Watch::is_behind`].
    pub fn is_behind(&self) -> bool {
        self.raw.is_behind()
    }

    pub(crate) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Event<T>>>> {
        match self.held.pop_front() {
            Some(event) => Poll::Ready(Some(event)),
            None => self.raw.poll_event(cx).map(|event| Some(event?.and_then(self.decode))),
        }
    }
}

impl<T: Send> TypedWatch<T> {
    /// Waits for the next event, like [`Watch::next`].
    pub async fn next(&mut self) -> Option<Result<Event<T>>> {
        poll_fn(|cx| self.poll_event(cx)).await
    }
}

impl<T, M: Mode> Unpin for TypedWatch<T, M> {}

impl<T: Send> Stream for TypedWatch<T> {
    type Item = Result<Event<T>>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(cx)
    }
}

impl<T: Send> FusedStream for TypedWatch<T> {
    fn is_terminated(&self) -> bool {
        self.raw.is_terminated()
    }
}
