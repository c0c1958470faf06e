//! Backpressure for batches. They are sent in slices, so that they fill neither the session's memory nor its queues.
//!
//! Only the caller starts slices, but a started one ends without it. A batch that is not polled thus keeps no room in a
//! window, and holds the results of a few slices at most.

use super::batch::get_packed;
use super::{TimeLimit, results};
use crate::bytes::detach_value;
use crate::driver::clock;
use crate::internal::ErrorExt;
use crate::request::{Mode, Options};
use crate::{Bytes, Client, Outcome, Result, Value, WriteAck};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use ringkv_session::{Admission, Cause, Command, Error as Detail, Failure, KEY_OVERHEAD_BYTES, Keys};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::unconstrained;

/// A batch up to this size is a small call, and never waits for a window.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The same limit for the keys of a read, whose values have unknown sizes.
const SMALL_KEYS_MAX: usize = 16;
/// A larger batch is a bulk call, which waits under overload instead of being refused.
const BULK_BYTES_MIN: usize = 256 << 10;
/// The most keys in the first slice of a read, which measures the values.
const PROBE_KEYS_MAX: usize = 1024;
/// The longest time for which the other slices wait for that first one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The expected size of a value until a client has read its first slice.
const VALUE_BYTES_ASSUMED: usize = 256 << 10;
/// The size at which a slice ends.
pub(super) const SLICE_BYTES: usize = 4 << 20;
/// A slice whose values exceed this size was too long. Its other keys go into new slices.
const RESULT_BYTES_MAX: u32 = 16 << 20;
/// The most bytes that the slices of a window have in flight. It is half of the default windows to one store.
const WINDOW_BYTES: usize = 32 << 20;

type Pair = (Bytes, Bytes);
type Found = Vec<Result<Option<Value>>>;

/// A call that starts once the window has room for it.
pub(super) struct SliceCall<M, T>(Box<Start<M, T>>);

type Start<M, T> = dyn FnOnce(Flow<M>) -> BoxFuture<'static, Result<T>> + Send;

impl<M: Mode, T> SliceCall<M, T> {
    pub fn new<F: Future<Output = Result<T>> + Send + 'static>(
        start: impl FnOnce(Flow<M>) -> F + Send + 'static,
    ) -> Self {
        SliceCall(Box::new(|flow| start(flow).boxed()))
    }
}

/// The state that all batches of a client and its clones share.
pub(super) struct Windows {
    pub writes: Arc<Window>,
    reads: Arc<Window>,
    /// The mean size of the values in the last slice that was read.
    value_bytes: AtomicUsize,
}

/// The room for slices in one direction.
pub(super) struct Window {
    /// One permit for each byte in flight.
    bytes: Semaphore,
    /// The boot time at which a slice last succeeded.
    progress_ns: AtomicU64,
}

impl Window {
    fn record_progress<T>(&self, results: &[Result<T>]) {
        if results.iter().all(Result::is_ok) {
            self.progress_ns.store(clock::now().boot_ns, Relaxed);
        }
    }
}

impl Default for Windows {
    fn default() -> Windows {
        let window = || Arc::new(Window { bytes: Semaphore::new(WINDOW_BYTES), progress_ns: 0.into() });
        Windows { writes: window(), reads: window(), value_bytes: VALUE_BYTES_ASSUMED.into() }
    }
}

/// One batch's use of a window.
#[derive(Clone)]
pub(super) struct Flow<M> {
    client: Client<M>,
    window: Arc<Window>,
    options: Options,
    limit: TimeLimit,
    /// The batch may exceed `limit` for this long after the window's last progress. Zero if the user set a timeout.
    extension: Duration,
}

impl<M: Mode> Flow<M> {
    /// Fixes the timeout, for a batch of single calls. Each group of them could otherwise time out in turn.
    pub fn without_extension(self) -> Self {
        Flow { extension: Duration::ZERO, ..self }
    }

    fn left(&self) -> Duration {
        let idle_ns = clock::now().boot_ns.saturating_sub(self.window.progress_ns.load(Relaxed));
        self.limit.left().max(self.extension.saturating_sub(Duration::from_nanos(idle_ns)))
    }

    /// Returns the options for the next call.
    pub fn options(&self) -> Options {
        Options { timeout: Some(self.left()), ..self.options }
    }

