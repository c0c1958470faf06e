//! Test harness for a single `kvnode` process on loopback. The process is killed when its handle is dropped.

use ringkv_wire::hello::{HELLO_BYTES, Hello};
use ringkv_wire::ids::{ClientId, StoreId};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

/// The `--io-backend` values to test. `auto` selects glommio if io_uring is available, and otherwise epoll again.
pub const IO_BACKENDS: [&str; 2] = ["epoll", "auto"];

/// A data directory and a free port.
pub struct NodeEnv {
    dir: Rc<tempfile::TempDir>,
    port: u16,
    stores: u16,
}

impl NodeEnv {
    pub fn new(stores: u16) -> NodeEnv {
        // Stay below the ephemeral port range.
        let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
        let port = std::iter::repeat_with(|| rand::random_range(10_000..30_000u16)).find(|port| free(*port)).unwrap();
        NodeEnv { dir: Rc::new(tempfile::tempdir().unwrap()), port, stores }
    }

    /// Returns an environment with the same directory and a different port.
    pub fn with_other_port(&self) -> NodeEnv {
        NodeEnv { dir: self.dir.clone(), ..NodeEnv::new(self.stores) }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }
}

/// A `kvnode` process and its log file.
pub struct Node {
    child: Child,
    log: PathBuf,
}

impl Node {
    /// Starts node 1 as the only member of its cluster, and waits until its stores accept handshakes.
    pub fn start(node_env: &NodeEnv, extra_args: &[&str]) -> Node {
        Node::spawn(node_env, extra_args).wait_ready(node_env)
    }

    pub fn spawn(node_env: &NodeEnv, extra_args: &[&str]) -> Node {
        Node::run(Command::new(env!("CARGO_BIN_EXE_kvnode")), node_env, extra_args)
    }

    /// Like [`Node::start`], but with a limit of `files` open files.
    pub fn start_with_fd_limit(node_env: &NodeEnv, files: u32) -> Node {
        Node::spawn_in_shell(node_env, &format!("ulimit -n {files}"), &[]).wait_ready(node_env)
    }

    /// Like [`Node::spawn`], but the process first runs the shell commands `setup`.
    pub fn spawn_in_shell(node_env: &NodeEnv, setup: &str, extra_args: &[&str]) -> Node {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{setup}; exec \"$0\" \"$@\""), env!("CARGO_BIN_EXE_kvnode")]);
        Node::run(shell, node_env, extra_args)
    }

    fn run(mut command: Command, node_env: &NodeEnv, extra_args: &[&str]) -> Node {
        command.arg("--data-dir").arg(node_env.data_dir());
        command.args(["--pin", "none", "--spin-us", "0"]);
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
        let log = node_env.dir.path().join(format!("log-{}", node_env.port));
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap());
        Node { child: command.spawn().unwrap(), log }
    }

    pub fn wait_ready(mut self, node_env: &NodeEnv) -> Node {
        for _ in 0..1000 {
            let up = |store| handshake(node_env.address(), StoreId::new(1, store)).is_some();
            if (0..node_env.stores).all(up)
                && node_env.data_dir().join("identity").exists()
                && self.is_initialized(node_env)
            {
                return self;
            }
            if self.child.try_wait().unwrap().is_some() {
                panic!("the node exited during startup: {}", self.log());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("the node did not become ready: {}", self.log());
    }

    fn is_initialized(&self, node_env: &NodeEnv) -> bool {
        std::fs::read_to_string(node_env.data_dir().join("identity")).unwrap().contains("initialized = true")
    }

    pub fn wait_for_log(&self, text: &str) {
        for _ in 0..3000 {
            if self.log().contains(text) {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("the log does not contain {text:?}: {}", self.log());
    }

    pub fn close_stdin(&mut self) {
        drop(self.child.stdin.take());
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGTERM and returns the exit code and the log. Asserts that all stores shut down in time.
    pub fn terminate(self) -> (i32, String) {
        self.signal(rustix::process::Signal::TERM);
        let (code, log) = self.wait();
        assert!(!log.contains("did not shut down"), "{log}");
        (code, log)
    }

    /// Waits for the process to exit. Returns the exit code (-1 if killed by a signal) and the log.
    pub fn wait(mut self) -> (i32, String) {
        for _ in 0..2000 {
            if let Some(status) = self.child.try_wait().unwrap() {
                return (status.code().unwrap_or(-1), self.log());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the node did not exit: {}", self.log());
    }

    /// Returns the CPU time used so far, in ticks of 10 ms.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process has usually exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a client hello and returns the socket and the reply, or `None` on any failure.
pub fn handshake(to: SocketAddr, wanted: StoreId) -> Option<(TcpStream, Hello)> {
    let mut socket = TcpStream::connect(to).ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(3))).ok()?;
    socket.write_all(&Hello::client(ClientId([5; 16]), wanted).encode()).ok()?;
    let mut bytes = [0; HELLO_BYTES];
    socket.read_exact(&mut bytes).ok()?;
    Some((socket, Hello::decode(&bytes).ok()?))
}
