//! What runs beside a phase, so that a slow machine is not mistaken for a slow store: per CPU a pinned thread that sleeps 1 ms
//! and records how late it woke, and a probe that writes 4 KiB and calls fdatasync. A meter that was held up for several
//! milliseconds records all the wake-ups it missed, as a load at a fixed rate would: its percentiles are of time, not of naps.
//! Where it may, the meter comes before all other threads: then what holds it up is the machine, not the load, and is taken from
//! the latencies of the calls that were under way ([`Stalls`]).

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

/// How long the meter sleeps.
const METER_INTERVAL: Duration = Duration::from_millis(1);
/// How long the probe rests between two flushes: few enough to cost the stores little.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The same beside reads alone, where its flushes are the only ones. A host may count them against a virtual machine whose processors are
/// all at work, and stop it for a millisecond: twenty a second caused a third of the reads that took longer than that.
const PROBE_INTERVAL_READ_ONLY: Duration = Duration::from_secs(1);
/// Bytes of one probe.
const PROBE_BYTES: usize = 4096;
/// A lateness from which on the machine stood still.
const STALL_THRESHOLD: Duration = Duration::from_millis(1);
/// A machine with more CPUs than these is watched only where this process may run: what happens on some other one says little.
const METERS_MAX: usize = 8;

/// The threads beside a phase.
pub struct NoiseMonitor {
    stop: Arc<AtomicBool>,
    started: Instant,
    stalls: Arc<Stalls>,
    /// Each with whether it came before all others.
    meters: Vec<JoinHandle<(Latencies, bool)>>,
    probe: Option<JoinHandle<io::Result<Latencies>>>,
}

/// What they measured, microseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NoiseReport {
    /// Lateness of a thread that wants to wake every millisecond.
    pub hiccup_us: Percentiles,
    /// Of 100 seconds, so many in which the machine stood still; absent when nobody could tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_percent: Option<f64>,
    /// Time to write 4 KiB and flush it; absent when there was no probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fdatasync_us: Option<Percentiles>,
}

impl NoiseMonitor {
    /// Starts the meters, and the probe when `probe_dir` is given: twenty flushes a second beside a load that `writes`, else one.
    pub fn start(probe_dir: Option<&Path>, writes: bool) -> NoiseMonitor {
        let (stop, stalls) = (Arc::new(AtomicBool::new(false)), Arc::<Stalls>::default());
        let meters = metered_cpus().into_iter().map(|cpu| {
            let (stop, stalls) = (stop.clone(), stalls.clone());
            thread::spawn(move || run_hiccup_meter(cpu, &stop, &stalls))
        });
        let meters = meters.collect();
        let probe = probe_dir.map(|dir| {
            let (stop, dir) = (stop.clone(), dir.to_owned());
            let interval = if writes { PROBE_INTERVAL } else { PROBE_INTERVAL_READ_ONLY };
            thread::spawn(move || probe(&dir, interval, &stop))
        });
        NoiseMonitor { stop, started: Instant::now(), stalls, meters, probe }
    }

    /// When the machine stood still, as far as the meters may tell.
    pub(crate) fn stalls(&self) -> Arc<Stalls> {
        self.stalls.clone()
    }

    /// Ends them. A probe that failed tells nothing.
    pub fn stop(self) -> NoiseReport {
        self.stop.store(true, Ordering::Relaxed);
        self.probe.iter().for_each(|probe| probe.thread().unpark());
        let (mut late, mut all_realtime) = (Latencies::default(), true);
        for meter in self.meters {
            let Ok((own, realtime)) = meter.join() else { continue };
            late.merge(&own);
            all_realtime &= realtime;
        }
        let stalled = 100.0 * self.stalls.total().as_secs_f64() / self.started.elapsed().as_secs_f64();
        let syncs = self.probe.and_then(|probe| probe.join().ok()).and_then(Result::ok);
        let syncs = syncs.filter(|syncs| syncs.count() > 0).map(|syncs| syncs.percentiles());
        NoiseReport {
            hiccup_us: late.percentiles(),
            stalled_percent: all_realtime.then_some(stalled),
            fdatasync_us: syncs,
        }
    }
}

