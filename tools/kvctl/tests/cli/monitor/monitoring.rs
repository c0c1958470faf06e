//! The metrics, the files of `tools/monitoring` and `docs/operate/monitoring.md`, checked with a real Prometheus.

mod prometheus;

use std::collections::BTreeSet;

use ringkv_testbed::{eventually, http_get, wait_until};
use serde_json::Value;

use crate::harness::Cluster;
use prometheus::{Prometheus, promtool, shipped};

const GUIDE: &str = include_str!("../../../../../docs/operate/monitoring.md");

#[test]
fn prometheus_serves_the_dashboard_and_fires_the_alert_of_a_killed_node() {
    let mut cluster = Cluster::founded(3, "");
    let targets = [1, 2, 3].map(|node| cluster.address(node));
    // The server needs some seconds to find its targets, so it starts first.
    let server = prometheus::is_installed().then(|| Prometheus::start(cluster.address(9), &targets));
    let metrics = eventually(|| http_get(&targets[0], "/metrics"));
    check_guide(&metrics);
    let Some(server) = server else { return };

    cluster.ok(&format!("backup create {}", cluster.path("backups")));
    cluster.ok("keyspace create cache --mode eventual --resolve lww --shards 2");
    promtool("check metrics", &metrics);
    promtool("check config prometheus.yml", "");
    promtool("check rules alerts.yml", "");
    promtool("test rules alerts.test.yml", "");
    wait_until("Prometheus scrapes all nodes", || server.values("sum(ringkv_ready)") == [3.0]);
    load_until_counted(&cluster, &server);
    // Only a secured node has certificates. The tests of TLS check that metric.
    let selectors = rule_selectors(&server).into_iter().filter(|it| it != "ringkv_tls_expiry_timestamp_seconds");
    for query in dashboard_queries().into_iter().chain(selectors) {
        wait_until(&format!("{query} has data"), || !server.values(&query).is_empty());
    }

    // A slow or nearly full disk may fire other alerts.
    let alerts = r#"ALERTS{alertname=~"Ringkv(Node|Shards|Meta|Metrics|Store|Corruption).*"}"#;
    wait_until("the healthy cluster has no alert", || server.values(&format!("absent({alerts})")) == [1.0]);
    cluster.kill(3);
    let node_down = format!(r#"alertname="RingkvNodeDown", instance="{}""#, targets[2]);
    for labels in [&*node_down, r#"alertname="RingkvShardsUnderReplicated""#] {
        wait_until(&format!("{labels} fires"), || {
            server.values(&format!(r#"ALERTS{{{labels}, alertstate="firing"}}"#)) == [1.0]
        });
    }
}

/// Checks that the guide's tables list exactly the node's metrics, with their types and labels, and the shipped alerts.
fn check_guide(metrics: &str) {
    let rows = || GUIDE.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let is_metric = |name: &str| name.starts_with("ringkv_") || name.starts_with("process_");
    let documented = rows().filter(|(name, _)| is_metric(name));
    let documented: BTreeSet<_> = documented.map(|(name, rest)| (name, rest.split(' ').next().unwrap())).collect();
    let exported: BTreeSet<_> =
        metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    let differences: Vec<_> = documented.symmetric_difference(&exported).collect();
    assert!(differences.is_empty(), "docs/operate/monitoring.md and /metrics differ in {differences:?}");

    for (name, labels) in metrics.lines().filter_map(|line| line.split_once('}')?.0.split_once('{')) {
        // The suffixes of a histogram's series have no rows.
        let Some((_, row)) = rows().find(|row| row.0 == name.trim_suffix("_count")) else { continue };
        for (label, value) in labels.split(',').filter_map(|pair| pair.split_once('=')) {
            let has_value = name.ends_with("_info") || GUIDE.contains(&value.replace('"', "`"));
            assert!(row.contains(&format!("`{label}`")) && has_value, "the guide lacks {name}{{{label}={value}}}");
        }
    }

    let rules = shipped("alerts.yml");
    let tests = shipped("alerts.test.yml");
    let after = |text: &str, key| -> Vec<String> {
        text.lines().filter_map(|line| Some(line.split_once(key)?.1.to_owned())).collect()
    };
    let documented: Vec<&str> = rows().map(|(name, _)| name).filter(|name| name.starts_with("Ringkv")).collect();
    assert_eq!(after(&rules, "- alert: "), documented, "the guide must list every alert");
    assert_eq!(after(&tests, "- name: "), documented, "every alert needs a test");
}

/// Reads and writes both kinds of keyspace, until Prometheus has seen each latency histogram grow.
fn load_until_counted(cluster: &Cluster, server: &Prometheus) {
    let client = cluster.client();
    let cache = client.lww("cache").wait().unwrap();
    let growing = r#"count(sum by (op) (
        rate(ringkv_request_duration_seconds_count{op=~"(eventual_)?(read|write)"}[10m])) > 0)"#;
    wait_until("Prometheus has seen all four operations", || {
        let key = format!("key{}", rand::random::<u8>());
        // A call may fail on a slow machine. The next round repeats it.
        let _strong = (client.put(&key, "value").wait(), client.get(&key).wait());
        let _eventual = (cache.put(&key, "value").wait(), cache.get(&key).wait());
        server.values(growing) == [4.0]
    });
}

/// Returns the queries of all panels and variables, with values in place of the variables.
fn dashboard_queries() -> Vec<String> {
    let text = shipped("grafana.json");
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let targets = list(&dashboard["panels"]).into_iter().flat_map(|panel| list(&panel["targets"]));
    let mut queries: Vec<String> = targets.map(|target| target["expr"].as_str().unwrap().to_owned()).collect();
    assert_eq!(queries.len(), text.matches(r#""expr""#).count(), "a query is in an unexpected place");
    for variable in list(&dashboard["templating"]["list"]).iter().filter(|variable| variable["type"] == "query") {
        let arguments = variable["query"].as_str().unwrap().strip_prefix("label_values(").unwrap();
        let (selector, label) = arguments.trim_end_matches(')').rsplit_once(", ").unwrap();
        queries.push(format!("count by ({label}) ({selector})"));
    }
    let fill = |query: &String| query.replace("$job", "ringkv").replace("$instance", ".*");
    queries.iter().map(|query| fill(query).replace("$__rate_interval", "10m")).collect()
}

/// Waits until Prometheus has evaluated every rule, and returns the rules' selectors, such as `name{label="value"}`.
fn rule_selectors(server: &Prometheus) -> Vec<String> {
    let mut rules = Vec::new();
    let count = shipped("alerts.yml").matches("- alert: ").count();
    wait_until("every rule is evaluated without an error", || {
        let groups = server.api("rules")["groups"].as_array().cloned().unwrap_or_default();
        rules = groups.iter().flat_map(|group| group["rules"].as_array().unwrap().clone()).collect();
        rules.len() == count && rules.iter().all(|rule| rule["health"] == "ok")
    });
    let mut selectors = Vec::new();
    for rule in &rules {
        let texts = [&rule["labels"]["severity"], &rule["annotations"]["summary"], &rule["annotations"]["remedy"]];
        assert!(texts.iter().all(|text| text.is_string()), "{rule}");
        let query = rule["query"].as_str().unwrap();
        for (start, _) in query.match_indices("ringkv_").chain(query.match_indices("process_")) {
            let rest = &query[start..];
            let name_end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            let end = if rest[name_end..].starts_with('{') { rest.find('}').unwrap() + 1 } else { name_end };
            selectors.push(rest[..end].to_owned());
        }
    }
    selectors
}
