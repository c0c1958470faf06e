//! How writers, flushes and merges share a thread and a disk: pure functions of how far the jobs are behind. Nothing is ever
//! stopped: who writes faster than merges and flushes can work waits a little for each byte, from the first one that is owed on.

pub mod yield_budget;

/// What tables weigh, bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelSizes {
    /// All of them.
    pub total: u64,
    /// Those that are not in a last level.
    pub upper: u64,
    /// What tombstones among these free in the last levels, about.
    pub reclaimable: u64,
    /// What merges have to read before none is wanted, about.
    pub debt: u64,
}

impl LevelSizes {
    /// Of both together.
    pub fn plus(self, other: LevelSizes) -> LevelSizes {
        let (total, upper) = (self.total + other.total, self.upper + other.upper);
        LevelSizes { total, upper, reclaimable: self.reclaimable + other.reclaimable, debt: self.debt + other.debt }
    }

    /// This without a part of it.
    pub fn minus(self, part: LevelSizes) -> LevelSizes {
        let (total, upper) = (self.total - part.total, self.upper - part.upper);
        LevelSizes { total, upper, reclaimable: self.reclaimable - part.reclaimable, debt: self.debt - part.debt }
    }

    /// How far merges are behind. At 1 there is as much above the last levels as in them, and all of it is to be merged: the
    /// tables take twice what they hold. What is less than `least` bytes is soon done.
    pub fn pressure(&self, min_bytes: u64) -> f64 {
        let part = |bytes: u64, of: u64| bytes as f64 / of.max(min_bytes).max(1) as f64;
        part(self.debt, self.total).min(part(self.upper, self.total - self.upper))
    }
}

/// Turns that a flush leaves to a merge after each of its own, and a merge to a flush. Flushes have most while merges are hardly
/// behind, or as soon as memory fills; merges have the more the further they are behind: the end of a flush only adds to that.
pub fn yield_ratio(pressure: f64, fill: f64) -> (usize, usize) {
    match pressure {
        _ if fill > FILL_URGENT => (0, 15),
        p if p < 0.15 => (0, 3),
        p if p < 0.25 => (0, 1),
        p if p < 0.35 => (0, 0),
        p if p < 0.45 => (1, 0),
        _ => (3, 0),
    }
}

/// How full the memory behind a running flush is when that gets most turns: well before writers wait for it, else they wait for what
/// merges take meanwhile.
const FILL_URGENT: f64 = 0.2;

/// The part of its thread's time that a flush or a merge is to take where the thread also serves, above 0 and at most 1: little while
/// little is owed, all of it before writers wait. Arguments as of [`turns_left`]; `lateness` is 1 when the log waits for flushes.
pub fn background_cpu_share(pressure: f64, fill: f64, lateness: f64) -> f64 {
    let urgency = (pressure / PRESSURE_URGENT).max(fill / FILL_URGENT).max(lateness);
    (CPU_SHARE_MIN + urgency.powi(3)).min(1.0)
}

/// The part that a job has at least, and the pressure at which it has all.
const CPU_SHARE_MIN: f64 = 0.05;
const PRESSURE_URGENT: f64 = 0.3;

/// What a byte takes that is written, flushed and merged by one thread, about, ns: who writes one in so much leaves the jobs their time.
const BACKGROUND_NS_PER_BYTE: f64 = 14.0;
/// The pressure, and how full the memory behind a running flush is, at which a writer does.
const PRESSURE_BALANCED: f64 = 0.4;
const FILL_BALANCED: f64 = 0.7;

/// The pressure as writers feel it: as it was over the last `memtable_bytes` written, about. Each flush and each merge changes it at
/// once by as much as it wrote, which must not be a shock for whoever comes next.
pub fn smoothed_pressure(before: f64, pressure: f64, written_bytes: u64, memtable_bytes: usize) -> f64 {
    let part = written_bytes as f64 / memtable_bytes.max(1) as f64;
    before + (pressure - before) * part.min(1.0)
}

/// How much time a byte gets that is written, ns, at a pressure as [`felt`]: see [`Pacer`]. `filled`: memory that memtables take beyond their budget, as a part of it.
/// Beyond the even pressure the wait grows slowly: merges gain on whoever waits a little more than they need, and one who writes at
/// 70% of what is possible is not to fall behind because a flush or a slow disk has just added to what is owed.
pub fn write_delay_ns_per_byte(pressure: f64, fill: f64) -> f64 {
    let lag = pressure / PRESSURE_BALANCED;
    let compactions = if lag < 1.0 { lag.powi(6) } else { lag.powi(2) };
    let flushes = (fill.max(0.0) / FILL_BALANCED).powi(6);
    BACKGROUND_NS_PER_BYTE * (compactions + flushes)
}

