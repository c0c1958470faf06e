//! Test-case minimization. Finds a variant of a failing run with fewer faults, a shorter duration and fewer clients.
//!
//! Each fault has its own RNG stream (see [`crate::faults`]), so skipping one leaves the others unchanged. Faults are
//! removed by delta debugging, first in halves and then in smaller chunks (Zeller and Hildebrandt, "Simplifying and
//! Isolating Failure-Inducing Input", 2002). Runs are deterministic, so each variant runs only once.

use crate::faults::id_set::IdSet;
use crate::plan::{FaultKind, Options};
use crate::sim::Outcome;
use std::collections::BTreeSet;

/// The smallest failing variant found so far.
#[derive(Clone, Debug)]
pub struct ShrinkResult {
    /// The options that reproduce the variant.
    pub options: Options,
    /// The variant's outcome.
    pub outcome: Outcome,
    /// Number of runs used by the search.
    pub runs: u64,
}

/// Normalizes a violation message, so that violations of the same property compare equal.
///
/// Returns the source location for a panic. Otherwise returns the first eight purely alphabetic words of the first
/// line, which drops times, IDs and numbers.
pub fn violated_property(message: &str) -> String {
    let message =
        message.split_once(" ms: ").filter(|(head, _)| head.starts_with("at ")).map_or(message, |(_, rest)| rest);
    if let Some(panic) = message.strip_prefix("panic at ") {
        return format!("panic at {}", panic.split(": ").next().unwrap_or(panic));
    }
    let words = message.lines().next().unwrap_or_default().split(|c: char| c.is_whitespace() || ",:;()".contains(c));
    let is_word = |word: &&str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphabetic());
    words.filter(is_word).take(8).collect::<Vec<_>>().join(" ")
}

/// Searches for a smaller variant of `options` that violates the same property, calling `run` at most `runs_max` times
/// (but at least once).
///
/// `on_progress` is called for each smaller variant that still fails. Returns `None` if the original run passes.
pub fn shrink(
    options: &Options,
    runs_max: u64,
    mut run: impl FnMut(&Options) -> Outcome,
    on_progress: impl FnMut(&ShrinkResult),
) -> Option<ShrinkResult> {
    let outcome = run(options);
    let target = violated_property(outcome.violations.first()?);
    let mut best = ShrinkResult { options: options.clone(), outcome, runs: 1 };
    let mut shrinker = Shrinker { run, on_progress, target, runs: 1, runs_max };
    shrinker.shrink_duration(&mut best);
    shrinker.shrink_clients(&mut best);
    shrinker.shrink_fault_kinds(&mut best);
    shrinker.shrink_faults(&mut best);
    shrinker.shrink_duration(&mut best);
    best.runs = shrinker.runs;
    Some(best)
}

struct Shrinker<R, S> {
    run: R,
    on_progress: S,
    /// The normalized violation that a variant must reproduce.
    target: String,
    runs: u64,
    runs_max: u64,
}

impl<R: FnMut(&Options) -> Outcome, S: FnMut(&ShrinkResult)> Shrinker<R, S> {
    /// Runs a variant. If it violates the target property, stores it in `best` and returns true.
    fn try_variant(&mut self, best: &mut ShrinkResult, options: Options) -> bool {
        if self.runs >= self.runs_max {
            return false;
        }
        self.runs += 1;
        let outcome = (self.run)(&options);
        let same = outcome.violations.iter().any(|message| violated_property(message) == self.target);
        if same {
            *best = ShrinkResult { options, outcome, runs: self.runs };
            (self.on_progress)(best);
        }
        same
    }

    /// Shortens the workload until no shorter candidate fails. The candidates are 1/8, 1/4, 1/2 and 3/4 of the current
    /// duration, and the first whole second after the failure.
    fn shrink_duration(&mut self, best: &mut ShrinkResult) {
        loop {
            let current_s = best.outcome.load_ns / 1_000_000_000;
            let ended = best.outcome.virtual_ns / 1_000_000_000 + 1;
            let mut shorter = vec![current_s / 8, current_s / 4, current_s / 2, current_s * 3 / 4, ended];
            shorter.retain(|&seconds| seconds > 0 && seconds < current_s);
            shorter.sort_unstable();
            shorter.dedup();
            let found = shorter.into_iter().any(|seconds| {
                let options = Options { seconds: Some(seconds), ..best.options.clone() };
                self.try_variant(best, options)
            });
            if !found {
                return;
            }
        }
    }

    fn shrink_clients(&mut self, best: &mut ShrinkResult) {
        for clients in 1..best.outcome.clients {
            let options = Options { clients: Some(clients), ..best.options.clone() };
            if self.try_variant(best, options) {
                return;
            }
        }
    }

