//! Counts the wake-ups, TCP segments, syncs and CPU time of nodes. Other processes do not affect the counts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use super::costs::Counts;
use crate::suite::process::run_to_end;
use crate::suite::servers::Servers;

const SYNCS_METRIC: &str = "ringkv_wal_fsync_duration_seconds_count";
/// The time for the last replica and for delayed TCP acknowledgments to follow the last reply.
const TRAILING_TIME: Duration = Duration::from_millis(50);

/// A counter of each thread or connection. Their sum would fall whenever one of them ends.
type Counters = BTreeMap<String, u64>;

/// Returns the counts of all nodes during `work`, and the seconds that they cover.
pub async fn count(servers: &Servers, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<(Counts, f64)> {
    // A request for metrics causes work itself, so the other readings lie between the two requests.
    let syncs = servers.metric(SYNCS_METRIC).await?;
    let segments = read_segments(servers).await?;
    let wakeups = read_wakeups(servers)?;
    let cpu_s = servers.cpu_seconds()?;
    let started = Instant::now();
    work.await?;
    tokio::time::sleep(TRAILING_TIME).await;
    let cpu_s = servers.cpu_seconds()? - cpu_s;
    let seconds = started.elapsed().as_secs_f64();
    let counts = vec![
        ("Wake-ups", growth(&wakeups, &read_wakeups(servers)?)),
        ("TCP segments", growth(&segments, &read_segments(servers).await?)),
        ("Syncs", servers.metric(SYNCS_METRIC).await? - syncs),
        ("CPU µs", cpu_s * 1e6),
    ];
    Ok((counts, seconds))
}

fn growth(before: &Counters, after: &Counters) -> f64 {
    after.iter().map(|(name, count)| count.saturating_sub(*before.get(name).unwrap_or(&0))).sum::<u64>() as f64
}

/// Returns how often each thread has slept.
fn read_wakeups(servers: &Servers) -> anyhow::Result<Counters> {
    let mut counters = Counters::new();
    for pid in servers.cluster.running().filter_map(|node| node.pid()) {
        for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
            let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
            let count =
                status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse().ok());
            counters.insert(thread.path().display().to_string(), count.unwrap_or_default());
        }
    }
    Ok(counters)
}

/// Returns the segments of both directions of each connection that a node has accepted, from a client or a peer.
async fn read_segments(servers: &Servers) -> anyhow::Result<Counters> {
    let filter = format!("( src {} )", servers.addresses.join(" or src "));
    let sockets = run_to_end(Path::new("ss"), &["-tinHO", "state", "established", &filter]).await?;
    let segments = |word: &str| word.strip_prefix("segs_in:").or(word.strip_prefix("segs_out:"))?.parse::<u64>().ok();
    // A line has two queue lengths, two addresses, and then the counters.
    let lines = sockets.lines().map(str::split_whitespace);
    Ok(lines.map(|words| (words.clone().skip(2).take(2).collect(), words.filter_map(segments).sum())).collect())
}
