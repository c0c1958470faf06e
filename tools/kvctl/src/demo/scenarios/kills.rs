//! `kvctl demo --kills N`: measures failover time by repeatedly killing and restarting the busiest leader.

use std::time::Duration;

use serde::Serialize;
use tokio::time::sleep;

use super::tour::{Tour, millis};
use crate::demo::runner::Runner;
use crate::demo::{DemoArgs, Ending};

/// Delay before each kill, so that leadership can return to the preferred leaders.
const KILL_DELAY: Duration = Duration::from_millis(500);

/// Results of the measurement, as written by `--json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
struct FailoverReport {
    nodes: u16,
    replicas: u8,
    shards: usize,
    io_backend: String,
    /// For each kill, the time in ms until every shard had acknowledged a write sent after the kill. `null` means that
    /// some shard did not before the node was restarted.
    failover_ms: Vec<Option<f64>>,
    median_ms: f64,
    p90_ms: f64,
    max_ms: f64,
    /// Number of reads that missed the write acknowledged before them.
    stale_reads: u64,
    /// The ports of the nodes that did not exit cleanly on SIGTERM.
    unclean_exits: Vec<u16>,
    seconds: f64,
}

impl FailoverReport {
    fn passed(&self) -> bool {
        self.failover_ms.iter().all(Option::is_some) && self.stale_reads == 0 && self.unclean_exits.is_empty()
    }

    /// Computes the median, the 90th percentile (nearest rank) and the maximum.
    fn compute_percentiles(&mut self) {
        let mut sorted: Vec<f64> = self.failover_ms.iter().copied().flatten().collect();
        sorted.sort_by(f64::total_cmp);
        let rank = |share: f64| {
            let rank = (sorted.len() as f64 * share).ceil() as usize;
            sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
        };
        self.median_ms = rank(0.5);
        self.p90_ms = rank(0.9);
        self.max_ms = rank(1.0);
    }
}

/// Runs the measurement. It passes if every failover completed, no read was stale, and all nodes exited cleanly.
pub async fn run(run: &Runner<'_>, args: &DemoArgs, kills: u32) -> anyhow::Result<Ending> {
    let (tour, summary) = Tour::start(run, args).await?;
    let measure = async {
        let mut failover_ms = Vec::new();
        for number in 1..=kills {
            run.out.set_status(&format!("kill {number} of {kills}"));
            sleep(KILL_DELAY).await;
            let (victim, _) = tour.kill_leader(false).await?;
            let times = tour.wait_for_failover().await;
            failover_ms.push(times.values().copied().max().filter(|_| times.len() == summary.shards).map(millis));
            tour.restart(victim).await?;
        }
        anyhow::Ok(failover_ms)
    };
    let failover_ms = tour.under_load(0, Duration::ZERO, measure).await?;
    let mut report = FailoverReport {
        nodes: summary.nodes,
        replicas: summary.replicas,
        shards: summary.shards,
        io_backend: summary.io_backend,
        failover_ms,
        stale_reads: tour.probes.stale_reads.get(),
        unclean_exits: run.demo.processes().stop(),
        seconds: run.out.elapsed_secs(),
        ..FailoverReport::default()
    };
    report.compute_percentiles();
    let json = serde_json::to_string_pretty(&report)?;
    Ok(Ending { passed: report.passed(), verdict: format_summary(&report), json })
}

fn format_summary(report: &FailoverReport) -> String {
    format!(
        "{} kills: time until all shards accepted writes: median {:.0} ms, p90 {:.0} ms, max {:.0} ms\n  \
         {}Total time: {:.0} s.",
        report.failover_ms.len(),
        report.median_ms,
        report.p90_ms,
        report.max_ms,
        if report.passed() { "" } else { "FAILED. " },
        report.seconds,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_nearest_rank_and_unfinished_failover_fails() {
        let mut report = FailoverReport {
            failover_ms: (1..=50).rev().map(|n| Some(f64::from(n))).collect(),
            ..FailoverReport::default()
        };
        report.compute_percentiles();
        assert_eq!((report.median_ms, report.p90_ms, report.max_ms), (25.0, 45.0, 50.0));
        assert!(report.passed());
        assert!(!FailoverReport { stale_reads: 1, ..report.clone() }.passed());
        assert!(!FailoverReport { unclean_exits: vec![2], ..report.clone() }.passed());
        report.failover_ms.push(None);
        assert!(!report.passed());
    }
}
