//! The policy for the time that tasks get between two polls. It is pure.
//!
//! A turn ends when input waits, or when its stretch has become long. Under constant input that would starve flushes,
//! and so stop the writers. A turn may therefore always last as long as the work before recent turns has, which leaves
//! the tasks up to half of a saturated core. The CPU throttle decides how much of that the background jobs use.

/// The length of a stretch at which its turn ends even without input. A timer may be due.
const STRETCH_NS: u64 = 250_000;
/// Bounds on the guaranteed length of a turn. A shorter turn would mostly refill the CPU's caches.
const GUARANTEE_NS_MIN: u64 = 40_000;
const GUARANTEE_NS_MAX: u64 = 10_000_000;
/// The span of the moving average. It exceeds the iterations of a burst, which must not lengthen the turns much.
const AVERAGED_TURNS: u64 = 32;

/// The part of a stretch in which the tasks that have yielded run.
#[derive(Default)]
pub(super) struct Turn {
    stretch_began_ns: u64,
    has_begun: bool,
    /// The end of the guaranteed time, once a task of this stretch has asked for it.
    guaranteed_until_ns: Option<u64>,
    /// A moving average of the time from a poll to its turn.
    foreground_ns: u64,
}

impl Turn {
    pub fn begin_stretch(&mut self, now_ns: u64) {
        *self = Turn { stretch_began_ns: now_ns, foreground_ns: self.foreground_ns, ..Turn::default() };
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Notes that the first task of this stretch resumes.
    pub fn begin(&mut self, now_ns: u64) {
        // The limit keeps one pause of the thread from lengthening the following turns.
        let sample_ns = now_ns.saturating_sub(self.stretch_began_ns).min(2 * self.guarantee_ns());
        self.foreground_ns = ((AVERAGED_TURNS - 1) * self.foreground_ns + sample_ns) / AVERAGED_TURNS;
        self.guaranteed_until_ns = Some(now_ns + self.guarantee_ns());
        self.has_begun = true;
    }

    /// Returns whether tasks should yield. Those that are new or were woken by I/O may ask before the turn has begun.
    pub fn is_over(&mut self, now_ns: u64, has_input: impl FnOnce() -> bool) -> bool {
        let guarantee_ns = self.guarantee_ns();
        let until_ns = *self.guaranteed_until_ns.get_or_insert(now_ns + guarantee_ns);
        now_ns >= until_ns && (now_ns >= self.stretch_began_ns + STRETCH_NS || has_input())
    }

    fn guarantee_ns(&self) -> u64 {
        self.foreground_ns.clamp(GUARANTEE_NS_MIN, GUARANTEE_NS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the length of the turn that follows an iteration of `iteration_us`.
    fn turn_us(turn: &mut Turn, iteration_us: u64, has_input: bool) -> u64 {
        turn.begin_stretch(0);
        turn.begin(iteration_us * 1_000);
        (0..100_000).find(|us| turn.is_over((iteration_us + us) * 1_000, || has_input)).unwrap()
    }

    #[test]
    fn turn_ends_for_input_or_a_long_stretch() {
        let mut turn = Turn::default();
        assert_eq!(turn_us(&mut turn, 20, false), 230);
        assert_eq!(turn_us(&mut turn, 20, true), 40);
        assert_eq!(turn_us(&mut turn, 50_000, false), 40, "one pause must not lengthen a turn");
    }

    #[test]
    fn burst_hardly_lengthens_the_turns() {
        let mut turn = Turn { foreground_ns: 50_000, ..Turn::default() };
        assert!((0..10).all(|_| turn_us(&mut turn, 250, true) < 75));
    }

    #[test]
    fn tasks_get_half_of_a_saturated_core() {
        let mut turn = Turn::default();
        for iteration_us in [1_000, 100] {
            let turns_us = Vec::from_iter((0..800).map(|_| turn_us(&mut turn, iteration_us, true)));
            assert_eq!(turns_us.last(), Some(&iteration_us));
        }
    }
}
