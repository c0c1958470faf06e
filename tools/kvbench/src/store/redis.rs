//! Redis and what speaks its protocol, one server. Calls of one client go through one connection and travel together, as those of
//! ringkv's client do; a batch is one MGET or MSET.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisError, cmd};

use super::{Connector, Failure, ReadResult, Target, VersionedValue};
use crate::keys::Key;

/// Commands that may wait for the connection; with the default of 50 many callers would queue before it.
const PIPELINE_CAPACITY: usize = 4_096;
/// Bytes gathered before they are written.
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// Settings that a figure means nothing without.
const SETTINGS: [&str; 5] = ["appendonly", "appendfsync", "save", "io-threads", "maxmemory"];

/// A client of Redis.
#[derive(Clone)]
pub struct Redis {
    connection: MultiplexedConnection,
}

/// What a write that failed came to: what the server refuses is not done, what is lost on the way is not known.
fn write_failed(error: &RedisError) -> Failure {
    tracing::info!(%error, "a call failed");
    if error.is_io_error() || error.is_timeout() || error.is_connection_dropped() {
        Failure::Unknown
    } else {
        Failure::NotApplied
    }
}

fn to_value(value: Option<Bytes>) -> Option<VersionedValue<Bytes>> {
    value.map(|bytes| VersionedValue { bytes, version: 0 })
}

impl Target for Redis {
    async fn get(&self, key: Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        let mut connection = self.connection.clone();
        let value = cmd("GET").arg(key.as_ref()).query_async(&mut connection).await;
        value.map(to_value).map_err(|error| read_failed(&error))
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<u64, Failure> {
        let mut connection = self.connection.clone();
        let set = cmd("SET").arg(key.as_ref()).arg(value.as_ref()).exec_async(&mut connection).await;
        set.map(|()| 0).map_err(|error| write_failed(&error))
    }

    async fn delete(&self, key: Key) -> Result<u64, Failure> {
        let mut connection = self.connection.clone();
        let deleted = cmd("DEL").arg(key.as_ref()).exec_async(&mut connection).await;
        deleted.map(|()| 0).map_err(|error| write_failed(&error))
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        let mut connection = self.connection.clone();
        let (mut get, count) = (cmd("MGET"), keys.len());
        for key in keys {
            get.arg(&key);
        }
        let values: Result<Vec<Option<Bytes>>, _> = get.query_async(&mut connection).await;
        let until = Instant::now();
        match values {
            Ok(values) => values
                .into_iter()
                .for_each(|value| on_result(until, Ok(to_value(value).as_ref().map(VersionedValue::borrowed)))),
            Err(error) => {
                let failure = read_failed(&error);
                (0..count).for_each(|_| on_result(until, Err(failure)));
            }
        }
        until
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        let mut connection = self.connection.clone();
        let mut set = cmd("MSET");
        for (key, value) in &pairs {
            set.arg(key.as_ref()).arg(value.as_ref());
        }
        let set = set.exec_async(&mut connection).await;
        repeat_n(set.map(|()| 0).map_err(|error| write_failed(&error)), pairs.len())
    }
}

fn read_failed(error: &RedisError) -> Failure {
    tracing::info!(%error, "a read failed");
    Failure::NotApplied
}

/// Connects to one server.
#[derive(Clone)]
pub struct RedisConnector {
    client: redis::Client,
    timeout: Duration,
}

impl RedisConnector {
    /// `redis://HOST:PORT`, or whatever else the crate `redis` takes.
    ///
    /// # Errors
    /// When it is no such address.
    pub fn new(url: &str, timeout: Duration) -> anyhow::Result<RedisConnector> {
        let client = redis::Client::open(url).with_context(|| format!("no address of a Redis server: {url}"))?;
        Ok(RedisConnector { client, timeout })
    }

    /// What the server says of itself: its version, and the settings that decide what a figure means.
    ///
    /// # Errors
    /// When it cannot be reached. A setting that it does not tell is left out.
    pub async fn server_info(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut connection = self.connect().await?.connection;
        let info: String = cmd("INFO").arg("server").query_async(&mut connection).await.context("asking for INFO")?;
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:")).unwrap_or("unknown");
        let mut settings = BTreeMap::from([("redis".to_owned(), version.trim().to_owned())]);
        for setting in SETTINGS {
            let pair = cmd("CONFIG").arg("GET").arg(setting).query_async::<Vec<String>>(&mut connection).await;
            if let Ok([name, value]) = pair.as_deref() {
                settings.insert(format!("redis {name}"), value.clone());
            }
        }
        Ok(settings)
    }
}

impl Connector for RedisConnector {
    type Target = Redis;

    async fn connect(&self) -> anyhow::Result<Redis> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(self.timeout))
            .set_response_timeout(Some(self.timeout))
            .set_pipeline_buffer_size(PIPELINE_CAPACITY)
            .set_write_backpressure_boundary(WRITE_BUFFER_BYTES);
        let connection = self.client.get_multiplexed_async_connection_with_config(&config).await;
        Ok(Redis { connection: connection.context("connecting to Redis")? })
    }
}
