//! Engine-independent measurements of a trial process: CPU time, memory, I/O, disk space and scheduling delays.

mod dir_size;
mod proc;

pub use dir_size::{DirUsage, evict_page_cache, space_bytes};
pub use proc::{Usage, peak_rss_bytes};

use crate::compare::engine::Engine;
use indicatif::ProgressBar;
use kvbench::{NoiseMonitor, NoiseReport, thread_cpu};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Interval between samples of files and memory. It is shorter than the lifetime of a table, so every table is seen.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);

/// The noise monitor of a running trial, and a thread that samples its directory and its memory use.
pub struct Meters {
    stop: Arc<AtomicBool>,
    noise: NoiseMonitor,
    sampler: JoinHandle<(DirUsage, Duration)>,
}

impl Meters {
    /// Starts the threads. The sampler also shows the call count in `done` on `progress`.
    pub fn start(engine: Engine, dir: &Path, done: Arc<AtomicU64>, progress: ProgressBar) -> Meters {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let mut usage = DirUsage::baseline(engine, dir);
        let sampler = thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                usage.sample();
                progress.set_position(done.load(Ordering::Relaxed));
                thread::sleep(SAMPLE_INTERVAL);
            }
            // One sample after the stop captures the final state.
            usage.sample();
            (usage, thread_cpu())
        });
        // The fdatasync probe is off, because its writes would count as the engine's.
        Meters { stop, noise: NoiseMonitor::start(None, false), sampler }
    }

    /// Stops the threads. Returns their measurements and the CPU time that they used themselves.
    pub fn stop(self) -> (NoiseReport, DirUsage, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        let noise = self.noise.stop();
        let (usage, sampler_cpu) = self.sampler.join().expect("the sampler thread does not panic");
        let cpu = noise.meter_cpu + sampler_cpu;
        (noise, usage, cpu)
    }
}
