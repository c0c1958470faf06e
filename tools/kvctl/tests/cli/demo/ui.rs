//! Tests of `kvctl demo --ui`, through the HTTP API of its page.

use ringkv_testbed::{Signal, wait_for};
use serde_json::{Value, json};

use super::page::Page;
use crate::harness::column;

fn texts(report: &Value) -> Vec<Value> {
    column(&report["values"], "text")
}

/// Returns the steps of a request's path that have this kind and this state.
fn steps(report: &Value, kind: &str, state: &str) -> Vec<Value> {
    let steps = report["steps"].as_array().unwrap().iter();
    steps.filter(|step| step["kind"] == kind && step["state"] == state).cloned().collect()
}

#[test]
fn page_controls_a_cluster_and_its_checker_catches_a_canary() {
    let mut page = Page::start();
    foreign_requests_change_nothing(&page);
    invalid_requests_are_explained(&page);
    console_works_on_each_eventual_type(&page);
    strong_key_survives_its_leader(&page);
    links_are_cut_and_restored(&page);
    assert_eq!(column(&page.state()["nodes"], "name"), column(&page.state()["nodes"], "id"));

    // The scenario starts from a cluster without a running node.
    ["kill n1", "pause n2", "kill n3"].iter().for_each(|words| drop(page.action(words)));
    assert_eq!(page.try_action("drain n1")["ok"], false);
    assert_eq!(page.post("scenario", &json!({"id": "cart"}))["ok"], true);
    let results = Value::from(column(&page.wait_for_scenario(), "result"));
    assert!(results.as_array().unwrap().iter().any(|result| texts(result) == ["eggs", "milk"]), "{results:#}");

    // The canary deletes acknowledged keys. A few of the first writes may have failed, so it goes on until one counts.
    assert_eq!(page.wait(|demo| demo["verdict"]["verified"].as_u64() > Some(20))["verdict"]["state"], "ok");
    let number = std::cell::Cell::new(0);
    let discard = || {
        page.kvctl(&format!("del write/{} --keyspace checker", number.replace(number.get() + 1)));
        page.state()["demo"]["verdict"].take()
    };
    let verdict = wait_for(discard, |verdict| verdict["state"] == "lost");
    assert!(verdict["detail"].as_str().unwrap().contains("write/"), "{verdict}");
    page.action("pause n1");
    assert_eq!(page.stop(Signal::INT), Some(1));
    assert_eq!(page.last_verdict()["state"], "lost");
}

fn foreign_requests_change_nothing(page: &Page) {
    let origin = format!("Origin: http://{}\r\n", page.host);
    let token = format!("X-Ringkv-Token: {}\r\n", page.token);
    let wrong = format!("{origin}X-Ringkv-Token: {}\r\n", "0".repeat(page.token.len()));
    for headers in [&origin, &wrong] {
        assert_eq!(page.http("GET /api/state", headers, "").0, 403);
    }
    let body = json!({"action": "kill", "node": "n1", "id": "cart", "op": "put", "keyspace": "default", "key": "evil"});
    for headers in [format!("Origin: http://evil.example\r\n{token}"), origin, wrong, token] {
        for route in ["action", "scenario", "request"] {
            let (status, reply) = page.http(&format!("POST /api/{route}"), &headers, &body.to_string());
            assert!((400..500).contains(&status) && reply["error"].is_string(), "{headers}: {status} {reply}");
        }
    }
    let demo = page.state()["demo"].take();
    assert!(column(&demo["nodes"], "process") == ["running"; 3] && demo["scenario"].is_null(), "{demo}");
    assert!(texts(&page.request(json!({"op": "get", "keyspace": "default", "key": "evil"}))).is_empty());
}

