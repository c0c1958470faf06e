//! Test harness: a cluster of `kvnode` processes on loopback, and a minimal client that exposes raw frames.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

use bytes::Bytes;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HELLO_BYTES, HandshakeStatus, Hello};
use ringkv_wire::ids::{ClientId, ClusterId, KeyspaceId, ShardId, StoreId};
use ringkv_wire::msg::client::{
    self, ReadKeys, ReadLevel, ReadRequest, ReadResult, RequestHeader, StatusHeader, WriteRequest, WriteResult,
};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant, SystemTime};

pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// Upper bound for any wait in these tests, long enough for a slow machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a test cluster.
#[derive(Clone)]
pub struct ClusterSpec {
    pub nodes: u32,
    pub replicas: u8,
    pub stores: u16,
    pub shard_bits: u8,
    pub io_backend: &'static str,
    /// The content of every node's configuration file.
    pub extra_config: String,
    /// Whether flags set the members and the pool. Otherwise `extra_config` must.
    pub settings_as_flags: bool,
}

impl Default for ClusterSpec {
    fn default() -> ClusterSpec {
        ClusterSpec {
            nodes: 3,
            replicas: 3,
            stores: 1,
            shard_bits: 1,
            io_backend: "auto",
            extra_config: String::new(),
            settings_as_flags: true,
        }
    }
}

/// The node processes of one test. Dropping the cluster kills them.
pub struct Cluster {
    pub spec: ClusterSpec,
    /// Random, so that a node drops the gossip of another test's cluster that used its port before.
    pub id: ClusterId,
    dir: tempfile::TempDir,
    addresses: Vec<SocketAddr>,
    children: Vec<Option<Child>>,
}

impl Cluster {
    /// Chooses the directories and addresses, but starts no node.
    pub fn plan(spec: ClusterSpec) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let addresses = free_addresses(spec.nodes);
        let children = (0..spec.nodes).map(|_| None).collect();
        Cluster { spec, id: ClusterId(rand::random()), dir, addresses, children }
    }

    /// Gives every node a new address, which takes effect at its next boot.
    pub fn change_addresses(&mut self) {
        self.addresses = Cluster::plan(self.spec.clone()).addresses.clone();
    }

    pub fn start(spec: ClusterSpec) -> Cluster {
        let mut cluster = Cluster::plan(spec);
        for node in 1..=cluster.spec.nodes {
            cluster.boot(node, None);
        }
        cluster
    }

    pub fn seeds(&self) -> &[SocketAddr] {
        &self.addresses
    }

    pub fn address(&self, node: u32) -> SocketAddr {
        self.addresses[node as usize - 1]
    }

    pub fn data_dir(&self, node: u32) -> PathBuf {
        self.dir.path().join(format!("n{node}"))
    }

    /// Writes the node's configuration file and returns the command that starts the node.
    pub fn command(&self, node: u32, cores: Option<u32>) -> Command {
        let file = self.dir.path().join(format!("n{node}.toml"));
        std::fs::write(&file, &self.spec.extra_config).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvnode"));
        command
            .args(["--pin", "none", "--spin-us", "0", "--exit-on-stdin-close", "--cluster", &self.id.to_string()])
            .args(["--io-backend", self.spec.io_backend])
            .arg("--config")
            .arg(file)
            .arg("--data-dir")
            .arg(self.data_dir(node))
            .args(["--node-id", &node.to_string(), "--listen", &self.address(node).to_string()])
            .args(["--cores", &cores.unwrap_or(1).to_string()]);
        if !self.spec.settings_as_flags {
            return command;
        }
        command
            .args(["--replicas", &self.spec.replicas.to_string()])
            .args(["--shard-bits", &self.spec.shard_bits.to_string()])
            .args(["--stores", &self.spec.stores.to_string()]);
        for (at, address) in self.addresses.iter().enumerate() {
            command.arg("--member").arg(format!("{}@{address}/{}", at + 1, self.spec.stores));
        }
        command
    }

    pub fn boot(&mut self, node: u32, cores: Option<u32>) {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("n{node}.log")))
            .unwrap();
        let child = self.command(node, cores).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        self.children[node as usize - 1] = Some(child);
    }

    fn signal(&self, node: u32, signal: rustix::process::Signal) {
        let child = self.children[node as usize - 1].as_ref().expect("node is not running");
        let pid = rustix::process::Pid::from_raw(child.id() as i32).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }

    pub fn pause(&self, node: u32) {
        self.signal(node, rustix::process::Signal::STOP);
    }

    pub fn resume(&self, node: u32) {
        self.signal(node, rustix::process::Signal::CONT);
    }

    pub fn kill(&mut self, node: u32) {
        let mut child = self.children[node as usize - 1].take().expect("node is not running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and waits for the node to exit.
    pub fn terminate(&mut self, node: u32) -> ExitStatus {
        self.signal(node, rustix::process::Signal::TERM);
        let mut child = self.children[node as usize - 1].take().expect("node is not running");
        let start = Instant::now();
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status;
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "node {node} did not exit\n{}", self.log(node));
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn log(&self, node: u32) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("n{node}.log"))).unwrap_or_default()
    }

    pub fn alive(&mut self, node: u32) -> bool {
        self.children[node as usize - 1].as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for node in 1..=self.spec.nodes {
                eprintln!("--- log of node {node}:\n{}", self.log(node));
            }
        }
    }
}

