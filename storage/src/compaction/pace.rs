//! How writers, flushes and merges share a thread and a disk: pure functions of how far the jobs are behind. Nothing is ever
//! stopped: who writes faster than merges and flushes can work waits a little for each byte, from the first one that is owed on.

/// What tables weigh, bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// All of them.
    pub all: u64,
    /// Those that are not in a last level.
    pub upper: u64,
    /// What tombstones among these free in the last levels, about.
    pub frees: u64,
    /// What merges have to read before none is wanted, about.
    pub debt: u64,
}

impl Weight {
    /// Of both together.
    pub fn plus(self, other: Weight) -> Weight {
        let (all, upper) = (self.all + other.all, self.upper + other.upper);
        Weight { all, upper, frees: self.frees + other.frees, debt: self.debt + other.debt }
    }

    /// This without a part of it.
    pub fn minus(self, part: Weight) -> Weight {
        let (all, upper) = (self.all - part.all, self.upper - part.upper);
        Weight { all, upper, frees: self.frees - part.frees, debt: self.debt - part.debt }
    }

    /// How far merges are behind. At 1 there is as much above the last levels as in them, and all of it is to be merged: the
    /// tables take twice what they hold. What is less than `least` bytes is soon done.
    pub fn pressure(&self, least: u64) -> f64 {
        let part = |bytes: u64, of: u64| bytes as f64 / of.max(least).max(1) as f64;
        part(self.debt, self.all).min(part(self.upper, self.all - self.upper))
    }
}

/// Turns that a flush leaves to a merge after each of its own, and a merge to a flush. Flushes have most while merges are hardly
/// behind, or as soon as memory fills; merges have the more the further they are behind: the end of a flush only adds to that.
pub fn turns_left(pressure: f64, filled: f64) -> (usize, usize) {
    match pressure {
        _ if filled > FILLED_HURRIED => (0, 15),
        p if p < 0.15 => (0, 3),
        p if p < 0.25 => (0, 1),
        p if p < 0.35 => (0, 0),
        p if p < 0.45 => (1, 0),
        _ => (3, 0),
    }
}

/// How full the memory behind a running flush is when that gets most turns: well before writers wait for it, else they wait for what
/// merges take meanwhile.
const FILLED_HURRIED: f64 = 0.2;

/// The part of its thread's time that a flush or a merge is to take where the thread also serves, above 0 and at most 1: little while
/// little is owed, all of it before writers wait. Arguments as of [`turns_left`]; `lateness` is 1 when the log waits for flushes.
pub fn part_for_jobs(pressure: f64, filled: f64, lateness: f64) -> f64 {
    let haste = (pressure / PRESSURE_HURRIED).max(filled / FILLED_HURRIED).max(lateness);
    (PART_LEAST + haste.powi(3)).min(1.0)
}

/// The part that a job has at least, and the pressure at which it has all.
const PART_LEAST: f64 = 0.05;
const PRESSURE_HURRIED: f64 = 0.3;

/// What a byte takes that is written, flushed and merged by one thread, about, ns: who writes one in so much leaves the jobs their time.
const JOBS_NS: f64 = 14.0;
/// The pressure, and how full the memory behind a running flush is, at which a writer does.
const PRESSURE_EVEN: f64 = 0.4;
const FILLED_EVEN: f64 = 0.7;

/// The pressure as writers feel it: as it was over the last `memtable_bytes` written, about. Each flush and each merge changes it at
/// once by as much as it wrote, which must not be a shock for whoever comes next.
pub fn felt(before: f64, pressure: f64, written_bytes: u64, memtable_bytes: usize) -> f64 {
    let part = written_bytes as f64 / memtable_bytes.max(1) as f64;
    before + (pressure - before) * part.min(1.0)
}

/// How much time a byte gets that is written, ns, at a pressure as [`felt`]: see [`Pacer`]. `filled`: memory that memtables take beyond their budget, as a part of it.
/// Beyond the even pressure the wait grows slowly: merges gain on whoever waits a little more than they need, and one who writes at
/// 70% of what is possible is not to fall behind because a flush or a slow disk has just added to what is owed.
pub fn wait_ns_per_byte(pressure: f64, filled: f64) -> f64 {
    let behind = pressure / PRESSURE_EVEN;
    let merges = if behind < 1.0 { behind.powi(6) } else { behind.powi(2) };
    let flushes = (filled.max(0.0) / FILLED_EVEN).powi(6);
    JOBS_NS * (merges + flushes)
}

