//! Calls on many keys. Their size limit is enforced while the caller's iterator is read, because it may be endless.

use super::attempts::strong_level;
use super::{TimeLimit, results};
#[cfg(doc)]
use crate::ErrorKind;
use crate::bytes::detach_value;
use crate::call_queue::CallSender;
use crate::key::IntoRange;
use crate::request::{Batch, Mode, Options, Plain, Read, Task, Write};
use crate::scan::Scan;
use crate::{Bytes, Client, Error, IntoBytes, KeyRange, Outcome, Result, Value, WriteAck};
use futures_util::stream::{self, StreamExt};
use ringkv_session::{
    CALL_BYTES_MAX, Call, Cause, Command, Error as Detail, Failure, KEY_OVERHEAD_BYTES, Keys, KeyspaceId,
    MultiGetResults,
};
use std::fmt;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const KEYS_MAX: usize = CALL_BYTES_MAX / KEY_OVERHEAD_BYTES;
/// The most deletes that one call has in flight. The session batches them by shard.
const DELETES_IN_FLIGHT: usize = 1024;
/// A batch up to this size is one call of the session.
const UNSLICED_BYTES_MAX: usize = 16 << 20;
/// The same limit for the keys of a read, whose values have unknown sizes.
const UNSLICED_KEYS_MAX: usize = 1024;
/// The expected size of a value until the first slice of a read has returned.
const VALUE_BYTES_ASSUMED: usize = 16 << 10;
/// The size at which a slice of a larger batch ends.
const SLICE_BYTES: usize = 4 << 20;
/// The most bytes that the slices of all batches have in flight. It is half of the default windows to one store.
pub(super) const WINDOW_BYTES: usize = 32 << 20;

type Pair = (Bytes, Bytes);

/// The failure of one or more keys of a batch. It has the result of each key, and `?` converts it to an [`Error`].
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// let failed = client.put_many([("a", "1"), ("", "2")]).await.unwrap_err();
/// assert_eq!(failed.error().completed_keys(), 1);
/// assert!(matches!(failed.into_results()[..], [Ok(_), Err(_)]));
/// # Ok(()) });
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct BatchError<T> {
    error: Error,
    results: Vec<Result<T>>,
}

impl<T> BatchError<T> {
    /// Returns the error of the whole call. It has the kind of the first failed key, and the outcome of all keys.
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// Returns one result per key, in input order. They may be fewer if the call was refused as a whole, such as one
    /// above the [size limit](crate#limits).
    pub fn into_results(self) -> Vec<Result<T>> {
        self.results
    }

    fn too_large(count: usize) -> BatchError<T> {
        let error = Error::from(Detail::CallSize);
        BatchError { results: (0..count).map(|_| Err(error.clone())).collect(), error }
    }
}

impl<T> From<BatchError<T>> for Error {
    fn from(failed: BatchError<T>) -> Error {
        failed.error
    }
}

impl<T> From<Error> for BatchError<T> {
    fn from(error: Error) -> BatchError<T> {
        BatchError { results: vec![Err(error.clone())], error }
    }
}

impl<T> fmt::Display for BatchError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl<T> fmt::Debug for BatchError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.error, f)
    }
}

impl<T> std::error::Error for BatchError<T> {}

/// Combines the results of a batch, in which a successful key has the outcome `success`.
pub(crate) fn combine<T>(results: Vec<Result<T>>, success: Outcome) -> Result<Vec<T>, BatchError<T>> {
    let Some(first) = results.iter().find_map(|result| result.as_ref().err()) else {
        return Ok(results.into_iter().collect::<Result<_>>()?);
    };
    let mut outcomes = results.iter().map(|result| result.as_ref().err().map_or(success, Error::outcome));
    let outcome = if outcomes.all(|outcome| outcome == first.outcome()) { first.outcome() } else { Outcome::Unknown };
    Err(BatchError { error: first.clone().after(results.iter().flatten().count() as u64, outcome), results })
}

impl<M: Mode> Client<M> {
    /// Reads several keys and returns their values in input order, with `None` for an absent key.
    ///
    /// By default each key is read linearizably, but the results are not a snapshot across keys. A batch above 1,024
    /// keys is sent in slices with backpressure, so other calls go on meanwhile.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put("a", "123").await?;
    /// assert!(matches!(client.get_many(["a", "b"]).await?[..], [Some(_), None]));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Each key can fail on its own, with the errors of [`Client::get`]. A call above the [size limit](crate#limits)
    /// fails as a whole.
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Option<Value>, Read, M> {
        self.get_decoded(keys, Ok)
    }