/// The offset at which this process continues its search for free ports.
static NEXT_PORT: AtomicU16 = AtomicU16::new(0);

/// Returns one address with a free port per node.
///
/// The ports are below the ephemeral range, and this process does not return the same port twice.
fn free_addresses(nodes: u32) -> Vec<SocketAddr> {
    const FIRST: u16 = 12_000;
    const SPAN: u16 = 19_000;
    let start = (std::process::id() as u16 % 1_000) * 19;
    let mut addresses = Vec::new();
    while addresses.len() < nodes as usize {
        let offset = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
        let at = FIRST + (start + offset) % SPAN;
        if TcpListener::bind(("127.0.0.1", at)).is_ok() && UdpSocket::bind(("127.0.0.1", at)).is_ok() {
            addresses.push(SocketAddr::from(([127, 0, 0, 1], at)));
        }
    }
    addresses
}

/// A connection that sends and receives raw frames.
pub struct RawConn {
    pub stream: TcpStream,
    decoder: Decoder,
    next_id: u64,
}

impl RawConn {
    /// Connects to `address` and performs a handshake with the store `wanted`.
    pub fn connect(address: SocketAddr, wanted: StoreId, client: ClientId) -> std::io::Result<RawConn> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(&Hello::client(client, wanted).encode())?;
        let mut reply = [0; HELLO_BYTES];
        stream.read_exact(&mut reply)?;
        let reply = Hello::decode(&reply).map_err(std::io::Error::other)?;
        if reply.status != HandshakeStatus::Accepted {
            return Err(std::io::Error::other(format!("{:?}", reply.status)));
        }
        Ok(RawConn { stream, decoder: Decoder::new(64 << 20), next_id: 1 })
    }

    pub fn send(&mut self, kind: Kind, body: &[u8]) -> std::io::Result<u64> {
        let id = self.next_id;
        self.next_id += 1;
        let mut bytes = Vec::new();
        frame::encode(kind, id, body, &mut bytes);
        self.stream.write_all(&bytes)?;
        Ok(id)
    }

    pub fn receive(&mut self) -> std::io::Result<Message> {
        let mut buf = vec![0; 64 << 10];
        loop {
            if let Some(message) = self.decoder.next().map_err(std::io::Error::other)? {
                return Ok(message);
            }
            match self.stream.read(&mut buf)? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                n => self.decoder.feed(&buf[..n]),
            }
        }
    }

    pub fn request(&mut self, kind: Kind, body: &[u8]) -> std::io::Result<Message> {
        let id = self.send(kind, body)?;
        loop {
            let message = self.receive()?;
            if message.id == id {
                return Ok(message);
            }
        }
    }
}

/// A minimal client. It finds a leader by trying each replica, and retries a write with the same sequence number.
pub struct RawClient {
    pub map: ClusterMap,
    client: ClientId,
    conns: BTreeMap<StoreId, RawConn>,
    seqs: BTreeMap<ShardId, u64>,
}

pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64
}

