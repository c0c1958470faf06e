//! The policy for the time that tasks get between two polls. It is pure.
//!
//! A quantum ends when input waits, or when its stretch has become long. Under constant input that would starve
//! flushes, and so stop the writers. A quantum may therefore always last as long as the work before recent quanta has,
//! which leaves the tasks up to half of a saturated core. The CPU throttle decides how much of that the background jobs
//! use.

/// The length of a stretch at which its quantum ends even without input. A timer may be due.
const STRETCH_NS: u64 = 250_000;
/// Bounds on the guaranteed length of a quantum. A shorter quantum would mostly refill the CPU's caches.
const GUARANTEE_NS_MIN: u64 = 40_000;
const GUARANTEE_NS_MAX: u64 = 10_000_000;
/// The span of the moving average. It exceeds the iterations of a burst, which must not lengthen the quanta much.
const AVERAGED_QUANTA: u64 = 32;

/// The part of a stretch in which the tasks that have yielded run.
#[derive(Default)]
pub(super) struct Quantum {
    stretch_began_ns: u64,
    has_begun: bool,
    /// The end of the guaranteed time, once a task of this stretch has asked for it.
    guaranteed_until_ns: Option<u64>,
    /// A moving average of the time from a poll to its quantum.
    foreground_ns: u64,
}

impl Quantum {
    pub fn begin_stretch(&mut self, now_ns: u64) {
        *self = Quantum { stretch_began_ns: now_ns, foreground_ns: self.foreground_ns, ..Quantum::default() };
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Notes that the first task of this stretch resumes.
    pub fn begin(&mut self, now_ns: u64) {
        // The limit keeps one pause of the thread from lengthening the following quanta.
        let sample_ns = now_ns.saturating_sub(self.stretch_began_ns).min(2 * self.guarantee_ns());
        self.foreground_ns = ((AVERAGED_QUANTA - 1) * self.foreground_ns + sample_ns) / AVERAGED_QUANTA;
        self.guaranteed_until_ns = Some(now_ns + self.guarantee_ns());
        self.has_begun = true;
    }

    /// Returns whether tasks should yield. Those that are new or were woken by I/O may ask before the quantum begins.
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

    /// Returns the length of the quantum that follows an iteration of `iteration_us`.
    fn quantum_us(quantum: &mut Quantum, iteration_us: u64, has_input: bool) -> u64 {
        quantum.begin_stretch(0);
        quantum.begin(iteration_us * 1_000);
        (0..100_000).find(|us| quantum.is_over((iteration_us + us) * 1_000, || has_input)).unwrap()
    }

    #[test]
    fn quantum_ends_for_input_or_a_long_stretch() {
        let mut quantum = Quantum::default();
        assert_eq!(quantum_us(&mut quantum, 20, false), 230);
        assert_eq!(quantum_us(&mut quantum, 20, true), 40);
        assert_eq!(quantum_us(&mut quantum, 50_000, false), 40, "one pause must not lengthen a quantum");
    }

    #[test]
    fn burst_hardly_lengthens_the_quanta() {
        let mut quantum = Quantum { foreground_ns: 50_000, ..Quantum::default() };
        assert!((0..10).all(|_| quantum_us(&mut quantum, 250, true) < 75));
    }

    #[test]
    fn tasks_get_half_of_a_saturated_core() {
        let mut quantum = Quantum::default();
        for iteration_us in [1_000, 100] {
            let quanta_us = Vec::from_iter((0..800).map(|_| quantum_us(&mut quantum, iteration_us, true)));
            assert_eq!(quanta_us.last(), Some(&iteration_us));
        }
    }
}
