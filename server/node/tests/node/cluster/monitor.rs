//! Tests of `/metrics`, `/livez` and `/readyz` on the node's port, and of the measurements in the status reply.

use super::nodes::{Cluster, ClusterSpec, assert_keys, put_keys};
use ringkv::KeyRange;
use ringkv_testbed::{TIMEOUT, eventually};
use ringkv_wire::eventual::Resolve;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

/// Sends `request`, and returns the status and the body of the response.
fn exchange(cluster: &Cluster, node: u32, request: &[u8]) -> Result<(u16, String), String> {
    let mut response = String::new();
    let sent = TcpStream::connect(cluster.address(node)).and_then(|mut stream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request)?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_string(&mut response)
    });
    let parsed = response.split_once("\r\n\r\n").and_then(|(head, body)| Some((head.get(9..12)?.parse().ok()?, body)));
    parsed.map(|(status, body)| (status, body.to_owned())).ok_or(format!("node {node} sent {response:?}: {sent:?}"))
}

/// Repeats `request` until the response has `status` and its body starts with `start`. Returns the body.
#[track_caller]
fn wait_for_response(cluster: &Cluster, node: u32, request: &str, status: u16, start: &str) -> String {
    eventually(|| match exchange(cluster, node, request.as_bytes())? {
        (found, body) if found == status && body.starts_with(start) => Ok(body),
        other => Err(format!("node {node} answers {other:?}")),
    })
}

