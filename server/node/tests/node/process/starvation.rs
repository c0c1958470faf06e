//! Tests in which core threads lose the CPU after their system calls, through `tools/chaos/pause.c`.

use super::harness::{IO_BACKENDS, Node, NodeEnv};
use ringkv_testbed::{TIMEOUT, http_get, wait_for, wait_until};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// A node whose core can be paused.
struct Pausable {
    env: NodeEnv,
    node: Node,
    pause_file: PathBuf,
}

impl Pausable {
    /// Starts a node with the further environment `variables`.
    fn start(env: NodeEnv, backend: &str, variables: &str) -> Pausable {
        let library = env.data_dir().with_file_name("pause.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tools/chaos/pause.c");
        let compiled = Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status();
        assert!(compiled.unwrap().success());
        let pause_file = env.data_dir().with_file_name("pause");
        let setup = format!("export LD_PRELOAD={} PAUSE_FILE={} {variables}", library.display(), pause_file.display());
        let node = Node::spawn_in_shell(&env, &setup, &["--io-backend", backend]).wait_ready(&env);
        env.client().put("key", "before").wait().unwrap();
        Pausable { env, node, pause_file }
    }

    /// Pauses the core after each system call, and returns once the pause number `count` has begun.
    fn pause(&self, count: u64, length: Duration) {
        std::fs::write(&self.pause_file, format!("100 {} core-0", length.as_millis())).unwrap();
        let begun = || self.pause_file.with_extension("count").metadata().map_or(0, |file| file.len());
        wait_until("the core has made enough system calls", || begun() >= count);
        std::fs::remove_file(&self.pause_file).unwrap();
    }

    /// Returns the body of a route, which starts with its status unless that is 200.
    fn get(&self, path: &str) -> String {
        http_get(self.env.address(), path).unwrap_or_else(|error| error.to_string())
    }

    fn assert_recovers(self) {
        self.env.client().put("key", "after").wait().unwrap();
        for path in ["/livez", "/readyz"] {
            wait_for(|| self.get(path), |body| body == "ok\n");
        }
        self.node.terminate();
    }
}

/// Bug: after such pauses, the executor slept although tasks were ready.
#[test]
#[ignore = "run by .ci/slow"]
fn core_runs_again_after_pauses_at_its_system_calls() {
    for backend in IO_BACKENDS {
        let node = Pausable::start(NodeEnv::new(1), backend, "");
        node.pause(25, Duration::from_millis(160));
        node.assert_recovers();
    }
}

#[test]
fn stalled_core_is_reported_and_stays_live() {
    let node = Pausable::start(NodeEnv::new(1), "auto", "");
    node.pause(1, 2 * TIMEOUT);
    assert!(node.get("/readyz").starts_with("503: stalled: "), "{}", node.get("/readyz"));
    node.node.wait_for_log("core 0 has stalled for 5 s: its thread is blocked");
    assert_eq!(node.get("/livez"), "ok\n");
}

#[test]
#[ignore = "run by .ci/long processes"]
fn hung_core_fails_livez_and_the_watchdog_of_systemd_until_it_runs_again() {
    let env = NodeEnv::new(1);
    let path = env.data_dir().with_file_name("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let (sender, resets) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut report = [0; 256];
        while systemd.recv(&mut report).is_ok() {
            if report.starts_with(b"WATCHDOG=1") && sender.send(()).is_err() {
                return;
            }
        }
    });
    let variables = format!("NOTIFY_SOCKET={} WATCHDOG_USEC=60000000 WATCHDOG_PID=$$", path.display());
    let node = Pausable::start(env, "auto", &variables);
    node.pause(1, Duration::from_secs(80));
    wait_for(|| node.get("/livez"), |body| body.starts_with("503: hung: core 0"));
    assert!(resets.try_iter().count() >= 50);
    resets.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(node.get("/livez"), "ok\n", "the node has reset the watchdog while its core hung");
    node.assert_recovers();
}