    pub(crate) fn get_decoded<T: Send + 'static>(
        &self,
        keys: impl IntoIterator<Item: IntoBytes>,
        decode: fn(Option<Value>) -> Result<T>,
    ) -> Batch<T, Read, M> {
        let keys = pack(keys.into_iter().map(KeyView::new));
        self.task(move |client, options, _| async move {
            let found = client.get_keys(keys.map_err(BatchError::too_large)?, options).await?;
            combine(found.into_iter().map(|found| decode(found?)).collect(), Outcome::NotApplied)
        })
    }

    /// Reads `keys`. The slices of a large batch also count the values that they are expected to return.
    async fn get_keys(&self, keys: Keys, options: Options) -> Result<Vec<Result<Option<Value>>>> {
        if keys.len() <= UNSLICED_KEYS_MAX && keys.bytes() <= UNSLICED_BYTES_MAX {
            return self.get_slice(keys, options).await;
        }
        let (key, value_bytes) = (|at: usize| keys.get(at).unwrap_or_default(), &AtomicUsize::new(VALUE_BYTES_ASSUMED));
        let sized = (0..keys.len()).map(|at| (at, key(at).len() + KEY_OVERHEAD_BYTES + value_bytes.load(Relaxed)));
        let read = |slice: Vec<usize>, options| async move {
            let found = self.get_slice(slice.into_iter().map(key).collect(), options).await?;
            let bytes: usize = found.iter().flatten().flatten().map(|value| value.len()).sum();
            value_bytes.store(bytes / found.len().max(1), Relaxed);
            Ok(found)
        };
        self.send_slices(sized, keys.bytes() + keys.len() * KEY_OVERHEAD_BYTES, options, read).await
    }

    async fn get_slice(&self, keys: Keys, options: Options) -> Result<Vec<Result<Option<Value>>>> {
        let found = get_packed(self.mode.calls()?, self.keyspace, Ok(keys), options, None).await;
        Ok(found.into_iter().map(|found| Ok(found?.map(detach_value))).collect())
    }

    /// Sets several keys, not atomically, and returns their versions in input order. If a key appears twice, either
    /// value may win. A batch above 16 MiB is sent in slices with backpressure, so other calls go on meanwhile.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put_many([("a", "1"), ("b", "2")]).await?;
    /// assert_eq!(client.get("b").await?.as_deref(), Some(&b"2"[..]));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Each pair can fail on its own, with the errors of [`Client::put`]. A call above the [size limit](crate#limits)
    /// fails as a whole.
    pub fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl IntoBytes, impl IntoBytes)>,
    ) -> Batch<WriteAck, Write, M> {
        let pairs = pairs.into_iter().map(|(key, value)| (key.into_bytes(), value.into_bytes()));
        let pairs: Collected<Vec<_>> = collect(pairs, |(key, value)| key.len() + value.len());
        self.task(|client, options, _| async move {
            combine(client.put_pairs(pairs.map_err(BatchError::too_large)?, options).await?, Outcome::Applied)
        })
    }

    /// Writes `pairs`. A large batch goes in slices, so that it fills neither the session's memory nor its queues.
    async fn put_pairs(&self, pairs: Vec<Pair>, options: Options) -> Result<Vec<Result<WriteAck>>> {
        let bytes = pairs.iter().map(pair_bytes).sum::<usize>();
        if bytes <= UNSLICED_BYTES_MAX {
            return self.put_slice(pairs, options).await;
        }
        let sized = pairs.into_iter().map(|pair| {
            let bytes = pair_bytes(&pair);
            (pair, bytes)
        });
        self.send_slices(sized, bytes, options, |slice, options| self.put_slice(slice, options)).await
    }

    /// Passes the `items` of a batch of `bytes`, each with its size, to `send` in slices, as the window allows.
    async fn send_slices<I, T: Clone, F: Future<Output = Result<Vec<Result<T>>>>>(
        &self,
        items: impl Iterator<Item = (I, usize)>,
        bytes: usize,
        options: Options,
        send: impl Fn(Vec<I>, Options) -> F,
    ) -> Result<Vec<Result<T>>> {
        let (limit, send) = (self.batch_limit(bytes, options)?, &send);
        let results = stream::iter(slices(items)).map(|(slice, bytes)| async move {
            let count = slice.len();
            let call = async {
                let _permits = self.reserve(bytes, limit).await?;
                send(slice, Options { timeout: Some(limit.left()), ..options }).await
            };
            call.await.unwrap_or_else(|error| vec![Err(error); count])
        });
        Ok(results.buffered(WINDOW_BYTES / SLICE_BYTES).concat().await)
    }

    async fn put_slice(&self, pairs: Vec<Pair>, options: Options) -> Result<Vec<Result<WriteAck>>> {
        let (count, command) = (pairs.len(), Command::PutMany { keyspace: self.keyspace, pairs });
        Ok(results::write_many(self.submit(command, options).await?, count))
    }

    /// Deletes several keys, not atomically. An absent key succeeds too.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put("a", "1").await?;
    /// client.delete_many(["a", "b"]).await?;
    /// assert_eq!(client.get("a").await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::put_many`].
    pub fn delete_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<WriteAck, Plain, M> {
        let (client, keys) = (self.clone(), keys.into_iter().map(IntoBytes::into_bytes));
        self.for_each(keys, Bytes::len, (Outcome::Applied, DELETES_IN_FLIGHT), move |key, options| {
            let client = client.clone();
            async move { client.delete(key).timeout_or_default(options.timeout).run().await }
        })
    }

    /// Returns a batch that makes one `call` per item, up to `in_flight` at a time and with backpressure for large
    /// items. Each call gets the time that is left. One that succeeds has the outcome `success`.
    pub(crate) fn for_each<I: Send + 'static, T: Send + 'static, O: Default, F: Future<Output = Result<T>> + Send>(
        &self,
        items: impl Iterator<Item = I>,
        bytes_of: fn(&I) -> usize,
        (success, in_flight): (Outcome, usize),
        call: impl Fn(I, Options) -> F + Send + Sync + 'static,
    ) -> Batch<T, O, M> {
        let items: Collected<Vec<_>> = collect(items.map(|item| (bytes_of(&item), item)), |(bytes, _)| *bytes);
        self.task(move |client, options, _| async move {
            let (items, client, call) = (items.map_err(BatchError::too_large)?, &client, &call);
            let limit = client.batch_limit(items.iter().map(|(bytes, _)| bytes + KEY_OVERHEAD_BYTES).sum(), options)?;
            let calls = stream::iter(items).map(|(bytes, item)| async move {
                let _permits =
                    if bytes * in_flight > SLICE_BYTES { Some(client.reserve(bytes, limit).await?) } else { None };
                call(item, Options { timeout: Some(limit.left()), ..options }).await
            });
            combine(calls.buffered(in_flight).collect().await, success)
        })
    }

    /// Starts the timeout of a batch of `bytes`.
    fn batch_limit(&self, bytes: usize, options: Options) -> Result<TimeLimit> {
        let config = self.mode.calls()?.config();
        let default_ms = config.call_timeout_ms.saturating_add(config.call_timeout_ms_per_mib * (bytes as u64 >> 20));
        Ok(TimeLimit::start(options.timeout.unwrap_or(Duration::from_millis(default_ms))))
    }

    /// Waits until the batches in flight leave room for `bytes`.
    async fn reserve(&self, bytes: usize, limit: TimeLimit) -> Result<impl Send> {
        let permits = self.mode.calls()?.admission()?.batch_bytes.acquire_many(bytes.min(WINDOW_BYTES) as u32);
        let late = || Detail::Deadline(Box::new(Failure::new(Outcome::NotApplied, Cause::NotSent)));
        Ok(self.wait_for(permits, limit.left()).await?.ok_or_else(late)?)
    }

    /// Deletes the keys with a prefix or in a [range](IntoRange), and returns their number.
    ///
    /// The call scans the range in ascending order and deletes one page of keys at a time, so it is not atomic. A key
    /// that is written meanwhile may stay. The timeout applies to each page. After an error, repeat the call to go on.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put_many([("tmp/a", ""), ("tmp/b", ""), ("user/1", "")]).await?;
    /// assert_eq!(client.delete_range("tmp/").await?, 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for an empty prefix or a range without bounds, which would delete every key.
    /// - The errors of [`Client::scan`] and [`Client::delete`]. [`Error::completed_keys`] tells how far the call got.
    pub fn delete_range(&self, range: impl IntoRange) -> Task<'static, u64, Plain, M> {
        let range = range.into_range();
        self.task(|client, options, _| async move {
            let scan = client.scan(range).read_level(strong_level(client.mode.calls()?.config()));
            delete_scanned(scan, options, |keys| client.delete_many(keys)).await
        })
    }
}

