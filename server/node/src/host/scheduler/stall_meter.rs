//! Measures the CPU time of each stretch, and finds the cause of the long ones. The clocks are arguments.
//!
//! The thread's CPU clock costs a system call, so a short stretch counts with its elapsed time. The meter reads the CPU
//! clock after a long stretch, and otherwise at most once per millisecond. The last reading plus the short stretches
//! since then estimates the CPU clock at the start of a long stretch.

use ringkv_shard::metrics::{BOUNDS_US, Histogram};
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_wire::store_status::{CauseStalls, LatencyCounts, RecentStalls, Stalls};

const ACTIVITIES: usize = Activity::NAMES.len();
/// A stretch above this length is long.
const LONG_NS: u64 = 500_000;
/// The part of a stretch beyond this length is late.
const LATE_NS: u64 = 1_000_000;
/// The age at which a reading of the CPU clock is replaced. It bounds the error of the estimate.
const READING_NS: u64 = 1_000_000;
/// The recent figures cover the current period of this length, and the previous one.
const PERIOD_NS: u64 = 60_000_000_000;

#[derive(Clone, Copy, Default)]
struct Period {
    began_ns: u64,
    late_ns: u64,
    off_cpu_ns: u64,
    longest_ns: u64,
    longest_cause: &'static str,
}

/// The stretches of one thread.
pub(super) struct StallMeter {
    stretch_began_ns: u64,
    activity: Activity,
    activity_began_ns: u64,
    /// The elapsed time of each activity in this stretch.
    spent_ns: [u64; ACTIVITIES],
    /// The estimate of the CPU clock at the start of this stretch.
    cpu_clock_ns: u64,
    next_reading_ns: u64,
    histogram: Histogram,
    causes: [CauseStalls; ACTIVITIES],
    off_cpu_ns: u64,
    current: Period,
    previous: Period,
}

impl StallMeter {
    /// Creates a meter whose first stretch begins at `now_ns`.
    pub fn new(now_ns: u64, cpu_clock_ns: u64) -> StallMeter {
        let period = Period { began_ns: now_ns, ..Period::default() };
        StallMeter {
            stretch_began_ns: now_ns,
            activity: Activity::Io,
            activity_began_ns: now_ns,
            spent_ns: [0; ACTIVITIES],
            cpu_clock_ns,
            next_reading_ns: now_ns + READING_NS,
            histogram: Histogram::default(),
            causes: [CauseStalls::default(); ACTIVITIES],
            off_cpu_ns: 0,
            current: period,
            previous: period,
        }
    }

    pub fn begin_stretch(&mut self, now_ns: u64, cpu_clock: impl FnOnce() -> u64) {
        self.stretch_began_ns = now_ns;
        self.activity_began_ns = now_ns;
        self.spent_ns = [0; ACTIVITIES];
        if now_ns >= self.next_reading_ns {
            self.take_reading(now_ns, cpu_clock());
        }
    }

    /// Turns to `activity`, and returns the previous one.
    pub fn enter(&mut self, activity: Activity, clock: impl FnOnce() -> u64) -> Activity {
        if activity != self.activity {
            self.charge_activity(clock());
        }
        std::mem::replace(&mut self.activity, activity)
    }

    pub fn end_stretch(&mut self, now_ns: u64, cpu_clock: impl FnOnce() -> u64) {
        let elapsed_ns = now_ns.saturating_sub(self.stretch_began_ns);
        if elapsed_ns <= LONG_NS {
            self.cpu_clock_ns += elapsed_ns;
            return self.histogram.record(elapsed_ns, 1);
        }
        let cpu_clock_ns = cpu_clock();
        let cpu_ns = cpu_clock_ns.saturating_sub(self.cpu_clock_ns).min(elapsed_ns);
        self.take_reading(now_ns, cpu_clock_ns);
        self.histogram.record(cpu_ns, 1);
        let off_cpu_ns = elapsed_ns.saturating_sub(cpu_ns.max(LATE_NS));
        self.off_cpu_ns += off_cpu_ns;
        self.current.off_cpu_ns += off_cpu_ns;
        if cpu_ns > LONG_NS {
            self.charge_activity(now_ns);
            self.count_long_stretch(cpu_ns);
        }
    }

    /// Starts the recent figures anew. The work so far counts only toward the totals.
    pub fn clear_recent(&mut self, now_ns: u64, cpu_clock_ns: u64) {
        self.end_stretch(now_ns, || cpu_clock_ns);
        self.begin_stretch(now_ns, || cpu_clock_ns);
        self.current = Period { began_ns: now_ns, ..Period::default() };
        self.previous = self.current;
    }

