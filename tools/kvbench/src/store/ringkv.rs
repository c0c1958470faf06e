//! ringkv, through its public client.

use std::time::Instant;

use bytes::Bytes;
use futures_util::FutureExt;
use ringkv::{Client, Error, Outcome, SessionStats, Written};

use super::{Failure, Found, Seen, Source, Target};
use crate::keys::Name;

impl From<&Error> for Failure {
    fn from(error: &Error) -> Failure {
        tracing::info!(%error, "a call failed");
        match error.outcome() {
            Outcome::NotApplied => Failure::NotApplied,
            Outcome::Applied => Failure::Applied,
            Outcome::Unknown => Failure::Unknown,
        }
    }
}

fn version(answer: Result<Written, Error>) -> Result<u64, Failure> {
    answer.map(|written| written.version).map_err(|error| Failure::from(&error))
}

impl Target for Client {
    async fn stats(&self) -> Option<SessionStats> {
        Client::stats(self).await.ok()
    }

    fn get(&self, key: Name) -> impl Future<Output = Result<Option<Found<Bytes>>, Failure>> {
        Client::get(self, key).map(|answer| {
            let value = answer.map_err(|error| Failure::from(&error))?;
            Ok(value.map(|value| Found { bytes: value.value, version: value.version }))
        })
    }

    fn put(&self, key: Name, value: Bytes) -> impl Future<Output = Result<u64, Failure>> {
        Client::put(self, key, value).map(version)
    }

    fn delete(&self, key: Name) -> impl Future<Output = Result<u64, Failure>> {
        Client::delete(self, key).map(version)
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Name>,
        mut see: impl FnMut(Instant, Seen<'_>),
    ) -> Instant {
        let answers = Client::get_many(self, keys).await;
        let until = Instant::now();
        for answer in &answers {
            let found = answer.map(|found| found.map(|found| Found { bytes: found.value(), version: found.version() }));
            see(until, found.map_err(Failure::from));
        }
        until
    }

    async fn put_many(&self, pairs: Vec<(Name, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        Client::put_many(self, pairs).await.into_iter().map(version)
    }
}

impl Source for ringkv::Builder {
    type Target = Client;

    async fn connect(&self) -> anyhow::Result<Client> {
        Ok(self.clone().connect().await?)
    }
}
