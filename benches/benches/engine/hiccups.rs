//! Host noise monitor for the `soak` scenario, which separates host stalls from engine stalls.
//!
//! One pinned thread per CPU sleeps for 1 ms and records how late it wakes. A probe writes 4 KiB and calls fdatasync.
//! Both keep their maximum per time window, for comparison with the put latencies of that window. The pinned threads
//! also measure how much the CPU's speed varies.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::fs::File;
use std::hint::black_box;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Length of a time window.
pub const WINDOW: Duration = Duration::from_millis(50);
const METER_INTERVAL: Duration = Duration::from_millis(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_BYTES: usize = 4096;
/// Number of dependent multiplications in one CPU speed sample, which takes a few microseconds.
const SPEED_PROBE_STEPS: u64 = 2000;

/// The maximum duration seen in each time window since the start.
#[derive(Default)]
pub struct WindowMaxima(Vec<Duration>);

impl WindowMaxima {
    /// Records `elapsed` in every window that overlaps the period `from` to `to`.
    pub fn record(&mut self, from: Duration, to: Duration, elapsed: Duration) {
        let last = window(to);
        if self.0.len() <= last {
            self.0.resize(last + 1, Duration::ZERO);
        }
        self.0[window(from)..=last].iter_mut().for_each(|longest| *longest = elapsed.max(*longest));
    }

    /// Returns the maximum over all windows that overlap the period `from` to `to`.
    pub fn longest(&self, from: Duration, to: Duration) -> Duration {
        let (from, to) = (window(from), window(to).min(self.0.len().saturating_sub(1)));
        self.0.get(from..=to).unwrap_or_default().iter().copied().max().unwrap_or_default()
    }

    fn merge(&mut self, other: &WindowMaxima) {
        self.0.resize(self.0.len().max(other.0.len()), Duration::ZERO);
        self.0.iter_mut().zip(&other.0).for_each(|(longest, other)| *longest = (*other).max(*longest));
    }
}

fn window(at: Duration) -> usize {
    (at.as_nanos() / WINDOW.as_nanos()) as usize
}

/// The shortest time of a fixed computation in each second. Taking the minimum excludes preemption.
#[derive(Default)]
struct CpuSpeed(Vec<Duration>);

impl CpuSpeed {
    fn record(&mut self, second: usize, elapsed: Duration) {
        if self.0.len() <= second {
            self.0.resize(second + 1, Duration::MAX);
        }
        self.0[second] = elapsed.min(self.0[second]);
    }

    /// Returns the speed in the slowest second divided by the speed in the fastest.
    fn min_ratio(&self) -> f64 {
        let known = self.0.iter().filter(|elapsed| **elapsed < Duration::MAX);
        let (fastest, slowest) = (known.clone().min(), known.max());
        fastest.zip(slowest).map_or(1.0, |(fastest, slowest)| fastest.as_secs_f64() / slowest.as_secs_f64())
    }
}

/// Host noise measured during the soak.
pub struct NoiseReport {
    /// Wake-up delays.
    pub hiccups: WindowMaxima,
    /// Durations of the probe's write and fdatasync.
    pub syncs: WindowMaxima,
    /// A CPU's speed in its slowest second divided by that in its fastest, for the worst CPU.
    pub min_cpu_speed: f64,
}

/// The meter and probe threads.
pub struct NoiseMonitor {
    stop: Arc<AtomicBool>,
    hiccups: Vec<JoinHandle<(WindowMaxima, CpuSpeed)>>,
    probe: JoinHandle<io::Result<WindowMaxima>>,
}

impl NoiseMonitor {
    /// Starts the threads. Times are relative to `started`, and the probe's file is created in `dir`.
    pub fn start(started: Instant, dir: &Path) -> NoiseMonitor {
        let stop = Arc::new(AtomicBool::new(false));
        let hiccups = allowed_cpus().into_iter().map(|cpu| {
            let stop = stop.clone();
            thread::spawn(move || hiccups(cpu, started, &stop))
        });
        let hiccups = hiccups.collect();
        let (stopped, path) = (stop.clone(), dir.join("probe"));
        let probe = thread::spawn(move || probe(&path, started, &stopped));
        NoiseMonitor { stop, hiccups, probe }
    }

    /// Stops the threads and returns their measurements.
    pub fn stop(self) -> NoiseReport {
        self.stop.store(true, Ordering::Relaxed);
        let (mut hiccups, mut min_cpu_speed) = (WindowMaxima::default(), 1.0_f64);
        for meter in self.hiccups {
            let (late, speed) = meter.join().expect("a meter thread panicked");
            hiccups.merge(&late);
            min_cpu_speed = min_cpu_speed.min(speed.min_ratio());
        }
        let probe = self.probe.join().expect("the probe thread panicked");
        NoiseReport { hiccups, syncs: probe.expect("the fdatasync probe failed"), min_cpu_speed }
    }
}

fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return vec![0] };
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

fn hiccups(cpu: usize, started: Instant, stop: &AtomicBool) -> (WindowMaxima, CpuSpeed) {
    let mut cpu_set = CpuSet::new();
    cpu_set.set(cpu);
    sched_setaffinity(None, &cpu_set).expect("failed to pin the meter thread");
    let (mut late, mut speed) = (WindowMaxima::default(), CpuSpeed::default());
    while !stop.load(Ordering::Relaxed) {
        let from = started.elapsed();
        thread::sleep(METER_INTERVAL);
        let to = started.elapsed();
        late.record(from, to, (to - from).saturating_sub(METER_INTERVAL));
        black_box((0..SPEED_PROBE_STEPS).fold(black_box(1), |odd: u64, step| odd.wrapping_mul(odd | 1) ^ step));
        speed.record(to.as_secs() as usize, started.elapsed() - to);
    }
    (late, speed)
}

fn probe(path: &Path, started: Instant, stop: &AtomicBool) -> io::Result<WindowMaxima> {
    let file = File::options().create_new(true).write(true).open(path)?;
    let block = [0x5a; PROBE_BYTES];
    file.write_all_at(&block, 0)?;
    file.sync_all()?;
    let mut syncs = WindowMaxima::default();
    while !stop.load(Ordering::Relaxed) {
        let from = started.elapsed();
        file.write_all_at(&block, 0)?;
        file.sync_data()?;
        let to = started.elapsed();
        syncs.record(from, to, to - from);
        thread::sleep(PROBE_INTERVAL);
    }
    Ok(syncs)
}
