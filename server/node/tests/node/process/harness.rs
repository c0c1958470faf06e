//! Test harness for a single `kvnode` process on loopback. The process is killed when its handle is dropped.

use ringkv::blocking::Client;
use ringkv_testbed::{Port, Process, RawConn, Signal, TIMEOUT, in_shell, wait_until};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClientId, StoreId};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The `--io-backend` values to test. `auto` selects glommio if io_uring is available, and otherwise epoll again.
pub const IO_BACKENDS: [&str; 2] = ["epoll", "auto"];

/// A data directory and a free port.
pub struct NodeEnv {
    dir: Rc<tempfile::TempDir>,
    port: Port,
    stores: u16,
}

impl NodeEnv {
    pub fn new(stores: u16) -> NodeEnv {
        NodeEnv { dir: Rc::new(tempfile::tempdir().unwrap()), port: Port::reserve().unwrap(), stores }
    }

    /// Returns an environment with the same directory and a different port.
    pub fn with_other_port(&self) -> NodeEnv {
        NodeEnv { dir: self.dir.clone(), ..NodeEnv::new(self.stores) }
    }

    pub fn client(&self) -> Client {
        let builder = ringkv::Client::builder().seeds([self.address()]);
        builder.connect_timeout(TIMEOUT).call_timeout(TIMEOUT).connect_blocking().unwrap()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Makes the data directory a link to `path`.
    pub fn place_data_in(&self, path: &Path) {
        std::os::unix::fs::symlink(path, self.data_dir()).unwrap();
    }

    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }
}

/// A `kvnode` process.
pub struct Node(Process);

impl Deref for Node {
    type Target = Process;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Node {
    /// Starts node 1 as the only member of its cluster, and waits until its stores accept handshakes.
    pub fn start(node_env: &NodeEnv, extra_args: &[&str]) -> Node {
        Node::spawn(node_env, extra_args).wait_ready(node_env)
    }

    pub fn spawn(node_env: &NodeEnv, extra_args: &[&str]) -> Node {
        Node::spawn_in_shell(node_env, "", extra_args)
    }

    /// Like [`Node::start`], but with a limit of `files` open files.
    pub fn start_with_fd_limit(node_env: &NodeEnv, files: u32) -> Node {
        Node::spawn_in_shell(node_env, &format!("ulimit -n {files}"), &[]).wait_ready(node_env)
    }

    /// Like [`Node::spawn`], but the process first runs the shell commands `setup`.
    pub fn spawn_in_shell(node_env: &NodeEnv, setup: &str, extra_args: &[&str]) -> Node {
        let mut command = in_shell(setup, env!("CARGO_BIN_EXE_kvnode"));
        command.arg("--data-dir").arg(node_env.data_dir());
        command.args(["--spin-us", "0"]);
        if !extra_args.contains(&"--pin") {
            command.args(["--pin", "none"]);
        }
        if !extra_args.contains(&"--io-backend") {
            command.args(["--io-backend", "epoll"]);
        }
        if !extra_args.contains(&"--listen") {
            command.arg("--listen").arg(node_env.address().to_string());
        }
        if !extra_args.contains(&"--stores") {
            command.args(["--stores", &node_env.stores.to_string()]);
        }
        command.args(extra_args);
        command.env_remove("RUST_LOG").env("NO_COLOR", "1");
        Node(Process::spawn(command, node_env.dir.path().join(format!("{}.log", node_env.port.number()))).unwrap())
    }

    pub fn wait_ready(mut self, node_env: &NodeEnv) -> Node {
        let is_up = |store| handshake(node_env.address(), StoreId::new(1, store)).is_some();
        let identity = || std::fs::read_to_string(node_env.data_dir().join("identity")).unwrap_or_default();
        wait_until("the node is ready", || {
            self.check_running().unwrap();
            (0..node_env.stores).all(is_up) && identity().contains("initialized = true")
        });
        self
    }

    /// Sends SIGTERM and returns the log. Asserts that all stores shut down in time, and that the exit code is 0.
    pub fn terminate(self) -> String {
        self.signal(Signal::TERM);
        let (code, log) = self.wait();
        assert!(code == 0 && !log.contains("did not shut down"), "{code}: {log}");
        log
    }

    /// Waits for the process to exit, and asserts that it has logged `text` and exits with `expected`.
    #[track_caller]
    pub fn assert_exits(self, expected: i32, text: &str) {
        let (code, log) = self.wait();
        assert!(code == expected && log.contains(text), "{code}: {log}");
    }

    /// Waits for the process to exit. Returns the exit code (-1 if killed by a signal) and the log.
    pub fn wait(mut self) -> (i32, String) {
        (self.wait_for_exit().unwrap_or(-1), self.log())
    }
}

/// Sends a client hello and returns the socket and the reply, or `None` on any failure.
pub fn handshake(to: SocketAddr, wanted: StoreId) -> Option<(RawConn, Hello)> {
    let mut conn = RawConn::open(to, Duration::from_secs(3)).ok()?;
    let reply = conn.handshake(Hello::client(ClientId([5; 16]), wanted)).ok()?;
    Some((conn, reply))
}