    /// Waits until the window has room for `bytes`.
    async fn reserve(&self, bytes: usize) -> Result<impl Send> {
        // If there is room, the first poll submits the batch, even if the task's budget is used up.
        let mut acquire = pin!(unconstrained(self.window.bytes.acquire_many(bytes.min(WINDOW_BYTES) as u32)));
        loop {
            if let Some(permits) = self.client.wait_for(&mut acquire, self.left()).await? {
                return Ok(permits);
            }
            if self.left().is_zero() {
                return Err(Detail::Deadline(Box::new(Failure::new(Outcome::NotApplied, Cause::NotSent))).into());
            }
        }
    }

    /// Runs `call` with room for `bytes` in the window. Neither the wait nor the call depends on further polls.
    pub async fn run<T: Send + 'static>(&self, bytes: usize, call: SliceCall<M, T>) -> Result<T> {
        let flow = self.clone();
        let admitted = async move {
            let _permits = flow.reserve(bytes).await?;
            (call.0)(flow.clone()).await
        };
        self.client.mode.calls()?.run_in_background(admitted).await
    }

    /// Runs the call for each of `slices` as the window allows, and returns the results in order.
    async fn send<I, T: Clone + Send + 'static>(
        &self,
        slices: impl Iterator<Item = (Vec<I>, usize)>,
        call_for: impl Fn(Vec<I>) -> SliceCall<M, Vec<Result<T>>>,
    ) -> Vec<Result<T>> {
        let call_for = &call_for;
        let results = stream::iter(slices).map(|(slice, bytes)| async move {
            let count = slice.len();
            let results = self.run(bytes, call_for(slice)).await.unwrap_or_else(|error| vec![Err(error); count]);
            // This counts the slice again, so that a batch goes on after its caller has paused for long.
            self.window.record_progress(&results);
            results
        });
        results.buffered(WINDOW_BYTES / SLICE_BYTES).concat().await
    }
}

impl<M: Mode> Client<M> {
    pub(super) fn windows(&self) -> Result<&Windows> {
        Ok(&self.mode.calls()?.admission()?.windows)
    }

    /// Starts the timeout of a batch of `bytes`.
    pub(super) fn flow(&self, window: &Arc<Window>, bytes: usize, options: Options) -> Result<Flow<M>> {
        let config = self.mode.calls()?.config();
        let default_ms = config.call_timeout_ms.saturating_add(config.call_timeout_ms_per_mib * (bytes as u64 >> 20));
        let limit = TimeLimit::start(options.timeout.unwrap_or(Duration::from_millis(default_ms)));
        let is_default = options.timeout.is_none() && config.call_timeout_ms_per_mib > 0;
        let extension = Duration::from_millis(if is_default { config.call_timeout_ms } else { 0 });
        let admission = if bytes >= BULK_BYTES_MIN { Admission::Exempt } else { options.admission };
        let options = Options { admission, ..options };
        Ok(Flow { client: self.clone(), window: window.clone(), options, limit, extension })
    }

    /// Reads `keys`. A slice also counts the values that it is expected to return.
    pub(super) async fn get_keys(&self, keys: Keys, options: Options) -> Result<Found> {
        if keys.len() <= SMALL_KEYS_MAX && keys.bytes() <= SMALL_BYTES_MAX {
            return self.get_slice(keys, options, None).await;
        }
        let windows = self.windows()?;
        let keys = Arc::new(keys);
        let key = |at: usize| keys.get(at).unwrap_or_default();
        let flow = self.flow(&windows.reads, keys.bytes() + keys.len() * KEY_OVERHEAD_BYTES, options)?;
        let value_bytes = Arc::new(AtomicUsize::new(windows.value_bytes.load(Relaxed)));
        let sized = |at: usize| (at, key(at).len() + KEY_OVERHEAD_BYTES + value_bytes.load(Relaxed));
        let read = |slice: Vec<usize>| read_call(keys.clone(), slice, value_bytes.clone(), false);
        // The first slice goes alone.
        let probe = |slice: Vec<usize>| read_call(keys.clone(), slice, value_bytes.clone(), true);
        let mut results = flow.send(slices((0..keys.len().min(PROBE_KEYS_MAX)).map(sized)).take(1), probe).await;
        if results.len() < keys.len() {
            results.truncate(results.iter().take_while(|result| result.is_ok()).count());
            results.extend(flow.send(slices((results.len()..keys.len()).map(sized)), read).await);
        }
        // A slice returns at least one value before it reaches its limit, so each round has fewer keys.
        loop {
            let is_unread = |at: &usize| matches!(results[*at].detail(), Some(Detail::ResultLimit));
            let unread: Vec<usize> = (0..results.len()).filter(is_unread).collect();
            if unread.is_empty() {
                return Ok(results);
            }
            let found = flow.send(slices(unread.clone().into_iter().map(sized)), read).await;
            unread.into_iter().zip(found).for_each(|(at, found)| results[at] = found);
        }
    }