/// The CPUs that get a meter: all of a small machine, since the stores run there too, whatever this process is bound to.
fn metered_cpus() -> Vec<usize> {
    let online = fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    match online.trim().rsplit(['-', ',']).next().map(str::parse) {
        Some(Ok(last)) if last < METERS_MAX => (0..=last).collect(),
        _ => allowed_cpus().into_iter().take(METERS_MAX).collect(),
    }
}

/// The CPUs this process may run on.
pub fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return vec![0] };
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

fn run_hiccup_meter(cpu: usize, stop: &AtomicBool, stalls: &Stalls) -> (Latencies, bool) {
    let mut cpu_set = CpuSet::new();
    cpu_set.set(cpu);
    let _unpinned_is_fine = sched_setaffinity(None, &cpu_set);
    let run_queue =
        Some(set_realtime_priority()).filter(|realtime| *realtime).and_then(|_| RunQueueDelay::for_current_thread());
    let mut all = Latencies::default();
    while !stop.load(Ordering::Relaxed) {
        let (due, waited) = (Instant::now() + METER_INTERVAL, run_queue.as_ref().map(RunQueueDelay::total));
        thread::sleep(METER_INTERVAL);
        let woke = Instant::now();
        let late = woke.saturating_duration_since(due);
        if let (Some(run_queue), Some(before)) = (&run_queue, waited)
            && late >= STALL_THRESHOLD
        {
            let from = due + run_queue.total().saturating_sub(before);
            if woke.saturating_duration_since(from) >= STALL_THRESHOLD {
                stalls.record(from, woke);
            }
        }
        missed_wakeups(late).for_each(|one| all.record(one));
    }
    (all, run_queue.is_some())
}

/// How long a thread was awake and had no processor. The kernel's own work for the load holds up threads of any rank: then the timer
/// has rung, and the thread waits. While the machine stands still nothing rings.
struct RunQueueDelay(File);

impl RunQueueDelay {
    fn for_current_thread() -> Option<RunQueueDelay> {
        File::open("/proc/thread-self/schedstat").ok().map(RunQueueDelay)
    }

    /// Since the thread began.
    fn total(&self) -> Duration {
        let mut text = [0; 96];
        let read = self.0.read_at(&mut text, 0).unwrap_or_default();
        let text = std::str::from_utf8(text.get(..read).unwrap_or_default()).unwrap_or_default();
        Duration::from_nanos(text.split_whitespace().nth(1).and_then(|ns| ns.parse().ok()).unwrap_or_default())
    }
}

/// Puts this thread before all ordinary ones. `false`: it is not allowed to.
fn set_realtime_priority() -> bool {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: `lowest` is a valid parameter that lives through the call; 0 names the calling thread.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &lowest) == 0 }
}

/// How late a wake-up was, and those that were due meanwhile.
fn missed_wakeups(late: Duration) -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(late), |late| late.checked_sub(METER_INTERVAL).filter(|left| !left.is_zero()))
}

fn probe(dir: &Path, interval: Duration, stop: &AtomicBool) -> io::Result<Latencies> {
    let path = dir.join(format!("kvbench-probe-{}", std::process::id()));
    let file = File::options().create(true).truncate(true).write(true).open(&path)?;
    fs::remove_file(&path)?; // the open file lives on, and nothing is left behind
    let block = [0x5a; PROBE_BYTES];
    file.write_all_at(&block, 0)?;
    file.sync_all()?;
    let mut syncs = Latencies::default();
    // Once at least, however short the run.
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
        let (started, probe) = (monitor.started, monitor.probe.take().unwrap());
        monitor.stop();
        probe.thread().unpark();
        let syncs = probe.join().unwrap().unwrap().count();
        // One at the beginning and one at the end.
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
