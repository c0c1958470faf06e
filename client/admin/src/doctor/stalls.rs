//! Tells whether requests have recently waited for a store's own work, or for its machine.
//!
//! The findings are notes: a store under a bulk load has long stretches, and a shared machine may be intended.

use ringkv_wire::store_status::RecentStalls;

use super::finding::{Check, Findings, Reporter, Severity};
use crate::{StoreId, Survey};

/// A shorter period would mostly show the store's recovery.
const PERIOD_MS_MIN: u64 = 60_000;
/// The share of late time that gets a note. At 1%, the 99th percentile of reads exceeds 1 ms.
const LATE_PERCENT: f64 = 0.5;
/// The length at which a single stretch gets a note.
const LONGEST_MS: f64 = 50.0;

pub fn check(survey: &Survey, findings: &mut Findings) {
    for status in survey.replies.values().flatten() {
        if let Some(stalls) = &status.stalls
            && !stalls.is_debug_build
        {
            check_store(status.store, &stalls.recent, findings.of(Check::Cpu));
        }
    }
}

fn check_store(store: StoreId, recent: &RecentStalls, mut out: Reporter<'_>) {
    if recent.period_ms < PERIOD_MS_MIN {
        let problem = "A store has just started, so its stalls are not measured yet.";
        let remedy = "Run `kvctl doctor` again after a minute under load.";
        let observed = format!("running for less than {} s", PERIOD_MS_MIN / 1_000);
        out.add(Severity::Note, problem, remedy).on(store, observed);
        return;
    }
    let percent = |ns: u64| 100.0 * (ns as f64 / 1e6) / recent.period_ms as f64;
    let share = |ns| format!("{:.1}% of the last {} s", percent(ns), recent.period_ms / 1_000);
    let longest_ms = recent.longest_ns as f64 / 1e6;
    if percent(recent.late_ns) >= LATE_PERCENT || longest_ms >= LONGEST_MS {
        let problem = "A store's own work keeps requests waiting for over 1 ms.";
        let remedy = "If read latency matters, use smaller batches and values, or add stores or nodes.";
        let observed = format!("{}; up to {longest_ms:.1} ms, for {}", share(recent.late_ns), recent.longest_cause);
        out.add(Severity::Note, problem, remedy).on(store, observed);
    }
    if percent(recent.off_cpu_ns) >= LATE_PERCENT {
        let problem = "The machine keeps a busy store from running, so requests wait for over 1 ms.";
        let remedy = "Give each store a CPU of its own, and check for CPU quotas, steal time and swapping.";
        out.add(Severity::Note, problem, remedy).on(store, share(recent.off_cpu_ns));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;
    use ringkv_wire::store_status::Stalls;

    fn observed(recent: &RecentStalls, is_debug_build: bool) -> Vec<String> {
        let mut scene = Scene::new(3, 3, 0);
        scene.store(0).stalls = Some(Stalls { recent: recent.clone(), is_debug_build, ..Stalls::default() });
        let mut findings = Findings::default();
        check(&scene.survey(), &mut findings);
        assert!(findings.worst() <= Some(Severity::Note));
        findings
            .all
            .iter()
            .map(|it| format!("{}: {}", it.problem.split(" keeps").next().unwrap(), it.evidence[0].observed))
            .collect()
    }

    #[test]
    fn slow_store_is_told_from_a_noisy_machine() {
        let longest_cause = "apply".to_owned();
        let quiet = RecentStalls { period_ms: 100_000, longest_ns: 7_000_000, longest_cause, ..Default::default() };
        let slow = RecentStalls { late_ns: 900_000_000, ..quiet.clone() };
        let noisy = RecentStalls { off_cpu_ns: 2_000_000_000, ..quiet.clone() };
        assert_eq!(observed(&slow, false), ["A store's own work: 0.9% of the last 100 s; up to 7.0 ms, for apply"]);
        assert_eq!(observed(&noisy, false), ["The machine: 2.0% of the last 100 s"]);
        assert!(observed(&quiet, false).is_empty());
        assert!(observed(&slow, true).is_empty());
        let early = observed(&RecentStalls { period_ms: 5_000, ..slow }, false);
        assert!(early.len() == 1 && early[0].contains("not measured yet"), "{early:?}");
    }
}
