//! The load of a soak run. Each key belongs to one caller, so the right result of every read is known.

use std::cell::Cell;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use kvbench::Values;
use ringkv::{Bytes, Client};
use ringkv_wire::splitmix::mix;

const CALLERS: usize = 16;
const BATCH_KEYS: usize = 32;
/// With its key of 16 bytes, a record has 1 KiB.
const VALUE_BYTES: usize = 1008;
/// One of this many writes is a delete, so one of this many keys is absent.
const DELETE_RATIO: usize = 10;

/// The last acknowledged write of each key, in 4 bytes per key.
struct Ledger {
    values: Values,
    /// Twice the number of the key's writes, plus 1 if the key is present.
    states: Vec<Cell<u32>>,
}

impl Ledger {
    fn new(keys: usize) -> Ledger {
        Ledger { values: Values::with_buffer(VALUE_BYTES, 1 << 20, |_, byte| byte), states: vec![Cell::new(0); keys] }
    }

    /// Records a write, and returns its value. A failed write ends the run, so the record may precede the call.
    fn record(&self, number: usize, is_put: bool) -> Option<Bytes> {
        self.states[number].update(|state| (state & !1).wrapping_add(2) | u32::from(is_put));
        self.expected(number)
    }

    fn expected(&self, number: usize) -> Option<Bytes> {
        let state = self.states[number].get();
        (state & 1 == 1).then(|| self.values.for_key(mix(number as u64) ^ u64::from(state)))
    }

    fn check(&self, number: usize, found: Option<&[u8]>) -> anyhow::Result<()> {
        let expected = self.expected(number);
        let problem = found.map_or("is absent", |_| "has a wrong value");
        let last = expected.as_ref().map_or("deleted", |_| "put");
        ensure!(found == expected.as_deref(), "key {} {problem} after it was {last}", key(number));
        Ok(())
    }
}

/// Consecutive numbers are far apart in key order, so the filling leaves trees of their usual shape.
fn key(number: usize) -> String {
    format!("{:016x}", mix(number as u64))
}

/// The callers, and the state that they share on one thread.
pub struct Load {
    client: Client,
    ledger: Ledger,
    /// The number of keys that [`Load::churn`] has read or written.
    pub completed_keys: Cell<u64>,
    is_stopped: Cell<bool>,
}

impl Load {
    /// Creates a load that keeps about `live_bytes` in the cluster, which must be at least 1 MiB.
    pub fn new(client: Client, live_bytes: u64) -> Load {
        let keys = (live_bytes as usize >> 10) * DELETE_RATIO / (DELETE_RATIO - 1);
        let ledger = Ledger::new(keys.next_multiple_of(CALLERS * BATCH_KEYS));
        Load { client, ledger, completed_keys: Cell::new(0), is_stopped: Cell::new(false) }
    }

    /// Writes the live data.
    pub async fn fill(&self) -> anyhow::Result<()> {
        self.for_all(async |mut numbers| {
            numbers.retain(|number| number % DELETE_RATIO > 0);
            self.put(&numbers).await
        })
        .await
    }

    /// Reads and writes random keys in equal parts until [`Load::stop`]. Fails at the first error or wrong result.
    pub async fn churn(&self) -> anyhow::Result<()> {
        let run = async |caller: usize| {
            while !self.is_stopped.get() {
                let own = rand::seq::index::sample(&mut rand::rng(), self.ledger.states.len() / CALLERS, BATCH_KEYS);
                let numbers = Vec::from_iter(own.iter().map(|at| at * CALLERS + caller));
                match rand::random_range(0..2 * DELETE_RATIO) {
                    0 => self.delete(&numbers).await?,
                    1..DELETE_RATIO => self.put(&numbers).await?,
                    _ => self.verify(&numbers).await?,
                }
                self.completed_keys.update(|keys| keys + BATCH_KEYS as u64);
            }
            Ok(())
        };
        try_join_all((0..CALLERS).map(&run)).await.map(drop)
    }

    /// Returns the keys that [`Load::churn`] has written, in percent of all keys.
    pub fn overwritten_percent(&self) -> u64 {
        100 * (self.completed_keys.get() / 2) / self.ledger.states.len() as u64
    }

    /// Lets each caller end after its current call.
    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Reads every key, including the deleted ones, and returns their number.
    pub async fn verify_all(&self) -> anyhow::Result<usize> {
        self.for_all(async |numbers| self.verify(&numbers).await).await.map(|()| self.ledger.states.len())
    }

    async fn for_all(&self, call: impl AsyncFn(Vec<usize>) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let run = async |caller: usize| {
            for first in (caller * BATCH_KEYS..self.ledger.states.len()).step_by(CALLERS * BATCH_KEYS) {
                call((first..first + BATCH_KEYS).collect()).await?;
            }
            Ok(())
        };
        try_join_all((0..CALLERS).map(&run)).await.map(drop)
    }

    async fn put(&self, numbers: &[usize]) -> anyhow::Result<()> {
        let pairs = numbers.iter().filter_map(|&number| Some((key(number), self.ledger.record(number, true)?)));
        self.client.put_many(pairs).await.map(drop).context("a put has failed")
    }

    async fn delete(&self, numbers: &[usize]) -> anyhow::Result<()> {
        numbers.iter().for_each(|&number| _ = self.ledger.record(number, false));
        self.client.delete_many(numbers.iter().copied().map(key)).await.map(drop).context("a delete has failed")
    }

    async fn verify(&self, numbers: &[usize]) -> anyhow::Result<()> {
        let values = self.client.get_many(numbers.iter().copied().map(key)).await.context("a get has failed")?;
        numbers.iter().zip(values).try_for_each(|(&number, found)| self.ledger.check(number, found.as_deref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_stale_foreign_and_resurrected_values_are_caught() {
        let ledger = Ledger::new(2);
        let reads = [None, ledger.record(0, true), ledger.record(1, true), ledger.record(0, true)];
        let accepted = || reads.each_ref().map(|found| ledger.check(0, found.as_deref()).is_ok());
        assert_eq!(accepted(), [false, false, false, true]);
        ledger.record(0, false);
        assert_eq!(accepted(), [true, false, false, false]);
    }
}
