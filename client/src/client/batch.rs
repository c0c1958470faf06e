//! Calls on many keys. Their size limit is enforced while the caller's iterator is read, because it may be endless.

use super::attempts::strong_level;
use super::results;
use super::slices::{Flow, SLICE_BYTES, SliceCall};
#[cfg(doc)]
use crate::ErrorKind;
use crate::driver::call_queue::CallSender;
use crate::key::IntoRange;
use crate::request::{Batch, DeleteRange, IntoPair, Mode, Options, Plain, Read, Task, Write};
use crate::scan::Scan;
use crate::{Bytes, Client, Error, IntoBytes, KeyRange, Outcome, Result, Value, WriteAck};
use futures_util::stream::{self, StreamExt};
use ringkv_session::{
    Admission, CALL_BYTES_MAX, Call, Command, Error as Detail, KEY_OVERHEAD_BYTES, Keys, KeyspaceId, MultiGetResults,
};
use std::fmt;
use std::sync::Arc;

const KEYS_MAX: usize = CALL_BYTES_MAX / KEY_OVERHEAD_BYTES;
/// The most deletes that one call has in flight. The session batches them by shard.
const DELETES_IN_FLIGHT: usize = 1024;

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
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    // The error of an applied write says not to repeat the call, and would hide the keys that were not written.
    let Some(first) = errors.min_by_key(|error| error.outcome() == Outcome::Applied) else {
        return Ok(results.into_iter().collect::<Result<_>>()?);
    };
    let mut outcomes = results.iter().map(|result| result.as_ref().err().map_or(success, Error::outcome));
    let outcome = if outcomes.all(|outcome| outcome == first.outcome()) { first.outcome() } else { Outcome::Unknown };
    Err(BatchError { error: first.clone().after(results.iter().flatten().count() as u64, outcome), results })
}

impl<M: Mode> Client<M> {
    /// Reads several keys and returns their values in input order, with `None` for an absent key.
    ///
    /// By default each key is read linearizably, but the results are not a snapshot across keys. A batch above 16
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

    /// Sets several keys, not atomically, and returns their versions in input order. If a key appears twice, either
    /// value may win. A batch above 64 KiB is sent in slices with backpressure, so other calls go on meanwhile.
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
    pub fn put_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: IntoBytes>>) -> Batch<WriteAck, Write, M> {
        let pairs =
            pairs.into_iter().map(IntoPair::into_pair).map(|(key, value)| (key.into_bytes(), value.into_bytes()));
        let pairs: Collected<Vec<_>> = collect(pairs, |(key, value)| key.len() + value.len());
        self.task(|client, options, _| async move {
            combine(client.put_pairs(pairs.map_err(BatchError::too_large)?, options).await?, Outcome::Applied)
        })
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
        let client = self.clone();
        let keys = keys.into_iter().map(IntoBytes::into_bytes);
        self.for_each(keys, Bytes::len, (Outcome::Applied, DELETES_IN_FLIGHT), move |key, options| {
            let client = client.clone();
            async move { client.delete(key).run_with(options).await }
        })
    }

    /// Returns a batch that makes one `call` per item, up to `in_flight` at a time and with backpressure for large
    /// items. Each call gets the time that is left. One that succeeds has the outcome `success`.
    pub(crate) fn for_each<
        I: Send + 'static,
        T: Send + 'static,
        O: Default + Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    >(
        &self,
        items: impl Iterator<Item = I>,
        bytes_of: fn(&I) -> usize,
        (success, in_flight): (Outcome, usize),
        call: impl Fn(I, Options) -> F + Send + Sync + 'static,
    ) -> Batch<T, O, M> {
        let items: Collected<Vec<_>> = collect(items.map(|item| (bytes_of(&item), item)), |(bytes, _)| *bytes);
        self.task(move |client, options, _| async move {
            let items = items.map_err(BatchError::too_large)?;
            let client = &client;
            let call = &Arc::new(call);
            let bytes = items.iter().map(|(bytes, _)| bytes + KEY_OVERHEAD_BYTES).sum();
            let flow = &client.flow(&client.windows()?.writes, bytes, options)?.without_extension();
            let calls = stream::iter(items).map(|(bytes, item)| async move {
                if bytes * in_flight <= SLICE_BYTES {
                    return call(item, flow.options()).await;
                }
                let call = Arc::clone(call);
                let large = SliceCall::new(move |flow: Flow<M>| call(item, flow.options()));
                flow.run(bytes, large).await
            });
            combine(calls.buffered(in_flight).collect().await, success)
        })
    }

    /// Deletes the keys with a prefix or in a [range](IntoRange), and returns their number.
    ///
    /// The call scans the range in ascending order and deletes one page of keys at a time, so it is not atomic. A key
    /// that is written meanwhile may stay. The default timeout applies to each page. After an error, repeat the call
    /// to go on.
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
    pub fn delete_range(&self, range: impl IntoRange) -> Task<'static, u64, DeleteRange, M> {
        let range = range.into_range();
        self.task(|client, options, own| async move {
            let scan = client.scan(range).read_level(strong_level(client.mode.calls()?.config()));
            delete_scanned(scan, options, own, |keys| client.delete_many(keys)).await
        })
    }
}

/// Passes the keys of each page of `scan` to `delete`, and returns their number.
pub(crate) async fn delete_scanned<T, M: Mode>(
    scan: Scan<M>,
    options: Options,
    DeleteRange(mut report): DeleteRange,
    delete: impl Fn(Vec<Bytes>) -> Batch<T, Plain, M>,
) -> Result<u64> {
    if scan.spec.range == KeyRange::all() {
        return Err(Error::invalid("an empty prefix would delete every key; give one, or drop the keyspace"));
    }
    let mut scan = scan.keys_only();
    let limit = options.timeout.map(super::TimeLimit::start);
    let rest = || Options { timeout: limit.map(super::TimeLimit::left), admission: Admission::Exempt, ..options };
    let mut deleted = 0;
    let result: Result<()> = async {
        while let Some(page) = scan.next_page().run(rest()).await? {
            let deletes = delete(page.rows.into_iter().map(|row| row.key).collect());
            let result = deletes.run(rest()).await;
            deleted += result.as_ref().map_or_else(|failed| failed.error.completed_keys(), |all| all.len() as u64);
            report.iter_mut().for_each(|report| report(deleted));
            result?;
        }
        Ok(())
    }
    .await;
    result.map(|()| deleted).map_err(|error| match (deleted, error.outcome()) {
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
    let count = keys.len();
    let command = Command::GetMany { keyspace, keys };
    results::get_many(calls.submit(Call { max_result_bytes, ..options.call(command) }).await, count)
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
