//! What is measured of a process from outside its engine: CPU, memory, bytes, files, and how late threads wake.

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
/// How often files and memory are looked at: a table lives for longer.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// Looks between two words about progress.
const SAMPLES_PER_REPORT: u64 = 10;

/// How late a thread woke that slept 1 ms.
#[derive(Debug, Clone, Copy)]
pub struct Hiccups {
    /// 99 of 100 were no later.
    pub p99: Duration,
    /// The latest.
    pub max: Duration,
}

/// The threads beside a row.
pub struct Meters {
    stop: Arc<AtomicBool>,
    hiccups: JoinHandle<(Hiccups, Duration)>,
    sampler: JoinHandle<(DirUsage, Duration)>,
}

impl Meters {
    /// Starts them: `say` is told now and then how many calls are `done`.
    pub fn start(engine: Engine, dir: &Path, done: Arc<AtomicU64>, on_progress: fn(u64)) -> Meters {
        let stop = Arc::new(AtomicBool::new(false));
        let (sampler_stop, hiccup_stop) = (stop.clone(), stop.clone());
        let dir = dir.to_owned();
        let sampler = thread::spawn(move || (sample_dir(engine, dir, &sampler_stop, &done, on_progress), thread_cpu()));
        let hiccups = thread::spawn(move || (hiccups(&hiccup_stop), thread_cpu()));
        Meters { stop, hiccups, sampler }
    }

    /// Ends them; the last is the CPU time that they took themselves.
    pub fn stop(self) -> (Hiccups, DirUsage, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        let (hiccups, hiccup_cpu) = self.hiccups.join().expect("a meter does not panic");
        let (usage, sampler_cpu) = self.sampler.join().expect("a meter does not panic");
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
        // One look is taken after the stop, so that the end is seen.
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

/// Nanoseconds, up to a minute, three digits that count.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the bounds are sound")
}
