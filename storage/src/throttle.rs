//! The throttle: the policy that divides a thread's time between writes, flushes and compactions.
//!
//! It corresponds to RocksDB's write controller, but it slows writes gradually and never stops them. It has four
//! inputs:
//!
//! - **Compaction pressure** ([`LevelSizes::pressure`]): 0 without compaction debt, 1 at a space amplification of 2.
//! - **Level-0 runs**: the most that wait for a due compaction. Pressure is relative to the size of the store, so
//!   it alone would let the runs of a large store grow without a bound.
//! - **Memtable fill**: memtable usage beyond the budget, as a fraction of the budget. It is negative below the budget.
//! - **WAL lateness**: 0 while flushes free WAL space on schedule, 1 when the WAL is waiting for them.
//!
//! It has three outputs:
//!
//! - **Background CPU share** ([`background_cpu_share`]), from all inputs. [`yield_ratio`] divides the background
//!   time between flush and compaction.
//! - **Write delay** ([`write_delay_ns_per_byte`]), from pressure and fill, plus [`runs_delay_ns_per_byte`]. A
//!   [`WriteLimiter`] turns it into the time at which each write may be acknowledged.
//! - **[`Admission`]**, from the runs. It limits the writers that a delayed reply does not slow down.
//!
//! The CPU share rises first: background jobs get the whole thread before the write delay becomes significant.
//!
//! The policy is pure and reads no clock. The store enforces it in `server/shard/src/store/throttle`, and jobs yield
//! through [`yield_budget`]. The embedded database has background threads, so it uses only a write delay,
//! [`threaded_delay_ns_per_byte`]. See `docs/design/load.md`.
//!
//! Two constants are calibration: `BACKGROUND_NS_PER_BYTE` and `THREADED_NS_PER_BYTE` reflect the CPU speed of the
//! benchmark machine. The delay still rises with the backlog on other hardware, but balances at another pressure.

pub mod scheduler;
pub mod yield_budget;

/// Calibration: the time that one thread of the benchmark machine needs to write, flush and compact one byte, in
/// nanoseconds. At this write delay, background jobs just keep up. It scales the whole delay curve.
const BACKGROUND_NS_PER_BYTE: f64 = 14.0;
/// Calibration: the unit of the threaded write delay, in nanoseconds per byte, fitted to the CPU speed of the benchmark
/// machine.
const THREADED_NS_PER_BYTE: f64 = 3.5;

/// Background CPU share when there is no backlog.
const CPU_SHARE_MIN: f64 = 0.05;
/// Pressure from which background jobs may use the whole thread.
const PRESSURE_URGENT: f64 = 0.3;
/// Memtable fill at which flushes get top priority. It is well below `FILL_BALANCED`, so that writers are not delayed
/// by the time that compaction takes from a flush.
const FILL_URGENT: f64 = 0.2;

/// Pressure at which compaction adds `BACKGROUND_NS_PER_BYTE` to the write delay.
const PRESSURE_BALANCED: f64 = 0.4;
/// Memtable fill at which flushing adds `BACKGROUND_NS_PER_BYTE` to the write delay.
const FILL_BALANCED: f64 = 0.7;

/// The level-0 runs from which compaction gains priority, and from which it may use the whole thread.
const RUNS_DUE: usize = 8;
const RUNS_URGENT: usize = 14;
/// Level-0 runs that add `BACKGROUND_NS_PER_BYTE` to the write delay.
const RUNS_BALANCED: f64 = 16.0;
/// Upper limit of the delay for runs. A tree may arrive with any number of them, and its store must still take writes.
const RUNS_NS_PER_BYTE_MAX: f64 = 16_000.0;

