//! The connection, and the calls of a strong keyspace.

use std::collections::BTreeMap;
use std::convert::identity;
use std::path::PathBuf;

use pyo3::prelude::*;
use ringkv::eventual::Resolve;
use ringkv::internal::Detail;
use ringkv::internal::binding::{self, Begin};
use ringkv::stats::SessionStats;
use ringkv::{Builder, Credential, IntoBytes, KeyRange, ReadLevel, blocking};

use crate::arguments::{Key, MaybeTime, Range, Time, Value, invalid};
use crate::call::{Call, none};
use crate::error::exception;
use crate::eventual::{Counter, Lww, Quorums, Set, Siblings};
use crate::streams::{RowFields, Scan, ScanOptions, Watch};
use crate::transaction::{Lock, Runs};

/// Applies `set` to a builder if its `option` is given.
pub fn with<B, T>(builder: B, option: Option<T>, set: impl FnOnce(B, T) -> B) -> B {
    match option {
        Some(value) => set(builder, value),
        None => builder,
    }
}

/// Drops the version and the TTL of a read's result.
pub fn bare(found: Option<ringkv::Value>) -> Option<ringkv::Bytes> {
    found.map(|found| found.value)
}

/// Returns the fields of Python's `Row` for the result of a read of `key`.
pub fn found_row(key: ringkv::Bytes, found: Option<ringkv::Value>) -> Option<RowFields> {
    found.map(|found| (key, found.value, found.version, found.ttl))
}

/// Returns the counters of `stats` by name.
fn counters(stats: SessionStats) -> BTreeMap<String, u64> {
    let calls = stats.calls;
    let others = [
        ("errors_applied", calls.errors.applied),
        ("errors_not_applied", calls.errors.not_applied),
        ("errors_unknown", calls.errors.unknown),
        ("cancelled", calls.cancelled),
        ("reads", calls.read_latency.count()),
        ("read_latency_us", calls.read_latency.sum().as_micros() as u64),
        ("writes", calls.write_latency.count()),
        ("write_latency_us", calls.write_latency.sum().as_micros() as u64),
        ("reconnects", stats.reconnects),
        ("pending_calls", stats.queues.calls as u64),
        ("pending_bytes", stats.queues.bytes as u64),
    ];
    let by_kind = calls.completed.iter().map(|(kind, count)| (format!("calls_{kind}"), count));
    let named = others.into_iter().chain(stats.named());
    named.map(|(name, count)| (name.replace("client_", ""), count)).chain(by_kind).collect()
}

/// Returns the builder for `url`, or for the environment. The keywords of `settings` override both.
fn configure(py: Python<'_>, url: Option<&str>, settings: &Bound<'_, PyAny>) -> PyResult<Builder> {
    let text = |name| settings.get_item(name)?.extract::<Option<String>>();
    let time = |name| settings.get_item(name)?.extract().map(|MaybeTime(time)| time);
    let file: Option<PathBuf> = settings.get_item("credential_file")?.extract()?;
    let credential = match (text("credential")?, file) {
        (Some(_), Some(_)) => return Err(invalid("give `credential` or `credential_file`, but not both")),
        (Some(text), None) => Some(text.parse()),
        (None, file) => file.map(Credential::from_file),
    };
    let credential = credential.transpose().map_err(|error| exception(py, error))?;
    let builder = url.map_or_else(Builder::from_env, Builder::from_url).map_err(|error| exception(py, error))?;
    let builder = with(builder, credential, Builder::credential);
    let builder = with(builder, text("keyspace")?, Builder::keyspace);
    let builder = with(builder, text("rack")?, Builder::rack);
    let builder = with(builder, time("timeout")?, Builder::call_timeout);
    let builder = with(builder, time("connect_timeout")?, Builder::connect_timeout);
    Ok(with(builder, time("max_staleness")?.map(ReadLevel::Bounded), Builder::read_level))
}

