//! The Redis target: a single server that speaks the Redis protocol.
//!
//! A client pipelines its concurrent calls over one connection, much as ringkv's client batches them. A batch is one
//! MGET or MSET.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Pipeline, RedisError, cmd};

use crate::{Connector, Failure, Key, PhaseKind, ReadResult, Target, VersionedValue, Ycsb};

/// Capacity of the connection's command queue. The default of 50 would block most callers.
const PIPELINE_CAPACITY: usize = 4_096;
/// Bytes to buffer before a write to the socket is forced.
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// Server settings that affect the results and are recorded in the report.
const SETTINGS: [&str; 5] = ["appendonly", "appendfsync", "save", "io-threads", "maxmemory"];

/// A Redis client with one multiplexed connection.
#[derive(Clone)]
pub struct Redis {
    connection: MultiplexedConnection,
    uses_pipelines: bool,
    waits_for_replica: bool,
}

impl Redis {
    /// Sends SET and WAITAOF together. Without a time limit, WAITAOF replies only once both servers have synced.
    async fn put_and_wait(&self, key: Key, value: Bytes) -> Result<u64, Failure> {
        let mut commands = Pipeline::with_capacity(2);
        commands.cmd("SET").arg(key.as_ref()).arg(value.as_ref()).cmd("WAITAOF").arg(1).arg(1).arg(0);
        commands.exec_async(&mut self.connection.clone()).await.map(|()| 0).map_err(|error| write_failed(&error))
    }
}

/// Classifies a failed write. A server error means not applied, and a network error or timeout means unknown.
fn write_failed(error: &RedisError) -> Failure {
    crate::record_error(error);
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
        if self.waits_for_replica {
            return Box::pin(self.put_and_wait(key, value)).await;
        }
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
        let count = keys.len();
        let values: Result<Vec<Option<Bytes>>, _> = if self.uses_pipelines {
            let mut gets = Pipeline::with_capacity(count);
            keys.fold(&mut gets, |gets, key| gets.cmd("GET").arg(&key)).query_async(&mut connection).await
        } else {
            keys.fold(&mut cmd("MGET"), |get, key| get.arg(&key)).query_async(&mut connection).await
        };
        let completed = Instant::now();
        match values {
            Ok(values) => values
                .into_iter()
                .for_each(|value| on_result(completed, Ok(to_value(value).as_ref().map(VersionedValue::borrowed)))),
            Err(error) => {
                let failure = read_failed(&error);
                (0..count).for_each(|_| on_result(completed, Err(failure)));
            }
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        let mut connection = self.connection.clone();
        let mut set = Pipeline::new();
        for (at, (key, value)) in pairs.iter().enumerate() {
            if self.uses_pipelines || at == 0 {
                set.cmd(if self.uses_pipelines { "SET" } else { "MSET" });
            }
            set.arg(key.as_ref()).arg(value.as_ref());
        }
        let set = set.exec_async(&mut connection).await;
        repeat_n(set.map(|()| 0).map_err(|error| write_failed(&error)), pairs.len())
    }

    async fn increment(&self, key: Key) -> Result<(i64, u64), Failure> {
        let mut connection = self.connection.clone();
        let sum = cmd("INCR").arg(key.as_ref()).query_async(&mut connection).await;
        sum.map(|sum| (sum, 0)).map_err(|error| write_failed(&error))
    }
}

fn read_failed(error: &RedisError) -> Failure {
    crate::record_error(error);
    Failure::NotApplied
}

/// Connects to one Redis server.
#[derive(Clone)]
pub struct RedisConnector {
    client: redis::Client,
    timeout: Duration,
    /// Whether a batch is a pipeline of GET or SET commands, instead of one MGET or MSET.
    pub uses_pipelines: bool,
    /// Whether a single put waits until the server and one replica have synced it. This needs Redis 7.2. The wait
    /// blocks the connection, so each caller should have its own client.
    pub waits_for_replica: bool,
}

impl RedisConnector {
    /// Creates a connector for `redis://HOST:PORT`, or any other URL that the `redis` crate accepts.
    ///
    /// # Errors
    /// Returns an error if `url` is invalid.
    pub fn new(url: &str, timeout: Duration) -> anyhow::Result<RedisConnector> {
        let client = redis::Client::open(url).with_context(|| format!("invalid Redis URL: {url}"))?;
        Ok(RedisConnector { client, timeout, uses_pipelines: false, waits_for_replica: false })
    }

    /// Returns the server's version and the settings that affect the results. Unreadable settings are omitted.
    ///
    /// # Errors
    /// Returns an error if the server cannot be reached.
    pub async fn server_info(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut connection = self.connect().await?.connection;
        let info: String = cmd("INFO").arg("server").query_async(&mut connection).await.context("running INFO")?;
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

    /// Returns whether the server is a replica that currently follows its primary.
    ///
    /// # Errors
    /// Returns an error if the server cannot be reached.
    pub async fn is_replicating(&self) -> anyhow::Result<bool> {
        let info: String = cmd("INFO").arg("replication").query_async(&mut self.connect().await?.connection).await?;
        Ok(info.contains("master_link_status:up"))
    }
}

impl Connector for RedisConnector {
    type Target = Redis;

    fn refusal(kind: PhaseKind) -> Option<&'static str> {
        match kind {
            PhaseKind::Scan | PhaseKind::Ycsb(Ycsb::E) => Some("Redis cannot scan in key order"),
            PhaseKind::Cas | PhaseKind::Ycsb(Ycsb::F) => Some("Redis has no versions for a compare-and-set"),
            PhaseKind::Lock => Some("Redis has no fencing tokens"),
            _ if kind.uses_transactions() => Some("kvbench does not use the transactions of Redis"),
            _ => None,
        }
    }

    async fn connect(&self) -> anyhow::Result<Redis> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(self.timeout))
            .set_response_timeout(Some(self.timeout))
            .set_pipeline_buffer_size(PIPELINE_CAPACITY)
            .set_write_backpressure_boundary(WRITE_BUFFER_BYTES);
        let connection = self.client.get_multiplexed_async_connection_with_config(&config).await;
        Ok(Redis {
            connection: connection.context("connecting to Redis")?,
            uses_pipelines: self.uses_pipelines,
            waits_for_replica: self.waits_for_replica,
        })
    }
}
