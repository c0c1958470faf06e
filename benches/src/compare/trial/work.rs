//! The call loop of each workload, with per-call timing and verification of the results.

use super::Trial;
use crate::compare::engine::KvEngine;
use crate::compare::meters::evict_page_cache;
use crate::compare::workload::{STEADY_PER_MS, Workload};
use crate::data::{Key, USER_BYTES, VALUE_BYTES, Values, absent, present, shuffled, uniform, value_number};
use anyhow::{Context, Result};
use kvbench::Latencies;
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
    /// The latencies of the timed calls.
    pub latencies: Latencies,
    started: Instant,
    last: Instant,
    paused: Duration,
}

impl CallTimer {
    fn new() -> CallTimer {
        let now = Instant::now();
        let done = Arc::new(AtomicU64::new(0));
        CallTimer { done, latencies: Latencies::default(), started: now, last: now, paused: Duration::ZERO }
    }

    /// Starts the timed phase.
    pub fn start(&mut self) {
        self.started = Instant::now();
        self.last = self.started;
    }

    fn lap(&mut self) {
        let now = Instant::now();
        self.latencies.record(now - self.last);
        self.last = now;
        self.done.store(self.latencies.count(), Ordering::Relaxed);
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
    pub fn prepare(&mut self) -> Result<()> {
        let entries = self.trial.entries;
        match self.trial.workload {
            Workload::Overwrite | Workload::Steady => {
                shuffled(entries, 0).try_for_each(|number| self.put(number, 0))?;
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
    fn scan_all(&mut self) -> Result<()> {
        let mut count = 0;
        self.db.scan(&present(0), usize::MAX, &mut |_, _| count += 1).context("scanning all entries")?;
        self.ensure(count == self.trial.entries, || {
            format!("a full scan returned {count} entries, expected {}", self.trial.entries)
        })
    }

    /// Makes the timed calls.
    pub fn run_timed(&mut self) -> Result<()> {
        let entries = self.trial.entries;
        match self.trial.workload {
            Workload::LoadRandom => self.load(shuffled(entries, 1), 0),
            Workload::LoadSequential => self.load(0..entries, 0),
            Workload::Synced => self.synced(),
            Workload::Overwrite => {
                (1..=self.trial.passes).try_for_each(|pass| self.load(shuffled(entries, pass), pass))
            }
            Workload::Steady => self.time_each(shuffled(entries, 1), Self::put_on_schedule),
            Workload::Mixed => self.time_random(2 * entries, Self::get_or_put),
            Workload::Scan => self.time_random(entries - SCAN_ENTRIES + 1, Self::scan),
            Workload::GetDisk => self.time_random(entries, Self::get_from_disk),
            Workload::GetCached => self.time_random(entries, |runner, number| runner.get_and_verify(number, 0)),
            Workload::GetMissing => self.time_random(entries, Self::get_missing),
        }
    }

    /// Times one `call` for each of `numbers`.
    fn time_each(
        &mut self,
        numbers: impl Iterator<Item = u64>,
        call: impl Fn(&mut Self, u64) -> Result<()>,
    ) -> Result<()> {
        for number in numbers {
            call(self, number)?;
            self.timer.lap();
        }
        Ok(())
    }

    /// Times the trial's number of calls, each with a random number below `bound`.
    fn time_random(&mut self, bound: u64, call: impl Fn(&mut Self, u64) -> Result<()>) -> Result<()> {
        let mut chooser = uniform(bound, self.trial.workload as u64);
        self.time_each((0..self.trial.calls()).map(|_| chooser.choose()), call)
    }

    fn load(&mut self, numbers: impl Iterator<Item = u64>, pass: u64) -> Result<()> {
        self.time_each(numbers, |runner, number| runner.put(number, pass))
    }

    fn put_on_schedule(&mut self, number: u64) -> Result<()> {
        self.timer.wait_for(self.timer.started + Duration::from_millis(self.timer.latencies.count() / STEADY_PER_MS));
        self.put(number, 1)
    }

    fn synced(&mut self) -> Result<()> {
        let mut entries = shuffled(self.trial.entries, 1).map(|number| (present(number), self.values.borrowed(number)));
        let mut batch: Vec<(Key, &[u8])> = Vec::new();
        for _ in 0..self.trial.calls() {
            batch.clear();
            batch.extend(entries.by_ref().take(BATCH_ENTRIES as usize));
            self.db.put_synced(&batch).context("writing a synced batch")?;
            self.timer.lap();
        }
        Ok(())
    }

    /// The lowest bit of `draw` selects the operation, and the other bits select the key.
    fn get_or_put(&mut self, draw: u64) -> Result<()> {
        let number = draw / 2;
        if draw.is_multiple_of(2) {
            return self.get_and_verify(number, self.passes[number as usize].into());
        }
        self.passes[number as usize] = 1;
        self.put(number, 1)
    }

    fn scan(&mut self, first: u64) -> Result<()> {
        let mut count = 0;
        let mut is_correct = true;
        let result = self.db.scan(&present(first), SCAN_ENTRIES as usize, &mut |key, value| {
            is_correct &= key == present(first + count) && value.len() == VALUE_BYTES;
            count += 1;
        });
        result.context("scanning")?;
        self.ensure(is_correct && count == SCAN_ENTRIES, || format!("a scan from key {first} returned wrong entries"))
    }

    fn get_from_disk(&mut self, number: u64) -> Result<()> {
        let calls = self.timer.latencies.count();
        if calls > 0 && calls.is_multiple_of(self.trial.entries / EVICT_DIVISOR) {
            evict_page_cache(&self.trial.dir)?;
            self.timer.resume();
        }
        self.get_and_verify(number, 0)
    }

    fn put(&mut self, number: u64, pass: u64) -> Result<()> {
        self.db.put(&present(number), self.values.borrowed(value_number(number, pass))).context("writing an entry")
    }

    /// Reads key `number` and checks that it has the value written in `pass`.
    fn get_and_verify(&mut self, number: u64, pass: u64) -> Result<()> {
        let expected = self.values.borrowed(value_number(number, pass));
        let mut is_correct = false;
        self.db.get(&present(number), &mut |value| is_correct = value == expected).context("reading an entry")?;
        self.ensure(is_correct, || format!("key {number} does not have the value written in pass {pass}"))
    }

    fn get_missing(&mut self, number: u64) -> Result<()> {
        let mut exists = false;
        self.db.get(&absent(number), &mut |_| exists = true).context("reading an entry")?;
        self.ensure(!exists, || format!("the key after key {number} exists but was never written"))
    }

    /// Flushes the engine and blocks until it has been idle for its quiet period.
    ///
    /// Returns the time at which it became idle, so that the quiet period is not measured.
    pub fn wait_for_compaction(&mut self) -> Result<Instant> {
        self.db.flush().context("flushing")?;
        let mut idle_since = Instant::now();
        while idle_since.elapsed() < self.db.quiet_period() {
            thread::sleep(BUSY_POLL_INTERVAL);
            if self.db.is_busy().context("reporting its compaction status")? {
                idle_since = Instant::now();
            }
        }
        Ok(idle_since)
    }

    /// After a write workload, checks the values of [`VERIFY_KEYS`] random keys and the total number of entries.
    pub fn verify(&mut self) -> Result<()> {
        if self.trial.workload.is_read_only() {
            return Ok(());
        }
        let mut chooser = uniform(self.trial.entries, u64::MAX);
        for _ in 0..VERIFY_KEYS {
            let number = chooser.choose();
            let pass = match self.trial.workload {
                Workload::Overwrite | Workload::Steady => self.trial.passes,
                Workload::Mixed => self.passes[number as usize].into(),
                _ => 0,
            };
            self.get_and_verify(number, pass)?;
        }
        if self.db.stores_data() { self.scan_all() } else { Ok(()) }
    }

    fn ensure(&self, is_correct: bool, describe: impl FnOnce() -> String) -> Result<()> {
        anyhow::ensure!(is_correct || !self.db.stores_data(), "wrong result: {}", describe());
        Ok(())
    }
}