/// Pressure that adds one unit of threaded delay. A lower value trades write throughput for space.
const THREADED_PRESSURE: f64 = 0.75;
/// Number of sorted runs that adds one unit of threaded delay. The curve is steep: 20 runs cost almost nothing, and
/// more than 30 are rare outside a bulk load, which defers compaction on purpose.
const THREADED_RUNS: f64 = 24.0;
/// Memtable fill that adds one unit of threaded delay.
const THREADED_FILL: f64 = 1.6;
/// Memtable fill at which the embedded database has no memtable memory left.
const FILL_MAX: f64 = 2.0;
/// Lower limit of the headroom below `FILL_MAX`, which keeps the threaded delay finite.
const HEADROOM_MIN: f64 = 0.005;

/// Table sizes of one or more trees, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelSizes {
    /// Size of all tables.
    pub total: u64,
    /// Size of the tables above the last level.
    pub upper: u64,
    /// Estimated bytes that tombstones in the upper levels free in the last level.
    pub reclaimable: u64,
    /// Compaction debt: the estimated bytes that compactions must read until none is due.
    pub debt: u64,
}

impl LevelSizes {
    /// Returns the field-wise sum.
    pub fn plus(self, other: LevelSizes) -> LevelSizes {
        let total = self.total + other.total;
        let upper = self.upper + other.upper;
        LevelSizes { total, upper, reclaimable: self.reclaimable + other.reclaimable, debt: self.debt + other.debt }
    }

    /// Returns the field-wise difference. `part` must be included in `self`.
    pub fn minus(self, part: LevelSizes) -> LevelSizes {
        let total = self.total - part.total;
        let upper = self.upper - part.upper;
        LevelSizes { total, upper, reclaimable: self.reclaimable - part.reclaimable, debt: self.debt - part.debt }
    }

    /// Returns the compaction pressure: `min(debt / total, upper / last-level bytes)`.
    ///
    /// At 1, the upper levels are as large as the last level and everything is due for compaction, so space
    /// amplification is 2. Both divisors are at least `min_bytes`, because a small debt is paid off quickly.
    pub fn pressure(&self, min_bytes: u64) -> f64 {
        let part = |bytes: u64, of: u64| bytes as f64 / of.max(min_bytes).max(1) as f64;
        part(self.debt, self.total).min(part(self.upper, self.total - self.upper))
    }
}

/// Returns the extra yields per time slice of a flush and of a compaction, in that order, while both are running.
///
/// Flush has priority while the pressure is low, or as soon as memtables fill up. Compaction gains priority as the
/// pressure rises, because each finished flush adds to the debt.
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

/// Returns the share of a serving thread's time that a flush or compaction may use, above 0 and at most 1.
///
/// The share is 5% without a backlog, grows with the cube of the most urgent input, and reaches 1 before writes are
/// delayed significantly. The [module documentation](self) defines the inputs.
pub fn background_cpu_share(pressure: f64, fill: f64, lateness: f64) -> f64 {
    let urgency = (pressure / PRESSURE_URGENT).max(fill / FILL_URGENT).max(lateness);
    (CPU_SHARE_MIN + urgency.powi(3)).min(1.0)
}

/// Updates `before`, a moving average of the pressure over roughly the last `memtable_bytes` written.
///
/// `written_bytes` were written since the previous update. Each flush and compaction changes the pressure in one step,
/// which would cause a latency spike without smoothing.
pub fn smoothed_pressure(before: f64, pressure: f64, written_bytes: u64, memtable_bytes: usize) -> f64 {
    let part = written_bytes as f64 / memtable_bytes.max(1) as f64;
    before + (pressure - before) * part.min(1.0)
}

/// Returns the write delay for a [`WriteLimiter`], in nanoseconds per byte.
///
/// `pressure` comes from [`smoothed_pressure`]. `fill` is memtable usage beyond the budget, as a fraction of the
/// budget.
///
/// Below the balance point (pressure 0.4), the delay follows the sixth power of the pressure, so it is negligible in
/// normal operation. Above that point it grows only quadratically. A slightly longer delay already lets compaction
/// catch up, and a writer at 70% of peak throughput should not fall behind because a flush or a slow disk has just
/// added debt.
pub fn write_delay_ns_per_byte(pressure: f64, fill: f64) -> f64 {
    let lag = pressure / PRESSURE_BALANCED;
    let compactions = if lag < 1.0 { lag.powi(6) } else { lag.powi(2) };
    let flushes = (fill.max(0.0) / FILL_BALANCED).powi(6);
    BACKGROUND_NS_PER_BYTE * (compactions + flushes)
}