#[track_caller]
fn wait_for(cluster: &Cluster, node: u32, path: &str, status: u16, start: &str) -> String {
    wait_for_response(cluster, node, &format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n"), status, start)
}

/// Returns the value of each series of `node`.
fn scrape(cluster: &Cluster, node: u32) -> BTreeMap<String, f64> {
    let page = wait_for(cluster, node, "/metrics", 200, "# HELP");
    let samples = page.lines().filter(|line| !line.starts_with('#')).map(|line| line.rsplit_once(' ').unwrap());
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

/// Waits until `done` accepts the sum of `series` over `nodes`.
#[track_caller]
fn wait_for_sum(cluster: &Cluster, nodes: &[u32], series: &str, done: impl Fn(f64) -> bool) {
    ringkv_testbed::wait_for(|| nodes.iter().map(|&node| scrape(cluster, node)[series]).sum(), |&sum| done(sum));
}

/// Runs each kind of request, and checks what the nodes have counted. A retry may count a request twice.
fn check_measurements(cluster: &Cluster) {
    let client = cluster.client();
    put_keys(&client, "key");
    assert_keys(&client, "key");
    client.increment("count", 1).wait().unwrap();
    client.scan(KeyRange::prefix("key")).next_page().wait().unwrap();
    client.create_keyspace("lww").eventual(Resolve::Lww).wait().unwrap();
    let lww = client.lww("lww").wait().unwrap();
    eventually(|| lww.put("key", "value").wait());
    eventually(|| lww.get("key").wait());

    let pages = [1, 2, 3].map(|node| scrape(cluster, node));
    let sum = |name: &str, op: &str| pages.iter().map(|page| page[&format!("{name}{{op=\"{op}\"}}")]).sum::<f64>();
    for (op, keys) in
        [("read", 200), ("write", 200), ("command", 1), ("scan", 1), ("eventual_read", 1), ("eventual_write", 1)]
    {
        let timed = sum("ringkv_request_duration_seconds_count", op);
        assert!(timed > 0.0 && timed <= sum("ringkv_requests_total", op), "{op}");
        assert!(sum("ringkv_keys_total", op) >= f64::from(keys), "{op}");
    }
    assert!(pages.iter().any(|page| page["ringkv_wal_fsync_duration_seconds_count"] > 0.0));
    // The estimate tests table filters, which have false positives.
    wait_for_sum(cluster, &[1, 2, 3], "ringkv_leader_keys", |keys| (195.0..=207.0).contains(&keys));

    eventually(|| {
        _ = client.get_many([b"<hot>\xff"; 100]).wait();
        let mut statuses = [1, 2, 3].into_iter().filter_map(|node| cluster.status(node));
        let status = statuses.find(|status| status.hot_keys.first().is_some_and(|key| key.key_hex == "3c686f743eff"));
        let status = status.ok_or("not hot yet")?;
        assert_eq!(status.latency.read.counts.len(), status.latency.bounds_us.len() + 1);
        assert!(status.load.iter().any(|load| load.shard == status.hot_keys[0].shard && load.reads > 0));
        Ok::<_, &str>(())
    });
    assert!(!wait_for(cluster, 1, "/metrics", 200, "").contains("hot>"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn metrics_and_health_follow_a_cluster_through_its_life() {
    let mut cluster = Cluster::plan(ClusterSpec::default());
    (1..=3).for_each(|node| cluster.boot(node));
    wait_for(&cluster, 1, "/readyz", 503, "joining: ");
    wait_for(&cluster, 1, "/livez", 200, "ok");
    let first = scrape(&cluster, 1);
    cluster.init();
    (1..=3).for_each(|node| drop(wait_for(&cluster, node, "/readyz", 200, "ok")));
    check_measurements(&cluster);
    let healthy = scrape(&cluster, 1);
    let names = |page: &BTreeMap<String, f64>| -> Vec<String> {
        let needs_map = |series: &str| series.starts_with("ringkv_node_info") || series.contains("{keyspace=");
        page.keys().filter(|series| !needs_map(series)).cloned().collect()
    };
    assert_eq!(names(&first), names(&healthy), "every series exists from the start");

    cluster.kill(3);
    wait_for_sum(&cluster, &[1], "ringkv_gossip_members{state=\"down\"}", |down| down == 1.0);
    wait_for_sum(&cluster, &[1, 2], "ringkv_raft_under_replicated_shards", |shards| shards == 3.0);
    (1..=2).for_each(|node| drop(wait_for(&cluster, node, "/readyz", 200, "ok")));

    cluster.kill(2);
    wait_for(&cluster, 1, "/readyz", 503, "leaderless: ");
    wait_for(&cluster, 1, "/livez", 200, "ok");
    wait_for_sum(&cluster, &[1], "ringkv_raft_leaders", |leaders| leaders == 0.0);
    wait_for_sum(&cluster, &[1], "ringkv_raft_shards", |shards| shards == 3.0);
    wait_for_sum(&cluster, &[1], "ringkv_ready", |ready| ready == 0.0);
    let last = scrape(&cluster, 1);
    let mut counters = healthy.iter().filter(|(series, _)| series.contains("_total") || series.contains("_bucket"));
    assert_eq!(counters.find(|(series, value)| last[*series] < **value), None, "a counter has decreased");

    cluster.boot(2);
    wait_for(&cluster, 1, "/readyz", 200, "ok");
}

#[test]
fn odd_and_slow_http_clients_keep_no_client_or_probe_out() {
    let mut cluster = Cluster::plan(ClusterSpec { nodes: 1, replicas: 1, stores: 2, ..ClusterSpec::default() });
    cluster.limit_open_files(256);
    cluster.boot(1);
    cluster.init();
    let huge_header = format!("GET /livez HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(100_000));
    let huge_body = format!("POST /metrics HTTP/1.1\r\nContent-Length: 100000\r\n\r\n{}", "x".repeat(100_000));
    for (request, status, start) in [
        ("GET / HTTP/1.0\r\n\r\n", 200, "This is a ringkv node"),
        ("GET /readyz?verbose HTTP/1.1\r\n\r\n", 200, "ok"),
        ("GET /keys HTTP/1.1\r\n\r\n", 404, "There is no such route"),
        ("DELETE /livez HTTP/1.1\r\n\r\n", 405, ""),
        ("GET /\x1b[2J\nERROR forged\r\n\r\n", 400, ""),
        (&huge_header, 431, ""),
        (&huge_body, 405, ""),
    ] {
        wait_for_response(&cluster, 1, request, status, start);
    }
    assert_eq!(wait_for_response(&cluster, 1, "HEAD /metrics HTTP/1.1\r\n\r\n", 200, ""), "");

    // The node has fewer file descriptors than these connections would need.
    let hold = |_| {
        let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
        let _ = stream.write_all(b"GET /metrics HTTP/1.1\r\nX: ");
        stream
    };
    let _slow: Vec<TcpStream> = (0..300).map(hold).collect();
    wait_for(&cluster, 1, "/readyz", 200, "ok");
    cluster.client().put("key", "value").wait().unwrap();
    wait_for_sum(&cluster, &[1], "ringkv_stores{state=\"serving\"}", |stores| stores == 2.0);
    let log = cluster.log(1);
    assert!(!log.contains("forged") && !log.contains("cannot accept"), "{log}");
    assert_eq!(cluster.stop(1), Some(0));
}
