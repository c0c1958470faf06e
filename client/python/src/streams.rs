//! Scans and watches, whose state outlives a call.

use std::collections::VecDeque;
use std::convert::identity;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use ringkv::Bytes;
use ringkv::blocking::{Blocking, Client};
use ringkv::internal::binding::{self, Begin};
use ringkv::scan::Row;
use ringkv::watch::{Cursor, Event};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::arguments::MaybeTime;
use crate::call::{Call, locked, none};
use crate::client::with;

/// Reserves `state` for one call. A second reader is refused, as by a generator, because it would get only some items.
pub fn reserve<T>(state: &Arc<AsyncMutex<T>>) -> PyResult<OwnedMutexGuard<T>> {
    let in_use = |_| PyRuntimeError::new_err("another thread or task is reading this iterator; give each its own");
    state.clone().try_lock_owned().map_err(in_use)
}

/// The fields of Python's `Row`.
pub type RowFields = (Bytes, Bytes, u64, Option<Duration>);

pub fn row_fields(row: Row) -> RowFields {
    (row.key, row.value, row.version, row.ttl)
}

/// The keyword arguments of a scan, in this order.
pub struct ScanOptions {
    limit: Option<u64>,
    reverse: bool,
    keys_only: bool,
    part: Option<(u32, u32)>,
    timeout: MaybeTime,
}

impl FromPyObject<'_, '_> for ScanOptions {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<ScanOptions> {
        let (limit, reverse, keys_only, part, timeout) = object.extract()?;
        Ok(ScanOptions { limit, reverse, keys_only, part, timeout })
    }
}

#[pyclass(frozen)]
pub struct Scan {
    client: Client,
    state: Arc<AsyncMutex<ScanState>>,
}

struct ScanState {
    scan: ringkv::scan::Scan<Blocking>,
    rows: VecDeque<Row>,
}

impl Scan {
    pub fn new(client: &Client, scan: ringkv::scan::Scan<Blocking>, options: ScanOptions) -> Scan {
        let scan = if options.reverse { scan.reverse() } else { scan };
        let scan = if options.keys_only { scan.keys_only() } else { scan };
        let scan = with(scan, options.limit, |scan, limit| scan.limit(limit));
        let scan = with(scan, options.part, |scan, (index, count)| scan.part(index, count));
        let scan = with(scan, options.timeout.0, |scan, timeout| scan.timeout(timeout));
        Scan { client: client.clone(), state: Arc::new(AsyncMutex::new(ScanState { scan, rows: VecDeque::new() })) }
    }
}

#[pymethods]
impl Scan {
    /// Reads the next page. The rows stay here, so an interrupt after the wait loses none.
    fn fetch(&self) -> PyResult<Call> {
        let mut state = reserve(&self.state)?;
        let fetch = async move {
            if state.rows.is_empty()
                && let Some(page) = state.scan.next_page().begin(None).await?
            {
                state.rows = page.rows.into();
            }
            Ok(())
        };
        Ok(Call::new(&self.client, fetch, none))
    }

    /// Returns `None` if a fetch is due, and after a fetch at the end of the scan.
    fn pop(&self) -> PyResult<Option<RowFields>> {
        Ok(reserve(&self.state)?.rows.pop_front().map(row_fields))
    }
}

type OpenWatch = ringkv::watch::Watch<Blocking>;

enum WatchState {
    /// The waker is that of the call which waits for an event.
    Open(Box<OpenWatch>, Waker),
    Closed(Cursor),
}

/// The state is locked only during a poll, so another thread can read the cursor or close the watch at any time.
#[pyclass(frozen)]
pub struct Watch {
    client: Client,
    state: Arc<Mutex<WatchState>>,
    reader: Arc<AsyncMutex<()>>,
}

fn event_fields(event: Event) -> (Bytes, Option<Bytes>, u64, Option<Duration>, bool) {
    (event.key, event.value, event.version, event.ttl, event.is_expiry)
}

impl Watch {
    pub fn new(client: Client, watch: OpenWatch) -> Watch {
        let state = WatchState::Open(Box::new(watch), Waker::noop().clone());
        Watch { client, state: Arc::new(Mutex::new(state)), reader: Arc::default() }
    }

    /// Returns a future that calls `poll`, and ends with `None` once the watch is closed.
    fn read<T>(
        &self,
        poll: fn(&mut OpenWatch, &mut Context<'_>) -> Poll<Option<ringkv::Result<T>>>,
    ) -> PyResult<impl Future<Output = ringkv::Result<Option<T>>> + use<T>> {
        let reservation = reserve(&self.reader)?;
        let state = self.state.clone();
        Ok(poll_fn(move |cx| {
            let _kept_until_the_drop = &reservation;
            let WatchState::Open(watch, waker) = &mut *locked(&state) else { return Poll::Ready(Ok(None)) };
            waker.clone_from(cx.waker());
            poll(watch, cx).map(Option::transpose)
        }))
    }
}

#[pymethods]
impl Watch {
    fn next_event(&self) -> PyResult<Call> {
        Ok(Call::new(&self.client, self.read(binding::poll_event)?, |event| event.map(event_fields)))
    }

    fn next_batch(&self, timeout: MaybeTime) -> PyResult<Call> {
        // `next_batch` is cancellation-safe, so each poll may begin it anew.
        let batch = self.read(|watch, cx| std::pin::pin!(watch.next_batch().begin(None)).poll_unpin(cx).map(Some))?;
        let client = self.client.clone();
        let events = async move {
            let Some(batch) = binding::wait_for(&client, batch, timeout.0.unwrap_or(Duration::MAX)).await? else {
                return Ok(Some(Vec::new()));
            };
            Ok(batch?.map(|batch| batch.events.into_iter().map(event_fields).collect()))
        };
        Ok(Call::new(&self.client, events, identity))
    }

    fn cursor(&self) -> String {
        match &*locked(&self.state) {
            WatchState::Open(watch, _) => watch.cursor().to_string(),
            WatchState::Closed(cursor) => cursor.to_string(),
        }
    }

    fn is_behind(&self) -> bool {
        matches!(&*locked(&self.state), WatchState::Open(watch, _) if watch.is_behind())
    }

    fn close(&self) {
        let mut state = locked(&self.state);
        if let WatchState::Open(watch, waker) = &*state {
            waker.wake_by_ref();
            *state = WatchState::Closed(watch.cursor());
        }
    }
}