/// Returns the pressure with which `runs` level-0 runs count in [`background_cpu_share`] and [`yield_ratio`].
pub fn runs_pressure(runs: usize) -> f64 {
    PRESSURE_URGENT * runs.saturating_sub(RUNS_DUE) as f64 / (RUNS_URGENT - RUNS_DUE) as f64
}

/// Returns the write delay for `runs` level-0 runs, in nanoseconds per byte.
///
/// The curve is steep, because the compaction time per written byte differs a hundredfold between a small tree on a
/// fast disk and a large tree on a slow one.
pub fn runs_delay_ns_per_byte(runs: usize) -> f64 {
    (BACKGROUND_NS_PER_BYTE * (runs as f64 / RUNS_BALANCED).powi(12)).min(RUNS_NS_PER_BYTE_MAX)
}

/// Admission control by level-0 runs: a leaky bucket for all bytes that a store applies.
///
/// A reply is delayed by at most 100 ms, which does not slow clients with many megabytes in flight, and a follower has
/// no reply to delay. The store therefore refuses new writes while this bucket is full.
///
/// One batch of a bulk writer can fill it for seconds. Small writes may use half of the rate meanwhile, so that other
/// applications and lock renewals go on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Admission {
    level_bytes: f64,
    /// A second bucket, for the small writes that were admitted while the first was full.
    small_bytes: f64,
    updated_ns: u64,
    is_full: bool,
}

impl Admission {
    /// The bucket holds the bytes of this much time, in nanoseconds.
    const CAPACITY_NS: f64 = 200e6;
    /// The size of a small write at most, and the capacity of their bucket.
    const SMALL_BYTES_MAX: usize = 4 << 10;
    const SMALL_CAPACITY_BYTES: f64 = 32e3;

    /// Returns the time in which one byte leaves the bucket, in nanoseconds. It is a quarter of the write delay, so
    /// that the delay acts first on a store that leads a third of its shards.
    pub fn ns_per_byte(runs: usize) -> f64 {
        runs_delay_ns_per_byte(runs) / 4.0
    }

    /// Adds the `bytes` that were written since the previous call, and drains the bucket at the rate for `runs`.
    pub fn update(&mut self, now_ns: u64, bytes: u64, runs: usize) {
        let elapsed_ns = now_ns.saturating_sub(std::mem::replace(&mut self.updated_ns, now_ns));
        if runs <= RUNS_URGENT {
            self.level_bytes = 0.0;
            self.is_full = false;
            return;
        }
        let ns_per_byte = Admission::ns_per_byte(runs);
        self.level_bytes = (self.level_bytes + bytes as f64 - elapsed_ns as f64 / ns_per_byte).max(0.0);
        self.small_bytes = (self.small_bytes - elapsed_ns as f64 / ns_per_byte / 2.0).max(0.0);
        self.is_full = self.level_bytes * ns_per_byte > Admission::CAPACITY_NS;
    }

    /// Returns whether the store may take a write of `bytes`, and counts it if it is an exception for its small size.
    #[inline]
    pub fn admit(&mut self, bytes: usize) -> bool {
        let is_exception =
            self.is_full && bytes <= Admission::SMALL_BYTES_MAX && self.small_bytes < Admission::SMALL_CAPACITY_BYTES;
        if is_exception {
            self.small_bytes += bytes as f64;
        }
        !self.is_full || is_exception
    }

    /// Returns whether the store must refuse all writes but a few small ones.
    pub fn is_full(&self) -> bool {
        self.is_full
    }
}

