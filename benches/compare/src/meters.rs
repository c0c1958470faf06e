//! Engine-independent measurements of a trial process: CPU time, memory, I/O, disk space and scheduling delays.
//!
//! Two background threads run during a trial. The sampler polls the data directory and memory use. The hiccup meter,
//! modeled on jHiccup, records how late it wakes from short sleeps.

mod dir_size;
mod proc;

pub use dir_size::{DirUsage, evict_page_cache, space_bytes};
pub use proc::{Usage, peak_rss_bytes};

use crate::engine::Engine;
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const HICCUP_SLEEP: Duration = Duration::from_millis(1);
/// Interval between samples of files and memory. It is shorter than the lifetime of a table, so every table is seen.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// Number of samples between progress reports.
const SAMPLES_PER_REPORT: u64 = 10;

/// Wake-up delays of a thread that repeatedly sleeps for 1 ms.
#[derive(Debug, Clone, Copy)]
pub struct Hiccups {
    /// The 99th percentile.
    pub p99: Duration,
    /// The maximum.
    pub max: Duration,
}

/// The sampler and hiccup threads of a running trial.
pub struct Meters {
    stop: Arc<AtomicBool>,
    hiccups: JoinHandle<(Hiccups, Duration)>,
    sampler: JoinHandle<(DirUsage, Duration)>,
}

impl Meters {
    /// Starts both threads. The sampler calls `on_progress` about every 250 ms with the call count in `done`.
    pub fn start(engine: Engine, dir: &Path, done: Arc<AtomicU64>, on_progress: fn(u64)) -> Meters {
        let stop = Arc::new(AtomicBool::new(false));
        let (sampler_stop, hiccup_stop) = (stop.clone(), stop.clone());
        let dir = dir.to_owned();
        let sampler = thread::spawn(move || (sample_dir(engine, dir, &sampler_stop, &done, on_progress), thread_cpu()));
        let hiccups = thread::spawn(move || (hiccups(&hiccup_stop), thread_cpu()));
        Meters { stop, hiccups, sampler }
    }

    /// Stops both threads. Returns their measurements and the CPU time that they used themselves.
    pub fn stop(self) -> (Hiccups, DirUsage, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        let (hiccups, hiccup_cpu) = self.hiccups.join().expect("the hiccup thread does not panic");
        let (usage, sampler_cpu) = self.sampler.join().expect("the sampler thread does not panic");
        (hiccups, usage, hiccup_cpu + sampler_cpu)
    }
}

fn thread_cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

fn hiccups(stop: &AtomicBool) -> Hiccups {
    let mut late = histogram();
    while !stop.load(Ordering::Relaxed) {
        let from = Instant::now();
        thread::sleep(HICCUP_SLEEP);
        late.saturating_record(from.elapsed().saturating_sub(HICCUP_SLEEP).as_nanos() as u64);
    }
    Hiccups { p99: Duration::from_nanos(late.value_at_quantile(0.99)), max: Duration::from_nanos(late.max()) }
}

fn sample_dir(engine: Engine, dir: PathBuf, stop: &AtomicBool, done: &AtomicU64, on_progress: fn(u64)) -> DirUsage {
    let mut usage = DirUsage::baseline(engine, &dir);
    for sample in 0.. {
        // Read the flag first, so that one sample is taken after the stop and captures the final state.
        let last = stop.load(Ordering::Relaxed);
        usage.sample();
        if sample % SAMPLES_PER_REPORT == 0 {
            on_progress(done.load(Ordering::Relaxed));
        }
        if last {
            break;
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
    usage
}

/// Creates a histogram for durations from 1 ns to 60 s, in nanoseconds, with 3 significant digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the histogram bounds are valid")
}
