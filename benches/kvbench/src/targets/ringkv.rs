//! The ringkv target, through the public client.

use std::future::poll_fn;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use ringkv::internal::{Detail, ErrorExt, get_in_place, per_key};
use ringkv::stats::SessionStats;
use ringkv::{Client, Error, ErrorKind, KeyRange, Outcome, WriteAck};
use ringkv_wire::command::StepResult;

use crate::target::{
    CasResult, Connector, Expected, Failure, HeldLock, ListStep, ReadResult, Rows, Target, TransactionResult,
    VersionedValue,
};
use crate::workload::keys::Key;

impl From<&Error> for Failure {
    fn from(error: &Error) -> Failure {
        if matches!(error.detail(), Some(Detail::Underreplicated { .. })) {
            return Failure::Underreplicated;
        }
        crate::target::record_error(error);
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

fn cas_result(reply: Result<u64, Error>) -> CasResult {
    match reply {
        Ok(version) => Ok(Ok(version)),
        Err(error) if let Some(failed) = error.failed_condition() => Ok(Err(failed.current_version)),
        Err(error) => Err(Failure::from(&error)),
    }
}

impl Target for Client {
    async fn stats(&self) -> Option<SessionStats> {
        Client::stats(self).await.ok()
    }

    #[inline]
    fn get(&self, key: Key) -> impl Future<Output = Result<Option<VersionedValue<Bytes>>, Failure>> {
        // Unlike `FutureExt::map`, this does not move the request when it completes.
        let mut request = Client::get(self, key);
        poll_fn(move |cx| {
            let value = ready!(request.poll_unpin(cx)).map_err(|error| Failure::from(&error))?;
            Poll::Ready(Ok(value.map(|value| VersionedValue { bytes: value.value, version: value.version })))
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
        let replies = get_in_place(self, keys, None, None).await;
        let completed = Instant::now();
        for reply in &replies {
            let found =
                reply.map(|found| found.map(|found| VersionedValue { bytes: found.value(), version: found.version() }));
            on_result(completed, found.map_err(|error| Failure::from(&Error::from(error.clone()))));
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        per_key(Client::put_many(self, pairs).await).into_iter().map(version)
    }

    async fn compare_and_set(&self, key: Key, expected: &Expected, value: Bytes) -> CasResult {
        let version = match expected {
            Expected::Absent => None,
            Expected::Version(version) => Some(*version),
            Expected::Value(old) => {
                return cas_result(
                    self.atomic()
                        .if_value(key, old.clone())
                        .put(key, value)
                        .await
                        .map(|commit| commit.version.unwrap_or(0)),
                );
            }
        };
        cas_result(Client::put(self, key, value).if_version(version).await.map(|written| written.version))
    }

    async fn increment(&self, key: Key) -> Result<(i64, u64), Failure> {
        // `Client::increment` sends the same command, but does not return the version.
        let commit = self.atomic().increment(key, 1).await.map_err(|error| Failure::from(&error))?;
        match commit.results[..] {
            [StepResult::Number(sum)] => Ok((sum, commit.version.unwrap_or(0))),
            _ => Err(Failure::Applied),
        }
    }

    async fn scan(&self, start: Key, end: Key, limit: u64) -> Result<Rows, Failure> {
        let range = KeyRange::new(start, end);
        let mut scan = Client::scan(self, range).page_size(limit as usize).limit(limit);
        let mut rows = Rows::new();
        while let Some(page) = scan.next_page().await.map_err(|error| Failure::from(&error))? {
            let page = page.rows.into_iter();
            rows.extend(page.map(|row| (row.key, VersionedValue { bytes: row.value, version: row.version })));
        }
        Ok(rows)
    }

    async fn write_under_lock(&self, key: Key, ttl: Duration) -> Result<Option<HeldLock>, Failure> {
        let lock = match self.try_lock(key, ttl).await {
            Ok(Some(lock)) => lock,
            Err(error) if error.kind() != ErrorKind::LockLost => return Err(Failure::from(&error)),
            _ => return Ok(None),
        };
        let token = lock.token();
        let acquired = Instant::now();
        // The hash tag gives the protected key the routed part of the lock's key.
        let protected = [b"{", &key[..], b"}"].concat();
        let write = self.atomic().if_held(&lock).put(protected, token.to_string());
        let write = cas_result(write.await.map(|commit| commit.version.unwrap_or(0)));
        let written = Instant::now();
        let release = match lock.release().await {
            Ok(()) => Ok(Ok(0)),
            Err(error) if error.kind() == ErrorKind::LockLost => Ok(Err(None)),
            Err(error) => Err(Failure::from(&error)),
        };
        Ok(Some(HeldLock { token, acquired, write, written, release }))
    }

    async fn transfer(&self, from: Key, to: Key, amount: i64) -> Result<u64, Failure> {
        // The coordinator repeats the transfer after a conflict, so the client sees none.
        let commit = self.atomic().increment(from, -amount).increment(to, amount).await;
        commit.map(|_| 0).map_err(|error| Failure::from(&error))
    }

    async fn get_atomically(&self, keys: Vec<Key>) -> TransactionResult {
        let reads: Vec<_> = keys.into_iter().map(|key| ListStep { key, element: None }).collect();
        self.use_lists(&reads).await
    }

    async fn use_lists(&self, steps: &[ListStep]) -> TransactionResult {
        let command = steps.iter().fold(self.atomic(), |command, step| match step.element {
            Some(element) => command.append(step.key, format!("{element} ")),
            None => command.get(step.key),
        });
        let commit = command.await.map_err(|error| Failure::from(&error))?;
        Ok((0..steps.len()).map(|step| commit.value(step).map(|found| found.value)).collect())
    }
}

impl Connector for ringkv::Builder {
    type Target = Client;

    async fn connect(&self) -> anyhow::Result<Client> {
        Ok(self.clone().connect().await?)
    }
}
