//! Host noise monitor: a hiccup meter and an fdatasync probe that distinguish a slow machine from a slow target.
//!
//! The meter is one pinned thread per CPU that sleeps for 1 ms and records how late it wakes. After a delay of several
//! milliseconds it also records the wake-ups that it missed, which corrects for coordinated omission. The probe
//! repeatedly writes 4 KiB and calls fdatasync.
//!
//! The meter runs at real-time priority if the process is permitted to. Its delays then come from the host, not from
//! the load. They are recorded in [`Stalls`] and subtracted from the latencies of the calls in flight.

#![expect(unsafe_code, reason = "sets the scheduling policy through libc")]

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

use crate::measure::latency::{Latencies, Percentiles};
use crate::measure::stalls::Stalls;

/// Sleep duration of the meter.
const METER_INTERVAL: Duration = Duration::from_millis(1);
/// Pause between two probe writes, long enough that the probe barely affects the target.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Pause between two probe writes during a read-only phase, where the probe is the only disk writer. A hypervisor may
/// charge disk I/O to a fully busy VM and pause it for about 1 ms, so frequent probes would inflate read tail latency.
const PROBE_INTERVAL_READ_ONLY: Duration = Duration::from_secs(1);
/// Size of one probe write.
const PROBE_BYTES: usize = 4096;
/// Minimum wake-up delay that counts as a host stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(1);
/// Maximum number of meters. A machine with more CPUs is metered only on CPUs that this process may use.
const METERS_MAX: usize = 8;

/// The meter and probe threads that run during one phase.
pub struct NoiseMonitor {
    stop: Arc<AtomicBool>,
    started: Instant,
    stalls: Arc<Stalls>,
    /// Each meter returns its wake-up delays, whether it could detect host stalls, and its CPU time.
    meters: Vec<JoinHandle<(Latencies, bool, Duration)>>,
    probe: Option<JoinHandle<io::Result<Latencies>>>,
}

/// Host noise measured during one phase.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NoiseReport {
    /// Wake-up delay of a thread that sleeps for 1 ms, in microseconds.
    pub hiccup_us: Percentiles,
    /// Percentage of the time in which the host stalled. `None` if a meter could not get real-time priority or read its
    /// scheduler statistics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_percent: Option<f64>,
    /// Time to write and fdatasync 4 KiB, in microseconds. `None` if the probe was disabled or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fdatasync_us: Option<Percentiles>,
    /// The CPU time that the meters used themselves.
    #[serde(skip)]
    pub meter_cpu: Duration,
}

impl NoiseMonitor {
    /// Starts the meters, and the probe if `probe_dir` is given. The probe syncs 20 times per second if the phase
    /// `writes`, otherwise once per second.
    pub fn start(probe_dir: Option<&Path>, writes: bool) -> NoiseMonitor {
        let stop = Arc::new(AtomicBool::new(false));
        let stalls = Arc::<Stalls>::default();
        let meters = metered_cpus().into_iter().map(|cpu| {
            let stop = stop.clone();
            let stalls = stalls.clone();
            thread::spawn(move || run_hiccup_meter(cpu, &stop, &stalls))
        });
        let meters = meters.collect();
        let probe = probe_dir.map(|dir| {
            let stop = stop.clone();
            let dir = dir.to_owned();
            let interval = if writes { PROBE_INTERVAL } else { PROBE_INTERVAL_READ_ONLY };
            thread::spawn(move || probe(&dir, interval, &stop))
        });
        NoiseMonitor { stop, started: Instant::now(), stalls, meters, probe }
    }

    /// Returns the host stalls, which the meters keep updating.
    pub fn stalls(&self) -> Arc<Stalls> {
        self.stalls.clone()
    }

    /// Stops the threads and returns their measurements. A failed probe is omitted from the report.
    pub fn stop(self) -> NoiseReport {
        self.stop.store(true, Ordering::Relaxed);
        self.probe.iter().for_each(|probe| probe.thread().unpark());
        let mut late = Latencies::default();
        let mut all_realtime = true;
        let mut meter_cpu = Duration::ZERO;
        for meter in self.meters {
            let Ok((own, realtime, cpu)) = meter.join() else { continue };
            late.merge(&own);
            all_realtime &= realtime;
            meter_cpu += cpu;
        }
        let stalled = 100.0 * self.stalls.total().as_secs_f64() / self.started.elapsed().as_secs_f64();
        let syncs = self.probe.and_then(|probe| probe.join().ok()).and_then(Result::ok);
        let syncs = syncs.filter(|syncs| syncs.count() > 0).map(|syncs| syncs.percentiles());
        NoiseReport {
            hiccup_us: late.percentiles(),
            stalled_percent: all_realtime.then_some(stalled),
            fdatasync_us: syncs,
            meter_cpu,
        }
    }
}

/// Returns the CPUs to meter. On a small machine these are all CPUs, regardless of this process's affinity, because the
/// target runs on the others.
fn metered_cpus() -> Vec<usize> {
    let online = fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    match online.trim().rsplit(['-', ',']).next().map(str::parse) {
        Some(Ok(last)) if last < METERS_MAX => (0..=last).collect(),
        _ => allowed_cpus().into_iter().take(METERS_MAX).collect(),
    }
}

