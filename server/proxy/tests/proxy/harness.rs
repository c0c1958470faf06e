//! Test harness: a proxy process on loopback, and a minimal blocking client.

pub mod cluster;
pub mod fake;
pub mod redis;

use ringkv_testbed::{Process, TIMEOUT, eventually, http_get, in_shell, wait_until};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use tempfile::NamedTempFile;

/// Starts `kvproxy` after the shell commands `setup`. Returns it with its log file, which must outlive it.
pub fn spawn(setup: &str, args: &[&str], variables: &[(&str, &str)]) -> (NamedTempFile, Process) {
    let log = NamedTempFile::new().unwrap();
    let mut command = in_shell(setup, env!("CARGO_BIN_EXE_kvproxy"));
    command.args(args).envs(variables.iter().copied()).env_remove("RUST_LOG");
    let process = Process::spawn(command, &log).unwrap();
    (log, process)
}

/// A running `kvproxy` process.
pub struct Proxy {
    pub process: Process,
    pub address: SocketAddr,
    /// Address of the metrics endpoint, if `--metrics` was given.
    pub metrics: Option<SocketAddr>,
    _log: NamedTempFile,
}

impl Proxy {
    pub fn start(args: &[&str]) -> Proxy {
        Proxy::start_with_env(args, &[])
    }

    pub fn start_with_env(args: &[&str], variables: &[(&str, &str)]) -> Proxy {
        let stdout = NamedTempFile::new().unwrap();
        let args = [&["--listen", "127.0.0.1:0"], args].concat();
        let (_log, mut process) = spawn(&format!("exec >{:?}", stdout.path()), &args, variables);
        let address_between = |before: &str, after: &str| {
            let text = std::fs::read_to_string(&stdout).unwrap();
            text.split_once(before)?.1.split_once(after)?.0.parse().ok()
        };
        let address = eventually(|| {
            process.check_running().unwrap();
            address_between("listening on ", "\n").ok_or("the proxy does not listen")
        });
        Proxy { process, address, metrics: address_between("metrics at http://", "/metrics\n"), _log }
    }

    /// Starts a proxy for the cluster of `seeds`, and waits until every shard accepts writes.
    pub fn for_cluster(seeds: &[String], extra_args: &[&str]) -> Proxy {
        let threads: &[&str] = if extra_args.contains(&"--threads") { &[] } else { &["--threads", "2"] };
        // A debug build on a busy machine can need more than the default for a value of 16 MiB.
        let timeout: &[&str] = if extra_args.contains(&"--timeout-ms") { &[] } else { &["--timeout-ms", "15000"] };
        let proxy = Proxy::start(&[&["--seeds", &seeds.join(",")], threads, timeout, extra_args].concat());
        let mut client = proxy.connect();
        let pairs: String = (0..200).map(|key| format!(" warm:{key} x")).collect();
        wait_until("every shard has a leader", || client.request(&format!("MSET{pairs}")) == "+OK");
        proxy
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.address)
    }

    /// Connects the client library `redis`.
    pub fn connect_library(&self) -> ::redis::Connection {
        ::redis::Client::open(format!("redis://{}", self.address)).unwrap().get_connection().unwrap()
    }

    /// Returns whether the metrics show that the Redis server at `address` is up.
    pub fn sees_up(&self, address: SocketAddr) -> bool {
        self.metric(&format!("kvproxy_server_up{{server=\"{address}\"}}")) == 1.0
    }

    /// Returns the current resident set size.
    pub fn memory_kib(&self) -> u64 {
        self.process.memory_kib("VmRSS").unwrap()
    }

    /// Returns the largest resident set size so far.
    pub fn peak_memory_kib(&self) -> u64 {
        self.process.memory_kib("VmHWM").unwrap()
    }

    /// Returns the bytes that count against the shared budget.
    pub fn buffered_bytes(&self) -> usize {
        let info = self.connect().request_and_quit("INFO");
        info.lines().find_map(|line| line.strip_prefix("buffered_bytes:")).unwrap().parse().unwrap()
    }

    /// Scrapes the proxy and returns the value of the metric whose line starts with `prefix`.
    pub fn metric(&self, prefix: &str) -> f64 {
        let page = http_get(self.metrics.unwrap(), "/metrics").unwrap();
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

    /// Sends `line` as an inline command and asserts that the one line of its reply begins with `start`.
    #[track_caller]
    pub fn assert_error(&mut self, line: &str, start: &str) {
        let reply = self.request(line);
        assert!(reply.starts_with(start), "{line}: {reply}");
    }

    /// Reads one line, without its CRLF.
    pub fn read_line(&mut self) -> String {
        let mut line = Vec::new();
        let mut byte = [0];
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
        if let Err(error) = self.0.read_to_end(&mut rest) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "the peer did not close the connection");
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
