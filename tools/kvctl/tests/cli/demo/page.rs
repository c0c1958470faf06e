//! A running `kvctl demo --ui`, and the HTTP requests that its page would send.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use ringkv_testbed::{TIMEOUT, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{column, kvctl_with_fresh_kvnode};

/// The demo's process. Dropping it kills the demo, and the nodes then stop by themselves.
pub struct Page {
    child: Child,
    stdout: BufReader<ChildStdout>,
    pub host: String,
    pub token: String,
    seeds: String,
    dir: tempfile::TempDir,
}

/// Reads the demo's next line. If there is none, the panic shows the demo's `log`.
fn read_json(stdout: &mut impl BufRead, log: &Path) -> Value {
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap_or_else(|_| panic!("{}", fs::read_to_string(log).unwrap()))
}

impl Page {
    /// Starts a demo of 3 nodes.
    pub fn start() -> Page {
        let (dir, mut command) = (tempfile::tempdir().unwrap(), Command::new(kvctl_with_fresh_kvnode()));
        command
            .args("demo --ui --port 0 --nodes 3 --io-backend epoll --json --data-dir".split(' '))
            .arg(dir.path().join("demo"));
        let log = dir.path().join("log");
        let mut child = command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let ready = read_json(&mut stdout, &log);
        let (host, token) = ready["url"].as_str().unwrap()["http://".len()..].split_once("/#token=").unwrap();
        let seeds: Vec<String> = serde_json::from_value(ready["seeds"].clone()).unwrap();
        Page { child, stdout, host: host.to_owned(), token: token.to_owned(), seeds: seeds.join(","), dir }
    }

    /// Sends one request, and returns the status and the JSON body of the response.
    pub fn http(&self, start: &str, headers: &str, body: &str) -> (u16, Value) {
        let (mut socket, mut response) = (TcpStream::connect(&self.host).unwrap(), String::new());
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (host, length) = (&self.host, body.len());
        let head = format!("Host: {host}\r\nConnection: close\r\nContent-Type: application/json\r\n{headers}");
        socket
            .write_all(format!("{start} HTTP/1.1\r\n{head}Content-Length: {length}\r\n\r\n{body}").as_bytes())
            .unwrap();
        socket.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap())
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

    /// Repeats `ask` until `is_done` accepts its result.
    #[track_caller]
    pub fn repeat(ask: impl Fn() -> Value, is_done: impl Fn(&Value) -> bool) -> Value {
        eventually(|| {
            let reply = ask();
            if is_done(&reply) { Ok(reply) } else { Err(reply) }
        })
    }

    /// Repeats a console request until it is served.
    #[track_caller]
    pub fn request(&self, body: Value) -> Value {
        Page::repeat(|| self.post("request", &body), |report| report["ok"] == true)
    }

    pub fn state(&self) -> Value {
        self.http("GET /api/state", "", "").1
    }

    /// Waits until `is_done` accepts the `demo` part of the state, and returns that.
    #[track_caller]
    pub fn wait(&self, is_done: impl Fn(&Value) -> bool) -> Value {
        Page::repeat(|| self.state()["demo"].take(), is_done)
    }

    /// Waits until the scenario has ended, and returns its steps. It must have succeeded, and repaired its faults.
    #[track_caller]
    pub fn wait_for_scenario(&self) -> Value {
        let mut demo = self.wait(|demo| demo["scenario"]["state"] != "running");
        assert_eq!(demo["scenario"]["state"], "done", "{:#}", demo["scenario"]);
        assert!(column(&demo["nodes"], "process").iter().all(|process| process == "running"), "{demo}");
        assert_eq!((&demo["cut_links"], &demo["verdict"]["lost"]), (&json!([]), &json!(0)));
        demo["scenario"]["steps"].take()
    }

    /// Runs kvctl on the demo's cluster, and returns whether it has succeeded.
    pub fn kvctl(&self, line: &str) -> bool {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.env("RINGKV_SEEDS", &self.seeds).args(line.split(' ')).output().unwrap().status.success()
    }

    /// Sends `signal` to the demo, and waits until all its nodes have exited. Returns the demo's exit code.
    pub fn stop(&mut self, signal: Signal) -> Option<i32> {
        let pids = column(&self.state()["demo"]["nodes"], "pid");
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        let code = self.child.wait().unwrap().code();
        // A container may have no process that reaps orphans.
        let runs = |pid| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"));
        Page::repeat(|| pids.iter().filter(|pid| runs(*pid)).cloned().collect(), |left| *left == json!([]));
        code
    }

    /// Returns the verdict that the demo has printed at its end.
    pub fn last_verdict(&mut self) -> Value {
        read_json(&mut self.stdout, &self.dir.path().join("log"))["verdict"].take()
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let _already_exited = self.child.kill();
        let _reaped = self.child.wait();
    }
}