/// Gives what is written its time: each byte so much, one after the other. Flushes and merges use all time that writers leave them, so
/// whoever comes no faster than they need waits for nothing, also behind a short standstill.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteLimiter {
    /// When all that was written so far will have had its time, ns.
    next_free_ns: u64,
}

impl WriteLimiter {
    /// Time that nobody wrote in serves for later bytes, but no more than this, ns.
    const BURST_NS: u64 = 50_000_000;
    /// No write waits for longer, ns.
    const DELAY_MAX_NS: u64 = 100_000_000;

    /// When a write of so many bytes may be answered that comes now: `now_ns`, or later. `ns_per_byte` as [`wait_ns_per_byte`] says.
    pub fn due_ns(&mut self, now_ns: u64, bytes: usize, ns_per_byte: f64) -> u64 {
        let cost_ns = (bytes as f64 * ns_per_byte) as u64;
        let since_ns = self.next_free_ns.max(now_ns.saturating_sub(WriteLimiter::BURST_NS));
        self.next_free_ns = since_ns.saturating_add(cost_ns).min(now_ns + WriteLimiter::DELAY_MAX_NS);
        self.next_free_ns.max(now_ns)
    }
}

/// How long a writer waits for each byte, ns, where flushes and merges have threads of their own and space may grow further: what counts is
/// that memory is not outrun (`filled`: memtables beyond the one that is written, in memtables), and that reads do not have too many runs to look at.
pub fn threaded_delay_ns_per_byte(pressure: f64, fill: f64, runs: usize) -> f64 {
    let compactions = (pressure / THREADED_PRESSURE).powi(2) + (runs as f64 / THREADED_RUNS).powi(12);
    let flushes = (fill.max(0.0) / THREADED_FILL).powi(6);
    // Whoever finds none left stands still until a flush ends. So the last of it is given out the slower the less there is.
    let last = ((FILL_MAX - THREADED_FILL) / (FILL_MAX - fill).max(HEADROOM_MIN)).max(1.0).powi(2) - 1.0;
    THREADED_NS_PER_BYTE * (compactions + flushes + last)
}

