//! Benchmarks a store's batched read path, without the network.
//!
//! The production event loop runs as one store, with one replica per shard and all data in memtables. The measurement
//! covers frame decoding, the lease check, lookups and reply encoding.

use crate::{KEYSPACE, key, scattered, value};
use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group};
use ringkv_shard::config::{StoreConfig, StoreLimits};
use ringkv_shard::handle::StoreHandle;
use ringkv_shard::host::{ConnId, Host, NetEvent, StoreDisk, Task, Wait};
use ringkv_shard::store;
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_wire::address::Address;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClientId, ClusterId, NodeId, Now, StoreId};
use ringkv_wire::msg::client::{ReadLevel, ReadRequest, RequestHeader, StatusHeader, WriteRequest};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

/// Number of keys. At 16 + 100 bytes each, the data exceeds a core's caches.
const KEYS: u64 = 200_000;
const CONN: ConnId = ConnId(1);
const CLIENT: ClientId = ClientId([3; 16]);
const SHARD_BITS: u8 = 4;

/// An in-memory `Host` that exchanges bytes with the benchmark.
#[derive(Clone)]
struct BenchHost(Rc<Inner>);

struct Inner {
    disk: StoreDisk,
    started: Instant,
    rng: Cell<u64>,
    events: RefCell<Vec<NetEvent>>,
    sent: RefCell<Vec<Bytes>>,
    tasks: RefCell<Vec<Task>>,
    woken: Cell<bool>,
}

impl BenchHost {
    fn new() -> BenchHost {
        let events = RefCell::default();
        let sent = RefCell::default();
        let tasks = RefCell::default();
        let rng = Cell::new(1);
        let woken = Cell::new(false);
        BenchHost(Rc::new(Inner {
            disk: StoreDisk::boxed(FaultDisk::new(1)),
            started: Instant::now(),
            rng,
            events,
            sent,
            tasks,
            woken,
        }))
    }
}

impl Host for BenchHost {
    fn disk(&self) -> StoreDisk {
        self.0.disk.clone()
    }
    fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Now { boot_ns: self.0.started.elapsed().as_nanos() as u64 + 1, wall_ms: wall.as_millis() as u64 }
    }
    fn random(&self) -> u64 {
        self.0.rng.set(self.0.rng.get().wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1));
        self.0.rng.get()
    }
    fn spawn_boxed(&self, task: Task) {
        self.0.tasks.borrow_mut().push(task);
    }
    fn connect(&self, _: &Address, _: Hello) -> ConnId {
        ConnId(u64::MAX)
    }
    fn send(&self, _: ConnId, bytes: Bytes) {
        self.0.sent.borrow_mut().push(bytes);
    }
    fn backlog_bytes(&self, _: ConnId) -> usize {
        0
    }
    fn close(&self, _: ConnId) {}
    fn wake(&self) {
        self.0.woken.set(true);
    }
    fn poll_wait(&self, _: &mut Context<'_>, wait: &mut Wait) -> Poll<()> {
        let has_work = self.0.woken.take() || !self.0.events.borrow().is_empty();
        if has_work || self.now().boot_ns >= wait.until_boot_ns { Poll::Ready(()) } else { Poll::Pending }
    }
    fn take_events(&self, out: &mut Vec<NetEvent>) {
        out.append(&mut self.0.events.borrow_mut());
    }
}

/// A running store and its cluster map.
struct Harness {
    host: BenchHost,
    map: Arc<ClusterMap>,
    run: Pin<Box<dyn Future<Output = ()>>>,
}

impl Harness {
    fn new() -> Harness {
        let address: SocketAddr = ([127, 0, 0, 1], 1).into();
        let member = NodeInfo::new(NodeId(1), address.into(), 1);
        let keyspace = KeyspaceInfo {
            id: KEYSPACE,
            name: "default".into(),
            pool: 1,
            routing: Routing::default(),
            watch: None,
            eventual: None,
        };
        let pool = PoolInfo { id: 1, replicas: 1, shard_bits: SHARD_BITS, eventual: None };
        let map = Arc::new(ClusterMap::from_members(ClusterId([7; 16]), &[member], &[keyspace], &[pool]));
        let host = BenchHost::new();
        let config = StoreConfig {
            id: StoreId::new(1, 0),
            profile: map.nodes[0].profile(),
            local_address: address.into(),
            map: map.clone(),
            dir: "store-0000".into(),
            initialized: false,
            limits: StoreLimits { memtable_bytes: 1 << 30, wal_retention_bytes: 1 << 30, ..StoreLimits::default() },
        };
        let run = store::run(Rc::new(host.clone()), config, StoreHandle::default());
        let run = Box::pin(async move { run.await.expect("the store failed") });
        let mut harness = Harness { host, map, run };
        let hello = Hello::client(CLIENT, StoreId::new(1, 0));
        harness.host.0.events.borrow_mut().push(NetEvent::Opened { conn: CONN, hello, inbound: true });
        harness.load();
        harness
    }

    /// Polls the store and its background tasks once.
    fn poll(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        assert!(self.run.as_mut().poll(&mut context).is_pending(), "the store exited unexpectedly");
        let tasks = std::mem::take(&mut *self.host.0.tasks.borrow_mut());
        let left =
            tasks.into_iter().filter_map(|mut task| task.as_mut().poll(&mut context).is_pending().then_some(task));
        let left: Vec<Task> = left.collect();
        self.host.0.tasks.borrow_mut().extend(left);
    }

