//! Calls on many keys of an eventual keyspace. Each key is a call of its own, and the session batches them by shard.

use super::{Context, Counter, Handle, Lww, Set, Siblings, Stored, Versioned};
use crate::client::batch::combine;
use crate::request::{Batch, IntoPair, Mode, Options, Plain, Write};
use crate::{Bytes, IntoBytes, Outcome, Result};
use futures_util::stream::{self, StreamExt};
use ringkv_session::Update;

/// The most keys that one batch has in flight. A coordinator waits only 2 s for its peers.
const KEYS_IN_FLIGHT: usize = 256;
/// The most removals in flight from one set. Each one stores the whole set again.
const REMOVALS_IN_FLIGHT: usize = 16;

impl<M: Mode> Handle<M> {
    pub(super) fn for_each_key<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        keys: impl IntoIterator<Item: IntoBytes>,
        success: Outcome,
        call: fn(Self, Bytes, Options) -> F,
    ) -> Batch<T, Plain, M> {
        let handle = self.clone();
        let keys = keys.into_iter().map(IntoBytes::into_bytes);
        let call = move |key, options| call(handle.clone(), key, options);
        self.client.for_each(keys, Bytes::len, (success, KEYS_IN_FLIGHT), call)
    }

    fn read_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Versioned, Plain, M> {
        self.for_each_key(keys, Outcome::NotApplied, |handle, key, options| async move {
            handle.read_values(key).run_with(options).await
        })
    }

    fn write_many<O: Default + Send + 'static>(
        &self,
        updates: impl Iterator<Item = (impl IntoBytes, Update)>,
    ) -> Batch<Stored, O, M> {
        let handle = self.clone();
        let updates = updates.map(|(key, update)| (key.into_bytes(), update));
        let bytes_of = |(key, update): &(Bytes, Update)| key.len() + update.value().map_or(0, Bytes::len);
        self.client.for_each(updates, bytes_of, (Outcome::Applied, KEYS_IN_FLIGHT), move |(key, update), options| {
            let update = match (update, options.ttl_ms) {
                (Update::Assign(Some(value)), Some(ttl_ms)) => Update::AssignWithTtl(value, ttl_ms),
                (update, _) => update,
            };
            let handle = handle.clone();
            async move { handle.write(key, update).run_with(options).await }
        })
    }
}

impl<M: Mode> Lww<M> {
    /// Reads several keys, and returns their values in input order. The results are not a snapshot.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("cache").eventual(ringkv::eventual::Resolve::Lww).await?;
    /// # let cache = client.lww("cache").await?;
    /// cache.put_many([("a", "1"), ("b", "2")]).ttl(std::time::Duration::from_secs(600)).await?;
    /// cache.delete_many(["b"]).await?;
    /// assert_eq!(cache.get_many(["a", "b"]).await?, [Some("1".into()), None]);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Each key can fail on its own, with the errors of [`Lww::get`]. A call above the [size limit](crate#limits) fails
    /// as a whole.
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Option<Bytes>, Plain, M> {
        self.0.for_each_key(keys, Outcome::NotApplied, |handle, key, options| async move {
            Lww(handle).get(key).run_with(options).await
        })
    }

    /// Runs [`Lww::put`] for each pair, not atomically. If a key appears twice, either value may win. Large values are
    /// sent with backpressure. See [`Lww::get_many`] for an example and for the errors of a batch.
    pub fn put_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: IntoBytes>>) -> Batch<Stored, Write, M> {
        self.0.write_many(
            pairs
                .into_iter()
                .map(IntoPair::into_pair)
                .map(|(key, value)| (key, Update::Assign(Some(value.into_bytes())))),
        )
    }

    /// Runs [`Lww::delete`] for each key, like [`Lww::put_many`].
    pub fn delete_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Stored, Plain, M> {
        self.0.write_many(keys.into_iter().map(|key| (key, Update::Assign(None))))
    }
}

impl<M: Mode> Siblings<M> {
    /// Runs [`Siblings::get`] for each key, like [`Lww::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Versioned, Plain, M> {
        self.0.read_many(keys)
    }

    /// Runs [`Siblings::put`] for each key, value and context, like [`Lww::put_many`].
    pub fn put_many<'c>(
        &self,
        puts: impl IntoIterator<Item = (impl IntoBytes, impl IntoBytes, &'c Context)>,
    ) -> Batch<Stored, Plain, M> {
        let puts = puts.into_iter();
        self.0.write_many(puts.map(|(key, value, seen)| (key, Update::Replace(Some(value.into_bytes()), seen.clone()))))
    }

    /// Reads each key, and deletes the values that it has read. Concurrent values stay. Each key can fail on its own,
    /// with the errors of [`Siblings::get`] and [`Siblings::delete`].
    pub fn delete_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Stored, Plain, M> {
        self.0.for_each_key(keys, Outcome::Applied, |handle, key, options| async move {
            let limit = handle.client.time_limit(options)?;
            let context =
                handle.read_values(&key).run_with(Options { timeout: Some(limit.left()), ..options }).await?.context;
            handle
                .write(key, Update::Replace(None, context))
                .run_with(Options { timeout: Some(limit.left()), ..options })
                .await
        })
    }
}

impl<M: Mode> Set<M> {
    /// Runs [`Set::members`] for each key, like [`Lww::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Versioned, Plain, M> {
        self.0.read_many(keys)
    }

    /// Runs [`Set::add`] for each key and element, like [`Lww::put_many`].
    pub fn add_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: IntoBytes>>) -> Batch<Stored, Plain, M> {
        self.0.write_many(
            pairs.into_iter().map(IntoPair::into_pair).map(|(key, element)| (key, Update::Add(element.into_bytes()))),
        )
    }

    /// Reads each set, removes the elements that it has read one by one, and returns their number. Concurrent additions
    /// stay. Each key can fail on its own, with the errors of [`Set::members`] and [`Set::remove`].
    pub fn delete_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<usize, Plain, M> {
        self.0.for_each_key(keys, Outcome::Applied, |handle, key, options| async move {
            let limit = handle.client.time_limit(options)?;
            let Versioned { values, context } =
                handle.read_values(&key).run_with(Options { timeout: Some(limit.left()), ..options }).await?;
            let remove = |element| {
                handle
                    .write(key.clone(), Update::Remove(element, context.clone()))
                    .run_with(Options { timeout: Some(limit.left()), ..options })
            };
            let removed = stream::iter(values).map(remove).buffered(REMOVALS_IN_FLIGHT).collect().await;
            Ok(combine(removed, Outcome::Applied)?.len())
        })
    }
}

impl<M: Mode> Counter<M> {
    /// Runs [`Counter::get`] for each key, like [`Lww::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<i64, Plain, M> {
        self.0.for_each_key(keys, Outcome::NotApplied, |handle, key, options| async move {
            Counter(handle).get(key).run_with(options).await
        })
    }

    /// Runs [`Counter::add`] for each key and amount, like [`Lww::put_many`]. After an error, repeat only the
    /// increments whose [results](crate::BatchError::into_results) say that they were not applied.
    pub fn add_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value = i64>>) -> Batch<Stored, Plain, M> {
        self.0.write_many(
            pairs.into_iter().map(IntoPair::into_pair).map(|(key, amount)| (key, Update::Increment(amount))),
        )
    }
}