    fn take_reading(&mut self, now_ns: u64, cpu_clock_ns: u64) {
        self.cpu_clock_ns = cpu_clock_ns;
        self.next_reading_ns = now_ns + READING_NS;
        if now_ns >= self.current.began_ns + PERIOD_NS {
            self.previous = self.current;
            self.current = Period { began_ns: now_ns, ..Period::default() };
        }
    }

    fn charge_activity(&mut self, now_ns: u64) {
        self.spent_ns[self.activity as usize] += now_ns.saturating_sub(self.activity_began_ns);
        self.activity_began_ns = now_ns;
    }

    fn count_long_stretch(&mut self, cpu_ns: u64) {
        let at = (0..ACTIVITIES).max_by_key(|&at| self.spent_ns[at]).unwrap_or_default();
        let late_ns = cpu_ns.saturating_sub(LATE_NS);
        let cause = &mut self.causes[at];
        cause.over_500us += 1;
        cause.late_ns += late_ns;
        cause.longest_ns = cause.longest_ns.max(cpu_ns);
        self.current.late_ns += late_ns;
        if cpu_ns > self.current.longest_ns {
            self.current.longest_ns = cpu_ns;
            self.current.longest_cause = Activity::NAMES[at];
        }
    }

    pub fn report(&self, now_ns: u64) -> Stalls {
        let causes = Activity::NAMES.iter().zip(self.causes).filter(|(_, cause)| cause.over_500us > 0);
        let worst = std::cmp::max_by_key(self.previous, self.current, |period| period.longest_ns);
        Stalls {
            over_500us: self.causes.iter().map(|cause| cause.over_500us).sum(),
            late_ns: self.causes.iter().map(|cause| cause.late_ns).sum(),
            causes: causes.map(|(&name, cause)| (name.to_owned(), cause)).collect(),
            bounds_us: BOUNDS_US.to_vec(),
            histogram: LatencyCounts { counts: self.histogram.counts.to_vec(), sum_us: self.histogram.sum_us },
            off_cpu_ns: self.off_cpu_ns,
            recent: RecentStalls {
                period_ms: now_ns.saturating_sub(self.previous.began_ns) / 1_000_000,
                late_ns: self.previous.late_ns + self.current.late_ns,
                off_cpu_ns: self.previous.off_cpu_ns + self.current.off_cpu_ns,
                longest_ns: worst.longest_ns,
                longest_cause: worst.longest_cause.to_owned(),
            },
            is_debug_build: cfg!(debug_assertions) || !ringkv_process::build::IS_OPTIMIZED,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn long_stretch_gets_its_main_cause_and_is_recent_for_two_periods() {
        let mut meter = StallMeter::new(0, 0);
        meter.enter(Activity::Filter, || MS / 2);
        meter.enter(Activity::Apply, || 2 * MS);
        meter.end_stretch(3 * MS, || 3 * MS);
        let filter = CauseStalls { over_500us: 1, late_ns: 2 * MS, longest_ns: 3 * MS };
        for (now_ns, recent_cause) in [(3 * MS, "filter"), (PERIOD_NS, "filter"), (2 * PERIOD_NS, "")] {
            meter.begin_stretch(now_ns, || 3 * MS);
            let stalls = meter.report(now_ns);
            assert_eq!(stalls.causes, [("filter".to_owned(), filter)].into());
            assert_eq!((stalls.over_500us, stalls.late_ns, stalls.off_cpu_ns), (1, 2 * MS, 0));
            assert_eq!(stalls.recent.longest_cause, recent_cause);
        }
    }

    #[test]
    fn replay_at_the_start_counts_only_toward_the_totals() {
        let mut meter = StallMeter::new(0, 0);
        meter.clear_recent(200 * MS, 200 * MS);
        meter.end_stretch(202 * MS, || 202 * MS);
        let stalls = meter.report(202 * MS);
        assert_eq!((stalls.late_ns, stalls.recent.longest_ns), (200 * MS, 2 * MS));
    }

    #[test]
    fn short_stretches_read_no_cpu_clock_and_a_preemption_is_no_stall() {
        let mut meter = StallMeter::new(0, 0);
        for tenths in 1..=9 {
            meter.end_stretch(tenths * MS / 10, || unreachable!());
            meter.begin_stretch(tenths * MS / 10, || unreachable!());
        }
        meter.end_stretch(59 * MS / 10, || MS);
        let stalls = meter.report(6 * MS);
        assert_eq!((stalls.over_500us, stalls.off_cpu_ns, stalls.histogram.sum_us), (0, 4 * MS, 1_000));
    }
}
