//! Async range scans. Items are read in chunks on the thread pool.

use crate::asynchronous::{pool, pool_result};
use crate::{Error, Range};
use bytes::Bytes;
use futures_core::Stream;
use ringkv_storage::disk::blocking_thread::OneshotReceiver;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::replace;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Number of items in the first chunk and in the largest chunk.
const CHUNK_ITEMS: std::ops::RangeInclusive<usize> = 16..=1024;
/// A chunk ends once its keys and values reach this size.
const CHUNK_BYTES_MAX: usize = 256 << 10;

type Item = Result<(Bytes, Bytes), Error>;

/// An async iterator over a tree's keys and values, in key order, as of its creation. See [`Range`].
///
/// Use [`AsyncRange::next`] or the [`Stream`] implementation. Items are read ahead in chunks that start at 16 items and
/// double, up to 1,024 items or 256 KiB. The range ends after an error.
#[derive(Debug)]
pub struct AsyncRange {
    buffered: VecDeque<Item>,
    /// Number of items to read in the next chunk.
    chunk_items: usize,
    state: FetchState,
}

#[derive(Debug)]
enum FetchState {
    Idle(Box<Range>),
    InFlight(OneshotReceiver<Chunk>),
    Done,
}

/// The items read, and the remaining range unless it is exhausted.
type Chunk = (VecDeque<Item>, Option<Box<Range>>);

impl AsyncRange {
    pub(super) fn new(range: Range) -> AsyncRange {
        AsyncRange {
            buffered: VecDeque::new(),
            chunk_items: *CHUNK_ITEMS.start(),
            state: FetchState::Idle(Box::new(range)),
        }
    }

    /// Reverses the direction, so that iteration goes from the last key to the first.
    ///
    /// # Panics
    /// If iteration has already started.
    pub fn reverse(mut self) -> AsyncRange {
        let FetchState::Idle(range) = replace(&mut self.state, FetchState::Done) else {
            panic!("cannot reverse a range after iteration has started")
        };
        AsyncRange::new(range.reverse())
    }

    /// Returns the next key and value, or `None` at the end.
    ///
    /// This method is cancel-safe: if the future is dropped, the next call resumes without losing an item.
    ///
    /// # Errors
    /// As [`Range::next_borrowed`].
    pub async fn next(&mut self) -> Option<Result<(Bytes, Bytes), Error>> {
        poll_fn(|cx| self.poll_item(cx)).await
    }

    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        loop {
            if let Some(item) = self.buffered.pop_front() {
                return Poll::Ready(Some(item));
            }
            let response = match &mut self.state {
                FetchState::InFlight(response) => ready!(Pin::new(response).poll(cx)),
                FetchState::Done => return Poll::Ready(None),
                FetchState::Idle(_) => {
                    self.start_fetch();
                    continue;
                }
            };
            let (entries, rest) = match pool_result(response.map(Ok)) {
                Ok(chunk) => chunk,
                Err(error) => (VecDeque::from([Err(error)]), None),
            };
            self.buffered = entries;
            self.state = rest.map_or(FetchState::Done, FetchState::Idle);
        }
    }

    /// Starts reading the next chunk on the pool.
    fn start_fetch(&mut self) {
        if let FetchState::Idle(range) = replace(&mut self.state, FetchState::Done) {
            let items = self.chunk_items;
            self.chunk_items = (items * 2).min(*CHUNK_ITEMS.end());
            self.state = FetchState::InFlight(pool::run(move || read_chunk(range, items)));
        }
    }
}

fn read_chunk(mut range: Box<Range>, items: usize) -> Chunk {
    let mut entries = VecDeque::new();
    let mut bytes = 0;
    while entries.len() < items && bytes < CHUNK_BYTES_MAX {
        let Some(item) = range.next() else { return (entries, None) };
        bytes += item.as_ref().map_or(0, |(key, value)| key.len() + value.len());
        entries.push_back(item);
    }
    (entries, Some(range))
}

impl Stream for AsyncRange {
    type Item = Result<(Bytes, Bytes), Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_item(cx)
    }
}