/// Gives what is written its time: each byte so much, one after the other. Flushes and merges use all time that writers leave them, so
/// whoever comes no faster than they need waits for nothing, also behind a short standstill.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pacer {
    /// When all that was written so far will have had its time, ns.
    until_ns: u64,
}

impl Pacer {
    /// Time that nobody wrote in serves for later bytes, but no more than this, ns.
    const SAVED_NS: u64 = 50_000_000;
    /// No write waits for longer, ns.
    const WAIT_MAX_NS: u64 = 100_000_000;

    /// When a write of so many bytes may be answered that comes now: `now_ns`, or later. `ns_per_byte` as [`wait_ns_per_byte`] says.
    pub fn due_ns(&mut self, now_ns: u64, bytes: usize, ns_per_byte: f64) -> u64 {
        let own_ns = (bytes as f64 * ns_per_byte) as u64;
        let since_ns = self.until_ns.max(now_ns.saturating_sub(Pacer::SAVED_NS));
        self.until_ns = since_ns.saturating_add(own_ns).min(now_ns + Pacer::WAIT_MAX_NS);
        self.until_ns.max(now_ns)
    }
}

/// How long a writer waits for each byte, ns, where flushes and merges have threads of their own and space may grow further: what counts is
/// that memory is not outrun (`filled`: memtables beyond the one that is written, in memtables), and that reads do not have too many runs to look at.
pub fn wait_beside_ns_per_byte(pressure: f64, filled: f64, runs: usize) -> f64 {
    let merges = (pressure / PRESSURE_BESIDE).powi(2) + (runs as f64 / RUNS_BESIDE).powi(12);
    let flushes = (filled.max(0.0) / FILLED_BESIDE).powi(6);
    // Whoever finds none left stands still until a flush ends. So the last of it is given out the slower the less there is.
    let last = ((FILLED_WHOLLY - FILLED_BESIDE) / (FILLED_WHOLLY - filled).max(LEFT_MIN)).max(1.0).powi(2) - 1.0;
    JOBS_BESIDE_NS * (merges + flushes + last)
}

