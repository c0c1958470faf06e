//! Test harness: child processes on loopback that are killed on drop, and a minimal blocking client.

pub mod cluster;
pub mod fake;
pub mod redis;

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;

/// Maximum time to wait for an expected event.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls `done` until it returns true. Panics with `description` after [`TIMEOUT`].
pub fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Reports that a test is skipped: on standard error, and in the file that `RINGKV_SKIPPED` names.
pub fn skip(reason: &str) {
    eprintln!("skipped: {reason}");
    if let Some(path) = std::env::var_os("RINGKV_SKIPPED") {
        writeln!(std::fs::File::options().create(true).append(true).open(path).unwrap(), "{reason}").unwrap();
    }
}

/// Returns the first of `count` consecutive free ports, below the kernel's ephemeral port range.
pub fn free_ports(count: u16) -> u16 {
    let free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut from = std::iter::repeat_with(|| rand::random_range(10_000..32_000 - count));
    from.find(|first| (0..count).all(|at| free(first + at))).unwrap()
}

/// A child process that is killed on drop.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command) -> Process {
        Process(command.stdin(Stdio::null()).spawn().unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }

    /// Waits for the process to exit by itself, and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        wait_until("the process exits", || self.0.try_wait().unwrap().is_some());
        self.0.wait().unwrap().code()
    }

    /// Returns the current resident set size in KiB.
    pub fn memory_kib(&self) -> u64 {
        self.status_kib("VmRSS:")
    }

    /// Returns the largest resident set size so far, in KiB.
    pub fn peak_memory_kib(&self) -> u64 {
        self.status_kib("VmHWM:")
    }

    fn status_kib(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already. SIGKILL also ends a stopped process.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running `kvproxy` process.
pub struct Proxy {
    pub process: Process,
    pub address: SocketAddr,
    /// Address of the metrics endpoint, if `--metrics` was given.
    pub metrics: Option<SocketAddr>,
    log: NamedTempFile,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of the proxy:\n{}", self.log());
        }
    }
}

impl Proxy {
    pub fn start(args: &[&str]) -> Proxy {
        Proxy::start_with_env(args, &[])
    }

    pub fn start_with_env(args: &[&str], variables: &[(&str, &str)]) -> Proxy {
        let log = NamedTempFile::new().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvproxy"));
        command.envs(variables.iter().copied()).stderr(log.reopen().unwrap());
        command.args(["--listen", "127.0.0.1:0"]).args(args).env_remove("RUST_LOG").stdout(Stdio::piped());
        let mut process = Process::start(&mut command);
        let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let mut metrics = None;
        loop {
            let line = lines.next().unwrap_or_else(|| panic!("no start: {:?}", std::fs::read_to_string(&log))).unwrap();
            if let Some(address) = line.strip_prefix("listening on ") {
                return Proxy { process, address: address.parse().unwrap(), metrics, log };
            }
            let endpoint = line.strip_prefix("metrics at http://").and_then(|rest| rest.strip_suffix("/metrics"));
            metrics = endpoint.map(|address| address.parse().unwrap());
        }
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.address)
    }

    /// Returns what the proxy has logged so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the log contains '{text}'"), || self.log().contains(text));
    }

    /// Returns the bytes that count against the shared budget.
    pub fn buffered_bytes(&self) -> usize {
        let info = self.connect().request_and_quit("INFO");
        info.lines().find_map(|line| line.strip_prefix("buffered_bytes:")).unwrap().parse().unwrap()
    }

    /// Scrapes the proxy and returns the value of the metric whose line starts with `prefix`.
    pub fn metric(&self, prefix: &str) -> f64 {
        let mut stream = TcpStream::connect(self.metrics.unwrap()).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        assert!(page.contains("# EOF"), "{page}");
        // A labeled counter has no line until its first increment.
        page.lines().find_map(|found| found.strip_prefix(prefix)).map_or(0.0, |found| found.trim().parse().unwrap())
    }
}

/// A blocking client that sends and receives raw bytes.
pub struct Client(pub TcpStream);

impl Client {
    pub fn connect(to: SocketAddr) -> Client {
        let stream = TcpStream::connect(to).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Client(stream)
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    /// Asserts that the next bytes received are exactly `bytes`.
    pub fn expect(&mut self, bytes: &str) {
        let mut found = vec![0; bytes.len()];
        let read = self.0.read_exact(&mut found);
        assert_eq!(String::from_utf8_lossy(&found), bytes, "{read:?}");
    }

    /// Asserts that the next bytes received are `reply`, `count` times. Suits replies that are too long to print.
    pub fn expect_repeated(&mut self, reply: &str, count: usize) {
        let mut found = vec![0; reply.len()];
        for at in 0..count {
            self.0.read_exact(&mut found[..1]).unwrap();
            assert!(found[0] != b'-', "reply {at} of {count} is an error: {}", self.read_line());
            self.0.read_exact(&mut found[1..]).unwrap();
            assert!(found == reply.as_bytes(), "reply {at} of {count} is wrong");
        }
    }

    /// Asserts that nothing arrives for 300 ms.
    pub fn expect_silence(&mut self) {
        self.0.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let error = self.0.peek(&mut [0]).expect_err("expected no data");
        assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
        self.0.set_read_timeout(Some(TIMEOUT)).unwrap();
    }

    /// Sends `line` as an inline command and asserts that the reply is `reply`.
    pub fn assert_reply(&mut self, line: &str, reply: &str) {
        self.send(format!("{line}\r\n").as_bytes());
        self.expect(reply);
    }

    /// Reads one line, without its CRLF.
    pub fn read_line(&mut self) -> String {
        let (mut line, mut byte) = (Vec::new(), [0]);
        while !line.ends_with(b"\r\n") {
            self.0.read_exact(&mut byte).unwrap();
            line.push(byte[0]);
        }
        String::from_utf8(line).unwrap().trim_end().to_owned()
    }

    /// Sends `line` as an inline command and returns the first line of the reply.
    pub fn request(&mut self, line: &str) -> String {
        self.send(format!("{line}\r\n").as_bytes());
        self.read_line()
    }

    /// Sends `line` followed by `QUIT`, and returns both replies in full.
    pub fn request_and_quit(&mut self, line: &str) -> String {
        self.send(format!("{line}\r\nQUIT\r\n").as_bytes());
        self.read_to_end()
    }

    /// Reads until the peer closes or resets the connection.
    pub fn read_to_end(&mut self) -> String {
        let mut rest = Vec::new();
        let mut chunk = [0; 4096];
        loop {
            match self.0.read(&mut chunk) {
                Ok(0) => break,
                Ok(bytes) => rest.extend_from_slice(&chunk[..bytes]),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => break,
                Err(error) => panic!("the peer did not close the connection: {error}"),
            }
        }
        String::from_utf8_lossy(&rest).into_owned()
    }
}

/// Encodes `text` as a RESP bulk string.
pub fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// Encodes `words` as a RESP array.
pub fn command(words: &[&str]) -> String {
    format!("*{}\r\n{}", words.len(), words.iter().map(|word| bulk(word)).collect::<String>())
}

/// Returns the path of binary `name` in the build directory of this test.
pub fn binary_path(name: &str) -> PathBuf {
    let exe = std::env::current_exe().unwrap();
    let program = exe.parent().unwrap().parent().unwrap().join(name);
    assert!(program.is_file(), "{} does not exist; run `cargo build -p {name}` first", program.display());
    program
}
