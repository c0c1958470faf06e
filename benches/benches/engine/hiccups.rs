//! What the machine does beside the soak, so that its stalls are not mistaken for the engine's: on each CPU a pinned
//! thread that sleeps 1 ms and records how late it woke, and a probe that writes 4 KiB and calls fdatasync. Both by
//! windows of time, to be laid beside the waits of puts. The pinned threads also tell how much the processor's speed changed.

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

/// How long a window is.
pub const WINDOW: Duration = Duration::from_millis(50);
const METER_INTERVAL: Duration = Duration::from_millis(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_BYTES: usize = 4096;
/// Multiplications that wait for each other: some microseconds.
const SPEED_PROBE_STEPS: u64 = 2000;

/// The longest of something in each window since the start.
#[derive(Default)]
pub struct WindowMaxima(Vec<Duration>);

impl WindowMaxima {
    /// Something took `took` and touched all windows between two times.
    pub fn record(&mut self, from: Duration, to: Duration, elapsed: Duration) {
        let last = window(to);
        if self.0.len() <= last {
            self.0.resize(last + 1, Duration::ZERO);
        }
        self.0[window(from)..=last].iter_mut().for_each(|longest| *longest = elapsed.max(*longest));
    }

    /// The longest in all windows that two times touch.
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

/// The shortest time that the same small work took in each second: others who run between do not count.
#[derive(Default)]
struct CpuSpeed(Vec<Duration>);

impl CpuSpeed {
    fn record(&mut self, second: usize, elapsed: Duration) {
        if self.0.len() <= second {
            self.0.resize(second + 1, Duration::MAX);
        }
        self.0[second] = elapsed.min(self.0[second]);
    }

    /// The speed in the slowest second, as a share of that in the fastest.
    fn min_ratio(&self) -> f64 {
        let known = self.0.iter().filter(|elapsed| **elapsed < Duration::MAX);
        let (fastest, slowest) = (known.clone().min(), known.max());
        fastest.zip(slowest).map_or(1.0, |(fastest, slowest)| fastest.as_secs_f64() / slowest.as_secs_f64())
    }
}

/// What the threads beside the soak saw.
pub struct NoiseReport {
    /// How late threads woke.
    pub hiccups: WindowMaxima,
    /// How long flushes took.
    pub syncs: WindowMaxima,
    /// The speed of a processor in its slowest second, as a share of its fastest.
    pub min_cpu_speed: f64,
}

/// The threads beside the soak.
pub struct NoiseMonitor {
    stop: Arc<AtomicBool>,
    hiccups: Vec<JoinHandle<(WindowMaxima, CpuSpeed)>>,
    probe: JoinHandle<io::Result<WindowMaxima>>,
}

impl NoiseMonitor {
    /// Starts them; times count from `begun`.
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

    /// Ends them.
    pub fn stop(self) -> NoiseReport {
        self.stop.store(true, Ordering::Relaxed);
        let (mut hiccups, mut min_cpu_speed) = (WindowMaxima::default(), 1.0_f64);
        for meter in self.hiccups {
            let (late, speed) = meter.join().expect("a meter does not panic");
            hiccups.merge(&late);
            min_cpu_speed = min_cpu_speed.min(speed.min_ratio());
        }
        let probe = self.probe.join().expect("the probe does not panic");
        NoiseReport { hiccups, syncs: probe.expect("the folder can be written to"), min_cpu_speed }
    }
}

fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return vec![0] };
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

fn hiccups(cpu: usize, started: Instant, stop: &AtomicBool) -> (WindowMaxima, CpuSpeed) {
    let mut cpu_set = CpuSet::new();
    cpu_set.set(cpu);
    sched_setaffinity(None, &cpu_set).expect("a thread may run where it is allowed to");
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