#[pyfunction]
pub fn connect(py: Python<'_>, url: Option<&str>, lazy: bool, settings: &Bound<'_, PyAny>) -> PyResult<Call> {
    let builder = configure(py, url, settings)?;
    let unconnected = builder.clone().connect_lazy_blocking().map_err(|error| exception(py, error))?;
    let client = unconnected.clone();
    let connect = async move { if lazy { Ok(client) } else { binding::connect(builder, client).await } };
    Ok(Call::new(&unconnected, connect, Client))
}

#[pyclass(frozen)]
pub struct Client(pub blocking::Client);

#[pymethods]
impl Client {
    fn get(&self, key: Key, timeout: MaybeTime) -> Call {
        let client = self.0.clone();
        Call::new(&self.0, async move { client.get(key).begin(timeout.0).await }, bare)
    }

    fn get_row(&self, key: Key, timeout: MaybeTime) -> Call {
        let client = self.0.clone();
        let get = async move {
            let key = key.into_bytes();
            let found = client.get(key.clone()).begin(timeout.0).await?;
            Ok(found_row(key, found))
        };
        Call::new(&self.0, get, identity)
    }

    #[expect(clippy::too_many_arguments, reason = "an error names the keyword that has the wrong type")]
    fn put(
        &self,
        key: Key,
        value: Value,
        ttl: MaybeTime,
        if_absent: bool,
        if_present: bool,
        if_version: Option<u64>,
        if_value: Option<Value>,
        timeout: MaybeTime,
    ) -> Call {
        let client = self.0.clone();
        let put = async move {
            let put = client.put(key, value).ttl(ttl.0);
            let put = if if_absent { put.if_absent() } else { put };
            let put = if if_present { put.if_present() } else { put };
            let put = with(put, if_version, |put, version| put.if_version(version));
            with(put, if_value, |put, value| put.if_value(value)).begin(timeout.0).await
        };
        Call::new(&self.0, put, |ack| ack.version)
    }

    fn delete(
        &self,
        key: Key,
        if_present: bool,
        if_version: Option<u64>,
        if_value: Option<Value>,
        timeout: MaybeTime,
    ) -> Call {
        let client = self.0.clone();
        let delete = async move {
            let delete = client.delete(key);
            let delete = if if_present { delete.if_present() } else { delete };
            let delete = with(delete, if_version, |delete, version| delete.if_version(version));
            with(delete, if_value, |delete, value| delete.if_value(value)).begin(timeout.0).await
        };
        Call::new(&self.0, delete, none)
    }

    fn increment(&self, key: Key, amount: i64, ttl: MaybeTime, timeout: MaybeTime) -> Call {
        Call::new(&self.0, self.0.increment(key, amount).ttl(ttl.0).begin(timeout.0), identity)
    }

    fn append(&self, key: Key, suffix: Value, ttl: MaybeTime, timeout: MaybeTime) -> Call {
        Call::new(&self.0, self.0.append(key, suffix).ttl(ttl.0).begin(timeout.0), identity)
    }

    fn expire(&self, key: Key, ttl: Time, timeout: MaybeTime) -> Call {
        Call::new(&self.0, self.0.expire(key, ttl.0).begin(timeout.0), identity)
    }

    fn persist(&self, key: Key, timeout: MaybeTime) -> Call {
        Call::new(&self.0, self.0.persist(key).begin(timeout.0), identity)
    }

    fn get_many(&self, keys: Vec<Key>, timeout: MaybeTime) -> Call {
        Call::batch(&self.0, self.0.get_many(keys).begin(timeout.0), bare)
    }

    fn put_many(&self, items: Vec<(Key, Value)>, ttl: MaybeTime, timeout: MaybeTime) -> Call {
        Call::batch(&self.0, self.0.put_many(items).ttl(ttl.0).begin(timeout.0), |ack| ack.version)
    }

    fn delete_many(&self, keys: Vec<Key>, timeout: MaybeTime) -> Call {
        Call::batch(&self.0, self.0.delete_many(keys).begin(timeout.0), none)
    }