/// Token-bucket rate limiter that charges each write a time proportional to its size.
///
/// Flushes and compactions use all the time that writers leave idle, so idle time counts as credit. A writer below the
/// rate is never delayed, even in the burst that follows a short stall.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteLimiter {
    /// Time at which all previous writes are paid for, in nanoseconds.
    next_free_ns: u64,
}

impl WriteLimiter {
    /// Maximum credit from idle time, in nanoseconds.
    const BURST_NS: u64 = 50_000_000;
    /// Maximum delay of a write, in nanoseconds.
    const DELAY_MAX_NS: u64 = 100_000_000;

    /// Charges a write of `bytes` and returns the time at which it may be acknowledged, from `now_ns` to 100 ms later.
    /// `ns_per_byte` comes from [`write_delay_ns_per_byte`].
    pub fn due_ns(&mut self, now_ns: u64, bytes: usize, ns_per_byte: f64) -> u64 {
        let cost_ns = (bytes as f64 * ns_per_byte) as u64;
        let since_ns = self.next_free_ns.max(now_ns.saturating_sub(WriteLimiter::BURST_NS));
        self.next_free_ns = since_ns.saturating_add(cost_ns).min(now_ns + WriteLimiter::DELAY_MAX_NS);
        self.next_free_ns.max(now_ns)
    }
}

