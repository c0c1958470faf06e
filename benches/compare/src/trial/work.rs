//! The call loop of each workload, with per-call timing and verification of the results.

use super::Trial;
use crate::data::{Key, Permutation, Rng, USER_BYTES, VALUE_BYTES, Values, absent_key, key_number, present_key};
use crate::engine::KvEngine;
use crate::error::{EngineError, Error};
use crate::meters::{evict_page_cache, histogram};
use crate::metrics::Latencies;
use crate::workload::{STEADY_PER_MS, Workload};
use hdrhistogram::Histogram;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Number of puts in a synced batch.
pub const BATCH_ENTRIES: u64 = 128;
/// Number of entries that one scan reads.
const SCAN_ENTRIES: u64 = 100;
/// Number of random keys that are read back after a write workload.
const VERIFY_KEYS: u64 = 1000;
/// Interval between polls of [`KvEngine::is_busy`].
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The `get-disk` workload evicts the page cache after every `entries / EVICT_DIVISOR` gets.
const EVICT_DIVISOR: u64 = 500;

/// A latency recorder that reads the clock once per call: the end of one call is the start of the next.
pub struct CallTimer {
    /// Number of completed calls, shared with the thread that reports progress.
    pub done: Arc<AtomicU64>,
    histogram: Histogram<u64>,
    started: Instant,
    last: Instant,
    paused: Duration,
    calls: u64,
}

impl CallTimer {
    fn new() -> CallTimer {
        let now = Instant::now();
        let done = Arc::new(AtomicU64::new(0));
        CallTimer { done, histogram: histogram(), started: now, last: now, paused: Duration::ZERO, calls: 0 }
    }

    /// Starts the timed phase.
    pub fn start(&mut self) {
        self.started = Instant::now();
        self.last = self.started;
    }

    fn lap(&mut self) {
        let now = Instant::now();
        self.histogram.saturating_record((now - self.last).as_nanos() as u64);
        self.last = now;
        self.calls += 1;
        self.done.store(self.calls, Ordering::Relaxed);
    }

    /// Sleeps until `due` and measures the next call from `due`, even if that time has passed.
    ///
    /// A slow call therefore adds to the latency of the calls that it delays, which avoids coordinated omission.
    fn wait_for(&mut self, due: Instant) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        self.last = due;
    }

    /// Excludes the time since the last call from the measurements.
    fn resume(&mut self) {
        let now = Instant::now();
        self.paused += now - self.last;
        self.last = now;
    }

    /// Returns the time from the start to the end of the last call, without excluded intervals.
    pub fn elapsed(&self) -> Duration {
        self.last - self.started - self.paused
    }

    /// Returns the number of timed calls.
    pub fn calls(&self) -> u64 {
        self.calls
    }

    /// Returns the latency percentiles of the timed calls.
    pub fn latencies(&self) -> Latencies {
        let at = |quantile: f64| self.histogram.value_at_quantile(quantile) as f64 / 1e3;
        let max = self.histogram.max() as f64 / 1e3;
        Latencies { p50: at(0.5), p99: at(0.99), p999: at(0.999), p9999: at(0.9999), max }
    }
}

/// Runs the workload of a trial on an open engine.
pub struct Runner<'a> {
    trial: &'a Trial,
    values: &'a Values,
    /// The engine under test.
    pub db: Box<dyn KvEngine>,
    /// The timer of the measured calls.
    pub timer: CallTimer,
    /// For the mixed workload, the pass (0 or 1) that last wrote each key. Empty for other workloads.
    passes: Vec<u8>,
}

/// Returns the key and value bytes that the timed puts write. For the mixed workload, this is the expected value.
pub fn user_bytes(trial: &Trial) -> u64 {
    let puts = match trial.workload {
        Workload::LoadRandom | Workload::LoadSequential | Workload::Synced => trial.entries,
        Workload::Overwrite | Workload::Steady => trial.entries * trial.passes,
        Workload::Mixed => trial.gets / 2,
        _ => 0,
    };
    puts * USER_BYTES
}