/// As above, for [`wait_beside_ns_per_byte`]. In turn, ten overwrites took at most 2.8 to 3.3 times the space of what is alive with an even
/// pressure of 1.0, and 2.2 to 2.5 times with 0.6, at an eighth less of them a second.
const THREADED_NS_PER_BYTE: f64 = 3.5;
const THREADED_PRESSURE: f64 = 0.75;
/// Hardly anybody waits for twenty runs, and more than thirty there hardly are, but for what a load piles up on purpose: a load may end while merges are still behind, but what
/// overwrites leave takes space.
const THREADED_RUNS: f64 = 24.0;
const THREADED_FILL: f64 = 1.6;
/// Where memory ends, and what is taken for the last of it.
const FILL_MAX: f64 = 2.0;
const HEADROOM_MIN: f64 = 0.005;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn sizes(all: u64, upper: u64, debt: u64) -> LevelSizes {
        LevelSizes { total: all * MIB, upper: upper * MIB, reclaimable: 0, debt: debt * MIB }
    }

    #[test]
    fn no_debt_means_no_pressure() {
        assert_eq!(sizes(0, 0, 0).pressure(0), 0.0);
        assert_eq!(sizes(500, 500, 0).pressure(MIB), 0.0, "a first load piles up what nobody wants merged");
        assert_eq!(sizes(500, 0, 500).pressure(MIB), 0.0, "nothing lies above the last level");
        assert!(sizes(4, 2, 4).pressure(64 * MIB) < 0.05, "a little is soon done");
        assert_eq!(sizes(200, 100, 200).pressure(MIB), 1.0);
    }

    #[test]
    fn background_gets_full_cpu_before_writes_are_throttled() {
        assert_eq!(background_cpu_share(0.0, -1.0, 0.0), CPU_SHARE_MIN);
        for (pressure, fill) in (0..100).flat_map(|n| [(f64::from(n) / 100.0, -0.5), (0.0, f64::from(n) / 100.0)]) {
            let (part, wait_ns) = (background_cpu_share(pressure, fill, 0.0), write_delay_ns_per_byte(pressure, fill));
            assert!((CPU_SHARE_MIN..=1.0).contains(&part));
            assert!(
                part == 1.0 || wait_ns < BACKGROUND_NS_PER_BYTE / 5.0,
                "{pressure}, {fill}: {part} and {wait_ns} ns"
            );
        }
    }

    #[test]
    fn pressure_jump_is_smoothed() {
        let mut now = 0.2;
        for step in 0..64 {
            let next = smoothed_pressure(now, 0.8, MIB, 64 << 20);
            assert!(next > now && next - now < 0.01, "step {step}: {next} after {now}");
            now = next;
        }
        assert!(now > 0.5);
        assert_eq!(smoothed_pressure(0.2, 0.8, 100 * MIB, 64 << 20), 0.8);
    }

    #[test]
    fn limiter_delays_only_writers_above_the_rate() {
        const MS: u64 = 1_000_000;
        let mut limiter = WriteLimiter::default();
        let mut now = 1_000 * MS;
        assert_eq!(limiter.due_ns(now, 4_000_000, 10.0), now, "the jobs had time before");
        assert_eq!(limiter.due_ns(now, 2_000_000, 10.0), now + 10 * MS, "no more than so much of it is saved");
        assert_eq!(limiter.due_ns(now, 100, 10.0), now + 10 * MS + 1_000, "behind the one before");
        // At 70% of what is possible, but for 30 ms in which nothing happened.
        now += 1_000 * MS;
        for iteration in 0..100 {
            let late = if iteration == 50 { 30 * MS } else { 0 };
            now += MS + late;
            let written = 70_000 * (1 + late as usize / MS as usize);
            assert_eq!(limiter.due_ns(now, written, 10.0), now, "turn {iteration}");
        }
        assert_eq!(limiter.due_ns(now, 1 << 30, f64::from(u32::MAX)), now + 100 * MS, "none waits for ever");
        assert_eq!(WriteLimiter::default().due_ns(1 << 40, 1 << 20, 0.0), 1 << 40);
    }

    #[test]
    fn write_delay_grows_smoothly_and_stays_finite() {
        let (mut before, mut yields) = (0.0, (0, usize::MAX));
        for step in 0..=150 {
            let pressure = f64::from(step) / 100.0;
            let wait = write_delay_ns_per_byte(pressure, 0.0);
            assert!(wait >= before && wait.is_finite(), "at {pressure}: {wait} after {before}");
            assert!(wait < 0.2 || before > wait * 0.5 || step < 20, "no jump at {pressure}: {wait} after {before}");
            let (flush_yields, compaction_yields) = yield_ratio(pressure, 0.0);
            assert!(flush_yields >= yields.0 && compaction_yields <= yields.1);
            (before, yields) = (wait, (flush_yields, compaction_yields));
        }
        assert!(write_delay_ns_per_byte(0.15, 0.1) < 0.1, "in everyday work nobody notices");
        assert!(
            write_delay_ns_per_byte(PRESSURE_BALANCED * 1.2, 0.0) < 1.5 * BACKGROUND_NS_PER_BYTE,
            "a moment's debt is worked off, not cut off"
        );
        assert!(write_delay_ns_per_byte(0.0, 3.0) > 5_000.0, "memory is not outrun");
        assert_eq!(write_delay_ns_per_byte(0.0, -0.5), 0.0);
        assert_eq!(yield_ratio(0.9, 0.8), (0, 15), "memory comes first");
        assert!(write_delay_ns_per_byte(0.0, FILL_URGENT) < 0.5, "a flush is hurried before anybody waits for it");
    }

    #[test]
    fn threaded_delay_bounds_memory_and_run_count() {
        let mut before = 0.0;
        for step in 0..=200 {
            let part = f64::from(step) / 100.0;
            let wait = threaded_delay_ns_per_byte(part, part, step as usize / 4);
            assert!(wait >= before && wait.is_finite(), "at {part}: {wait} after {before}");
            before = wait;
        }
        assert!(threaded_delay_ns_per_byte(0.2, 0.9, 18) < 0.5, "in everyday work nobody notices");
        assert!(threaded_delay_ns_per_byte(0.0, 0.0, 60) > 2_000.0, "runs do not grow without end");
        let second_ns = |fill: f64| (2.0 - fill) * 20e6 * threaded_delay_ns_per_byte(0.0, fill, 0) > 1e9;
        assert!(second_ns(1.99) && !second_ns(1.8), "the last hundredth of 20 MB lasts longer than any flush");
    }
}