    /// Tries removing all faults, then all faults of each kind.
    fn shrink_fault_kinds(&mut self, best: &mut ShrinkResult) {
        let kinds: BTreeSet<FaultKind> = best.outcome.faults.iter().map(|fault| fault.kind).collect();
        if !kinds.is_empty() && self.try_keeping(best, &[]) {
            return;
        }
        for kind in kinds {
            let of = |kept: bool| best.outcome.faults.iter().filter(move |fault| (fault.kind == kind) != kept);
            let others: Vec<u32> = of(true).map(|fault| fault.id).collect();
            self.try_keeping(best, &others);
        }
    }

    /// Tries removing chunks of the faults. The chunk size is halved whenever no chunk can be removed.
    fn shrink_faults(&mut self, best: &mut ShrinkResult) {
        let mut parts = 2;
        loop {
            let kept: Vec<u32> = best.outcome.faults.iter().map(|fault| fault.id).collect();
            if kept.is_empty() || self.runs >= self.runs_max {
                return;
            }
            let size = kept.len().div_ceil(parts);
            let without = |at: usize| [&kept[..at], &kept[kept.len().min(at + size)..]].concat();
            let found = (0..kept.len()).step_by(size).any(|at| self.try_keeping(best, &without(at)));
            match found {
                true => parts = (parts - 1).max(2),
                false if size == 1 => return,
                false => parts = (parts * 2).min(kept.len()),
            }
        }
    }

    fn try_keeping(&mut self, best: &mut ShrinkResult, kept: &[u32]) -> bool {
        let options = Options { skip_faults: IdSet::all_except(kept), ..best.options.clone() };
        self.try_variant(best, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::InjectedFault;

    #[test]
    fn violations_of_one_property_normalize_equally() {
        let one = violated_property("at 1234 ms: s1.0: two leaders of term 3: n1/0 and n2/0");
        assert_eq!(one, "two leaders of term and");
        assert_eq!(one, violated_property("at 9 ms: s1.7: two leaders of term 14: n3/1 and n2/0"));
        assert_ne!(one, violated_property("at 9 ms: n1/0 s1.7: commit index decreased from 4 to 3"));
        let panic = violated_property("at 77 ms: panic at server/core/src/raft.rs:10:5: index 3 of 2");
        assert_eq!(panic, "panic at server/core/src/raft.rs:10:5");
        let history = violated_property("key k1: not linearizable: no order explains these 3 operations\n  at 5 ms: x");
        assert_eq!(history, "not linearizable no order explains these operations".replace("not", "key not"));
    }

    /// Simulates a run that fails only if faults 3 and 40 are both injected, at 1.2 s and 16 s.
    fn fake_run(options: &Options) -> Outcome {
        let load_ns = options.seconds.unwrap_or(120) * 1_000_000_000;
        let kind = |n: u32| if n.is_multiple_of(2) { FaultKind::Reset } else { FaultKind::Pause };
        let injected = |n: u32| InjectedFault { id: n, kind: kind(n), at_ns: u64::from(n) * 400_000_000 };
        let faults: Vec<InjectedFault> = (0..300)
            .filter(|n| !options.skip_faults.contains(*n))
            .map(injected)
            .filter(|f| f.at_ns < load_ns)
            .collect();
        let both = [3, 40].iter().all(|n| faults.iter().any(|f| f.id == *n));
        let violations = if both { vec![format!("at {} ms: it broke", load_ns / 1_000_000)] } else { Vec::new() };
        Outcome { violations, faults, load_ns, clients: 4.min(options.clients.unwrap_or(4)), ..Outcome::default() }
    }

    #[test]
    fn shrinking_keeps_only_the_necessary_faults() {
        let shrunk = shrink(&Options::default(), 500, fake_run, |_| {}).expect("the original run must fail");
        let remaining: Vec<u32> = shrunk.outcome.faults.iter().map(|fault| fault.id).collect();
        assert_eq!(remaining, [3, 40]);
        assert_eq!(shrunk.options.skip_faults.to_string(), "0-2,4-39,41-");
        assert_eq!(shrunk.options.clients, Some(1));
        assert!(shrunk.options.seconds.is_some_and(|s| (17..=22).contains(&s)), "{:?}", shrunk.options);
        assert!(shrunk.runs < 100, "{} runs", shrunk.runs);
    }

    #[test]
    fn passing_run_is_not_shrunk() {
        let options = Options { seconds: Some(5), ..Options::default() };
        assert!(shrink(&options, 10, fake_run, |_| {}).is_none());
    }
}