fn invalid_requests_are_explained(page: &Page) {
    for (route, body) in [("action", r#"{"action": "kill"}"#), ("scenario", r#"{"id": "x"}"#), ("request", "[")] {
        assert_eq!(page.http(&format!("POST /api/{route}"), &page.credentials(), body).0, 400);
    }
    assert_eq!(page.post("scenario", &json!({"control": "step"}))["ok"], false);
    for words in ["kill n9", "restart n1", "resume n1", "rejoin n1", "cut n1 n1", "restore n1 n2", "drain n1"] {
        assert_eq!(page.try_action(words)["ok"], false, "{words}");
    }
    for (keyspace, field, value, cause) in [
        ("default", "key", json!(""), "0 bytes"),
        ("default", "via", json!("n9"), "no node"),
        ("default", "w", json!(1), "strong"),
        ("carts", "w", json!(4), "replica count"),
        ("carts", "context", json!("typo"), "context"),
        ("likes", "value", json!("many"), "number"),
        ("checker", "key", json!("write/1"), "checker"),
        ("absent", "value", json!(""), "keyspace"),
    ] {
        let report = page.post("request", &json!({"op": "put", "keyspace": keyspace, "key": "k", field: value}));
        assert!(report["outcome"] == "not applied" && report["message"].as_str().unwrap().contains(cause), "{report}");
    }
}

fn console_works_on_each_eventual_type(page: &Page) {
    let send = |op: &str, keyspace: &str, value: &str, context: &Value| {
        let body = json!({"op": op, "keyspace": keyspace, "key": "k", "value": value, "r": 3, "w": 3});
        let with_context = body.as_object().unwrap().clone().into_iter().chain([("context".into(), context.clone())]);
        page.request(with_context.collect())
    };
    // A repeated write could arrive late on a slow machine, so each check repeats its steps until they give `expected`.
    let check = |keyspace, writes: &[(&str, &str)], expected: &[&str]| {
        let attempt = || {
            writes.iter().for_each(|(op, value)| drop(send(op, keyspace, value, &Value::Null)));
            send("get", keyspace, "", &Value::Null)
        };
        wait_for(attempt, |read| texts(read) == expected && steps(read, "replica", "ok").len() == 3)
    };
    let siblings = check("carts", &[("put", "a"), ("put", "b")], &["a", "b"]);
    let written = send("put", "carts", "c", &siblings["context"]);
    assert_eq!((&written["outcome"], steps(&written, "coordinator", "ok").len()), (&json!("applied"), 1));
    assert!(texts(&send("get", "carts", "", &Value::Null)).contains(&json!("c")));
    check("carts", &[("delete", "")], &[]);
    check("sessions", &[("put", "a"), ("put", "b")], &["b"]);
    for (keyspace, ttl, values, text) in
        [("default", "1h", 1, "expires in"), ("sessions", "1h", 1, "expires in"), ("sessions", "1ms", 0, "has expired")]
    {
        let read = || {
            page.kvctl(&format!("put brief x --keyspace {keyspace} --ttl {ttl}"));
            page.request(json!({"op": "get", "keyspace": keyspace, "key": "brief"}))
        };
        wait_for(read, |read| texts(read).len() == values && read["message"].as_str().unwrap().contains(text));
    }
    check("sessions", &[("delete", "")], &[]);
    check("tags", &[("put", "a"), ("put", "b"), ("put", "c"), ("delete", "b")], &["a", "c"]);
    check("tags", &[("delete", "")], &[]);
    assert_eq!(send("put", "likes", "-2", &Value::Null)["command"], "kvctl increment --keyspace likes -w 3 -- k -2");
    assert!(texts(&send("get", "likes", "", &Value::Null))[0].as_str().unwrap().starts_with('-'));
}

fn strong_key_survives_its_leader(page: &Page) {
    let request = |op, key, value| page.request(json!({"op": op, "keyspace": "default", "key": key, "value": value}));
    let key = "<img src=x onerror=alert(1)>";
    let html = "</script><b>\"é\"</b>";
    let command = request("put", r"\x00\xff", r"\xfe<\x1b")["command"].take();
    assert!(command.as_str().unwrap().ends_with(r"kvctl put '\x00\xff' -"), "{command}");
    let binary = json!([{"text": r"\xfe<\x1b", "is_binary": true, "bytes": 3}]);
    assert_eq!(request("get", r"\x00\xFF", "")["values"], binary);
    request("delete", r"\x00\xff", "");
    assert!(texts(&request("get", r"\x00\xff", "")).is_empty());

    let written = request("put", key, html);
    assert_eq!(written["command"], format!("kvctl put '{key}' '{html}'"));
    assert_eq!(steps(&written, "leader", "ok")[0]["node"], written["served_by"]);
    let leader = written["served_by"].as_str().unwrap();
    assert!(page.action(&format!("kill {leader}")).starts_with("kill -9 "));
    let read = request("get", key, "");
    assert!(texts(&read) == [html] && read["served_by"] != leader, "{read}");
    // The path must not claim that the dead node has the write.
    let written = wait_for(|| request("put", key, html), |put| steps(put, "replica", "ok").len() == 1);
    assert_eq!(column(&steps(&written, "replica", "missing").into(), "node"), [leader]);
    assert!(page.action(&format!("restart {leader}")).starts_with("kvnode "));
    wait_for(|| page.state()["events"].take(), |events| events.to_string().contains("kill -9 "));
}

fn links_are_cut_and_restored(page: &Page) {
    assert!(page.action("cut n1 n2").contains("iptables -I INPUT -s n2"));
    page.action("isolate n3");
    assert_eq!(page.state()["demo"]["cut_links"], json!([["n1", "n2"], ["n1", "n3"], ["n2", "n3"]]));
    let put = json!({"op": "put", "keyspace": "sessions", "key": "alone", "via": "n3", "w": 2});
    let report = wait_for(|| page.post("request", &put), |report| report["outcome"] == "applied");
    assert!(
        report["ok"] == false && steps(&report, "replica", "ok").iter().all(|step| step["node"] == "n3"),
        "{report}"
    );
    ["rejoin n3", "restore n2 n1", "pause n1", "resume n1"].iter().for_each(|words| drop(page.action(words)));
    assert_eq!(page.state()["demo"]["cut_links"], json!([]));
}

#[test]
#[ignore = "run by .ci/long processes"]
fn bank_scenario_shows_the_same_total_after_each_kill() {
    let page = Page::start();
    assert_eq!(page.post("scenario", &json!({"id": "bank"}))["ok"], true);
    let steps = page.wait_for_scenario();
    let count = |field, part| column(&steps, field).iter().filter(|text| text.to_string().contains(part)).count();
    assert_eq!((count("command", "kill -9 "), count("text", " = 6000.")), (2, 3), "{steps:#}");

    // The canary changes one account alone.
    assert_eq!(page.post("scenario", &json!({"id": "bank"}))["ok"], true);
    page.post("scenario", &json!({"control": "pause"}));
    let is_open = |demo: &Value| demo["scenario"]["steps"].to_string().contains("A bank opens");
    if !is_open(&page.wait(|demo| demo["scenario"]["pace"]["is_waiting"] == true)) {
        page.post("scenario", &json!({"control": "step"}));
        page.wait(|demo| is_open(demo) && demo["scenario"]["pace"]["is_waiting"] == true);
    }
    wait_for(|| page.kvctl("put bank-2/0 0"), |&is_written| is_written);
    page.post("scenario", &json!({"control": "step"}));
    let scenario = page.wait(|demo| demo["scenario"]["state"] == "failed")["scenario"].take();
    assert!(scenario["steps"].to_string().contains(" = 5000, and not 6000"), "{scenario:#}");
}

#[test]
#[ignore = "run by .ci/long processes"]
fn scenarios_and_membership_changes_lose_nothing() {
    let mut page = Page::start();
    // A node joins although every node has a cut link, and the isolated node stays isolated.
    page.action("isolate n1");
    page.action("add");
    page.wait(|demo| demo["cut_links"] == json!([["n1", "n2"], ["n1", "n3"], ["n1", "n4"]]));
    for id in ["leader-dies", "minority-leader", "stale-read", "cart", "join"] {
        assert_eq!(page.post("scenario", &json!({ "id": id }))["ok"], true);
        page.wait_for_scenario();
    }
    assert_eq!(page.post("scenario", &json!({"id": "stale-read"}))["ok"], true);
    assert_eq!(page.post("scenario", &json!({"id": "cart"}))["ok"], false);
    assert_eq!(page.try_action("kill n1")["ok"], false);
    page.action("heal");
    page.wait(|demo| demo["scenario"]["state"] == "failed");

    wait_for(|| page.try_action("drain n1"), |reply| reply["ok"] == true);
    let demo = page.wait(|demo| column(&demo["nodes"], "name") == ["n2", "n3", "n4", "n5"]);
    assert_eq!(column(&demo["nodes"], "id"), column(&demo["nodes"], "name"));
    assert_eq!(demo["verdict"]["state"], "ok");

    // The canary of the sets.
    let discard = || {
        (0..4).for_each(|set| _ = page.kvctl(&format!("del set/{set} --keyspace checker-sets")));
        page.state()["demo"]["verdict"].take()
    };
    wait_for(discard, |verdict| verdict["detail"].as_str().is_some_and(|detail| detail.contains("set/")));
    page.action("pause n2");
    assert_eq!(page.stop(Signal::KILL), None);
}
