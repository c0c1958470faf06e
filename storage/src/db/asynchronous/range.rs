//! Walking keys in their order, some at a time in a thread that may wait.

use crate::db::asynchronous::{pool, pool_result};
use crate::db::{Error, Range};
use crate::disk::blocking_thread::OneshotReceiver;
use bytes::Bytes;
use futures_core::Stream;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::replace;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Items that are walked at once: at first, and at most.
const CHUNK_ITEMS: std::ops::RangeInclusive<usize> = 16..=1024;
/// No more are walked when those that are there have so many bytes.
const CHUNK_BYTES_MAX: usize = 256 << 10;

type Item = Result<(Bytes, Bytes), Error>;

/// Keys and values of a tree, in order, as they were when it was made; as [`Range`].
///
/// [`AsyncRange::next`] gives them one by one; it is a [`Stream`] too. They are read ahead: 16 at first, then twice as many each time,
/// up to 1,024 or 256 KiB. After an error it ends.
#[derive(Debug)]
pub struct AsyncRange {
    buffered: VecDeque<Item>,
    /// How many to walk at once.
    chunk_items: usize,
    state: FetchState,
}

#[derive(Debug)]
enum FetchState {
    Idle(Box<Range>),
    InFlight(OneshotReceiver<Chunk>),
    Done,
}

/// What was walked at once, and the rest unless that was all.
type Chunk = (VecDeque<Item>, Option<Box<Range>>);

impl AsyncRange {
    pub(super) fn new(range: Range) -> AsyncRange {
        AsyncRange {
            buffered: VecDeque::new(),
            chunk_items: *CHUNK_ITEMS.start(),
            state: FetchState::Idle(Box::new(range)),
        }
    }

    /// The same from the last key to the first, to be said before the first step.
    ///
    /// # Panics
    /// When it has begun.
    pub fn reverse(mut self) -> AsyncRange {
        let FetchState::Idle(range) = replace(&mut self.state, FetchState::Done) else {
            panic!("a walk does not turn around")
        };
        AsyncRange::new(range.reverse())
    }

    /// The next key with its value; none at the end. A future that is dropped half way loses nothing: the next one goes on with it.
    ///
    /// # Errors
    /// As a step of a [`Range`].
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
            (self.buffered, self.state) = (entries, rest.map_or(FetchState::Done, FetchState::Idle));
        }
    }

    /// Has the next items walked.
    fn start_fetch(&mut self) {
        if let FetchState::Idle(range) = replace(&mut self.state, FetchState::Done) {
            let items = self.chunk_items;
            self.chunk_items = (items * 2).min(*CHUNK_ITEMS.end());
            self.state = FetchState::InFlight(pool::run(move || read_chunk(range, items)));
        }
    }
}

fn read_chunk(mut range: Box<Range>, items: usize) -> Chunk {
    let (mut entries, mut bytes) = (VecDeque::new(), 0);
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