/// Passes the keys of each page of `scan` to `delete`, and returns their number.
pub(crate) async fn delete_scanned<T, M: Mode>(
    scan: Scan<M>,
    options: Options,
    delete: impl Fn(Vec<Bytes>) -> Batch<T, Plain, M>,
) -> Result<u64> {
    if scan.spec.range == KeyRange::all() {
        return Err(Error::invalid("an empty prefix would delete every key; give one, or drop the keyspace"));
    }
    let (mut scan, mut deleted) = (scan.keys_only(), 0);
    let result: Result<()> = async {
        while let Some(page) = scan.next_page().run(options).await? {
            let deletes = delete(page.rows.into_iter().map(|row| row.key).collect());
            deleted += deletes.run(options).await?.len() as u64;
        }
        Ok(())
    }
    .await;
    result.map(|()| deleted).map_err(|error| match (deleted + error.completed_keys(), error.outcome()) {
        (0, Outcome::NotApplied) => error,
        (done, _) => error.after(done, Outcome::Unknown),
    })
}

pub(crate) async fn get_packed(
    calls: &CallSender,
    keyspace: KeyspaceId,
    keys: Collected<Keys>,
    options: Options,
    max_result_bytes: Option<u32>,
) -> MultiGetResults {
    let keys = match keys {
        Ok(keys) => keys,
        Err(count) => return MultiGetResults::failed(count, &Detail::CallSize),
    };
    let (count, command) = (keys.len(), Command::GetMany { keyspace, keys });
    results::get_many(calls.submit(Call { max_result_bytes, ..options.call(command) }).await, count)
}

