//! The null target, which does no work and so measures the overhead of kvbench itself.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::yield_now;

use crate::{
    CasResult, Connector, Expected, Failure, HeldLock, Key, KeyFormatter, PhaseKind, ReadResult, Rows, Target, Values,
    VersionedValue,
};

/// A target that discards writes and returns the expected value for every key.
///
/// Each call yields to the runtime once, as a real call would.
#[derive(Clone)]
pub struct NullTarget {
    formatter: Rc<KeyFormatter>,
    values: Rc<Values>,
}

impl NullTarget {
    /// Creates a target for keys with `prefix` and values of `value_bytes` bytes.
    pub fn new(prefix: &str, value_bytes: usize) -> NullTarget {
        NullTarget { formatter: Rc::new(KeyFormatter::new(prefix)), values: Rc::new(Values::new(value_bytes)) }
    }

    fn lookup(&self, key: &Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        let bytes = self.values.for_key(self.formatter.number(key));
        Ok(Some(VersionedValue { bytes, version: 0 }))
    }
}

impl Target for NullTarget {
    async fn get(&self, key: Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        yield_now().await;
        self.lookup(&key)
    }

    async fn put(&self, _key: Key, _value: Bytes) -> Result<u64, Failure> {
        yield_now().await;
        Ok(0)
    }

    async fn delete(&self, _key: Key) -> Result<u64, Failure> {
        yield_now().await;
        Ok(0)
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        yield_now().await;
        let completed = Instant::now();
        for key in keys {
            let bytes = self.values.for_key(self.formatter.number(&key));
            on_result(completed, Ok(Some(VersionedValue { bytes: &bytes, version: 0 })));
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        yield_now().await;
        pairs.into_iter().map(|_| Ok(0))
    }

    async fn compare_and_set(&self, _key: Key, _expected: &Expected, _value: Bytes) -> CasResult {
        yield_now().await;
        Ok(Ok(0))
    }

    async fn increment(&self, _key: Key) -> Result<(i64, u64), Failure> {
        yield_now().await;
        Ok((1, 0))
    }

    async fn scan(&self, start: Key, _end: Key, limit: u64) -> Result<Rows, Failure> {
        yield_now().await;
        let row = |number| {
            let value = VersionedValue { bytes: self.values.for_key(number), version: 0 };
            (Bytes::copy_from_slice(&self.formatter.key(number)), value)
        };
        Ok((self.formatter.number(&start)..).take(limit as usize).map(row).collect())
    }

    async fn write_under_lock(&self, _key: Key, _ttl: Duration) -> Result<Option<HeldLock>, Failure> {
        yield_now().await;
        let now = Instant::now();
        Ok(Some(HeldLock { token: 0, acquired: now, write: Ok(Ok(0)), written: now, release: Ok(Ok(0)) }))
    }
}

/// Creates [`NullTarget`]s. The fields are the key prefix and the value size in bytes.
#[derive(Clone)]
pub struct NullConnector(pub String, pub usize);

impl Connector for NullConnector {
    type Target = NullTarget;

    fn refusal(kind: PhaseKind) -> Option<&'static str> {
        kind.uses_transactions().then_some("it keeps no balances or lists")
    }

    async fn connect(&self) -> anyhow::Result<NullTarget> {
        Ok(NullTarget::new(&self.0, self.1))
    }
}
