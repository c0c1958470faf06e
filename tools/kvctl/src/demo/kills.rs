//! `kvctl demo --kills N`: measures failover time by repeatedly killing and restarting the busiest leader.

use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use kvload::{NoiseMonitor, NoiseReport};
use ringkv_testbed::Cluster;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::prober::{PROBE_INTERVAL, Probers};
use super::progress::Progress;
use super::steps::{Demo, connect_cluster};
use super::summary::millis;
use super::{DemoArgs, write_json};

/// Maximum time to wait until all shards accept writes again.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before each kill, so that leadership can return to the preferred leaders.
const KILL_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Results of the measurement, as written by `--json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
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
    /// Scheduling and fsync latency of the machine during the measurement.
    #[serde(flatten)]
    noise: NoiseReport,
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
        (self.median_ms, self.p90_ms, self.max_ms) = (rank(0.5), rank(0.9), rank(1.0));
    }
}

/// Runs the measurement and prints the results. Returns exit code 0 if every failover completed, no read was stale, and
/// all nodes exited cleanly.
pub async fn run(mut cluster: Cluster, kills: u32, args: &DemoArgs, progress: Progress) -> anyhow::Result<ExitCode> {
    let dir = cluster.dir().to_owned();
    let noise = NoiseMonitor::start(Some(&dir), true);
    let report = measure(&mut cluster, kills, args, &progress).await;
    let noise = noise.stop();
    progress.finish();
    let mut report = match report {
        Ok(report) => report,
        Err(error) => {
            let liveness = cluster.check_running();
            progress.line(&format!("\n  {}", super::keep_files(&dir)));
            liveness?;
            return Err(error);
        }
    };
    report.unclean_exits = cluster.stop_all();
    report.noise = noise;
    report.seconds = progress.elapsed_secs();
    progress.line(&format_summary(&report));
    if report.passed() {
        let _best_effort = std::fs::remove_dir_all(&dir);
    } else {
        progress.line(&format!("  FAILED. {}\n", super::keep_files(&dir)));
    }
    write_json(args, &report)?;
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn format_summary(report: &FailoverReport) -> String {
    let ms = |us: f64| us / 1_000.0;
    let hiccup = &report.noise.hiccup_us;
    let fsync = report.noise.fdatasync_us.unwrap_or_default();
    format!(
        "\n  {} kills: time until all shards accepted writes: median {:.0} ms, p90 {:.0} ms, max {:.0} ms\n  \
         host noise: scheduling delay p99 {:.1} ms, max {:.1} ms; \
         fdatasync p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms\n  \
         Total time: {:.0} s.\n",
        report.failover_ms.len(),
        report.median_ms,
        report.p90_ms,
        report.max_ms,
        ms(hiccup.p99),
        ms(hiccup.max),
        ms(fsync.p50),
        ms(fsync.p99),
        ms(fsync.max),
        report.seconds,
    )
}

async fn measure(
    cluster: &mut Cluster,
    kills: u32,
    args: &DemoArgs,
    progress: &Progress,
) -> anyhow::Result<FailoverReport> {
    let mut demo = connect_cluster(cluster, args, progress).await?;
    let probers = Probers::start(&demo.client, &demo.probe_keys, PROBE_INTERVAL);
    let mut outages = Vec::new();
    for number in 1..=kills {
        progress.set_status(&format!("kill {number} of {kills}"));
        sleep(KILL_DELAY).await;
        outages.push(demo.kill_and_restart(&probers).await?);
    }
    let probed = probers.stop().await?;
    let failover_ms = |outage: &Range<Instant>| {
        let times = probed.values().map(|probed| probed.failover_time(outage));
        times.collect::<Option<Vec<_>>>()?.into_iter().max().map(millis)
    };
    let mut report = FailoverReport {
        nodes: demo.summary.nodes,
        replicas: demo.summary.replicas,
        shards: demo.summary.shards,
        io_backend: demo.summary.io_backend,
        failover_ms: outages.iter().map(failover_ms).collect(),
        stale_reads: probed.values().map(|probed| probed.stale_reads).sum(),
        ..FailoverReport::default()
    };
    report.compute_percentiles();
    Ok(report)
}

impl Demo<'_> {
    /// Kills the node that leads the most shards, waits until every shard accepts writes, and restarts the node.
    /// Returns the times of the kill and of the restart, once the node has caught up.
    async fn kill_and_restart(&mut self, probers: &Probers) -> anyhow::Result<Range<Instant>> {
        let (victim, _) = self.pick_victim(false).await?;
        let killed = self.kill_node(victim)?;
        let shards: Vec<_> = self.probe_keys.keys().copied().collect();
        while !probers.all_acked_since(&shards, killed) && killed.elapsed() < FAILOVER_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
        let outage = killed..Instant::now();
        self.restart(victim).await?;
        Ok(outage)
    }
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