impl RawClient {
    /// Creates a client with a unique ID. Waits until a node returns the cluster map.
    pub fn new(cluster: &Cluster, number: u8) -> RawClient {
        let mut client = [number; 16];
        client[..8].copy_from_slice(&(std::process::id() as u64 ^ wall_ms()).to_le_bytes());
        let client = ClientId(client);
        let any = StoreId { store: ANY_STORE, ..StoreId::default() };
        let start = Instant::now();
        loop {
            for &seed in cluster.seeds() {
                let Ok(mut raw) = RawConn::connect(seed, any, client) else { continue };
                let Ok(reply) = raw.request(Kind::Map, &0u64.to_le_bytes()) else { continue };
                assert_eq!(reply.kind, Kind::MapReply);
                let map = ClusterMap::decode(reply.body.slice(client::STATUS_HEADER_BYTES..)).unwrap();
                return RawClient { map, client, conns: BTreeMap::new(), seqs: BTreeMap::new() };
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "no node returned the cluster map");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn header(&self, key: &[u8]) -> RequestHeader {
        let shard = self.map.shard_of(KEYSPACE, key).unwrap();
        let (generation, epoch) = (shard.generation, self.map.epoch);
        RequestHeader { shard: shard.id, generation, epoch, deadline_ms: 5_000, attempt: 0 }
    }

    pub fn connect(&self, store: StoreId) -> std::io::Result<RawConn> {
        RawConn::connect(self.map.address(store).unwrap().socket_addr().unwrap(), store, self.client)
    }

    fn conn(&mut self, store: StoreId) -> std::io::Result<&mut RawConn> {
        if !self.conns.contains_key(&store) {
            let raw = self.connect(store)?;
            raw.stream.set_read_timeout(Some(Duration::from_secs(2)))?;
            self.conns.insert(store, raw);
        }
        Ok(self.conns.get_mut(&store).unwrap())
    }

    /// Sends one request to `store`. An I/O error discards the cached connection.
    pub fn request_to(&mut self, store: StoreId, kind: Kind, body: &[u8]) -> std::io::Result<Message> {
        let result = self.conn(store).and_then(|raw| raw.request(kind, body));
        if result.is_err() {
            self.conns.remove(&store);
        }
        result
    }

    /// Calls `attempt` on each replica of `key`, except those on `skip_node`, until it returns `Some`.
    fn retry_replicas<T>(
        &mut self,
        key: &[u8],
        skip_node: Option<u32>,
        mut attempt: impl FnMut(&mut RawClient, StoreId) -> Option<T>,
    ) -> (T, StoreId) {
        let replicas = self.map.shard_of(KEYSPACE, key).unwrap().replicas.clone();
        let start = Instant::now();
        loop {
            for &store in replicas.iter().filter(|store| Some(store.node.0) != skip_node) {
                if let Some(reply) = attempt(self, store) {
                    return (reply, store);
                }
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "no replica served {key:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Retries a write until it is acknowledged, and returns the store that acknowledged it.
    pub fn put(&mut self, key: &[u8], value: &[u8], skip_node: Option<u32>) -> StoreId {
        let body = self.write_body(key, value);
        self.retry_replicas(key, skip_node, |raw_client, store| {
            let (header, results) = decode_write(raw_client.request_to(store, Kind::Write, &body).ok()?)?;
            let applied = header.status == Status::Ok && results.first()?.status == Status::Ok;
            applied.then_some(())
        })
        .1
    }

    pub fn write_body(&mut self, key: &[u8], value: &[u8]) -> Vec<u8> {
        let header = self.header(key);
        let seq = self.seqs.entry(header.shard).or_insert(0);
        *seq += 1;
        let op = Operation {
            seq: *seq,
            expiry_ms: wall_ms() + 60_000,
            keyspace: KEYSPACE,
            kind: OpKind::Put,
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
        };
        let ops = Operations { client: self.client, first_open_seq: *seq, ops: vec![op] };
        let mut body = Vec::new();
        WriteRequest::encode(&header, &ops, &mut body);
        body
    }

    pub fn read_body(&self, key: &[u8]) -> Vec<u8> {
        let keys = ReadKeys::new(std::iter::once((KEYSPACE, key)));
        let request = ReadRequest { header: self.header(key), level: ReadLevel::Linearizable, keys };
        let mut body = Vec::new();
        request.encode(&mut body);
        body
    }

    /// Retries a read until a replica serves it.
    pub fn get(&mut self, key: &[u8], skip_node: Option<u32>) -> Option<Bytes> {
        let body = self.read_body(key);
        let reply = self.retry_replicas(key, skip_node, |raw_client, store| {
            let (_, results) = decode_read(raw_client.request_to(store, Kind::Read, &body).ok()?)?;
            results.into_iter().next().filter(|r| *r != ReadResult::Unreadable)
        });
        match reply.0 {
            ReadResult::Found { value, .. } => Some(value),
            _ => None,
        }
    }

    /// Returns the leader of the key's shard: the first replica that serves a linearizable read.
    pub fn leader(&mut self, key: &[u8], skip_node: Option<u32>) -> StoreId {
        let body = self.read_body(key);
        self.retry_replicas(key, skip_node, |raw_client, store| {
            decode_read(raw_client.request_to(store, Kind::Read, &body).ok()?).map(|_| ())
        })
        .1
    }
}

/// Decodes the reply to a write. Returns `None` if the write was rejected.
pub fn decode_write(message: Message) -> Option<(StatusHeader, Vec<WriteResult>)> {
    if message.kind != Kind::WriteReply {
        return None;
    }
    Some(client::decode_write_reply(message.body).unwrap())
}

/// Decodes the reply to a single-shard read. Returns `None` if the read was rejected.
pub fn decode_read(message: Message) -> Option<(StatusHeader, Vec<ReadResult>)> {
    if message.kind != Kind::ReadReply {
        return None;
    }
    let (header, results) = client::decode_read_reply(message.body).unwrap().swap_remove(0);
    (header.status == Status::Ok).then(|| (header, results.iter().collect()))
}