/// As above, for [`wait_beside_ns_per_byte`]. In turn, ten overwrites took at most 2.8 to 3.3 times the space of what is alive with an even
/// pressure of 1.0, and 2.2 to 2.5 times with 0.6, at an eighth less of them a second.
const JOBS_BESIDE_NS: f64 = 3.5;
const PRESSURE_BESIDE: f64 = 0.75;
/// Hardly anybody waits for twenty runs, and more than thirty there hardly are, but for what a load piles up on purpose: a load may end while merges are still behind, but what
/// overwrites leave takes space.
const RUNS_BESIDE: f64 = 24.0;
const FILLED_BESIDE: f64 = 1.6;
/// Where memory ends, and what is taken for the last of it.
const FILLED_WHOLLY: f64 = 2.0;
const LEFT_MIN: f64 = 0.005;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn weight(all: u64, upper: u64, debt: u64) -> Weight {
        Weight { all: all * MIB, upper: upper * MIB, frees: 0, debt: debt * MIB }
    }

    #[test]
    fn what_is_not_owed_does_not_press() {
        assert_eq!(weight(0, 0, 0).pressure(0), 0.0);
        assert_eq!(weight(500, 500, 0).pressure(MIB), 0.0, "a first load piles up what nobody wants merged");
        assert_eq!(weight(500, 0, 500).pressure(MIB), 0.0, "nothing lies above the last level");
        assert!(weight(4, 2, 4).pressure(64 * MIB) < 0.05, "a little is soon done");
        assert_eq!(weight(200, 100, 200).pressure(MIB), 1.0);
    }

    #[test]
    fn jobs_have_all_the_time_before_writers_wait_much() {
        assert_eq!(part_for_jobs(0.0, -1.0, 0.0), PART_LEAST);
        for (pressure, filled) in (0..100).flat_map(|n| [(f64::from(n) / 100.0, -0.5), (0.0, f64::from(n) / 100.0)]) {
            let (part, wait_ns) = (part_for_jobs(pressure, filled, 0.0), wait_ns_per_byte(pressure, filled));
            assert!((PART_LEAST..=1.0).contains(&part));
            assert!(part == 1.0 || wait_ns < JOBS_NS / 5.0, "{pressure}, {filled}: {part} and {wait_ns} ns");
        }
    }

    #[test]
    fn a_leap_is_felt_little_by_little() {
        let mut now = 0.2;
        for step in 0..64 {
            let next = felt(now, 0.8, MIB, 64 << 20);
            assert!(next > now && next - now < 0.01, "step {step}: {next} after {now}");
            now = next;
        }
        assert!(now > 0.5);
        assert_eq!(felt(0.2, 0.8, 100 * MIB, 64 << 20), 0.8);
    }

    #[test]
    fn each_byte_has_its_time_and_who_comes_slower_waits_for_nothing() {
        const MS: u64 = 1_000_000;
        let mut pacer = Pacer::default();
        let mut now = 1_000 * MS;
        assert_eq!(pacer.due_ns(now, 4_000_000, 10.0), now, "the jobs had time before");
        assert_eq!(pacer.due_ns(now, 2_000_000, 10.0), now + 10 * MS, "no more than so much of it is saved");
        assert_eq!(pacer.due_ns(now, 100, 10.0), now + 10 * MS + 1_000, "behind the one before");
        // At 70% of what is possible, but for 30 ms in which nothing happened.
        now += 1_000 * MS;
        for turn in 0..100 {
            let late = if turn == 50 { 30 * MS } else { 0 };
            now += MS + late;
            let written = 70_000 * (1 + late as usize / MS as usize);
            assert_eq!(pacer.due_ns(now, written, 10.0), now, "turn {turn}");
        }
        assert_eq!(pacer.due_ns(now, 1 << 30, f64::from(u32::MAX)), now + 100 * MS, "none waits for ever");
        assert_eq!(Pacer::default().due_ns(1 << 40, 1 << 20, 0.0), 1 << 40);
    }

    #[test]
    fn writers_wait_longer_step_by_step_and_never_for_good() {
        let (mut before, mut turns) = (0.0, (0, usize::MAX));
        for step in 0..=150 {
            let pressure = f64::from(step) / 100.0;
            let wait = wait_ns_per_byte(pressure, 0.0);
            assert!(wait >= before && wait.is_finite(), "at {pressure}: {wait} after {before}");
            assert!(wait < 0.2 || before > wait * 0.5 || step < 20, "no jump at {pressure}: {wait} after {before}");
            let (flushes_leave, merges_leave) = turns_left(pressure, 0.0);
            assert!(flushes_leave >= turns.0 && merges_leave <= turns.1);
            (before, turns) = (wait, (flushes_leave, merges_leave));
        }
        assert!(wait_ns_per_byte(0.15, 0.1) < 0.1, "in everyday work nobody notices");
        assert!(
            wait_ns_per_byte(PRESSURE_EVEN * 1.2, 0.0) < 1.5 * JOBS_NS,
            "a moment's debt is worked off, not cut off"
        );
        assert!(wait_ns_per_byte(0.0, 3.0) > 5_000.0, "memory is not outrun");
        assert_eq!(wait_ns_per_byte(0.0, -0.5), 0.0);
        assert_eq!(turns_left(0.9, 0.8), (0, 15), "memory comes first");
        assert!(wait_ns_per_byte(0.0, FILLED_HURRIED) < 0.5, "a flush is hurried before anybody waits for it");
    }

    #[test]
    fn beside_a_writer_memory_comes_first_and_runs_have_an_end() {
        let mut before = 0.0;
        for step in 0..=200 {
            let part = f64::from(step) / 100.0;
            let wait = wait_beside_ns_per_byte(part, part, step as usize / 4);
            assert!(wait >= before && wait.is_finite(), "at {part}: {wait} after {before}");
            before = wait;
        }
        assert!(wait_beside_ns_per_byte(0.2, 0.9, 18) < 0.5, "in everyday work nobody notices");
        assert!(wait_beside_ns_per_byte(0.0, 0.0, 60) > 2_000.0, "runs do not grow without end");
        let second_ns = |filled: f64| (2.0 - filled) * 20e6 * wait_beside_ns_per_byte(0.0, filled, 0) > 1e9;
        assert!(second_ns(1.99) && !second_ns(1.8), "the last hundredth of 20 MB lasts longer than any flush");
    }
}