/// Returns the CPUs in the calling thread's affinity mask.
pub fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return vec![0] };
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

fn run_hiccup_meter(cpu: usize, stop: &AtomicBool, stalls: &Stalls) -> (Latencies, bool, Duration) {
    let mut cpu_set = CpuSet::new();
    cpu_set.set(cpu);
    let _unpinned_is_fine = sched_setaffinity(None, &cpu_set);
    let run_queue =
        Some(set_realtime_priority()).filter(|realtime| *realtime).and_then(|_| RunQueueDelay::for_current_thread());
    let mut all = Latencies::default();
    while !stop.load(Ordering::Relaxed) {
        let due = Instant::now() + METER_INTERVAL;
        let waited = run_queue.as_ref().map(RunQueueDelay::total);
        thread::sleep(METER_INTERVAL);
        let woke = Instant::now();
        let late = woke.saturating_duration_since(due);
        if let (Some(run_queue), Some(before)) = (&run_queue, waited)
            && late >= STALL_THRESHOLD
        {
            // Time on the run queue is caused by the load, so it does not count as a host stall.
            let from = due + run_queue.total().saturating_sub(before);
            if woke.saturating_duration_since(from) >= STALL_THRESHOLD {
                stalls.record(from, woke);
            }
        }
        missed_wakeups(late).for_each(|one| all.record(one));
    }
    (all, run_queue.is_some(), super::thread_cpu())
}

/// Reads the time that a thread has spent runnable but waiting for a CPU.
///
/// Kernel work for the load can delay even a real-time thread. In that case the timer has fired and the thread waits on
/// the run queue. During a host stall the timer does not fire, so the run-queue delay separates the two cases.
struct RunQueueDelay(File);

impl RunQueueDelay {
    fn for_current_thread() -> Option<RunQueueDelay> {
        File::open("/proc/thread-self/schedstat").ok().map(RunQueueDelay)
    }

    /// Returns the total delay since the thread started.
    fn total(&self) -> Duration {
        let mut text = [0; 96];
        let read = self.0.read_at(&mut text, 0).unwrap_or_default();
        let text = std::str::from_utf8(text.get(..read).unwrap_or_default()).unwrap_or_default();
        Duration::from_nanos(text.split_whitespace().nth(1).and_then(|ns| ns.parse().ok()).unwrap_or_default())
    }
}

/// Gives the calling thread the lowest `SCHED_FIFO` priority. Returns `false` if that is not permitted.
fn set_realtime_priority() -> bool {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: `lowest` is a valid `sched_param` that outlives the call, and pid 0 means the calling thread.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &lowest) == 0 }
}

/// Yields `late`, then the delay of each wake-up that was missed in that time.
fn missed_wakeups(late: Duration) -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(late), |late| late.checked_sub(METER_INTERVAL).filter(|left| !left.is_zero()))
}

fn probe(dir: &Path, interval: Duration, stop: &AtomicBool) -> io::Result<Latencies> {
    let path = dir.join(format!("kvbench-probe-{}", std::process::id()));
    let file = File::options().create(true).truncate(true).write(true).open(&path)?;
    fs::remove_file(&path)?; // Unlink now, so that no file is left behind.
    let block = [0x5a; PROBE_BYTES];
    file.write_all_at(&block, 0)?;
    file.sync_all()?;
    let mut syncs = Latencies::default();
    // Take at least one sample, even in a very short run.
    loop {
        let before = Instant::now();
        file.write_all_at(&block, 0)?;
        file.sync_data()?;
        syncs.record(before.elapsed());
        if stop.load(Ordering::Relaxed) {
            return Ok(syncs);
        }
        thread::park_timeout(interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meter_and_probe_record_samples_and_leave_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let monitor = NoiseMonitor::start(Some(dir.path()), true);
        thread::sleep(Duration::from_millis(30));
        let report = monitor.stop();
        assert!(report.hiccup_us.max > 0.0, "{report:?}");
        assert!(report.fdatasync_us.is_some_and(|sync| sync.max > 0.0), "{report:?}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn read_only_load_is_probed_once_per_second() {
        let dir = tempfile::tempdir().unwrap();
        let mut monitor = NoiseMonitor::start(Some(dir.path()), false);
        thread::sleep(Duration::from_millis(400));
        let started = monitor.started;
        let probe = monitor.probe.take().unwrap();
        monitor.stop();
        probe.thread().unpark();
        let syncs = probe.join().unwrap().unwrap().count();
        // One sample at the start, one at the end, and one per second.
        assert!((1..=2 + started.elapsed().as_secs()).contains(&syncs), "{syncs}");
    }

    #[test]
    fn long_hiccup_records_every_missed_wakeup() {
        let late: Vec<_> = missed_wakeups(Duration::from_micros(3_200)).map(|late| late.as_micros()).collect();
        assert_eq!(late, [3_200, 2_200, 1_200, 200]);
        assert_eq!(missed_wakeups(Duration::from_micros(60)).count(), 1);
        assert_eq!(missed_wakeups(Duration::ZERO).count(), 1);
    }

    #[test]
    fn probe_in_missing_directory_reports_nothing() {
        let monitor = NoiseMonitor::start(Some(Path::new("/nonexistent-folder")), true);
        assert_eq!(monitor.stop().fdatasync_us, None);
    }
}
