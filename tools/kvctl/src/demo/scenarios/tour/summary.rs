//! The demo's results: the `--json` object and the final pass or fail line.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::HumanCount;
use serde::Serialize;

/// Results of one demo run.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Summary {
    /// Number of nodes.
    pub nodes: u16,
    /// Replicas per shard.
    pub replicas: u8,
    /// Number of shards.
    pub shards: usize,
    /// The I/O backend that the nodes selected.
    pub io_backend: String,
    /// Number of keys in the input.
    pub input_keys: u64,
    /// Input keys that did not read back correctly before the kill.
    pub input_mismatches: u64,
    /// Keys whose write was acknowledged: the input, and the keys written during the failures and moves.
    pub acknowledged: u64,
    /// Acknowledged keys that were absent, different or unreadable at the end.
    pub lost: u64,
    /// Writes whose outcome is unknown to the client.
    pub unknown: u64,
    /// Writes that were reported as not applied but took effect.
    pub rejected_applied: u64,
    /// Reads that missed the write acknowledged before them.
    pub stale_reads: u64,
    /// The node that was killed.
    pub killed_node: u32,
    /// Failover times of the shards that the killed node led.
    pub failover_ms: FailoverTimes,
    /// Value of the marker key `key` after the kill. It must be 10.
    pub key: Option<String>,
    /// Time from the restart of the killed node until it had applied all committed entries.
    pub catch_up_ms: f64,
    /// The node that was added.
    pub added_node: u32,
    /// Replicas of data shards that moved to the added node.
    pub moved_replicas: usize,
    /// Time from the start of the added node until the cluster was at rest.
    pub grow_ms: f64,
    /// The node that was destroyed.
    pub destroyed_node: u32,
    /// Replicas of data shards that were destroyed with it.
    pub rebuilt_replicas: usize,
    /// Time from its destruction until every shard had all its replicas again.
    pub heal_ms: f64,
    /// The ports of the nodes that did not exit cleanly on SIGTERM.
    pub unclean_exits: Vec<u16>,
    /// Duration of the whole demo.
    pub seconds: f64,
}

/// Times in milliseconds from the kill until a shard acknowledged a write again.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct FailoverTimes {
    /// Median over the shards.
    pub median: f64,
    /// Maximum over the shards.
    pub max: f64,
    /// Time of each shard, by shard name.
    pub shards: BTreeMap<String, f64>,
    /// Shards that acknowledged no write while the demo waited.
    pub unrecovered: Vec<String>,
}

/// Converts a duration to milliseconds, with one decimal.
pub fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

impl FailoverTimes {
    /// Summarizes per-shard times. `None` marks a shard that did not recover.
    pub fn new(times: impl IntoIterator<Item = (String, Option<Duration>)>) -> FailoverTimes {
        let mut failover = FailoverTimes::default();
        for (shard, time) in times {
            match time {
                Some(time) => {
                    failover.shards.insert(shard, millis(time));
                }
                None => failover.unrecovered.push(shard),
            }
        }
        let mut sorted: Vec<f64> = failover.shards.values().copied().collect();
        sorted.sort_by(f64::total_cmp);
        failover.median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
        failover.max = sorted.last().copied().unwrap_or_default();
        failover
    }
}

impl Summary {
    /// Returns whether no data was lost and the cluster recovered.
    pub fn passed(&self) -> bool {
        self.problems().is_empty()
    }

    /// Describes each check that has failed.
    fn problems(&self) -> Vec<String> {
        let counts = [
            (self.lost, "acknowledged keys were LOST"),
            (self.input_mismatches, "keys did not read back as they were written"),
            (self.rejected_applied, "rejected writes took effect"),
            (self.stale_reads, "reads were stale"),
        ];
        let mut problems = Vec::from_iter(
            counts.iter().filter(|(count, _)| *count > 0).map(|(count, label)| format!("{count} {label}")),
        );
        if !self.failover_ms.unrecovered.is_empty() {
            problems.push(format!("no new leader for {}", self.failover_ms.unrecovered.join(", ")));
        }
        if self.key.as_deref() != Some("10") {
            problems.push(format!("`key` holds {:?} instead of 10", self.key));
        }
        if !self.unclean_exits.is_empty() {
            problems.push(format!("the nodes on ports {:?} did not exit cleanly", self.unclean_exits));
        }
        problems
    }

    /// Returns the final pass or fail line.
    pub fn verdict(&self) -> String {
        let seconds = self.seconds;
        if self.passed() {
            let acknowledged = HumanCount(self.acknowledged);
            return format!("{acknowledged} keys acknowledged, none lost. Total time: {seconds:.1} s.");
        }
        format!("FAILED: {}. Total time: {seconds:.1} s.", self.problems().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passing() -> Summary {
        Summary { acknowledged: 1_234, key: Some("10".into()), ..Summary::default() }
    }

    #[test]
    fn any_error_fails_the_run() {
        assert!(passing().passed());
        assert!(passing().verdict().contains("1,234 keys acknowledged, none lost"));
        let failures = [
            Summary { lost: 1, ..passing() },
            Summary { input_mismatches: 1, ..passing() },
            Summary { rejected_applied: 1, ..passing() },
            Summary { stale_reads: 1, ..passing() },
            Summary { key: Some("9".into()), ..passing() },
            Summary { key: None, ..passing() },
            Summary { unclean_exits: vec![2], ..passing() },
            Summary {
                failover_ms: FailoverTimes { unrecovered: vec!["s1.0".into()], ..FailoverTimes::default() },
                ..passing()
            },
        ];
        for failure in failures {
            assert!(!failure.passed(), "{failure:?}");
            assert!(failure.verdict().contains("FAILED"), "{failure:?}");
        }
    }

    #[test]
    fn json_summary_has_the_documented_fields() {
        let times = [("s1.0", Some(200)), ("s1.1", Some(300)), ("s1.2", Some(250)), ("s1.3", None)];
        let times = times.map(|(shard, ms)| (shard.to_owned(), ms.map(Duration::from_millis)));
        let summary = Summary { failover_ms: FailoverTimes::new(times), ..passing() };
        let json = serde_json::to_value(&summary).unwrap();
        assert_eq!(json["acknowledged"], 1_234);
        assert_eq!(json["lost"], 0);
        assert_eq!(json["failover_ms"]["median"], 250.0);
        assert_eq!(json["failover_ms"]["max"], 300.0);
        assert_eq!(json["failover_ms"]["unrecovered"][0], "s1.3");
    }
}