/// Returns the write delay, in nanoseconds per byte, when flushes and compactions run on their own threads.
///
/// This variant tolerates more space amplification. It mainly bounds memory and read amplification. `fill` is the
/// memtable memory beyond one full memtable, in memtables, and `runs` is the number of sorted runs.
pub fn threaded_delay_ns_per_byte(pressure: f64, fill: f64, runs: usize) -> f64 {
    let compactions = (pressure / THREADED_PRESSURE).powi(2) + (runs as f64 / THREADED_RUNS).powi(12);
    let flushes = (fill.max(0.0) / THREADED_FILL).powi(6);
    // At `FILL_MAX`, writers stall until a flush ends. Avoid that stall by raising the delay steeply as the headroom
    // shrinks.
    let last = ((FILL_MAX - THREADED_FILL) / (FILL_MAX - fill).max(HEADROOM_MIN)).max(1.0).powi(2) - 1.0;
    THREADED_NS_PER_BYTE * (compactions + flushes + last)
}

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
        assert_eq!(sizes(500, 500, 0).pressure(MIB), 0.0, "an initial load has no compaction due");
        assert_eq!(sizes(500, 0, 500).pressure(MIB), 0.0, "the upper levels are empty");
        assert!(sizes(4, 2, 4).pressure(64 * MIB) < 0.05, "a small debt causes little pressure");
        assert_eq!(sizes(200, 100, 200).pressure(MIB), 1.0);
    }

    #[test]
    fn background_gets_full_cpu_before_writes_are_throttled() {
        assert_eq!(background_cpu_share(0.0, -1.0, 0.0), CPU_SHARE_MIN);
        for (pressure, fill) in (0..100).flat_map(|n| [(f64::from(n) / 100.0, -0.5), (0.0, f64::from(n) / 100.0)]) {
            let part = background_cpu_share(pressure, fill, 0.0);
            let wait_ns = write_delay_ns_per_byte(pressure, fill);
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
        assert_eq!(limiter.due_ns(now, 4_000_000, 10.0), now, "idle time counts as credit");
        assert_eq!(limiter.due_ns(now, 2_000_000, 10.0), now + 10 * MS, "credit is limited to 50 ms");
        assert_eq!(limiter.due_ns(now, 100, 10.0), now + 10 * MS + 1_000, "a write queues after the previous one");
        // Write at 70% of the rate, with one stall of 30 ms.
        now += 1_000 * MS;
        for iteration in 0..100 {
            let late = if iteration == 50 { 30 * MS } else { 0 };
            now += MS + late;
            let written = 70_000 * (1 + late as usize / MS as usize);
            assert_eq!(limiter.due_ns(now, written, 10.0), now, "iteration {iteration}");
        }
        assert_eq!(limiter.due_ns(now, 1 << 30, f64::from(u32::MAX)), now + 100 * MS, "the delay is capped");
        assert_eq!(WriteLimiter::default().due_ns(1 << 40, 1 << 20, 0.0), 1 << 40);
    }

    #[test]
    fn write_delay_grows_smoothly_and_stays_finite() {
        let mut before = 0.0;
        let mut yields = (0, usize::MAX);
        for step in 0..=150 {
            let pressure = f64::from(step) / 100.0;
            let wait = write_delay_ns_per_byte(pressure, 0.0);
            assert!(wait >= before && wait.is_finite(), "at {pressure}: {wait} after {before}");
            assert!(wait < 0.2 || before > wait * 0.5 || step < 20, "jump at {pressure}: {wait} after {before}");
            let (flush_yields, compaction_yields) = yield_ratio(pressure, 0.0);
            assert!(flush_yields >= yields.0 && compaction_yields <= yields.1);
            before = wait;
            yields = (flush_yields, compaction_yields);
        }
        assert!(write_delay_ns_per_byte(0.15, 0.1) < 0.1, "the delay is negligible in normal operation");
        assert!(
            write_delay_ns_per_byte(PRESSURE_BALANCED * 1.2, 0.0) < 1.5 * BACKGROUND_NS_PER_BYTE,
            "a brief excess of debt raises the delay only moderately"
        );
        assert!(write_delay_ns_per_byte(0.0, 3.0) > 5_000.0, "the delay bounds memtable memory");
        assert_eq!(write_delay_ns_per_byte(0.0, -0.5), 0.0);
        assert_eq!(yield_ratio(0.9, 0.8), (0, 15), "flush has priority when memtables fill up");
        assert!(write_delay_ns_per_byte(0.0, FILL_URGENT) < 0.5, "flush gets priority before writes are delayed");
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
        assert!(threaded_delay_ns_per_byte(0.2, 0.9, 18) < 0.5, "the delay is negligible in normal operation");
        assert!(threaded_delay_ns_per_byte(0.0, 0.0, 60) > 2_000.0, "the delay bounds the number of runs");
        let second_ns = |fill: f64| (2.0 - fill) * 20e6 * threaded_delay_ns_per_byte(0.0, fill, 0) > 1e9;
        assert!(second_ns(1.99) && !second_ns(1.8), "the last 1% of a 20 MB memtable outlasts a flush");
    }

    #[test]
    fn admission_slows_a_greedy_writer_and_never_stops_it() {
        // The writer offers 1 MiB per millisecond, for 10 s.
        let admitted_mib = |runs| {
            let mut admission = Admission::default();
            let is_admitted = |ms: &u64| {
                let is_open = !admission.is_full();
                admission.update(ms * 1_000_000, u64::from(is_open) * MIB, runs);
                is_open
            };
            (0..10_000).filter(is_admitted).count()
        };
        assert_eq!([0, RUNS_URGENT, 20, 1_000].map(admitted_mib), [10_000, 10_000, 191, 3]);
    }

    #[test]
    fn small_writes_pass_a_bulk_writer_and_cannot_starve_it() {
        let admitted = |small_bytes: usize| {
            let mut admission = Admission::default();
            let mut counts = [0, 0];
            for ms in 0..20_000 {
                let [large, small] = [1 << 20, small_bytes].map(|bytes| usize::from(admission.admit(bytes)));
                admission.update(ms * 1_000_000, ((large << 20) + small * small_bytes) as u64, 1_000);
                counts = [counts[0] + large, counts[1] + small];
            }
            counts
        };
        assert_eq!(admitted(100), [3, 20_000]);
        assert!(matches!(admitted(4_000), [3, 600..700]));
    }
}
