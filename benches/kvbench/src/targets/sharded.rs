//! Client-side sharding: spreads gets, puts and deletes over independent servers by a hash of the key.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};

use crate::{Connector, Failure, Key, ReadResult, Target, VersionedValue};

/// The connectors or the clients of at least one server. A batch becomes one concurrent batch per server.
#[derive(Clone)]
pub struct Sharded<T>(pub Vec<T>);

impl<T> Sharded<T> {
    fn owner(&self, key: &Key) -> usize {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(key) as usize % self.0.len()
    }

    /// Makes one `call` for each server that owns some of `items`, and returns the results in the order of `items`.
    async fn scatter<I, R>(
        &self,
        items: Vec<I>,
        key: fn(&I) -> &Key,
        call: impl AsyncFn(&T, Vec<I>) -> Vec<R>,
    ) -> Vec<R> {
        let owners: Vec<_> = items.iter().map(|item| self.owner(key(item))).collect();
        let mut parts: Vec<_> = self.0.iter().map(|_| Vec::new()).collect();
        items.into_iter().zip(&owners).for_each(|(item, owner)| parts[*owner].push(item));
        let call = &call;
        let calls =
            self.0.iter().zip(parts).map(|(server, part)| async move {
                if part.is_empty() { Vec::new() } else { call(server, part).await }
            });
        let mut results: Vec<_> = join_all(calls).await.into_iter().map(Vec::into_iter).collect();
        owners.into_iter().map_while(|owner| results[owner].next()).collect()
    }
}

impl<T: Target> Target for Sharded<T> {
    async fn get(&self, key: Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        self.0[self.owner(&key)].get(key).await
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<u64, Failure> {
        self.0[self.owner(&key)].put(key, value).await
    }

    async fn delete(&self, key: Key) -> Result<u64, Failure> {
        self.0[self.owner(&key)].delete(key).await
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        let copy = |value: VersionedValue<&[u8]>| VersionedValue {
            bytes: Bytes::copy_from_slice(value.bytes),
            version: value.version,
        };
        let read = async |server: &T, keys: Vec<Key>| {
            let mut results = Vec::with_capacity(keys.len());
            server.get_many(keys.into_iter(), |_, result| results.push(result.map(|value| value.map(copy)))).await;
            results
        };
        let results = self.scatter(keys.collect(), |key| key, read).await;
        let completed = Instant::now();
        for result in results {
            match result {
                Ok(value) => on_result(completed, Ok(value.as_ref().map(VersionedValue::borrowed))),
                Err(failure) => on_result(completed, Err(failure)),
            }
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        let write = async |server: &T, pairs| server.put_many(pairs).await.collect::<Vec<_>>();
        self.scatter(pairs, |(key, _)| key, write).await.into_iter()
    }
}

impl<C: Connector> Connector for Sharded<C> {
    type Target = Sharded<C::Target>;

    async fn connect(&self) -> anyhow::Result<Self::Target> {
        try_join_all(self.0.iter().map(C::connect)).await.map(Sharded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyFormatter;

    #[tokio::test]
    async fn batch_is_spread_evenly_and_keeps_its_order() {
        let servers = Sharded(vec![0, 1, 2]);
        let keys: Vec<_> = (0..900).map(|number| KeyFormatter::new("k").key(number)).collect();
        let echo = async |server: &usize, part: Vec<Key>| {
            assert!((240..360).contains(&part.len()) && part.iter().all(|key| servers.owner(key) == *server));
            part
        };
        assert_eq!(servers.scatter(keys.clone(), |key| key, echo).await, keys);
    }
}