    fn delete_range(&self, range: Range, timeout: MaybeTime) -> Call {
        Call::new(&self.0, self.0.delete_range(range.0).begin(timeout.0), identity)
    }

    fn scan(&self, range: Range, options: ScanOptions) -> Scan {
        Scan::new(&self.0, self.0.scan(range.0), options)
    }

    fn watch(
        &self,
        range: Range,
        key: Option<Key>,
        cursor: Option<&str>,
        part: Option<(u32, u32)>,
        timeout: MaybeTime,
    ) -> PyResult<Call> {
        let range = match key {
            None => range.0,
            Some(key) if range.0 == KeyRange::all() => KeyRange::key(key.into_bytes()),
            Some(_) => return Err(invalid("give `key`, or a prefix and bounds, but not both")),
        };
        let cursor = cursor.map(str::parse).transpose().map_err(invalid)?;
        let watch = with(self.0.watch(range), cursor, |watch, cursor| watch.resume(&cursor));
        let watch = with(watch, part, |watch, (index, count)| watch.part(index, count));
        let client = self.0.clone();
        Ok(Call::new(&self.0, watch.begin(timeout.0), |watch| Watch::new(client, watch)))
    }

    fn transact(&self, timeout: MaybeTime) -> Runs {
        Runs::new(&self.0, timeout.0)
    }

    fn lock(&self, key: Key, ttl: Time, timeout: MaybeTime) -> Call {
        let client = self.0.clone();
        let lock = async move { Lock::new(&client, client.lock(key, ttl.0).begin(timeout.0).await?) };
        Call::new(&self.0, lock, identity)
    }

    fn try_lock(&self, key: Key, ttl: Time, timeout: MaybeTime) -> Call {
        let client = self.0.clone();
        let lock = async move {
            let lock = client.try_lock(key, ttl.0).begin(timeout.0).await?;
            Lock::new(&client, lock.ok_or(Detail::LockHeld)?)
        };
        Call::new(&self.0, lock, identity)
    }

    fn keyspace(&self, name: &str) -> Call {
        Call::new(&self.0, self.0.keyspace(name).begin(None), Client)
    }

    fn lww(&self, name: &str, quorums: Quorums) -> Call {
        Lww::open(&self.0, name, quorums)
    }

    fn set(&self, name: &str, quorums: Quorums) -> Call {
        Set::open(&self.0, name, quorums)
    }

    fn counter(&self, name: &str, quorums: Quorums) -> Call {
        Counter::open(&self.0, name, quorums)
    }

    fn siblings(&self, name: &str, quorums: Quorums) -> Call {
        Siblings::open(&self.0, name, quorums)
    }

    fn create_keyspace(&self, name: &str, eventual: Option<&str>, exist_ok: bool) -> PyResult<Call> {
        let find = |text: &str| Resolve::ALL.into_iter().find(|resolve| resolve.to_string() == text);
        let unknown = || invalid("`eventual` must be 'lww', 'set', 'counter' or 'siblings'");
        let resolve = eventual.map(|text| find(text).ok_or_else(unknown)).transpose()?;
        let create = with(self.0.create_keyspace(name), resolve, |create, resolve| create.eventual(resolve));
        let create = if exist_ok { create.if_absent() } else { create };
        Ok(Call::new(&self.0, create.begin(None), none))
    }

    fn drop_keyspace(&self, name: &str) -> Call {
        Call::new(&self.0, self.0.drop_keyspace(name).begin(None), none)
    }

    fn set_watch_retention(&self, name: &str, retention: MaybeTime) -> Call {
        Call::new(&self.0, self.0.set_watch_retention(name, retention.0).begin(None), none)
    }

    fn stats(&self) -> Call {
        Call::new(&self.0, self.0.stats().begin(None), counters)
    }

    fn close(&self, timeout: MaybeTime) -> Call {
        Call::new(&self.0, self.0.close().begin(timeout.0), none)
    }
}