    /// Delivers `bytes` and polls until the store has sent at least `reply_bytes`. Returns the number of bytes sent.
    fn request(&mut self, bytes: &Bytes, reply_bytes: usize) -> usize {
        self.host.0.sent.borrow_mut().clear();
        self.host.0.events.borrow_mut().push(NetEvent::Received { conn: CONN, bytes: bytes.clone() });
        while self.sent_bytes() < reply_bytes {
            self.poll();
        }
        self.sent_bytes()
    }

    fn sent_bytes(&self) -> usize {
        self.host.0.sent.borrow().iter().map(Bytes::len).sum()
    }

    fn header(&self, at: usize) -> RequestHeader {
        let shard = &self.map.shards[at];
        RequestHeader { shard: shard.id, generation: shard.generation, epoch: 1, deadline_ms: 60_000, attempt: 0 }
    }

    /// Writes all keys in requests of 512 per shard. Retries rejected requests until the shard has a leader.
    fn load(&mut self) {
        // Without a reading of the client's clock, no read would use the lease.
        let mut reading = Vec::new();
        frame::encode(Kind::Clock, 0, &[], &mut reading);
        self.request(&reading.into(), 0);
        self.poll();
        let finder = self.map.shard_locator();
        let mut seq = 0;
        let mut by_shard: BTreeMap<usize, Vec<Operation>> = BTreeMap::new();
        for number in 0..KEYS {
            let at = finder.find(KEYSPACE, &key(number)).expect("the keyspace is in the cluster map");
            let expiry_ms = self.host.now().wall_ms + 60_000;
            let op = Operation {
                seq: 0,
                expiry_ms,
                keyspace: KEYSPACE,
                kind: OpKind::Put,
                key: key(number),
                value: value(),
            };
            by_shard.entry(at).or_default().push(op);
        }
        for (at, ops) in by_shard {
            for part in ops.chunks(512) {
                let mut part = part.to_vec();
                for op in &mut part {
                    seq += 1;
                    op.seq = seq;
                }
                let since = Instant::now();
                while !self.write(at, &Operations { client: CLIENT, first_open_seq: 1, ops: part.clone() }) {
                    assert!(since.elapsed() < Duration::from_secs(30), "no leader was elected within 30 s");
                }
            }
        }
    }

    fn write(&mut self, at: usize, ops: &Operations) -> bool {
        let mut body = Vec::new();
        let mut out = Vec::new();
        WriteRequest::encode(&self.header(at), ops, &mut body);
        frame::encode(Kind::Write, 1, &body, &mut out);
        self.request(&out.into(), 1);
        let mut decoder = Decoder::new(1 << 20);
        self.host.0.sent.borrow().iter().filter(|sent| sent.len() != 96).for_each(|sent| decoder.feed(sent));
        let Ok(Some(message)) = decoder.next() else { return false };
        let mut reader = ringkv_wire::codec::Reader::new(message.body);
        StatusHeader::decode(&mut reader).is_ok_and(|(header, _)| header.status == Status::Ok)
    }

    /// Encodes one read request with `keys_per_shard` keys from every shard.
    fn read(&self, numbers: &mut dyn Iterator<Item = u64>, keys_per_shard: usize) -> Bytes {
        let finder = self.map.shard_locator();
        let mut by_shard = vec![Vec::new(); self.map.shards.len()];
        while by_shard.iter().any(|keys| keys.len() < keys_per_shard) {
            let key = key(numbers.next().unwrap_or_default());
            let keys: &mut Vec<Bytes> = &mut by_shard[finder.find(KEYSPACE, &key).unwrap_or_default()];
            if keys.len() < keys_per_shard {
                keys.push(key);
            }
        }
        let mut body = Vec::new();
        let mut out = Vec::new();
        for (at, keys) in by_shard.iter().enumerate() {
            let keys = keys.iter().map(|key| (KEYSPACE, &key[..]));
            ReadRequest::encode_from_iter(&self.header(at), ReadLevel::Linearizable, keys, &mut body);
        }
        frame::encode(Kind::Read, 1, &body, &mut out);
        out.into()
    }
}

fn reads(c: &mut Criterion) {
    let mut harness = Harness::new();
    let mut numbers = scattered(KEYS);
    let shards = harness.map.shards.len();
    let mut group = c.benchmark_group("store");
    for keys_per_shard in [32, 4, 1] {
        let requests: Vec<Bytes> = (0..512).map(|_| harness.read(&mut numbers, keys_per_shard)).collect();
        let reply_bytes = frame::FRAME_HEADER_BYTES + shards * (48 + keys_per_shard * (16 + value().len()));
        assert_eq!(
            harness.request(&requests[0], reply_bytes),
            reply_bytes,
            "every key must be found and returned in one reply"
        );
        let mut next = requests.iter().cycle();
        group.throughput(Throughput::Elements((shards * keys_per_shard) as u64));
        group.bench_function(format!("gets, {keys_per_shard} from each of {shards} shards"), |b| {
            b.iter(|| next.next().map(|bytes| harness.request(bytes, reply_bytes)));
        });
    }
    group.finish();
}

criterion_group!(benches, reads);
