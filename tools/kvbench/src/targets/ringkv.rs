//! The ringkv target, through the public client.

use std::time::Instant;

use bytes::Bytes;
use futures_util::FutureExt;
use ringkv::{Client, Error, Outcome, SessionStats, WriteAck};

use super::{Connector, Failure, ReadResult, Target, VersionedValue};
use crate::workload::keys::Key;

impl From<&Error> for Failure {
    fn from(error: &Error) -> Failure {
        super::record_error(error);
        match error.outcome() {
            Outcome::NotApplied => Failure::NotApplied,
            Outcome::Applied => Failure::Applied,
            Outcome::Unknown => Failure::Unknown,
        }
    }
}

fn version(reply: Result<WriteAck, Error>) -> Result<u64, Failure> {
    reply.map(|written| written.version).map_err(|error| Failure::from(&error))
}

impl Target for Client {
    async fn stats(&self) -> Option<SessionStats> {
        Client::stats(self).await.ok()
    }

    fn get(&self, key: Key) -> impl Future<Output = Result<Option<VersionedValue<Bytes>>, Failure>> {
        Client::get(self, key).map(|reply| {
            let value = reply.map_err(|error| Failure::from(&error))?;
            Ok(value.map(|value| VersionedValue { bytes: value.value, version: value.version }))
        })
    }

    fn put(&self, key: Key, value: Bytes) -> impl Future<Output = Result<u64, Failure>> {
        Client::put(self, key, value).map(version)
    }

    fn delete(&self, key: Key) -> impl Future<Output = Result<u64, Failure>> {
        Client::delete(self, key).map(version)
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        let replies = Client::get_many(self, keys).await;
        let completed = Instant::now();
        for reply in &replies {
            let found =
                reply.map(|found| found.map(|found| VersionedValue { bytes: found.value(), version: found.version() }));
            on_result(completed, found.map_err(Failure::from));
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        Client::put_many(self, pairs).await.into_iter().map(version)
    }
}

impl Connector for ringkv::Builder {
    type Target = Client;

    async fn connect(&self) -> anyhow::Result<Client> {
        Ok(self.clone().connect().await?)
    }
}