fn pair_bytes((key, value): &Pair) -> usize {
    key.len() + value.len() + KEY_OVERHEAD_BYTES
}

/// Returns the slices of a batch, each with its size.
fn slices<I>(mut items: impl Iterator<Item = (I, usize)>) -> impl Iterator<Item = (Vec<I>, usize)> {
    std::iter::from_fn(move || {
        let (mut slice, mut bytes) = (Vec::new(), 0);
        while bytes < SLICE_BYTES
            && let Some((item, item_bytes)) = items.next()
        {
            bytes += item_bytes;
            slice.push(item);
        }
        (bytes > 0).then_some((slice, bytes))
    })
}

/// A key on its way into the packed buffer of a read.
enum KeyView<K> {
    Borrowed(K),
    Converted(Bytes),
}

impl<K: IntoBytes> KeyView<K> {
    fn new(key: K) -> KeyView<K> {
        if key.borrowed_bytes().is_some() { KeyView::Borrowed(key) } else { KeyView::Converted(key.into_bytes()) }
    }
}

impl<K: IntoBytes> AsRef<[u8]> for KeyView<K> {
    fn as_ref(&self) -> &[u8] {
        match self {
            KeyView::Borrowed(key) => key.borrowed_bytes().unwrap_or_default(),
            KeyView::Converted(key) => key,
        }
    }
}

/// The contents of a call, or the number of errors to report for one that exceeds [`CALL_BYTES_MAX`]. That is the
/// larger of the items read and the items that the iterator announces, or 1 if it announces more than [`KEYS_MAX`].
type Collected<C> = Result<C, usize>;

pub(crate) fn pack(keys: impl Iterator<Item: AsRef<[u8]>>) -> Collected<Keys> {
    collect(keys, |key| key.as_ref().len())
}

fn collect<T, C: FromIterator<T>>(items: impl Iterator<Item = T>, bytes_of: impl Fn(&T) -> usize) -> Collected<C> {
    let at_least = items.size_hint().0;
    if at_least > KEYS_MAX {
        return Err(1);
    }
    let mut limited = Limited { items, bytes_of, count: 0, bytes: 0 };
    let collected = limited.by_ref().collect();
    if limited.bytes <= CALL_BYTES_MAX { Ok(collected) } else { Err(limited.count.max(at_least)) }
}

/// Like `take_while`, but keeps the lower size hint, from which the collection reserves its memory.
struct Limited<I, F> {
    items: I,
    bytes_of: F,
    count: usize,
    bytes: usize,
}

impl<I: Iterator, F: Fn(&I::Item) -> usize> Iterator for Limited<I, F> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        let item = self.items.next()?;
        self.count += 1;
        self.bytes = self.bytes.saturating_add((self.bytes_of)(&item) + KEY_OVERHEAD_BYTES);
        (self.bytes <= CALL_BYTES_MAX).then_some(item)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.items.size_hint().0.min(KEYS_MAX), None)
    }
}
