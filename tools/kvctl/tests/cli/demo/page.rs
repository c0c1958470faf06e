//! A running `kvctl demo --ui`, and the HTTP requests that its page would send.

use std::fs;
use std::process::Command;

use ringkv_testbed::{Process, Signal, eventually, http_exchange, wait_for};
use serde_json::{Value, json};

use crate::harness::{column, kvctl_with_fresh_kvnode};

/// The demo's process. Dropping it kills the demo, and the nodes then stop by themselves.
pub struct Page {
    process: Process,
    pub host: String,
    pub token: String,
    seeds: String,
    _dir: tempfile::TempDir,
}

/// Returns the JSON lines in the demo's log, which also has its messages.
fn reports(process: &Process) -> Vec<Value> {
    process.log().lines().filter_map(|line| line.parse().ok()).filter(Value::is_object).collect()
}

impl Page {
    /// Starts a demo of 3 nodes.
    pub fn start() -> Page {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(kvctl_with_fresh_kvnode());
        command.args("demo --ui --port 0 --nodes 3 --io-backend epoll --json --data-dir".split(' '));
        command.arg(dir.path().join("demo"));
        let mut process = Process::spawn(command, dir.path().join("log")).unwrap();
        let ready = eventually(|| {
            process.check_running().unwrap();
            reports(&process).pop().ok_or("the demo is not ready")
        });
        let (host, token) = ready["url"].as_str().unwrap()["http://".len()..].split_once("/#token=").unwrap();
        let seeds: Vec<String> = serde_json::from_value(ready["seeds"].clone()).unwrap();
        Page { process, host: host.to_owned(), token: token.to_owned(), seeds: seeds.join(","), _dir: dir }
    }

    /// Sends one request, and returns the status and the JSON body of the response.
    pub fn http(&self, start: &str, headers: &str, body: &str) -> (u16, Value) {
        let host = &self.host;
        let length = body.len();
        let head = format!("Host: {host}\r\nConnection: close\r\nContent-Type: application/json\r\n{headers}");
        let request = format!("{start} HTTP/1.1\r\n{head}Content-Length: {length}\r\n\r\n{body}");
        let (status, _, body) = http_exchange(host, &request).unwrap();
        (status, serde_json::from_str(&body).unwrap())
    }

    /// Returns the headers with which the page proves itself.
    pub fn credentials(&self) -> String {
        format!("Origin: http://{}\r\nX-Ringkv-Token: {}\r\n", self.host, self.token)
    }

    #[track_caller]
    pub fn post(&self, route: &str, body: &Value) -> Value {
        let (status, reply) = self.http(&format!("POST /api/{route}"), &self.credentials(), &body.to_string());
        assert_eq!(status, 200, "{body}: {reply}");
        reply
    }

    /// Returns the reply to an action, given as words such as `cut n1 n2`.
    #[track_caller]
    pub fn try_action(&self, words: &str) -> Value {
        let fields = ["action", "node", "peer"].into_iter().zip(words.split(' '));
        self.post("action", &fields.collect())
    }

    /// Carries out an action that must succeed, and returns its command.
    #[track_caller]
    pub fn action(&self, words: &str) -> String {
        let reply = self.try_action(words);
        assert_eq!(reply["ok"], true, "{words}: {reply}");
        reply["command"].as_str().unwrap_or_default().to_owned()
    }

    /// Repeats a console request until it is served.
    #[track_caller]
    pub fn request(&self, body: Value) -> Value {
        wait_for(|| self.post("request", &body), |report| report["ok"] == true)
    }

    pub fn state(&self) -> Value {
        self.http("GET /api/state", &self.credentials(), "").1
    }

    /// Waits until `is_done` accepts the `demo` part of the state, and returns that.
    #[track_caller]
    pub fn wait(&self, is_done: impl Fn(&Value) -> bool) -> Value {
        wait_for(|| self.state()["demo"].take(), is_done)
    }

    /// Steps through the scenario, and returns its steps. It must have succeeded, and repaired its faults.
    #[track_caller]
    pub fn wait_for_scenario(&self) -> Value {
        let press = |control: &str| {
            self.post("scenario", &json!({ "control": control }));
            self.wait(|demo| demo["scenario"]["state"] != "running" || demo["scenario"]["pace"]["is_waiting"] == true)
        };
        let shown = |demo: &Value| column(&demo["scenario"]["steps"], "text").len();
        let mut demo = press("pause");
        while demo["scenario"]["state"] == "running" {
            let before = shown(&demo);
            demo = press("step");
            assert_eq!(shown(&demo), before + usize::from(demo["scenario"]["state"] != "done"), "{demo:#}");
        }
        assert_eq!(demo["scenario"]["state"], "done", "{:#}", demo["scenario"]);
        assert!(column(&demo["nodes"], "process").iter().all(|process| process == "running"), "{demo}");
        assert_eq!((&demo["cut_links"], &demo["verdict"]["lost"]), (&json!([]), &json!(0)));
        demo["scenario"]["steps"].take()
    }

    /// Runs kvctl on the demo's cluster, and returns whether it has succeeded.
    pub fn kvctl(&self, line: &str) -> bool {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.args(["--seeds", &self.seeds]).args(line.split(' ')).output().unwrap().status.success()
    }

    /// Sends `signal` to the demo, and waits until all its nodes have exited. Returns the demo's exit code.
    pub fn stop(&mut self, signal: Signal) -> Option<i32> {
        let pids = column(&self.state()["demo"]["nodes"], "pid");
        self.process.signal(signal);
        let code = self.process.wait_for_exit();
        // A container may have no process that reaps orphans.
        let runs = |pid| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"));
        wait_for(|| pids.iter().filter(|pid| runs(*pid)).cloned().collect(), Vec::is_empty);
        code
    }

    /// Returns the verdict that the demo has printed at its end.
    pub fn last_verdict(&self) -> Value {
        reports(&self.process).pop().unwrap()["verdict"].take()
    }
}