impl<'a> Runner<'a> {
    /// Creates a runner. It makes no calls to the engine.
    pub fn new(trial: &'a Trial, values: &'a Values, db: Box<dyn KvEngine>) -> Runner<'a> {
        Runner { trial, values, db, timer: CallTimer::new(), passes: Vec::new() }
    }

    /// Does the untimed setup: loads the keys for the overwrite workloads, or warms the caches for the cached reads.
    pub fn prepare(&mut self) -> Result<(), Error> {
        let entries = self.trial.entries;
        match self.trial.workload {
            Workload::Overwrite | Workload::Steady => {
                let order = Permutation::new(entries, 0);
                (0..entries).try_for_each(|index| self.put(order.at(index), 0))?;
                self.wait_for_compaction()?;
            }
            Workload::GetCached => (0..entries).try_for_each(|number| self.get_and_verify(number, 0))?,
            Workload::GetMissing | Workload::Scan | Workload::Mixed if self.db.stores_data() => self.scan_all()?,
            _ => {}
        }
        if self.trial.workload == Workload::Mixed {
            self.passes = vec![0; entries as usize];
        }
        Ok(())
    }

    /// Scans all entries and checks their count.
    fn scan_all(&mut self) -> Result<(), Error> {
        let mut count = 0;
        let result = self.db.scan(&present_key(0), usize::MAX, &mut |_, _| count += 1);
        self.with_context(result, "scanning all entries")?;
        self.ensure(count == self.trial.entries, || {
            format!("a full scan returned {count} entries, expected {}", self.trial.entries)
        })
    }

    /// Makes the timed calls.
    pub fn run_timed(&mut self) -> Result<(), Error> {
        let (entries, calls) = (self.trial.entries, self.trial.calls());
        match self.trial.workload {
            Workload::LoadRandom => self.load(|order, index| order.at(index)),
            Workload::LoadSequential => self.load(|_, index| index),
            Workload::Synced => self.synced(),
            Workload::Overwrite => self.overwrite(),
            Workload::Steady => self.steady(),
            Workload::Mixed => self.mixed(),
            Workload::Scan => self.scans(),
            Workload::GetDisk => self.gets_from_disk(),
            Workload::GetCached => {
                let mut rng = Rng::new(2);
                (0..calls).try_for_each(|_| {
                    self.get_and_verify(rng.below(entries), 0)?;
                    self.timer.lap();
                    Ok(())
                })
            }
            Workload::GetMissing => {
                let mut rng = Rng::new(3);
                (0..calls).try_for_each(|_| self.get_missing(rng.below(entries)))
            }
        }
    }

    fn load(&mut self, number: impl Fn(&Permutation, u64) -> u64) -> Result<(), Error> {
        let order = Permutation::new(self.trial.entries, 1);
        for index in 0..self.trial.entries {
            self.put(number(&order, index), 0)?;
            self.timer.lap();
        }
        Ok(())
    }

    fn overwrite(&mut self) -> Result<(), Error> {
        for pass in 1..=self.trial.passes {
            let order = Permutation::new(self.trial.entries, pass);
            for index in 0..self.trial.entries {
                self.put(order.at(index), pass)?;
                self.timer.lap();
            }
        }
        Ok(())
    }

    fn steady(&mut self) -> Result<(), Error> {
        let order = Permutation::new(self.trial.entries, 1);
        for index in 0..self.trial.entries {
            self.timer.wait_for(self.timer.started + Duration::from_millis(index / STEADY_PER_MS));
            self.put(order.at(index), 1)?;
            self.timer.lap();
        }
        Ok(())
    }

    fn synced(&mut self) -> Result<(), Error> {
        let entries = self.trial.entries;
        let order = Permutation::new(entries, 1);
        let mut batch: Vec<(Key, &[u8])> = Vec::with_capacity(BATCH_ENTRIES as usize);
        for first in (0..entries).step_by(BATCH_ENTRIES as usize) {
            let numbers = (first..entries.min(first + BATCH_ENTRIES)).map(|index| order.at(index));
            batch.clear();
            batch.extend(numbers.map(|number| (present_key(number), self.values.get(number, 0))));
            let result = self.db.put_synced(&batch);
            self.with_context(result, "writing a synced batch")?;
            self.timer.lap();
        }
        Ok(())
    }

    fn mixed(&mut self) -> Result<(), Error> {
        let mut rng = Rng::new(4);
        for _ in 0..self.trial.calls() {
            let number = rng.below(self.trial.entries);
            let coin = rng.next() & 1;
            if coin == 0 {
                let pass = self.passes[number as usize];
                self.get_and_verify(number, pass.into())?;
            } else {
                self.passes[number as usize] = 1;
                self.put(number, 1)?;
            }
            self.timer.lap();
        }
        Ok(())
    }

    fn scans(&mut self) -> Result<(), Error> {
        let limit = SCAN_ENTRIES.min(self.trial.entries);
        let mut rng = Rng::new(5);
        for _ in 0..self.trial.calls() {
            let first = rng.below(self.trial.entries - limit + 1);
            let (mut count, mut in_order, mut bytes) = (0, true, 0);
            let result = self.db.scan(&present_key(first), limit as usize, &mut |key, value| {
                in_order &= key_number(key) == Some(first + count);
                bytes += value.len() as u64;
                count += 1;
            });
            self.with_context(result, "scanning")?;
            let is_correct = in_order && (count, bytes) == (limit, limit * (VALUE_BYTES as u64));
            self.ensure(is_correct, || {
                format!("a scan from key {first} returned wrong entries ({count} entries, {bytes} value bytes)")
            })?;
            self.timer.lap();
        }
        Ok(())
    }

    fn gets_from_disk(&mut self) -> Result<(), Error> {
        let entries = self.trial.entries;
        let evict_interval = (entries / EVICT_DIVISOR).max(1);
        let mut rng = Rng::new(6);
        for call in 0..self.trial.calls() {
            if call > 0 && call % evict_interval == 0 {
                evict_page_cache(&self.trial.dir)?;
                self.timer.resume();
            }
            self.get_and_verify(rng.below(entries), 0)?;
            self.timer.lap();
        }
        Ok(())
    }

    fn put(&mut self, number: u64, pass: u64) -> Result<(), Error> {
        let result = self.db.put(&present_key(number), self.values.get(number, pass));
        self.with_context(result, "writing an entry")
    }

    /// Reads key `number` and checks that it has the value written in `pass`.
    fn get_and_verify(&mut self, number: u64, pass: u64) -> Result<(), Error> {
        let expected = self.values.get(number, pass);
        let mut is_correct = false;
        let result = self.db.get(&present_key(number), &mut |value| is_correct = value == expected);
        self.with_context(result, "reading an entry")?;
        self.ensure(is_correct, || format!("key {number} does not have the value written in pass {pass}"))
    }

    fn get_missing(&mut self, number: u64) -> Result<(), Error> {
        let mut exists = false;
        let result = self.db.get(&absent_key(number), &mut |_| exists = true);
        self.with_context(result, "reading an entry")?;
        self.ensure(!exists, || format!("the key after key {number} exists but was never written"))?;
        self.timer.lap();
        Ok(())
    }

    /// Flushes the engine and blocks until it has been idle for its quiet period.
    ///
    /// Returns the time at which it became idle, so that the quiet period is not measured.
    pub fn wait_for_compaction(&mut self) -> Result<Instant, Error> {
        let result = self.db.flush();
        self.with_context(result, "flushing")?;
        let mut idle_since = Instant::now();
        while idle_since.elapsed() < self.db.quiet_period() {
            thread::sleep(BUSY_POLL_INTERVAL);
            let busy = self.db.is_busy();
            if self.with_context(busy, "reporting its compaction status")? {
                idle_since = Instant::now();
            }
        }
        Ok(idle_since)
    }

    /// After a write workload, checks the values of [`VERIFY_KEYS`] random keys and the total number of entries.
    pub fn verify(&mut self) -> Result<(), Error> {
        if self.trial.workload.is_read_only() {
            return Ok(());
        }
        let mut rng = Rng::new(7);
        for _ in 0..VERIFY_KEYS {
            let number = rng.below(self.trial.entries);
            let pass = match self.trial.workload {
                Workload::Overwrite | Workload::Steady => self.trial.passes,
                Workload::Mixed => self.passes[number as usize].into(),
                _ => 0,
            };
            self.get_and_verify(number, pass)?;
        }
        if self.db.stores_data() { self.scan_all() } else { Ok(()) }
    }

    fn with_context<T>(&self, result: Result<T, EngineError>, action: &'static str) -> Result<T, Error> {
        result.map_err(Error::engine(self.trial.engine, action))
    }

    fn ensure(&self, is_correct: bool, describe: impl FnOnce() -> String) -> Result<(), Error> {
        if is_correct || !self.db.stores_data() {
            return Ok(());
        }
        Err(Error::WrongResult { engine: self.trial.engine, workload: self.trial.workload, details: describe() })
    }
}
