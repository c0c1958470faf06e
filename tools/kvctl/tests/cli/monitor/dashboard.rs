//! `kvctl dashboard` while a cluster is founded, loses nodes and returns.

use ringkv_testbed::{Process, Signal, eventually, http_exchange, wait_for};
use serde_json::{Value, json};

use crate::harness::{Cluster, column};

/// A running `kvctl dashboard`. Dropping it kills the process.
struct Dashboard {
    process: Process,
    address: String,
    token: String,
}

impl Dashboard {
    fn start(cluster: &Cluster, flags: &str) -> Dashboard {
        let command = cluster.command(&format!("dashboard --listen 127.0.0.1:0 --json {flags}"));
        let process = Process::spawn(command, cluster.path("dashboard.log")).unwrap();
        let started: Value = eventually(|| serde_json::from_str(process.log().lines().next().unwrap_or_default()));
        let url = started["url"].as_str().unwrap().replace("http://", "");
        let (address, fragment) = url.split_once('/').unwrap();
        Dashboard { process, address: address.to_owned(), token: fragment.replace("#token=", "") }
    }

    fn send(&self, method_and_path: &str, host: &str) -> (u16, String, String) {
        let headers = format!("Host: {host}\r\nX-Ringkv-Token: {}\r\nConnection: close", self.token);
        http_exchange(&self.address, &format!("{method_and_path} HTTP/1.1\r\n{headers}\r\n\r\n")).unwrap()
    }

    /// Fetches `/api/state` until `is_done` accepts it.
    #[track_caller]
    fn wait(&self, is_done: impl FnMut(&Value) -> bool) -> Value {
        wait_for(|| serde_json::from_str(&self.send("GET /api/state", &self.address).2).unwrap(), is_done)
    }
}

fn is_healthy(state: &Value) -> bool {
    state["cluster"]["health"] == "healthy" && column(&state["nodes"], "is_up") == [true; 3]
}

fn has_event(state: &Value, kind: &str, node: &str) -> bool {
    state["events"].as_array().unwrap().iter().any(|event| event["kind"] == kind && event["node"] == node)
}

fn error_has(state: &Value, words: &str) -> bool {
    state["is_reachable"] == false && state["error"].as_str().is_some_and(|error| error.contains(words))
}

/// Writes an HTML key and a binary key until both are hot, and returns that state.
fn heat_keys(cluster: &Cluster, dashboard: &Dashboard) -> Value {
    let client = cluster.client();
    let html = json!({"text": "<img src=x onerror=alert(1)>", "is_binary": false, "bytes": 28});
    let binary = json!({"text": r"\xff\x00a", "is_binary": true, "bytes": 3});
    dashboard.wait(|state| {
        for key in [html["text"].as_str().unwrap().as_bytes(), b"\xff\0a"].repeat(10) {
            client.put(key, "value").wait().unwrap();
        }
        let keys = column(&state["hot_keys"], "key");
        keys.contains(&html)
            && keys.contains(&binary)
            && column(&state["series"], "write_p50_us").iter().any(Value::is_u64)
    })
}

#[test]
fn reads_need_the_token() {
    let cluster = Cluster::new(1, 1);
    let mut dashboard = Dashboard::start(&cluster, "");
    assert_eq!(dashboard.send("GET /api/state", "localhost").0, 200);
    for token in [String::new(), "0".repeat(32)] {
        dashboard.token = token;
        for request in ["GET /api/state", "HEAD /api/state", "GET /api/state?node=n1"] {
            assert_eq!(dashboard.send(request, "localhost").0, 403, "{request}");
        }
        assert_eq!(dashboard.send("GET /", "localhost").0, 200);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn the_dashboard_follows_a_cluster_and_changes_nothing() {
    let mut cluster = Cluster::new(3, 1);
    let mut dashboard = Dashboard::start(&cluster, &format!("--seeds {}", cluster.address(1)));
    assert_eq!(dashboard.wait(|state| error_has(state, &cluster.address(1)))["cluster"], Value::Null);
    assert!(dashboard.send("GET /", "localhost").1.contains("text/html"));
    assert_eq!(dashboard.send("GET /api/state", "evil.example").0, 403);
    assert_eq!(dashboard.send("POST /api/action", &dashboard.address).0, 405);
    cluster.fails(&format!("dashboard --listen {}", dashboard.address), 2, &["in use", "--listen"]);
    cluster.fails("dashboard --listen 0.0.0.0:0", 2, &["--insecure"]);

    (1..=3).for_each(|node| cluster.start(node));
    dashboard.wait(|state| error_has(state, "cluster init"));
    cluster.ok("cluster init --nodes 3 --shards 8");
    let state = dashboard.wait(is_healthy);
    assert_eq!(column(&state["nodes"], "replicas"), [8; 3]);
    assert_eq!((column(&state["pools"], "mode"), &state["demo"]), (vec![json!("meta"), json!("strong")], &Value::Null));
    let writes = heat_keys(&cluster, &dashboard)["totals"]["writes"].as_u64().unwrap();
    assert!(writes > 0);

    // The only seed dies. The dashboard still sees the new leaders, and fetches the next map.
    dashboard.wait(|state| column(&state["shards"], "leader").contains(&json!("n1")));
    cluster.kill(1);
    let has_other_leaders = |state: &Value| column(&state["shards"], "leader").iter().all(|n| n == "n2" || n == "n3");
    let state = dashboard.wait(|state| has_event(state, "node_down", "n1") && has_other_leaders(state));
    assert!(has_event(&state, "election", "n2") || has_event(&state, "election", "n3"), "{state}");
    cluster.ok("keyspace create late --timeout-ms 60000");
    dashboard.wait(|state| state["pools"].to_string().contains("late") && state["cluster"]["health"] == "degraded");

    (2..=3).for_each(|node| cluster.kill(node));
    let state = dashboard.wait(|state| error_has(state, &cluster.address(2)));
    assert_eq!(
        (column(&state["nodes"], "is_up"), &state["cluster"]["health"]),
        (vec![json!(false); 3], &json!("unavailable"))
    );
    (1..=3).for_each(|node| cluster.start(node));
    let state = dashboard.wait(is_healthy);
    assert!(has_event(&state, "node_up", "n1") && state["totals"]["writes"].as_u64().unwrap() >= writes, "{state}");

    dashboard.process.signal(Signal::TERM);
    assert_eq!(dashboard.process.wait_for_exit(), Some(0));
}