    async fn get_slice(&self, keys: Keys, options: Options, max_bytes: Option<u32>) -> Result<Found> {
        let found = get_packed(self.mode.calls()?, self.keyspace, Ok(keys), options, max_bytes).await;
        Ok(found.into_iter().map(|found| Ok(found?.map(detach_value))).collect())
    }

    pub(super) async fn put_pairs(&self, pairs: Vec<Pair>, options: Options) -> Result<Vec<Result<WriteAck>>> {
        let bytes = pairs.iter().map(pair_bytes).sum::<usize>();
        if bytes <= SMALL_BYTES_MAX {
            return self.put_slice(pairs, options).await;
        }
        let sized = pairs.into_iter().map(|pair| {
            let bytes = pair_bytes(&pair);
            (pair, bytes)
        });
        let flow = self.flow(&self.windows()?.writes, bytes, options)?;
        Ok(flow.send(slices(sized), write_call::<M>).await)
    }

    async fn put_slice(&self, pairs: Vec<Pair>, options: Options) -> Result<Vec<Result<WriteAck>>> {
        let count = pairs.len();
        let command = Command::PutMany { keyspace: self.keyspace, pairs };
        Ok(results::write_many(self.submit(command, options).await?, count))
    }
}

/// Returns the call that reads the keys at the positions `slice`, and stores their mean size in `value_bytes`.
fn read_call<M: Mode>(
    keys: Arc<Keys>,
    slice: Vec<usize>,
    value_bytes: Arc<AtomicUsize>,
    is_probe: bool,
) -> SliceCall<M, Found> {
    SliceCall::new(move |flow: Flow<M>| async move {
        let mut options = flow.options();
        // One unavailable shard must not use up the time of the keys behind the probe.
        if is_probe && slice.len() < keys.len() {
            options.timeout = options.timeout.map(|timeout| PROBE_TIMEOUT.min(timeout / 2));
        }
        let packed: Keys = slice.into_iter().map(|at| keys.get(at).unwrap_or_default()).collect();
        let found = flow.client.get_slice(packed, options, Some(RESULT_BYTES_MAX)).await?;
        let bytes: usize = found.iter().flatten().flatten().map(|value| value.len()).sum();
        if let Some(mean) = bytes.checked_div(found.iter().flatten().count()) {
            value_bytes.store(mean, Relaxed);
            flow.client.windows()?.value_bytes.store(mean, Relaxed);
        }
        flow.window.record_progress(&found);
        Ok(found)
    })
}

fn write_call<M: Mode>(pairs: Vec<Pair>) -> SliceCall<M, Vec<Result<WriteAck>>> {
    SliceCall::new(move |flow: Flow<M>| async move {
        let acks = flow.client.put_slice(pairs, flow.options()).await?;
        flow.window.record_progress(&acks);
        Ok(acks)
    })
}

fn pair_bytes((key, value): &Pair) -> usize {
    key.len() + value.len() + KEY_OVERHEAD_BYTES
}

/// Returns the slices of a batch, each with its size.
fn slices<I>(mut items: impl Iterator<Item = (I, usize)>) -> impl Iterator<Item = (Vec<I>, usize)> {
    std::iter::from_fn(move || {
        let mut slice = Vec::new();
        let mut bytes = 0;
        while bytes < SLICE_BYTES
            && let Some((item, item_bytes)) = items.next()
        {
            bytes += item_bytes;
            slice.push(item);
        }
        (bytes > 0).then_some((slice, bytes))
    })
}
