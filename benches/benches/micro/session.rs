//! Benchmarks the client session from submission to completion, without sockets.
//!
//! The time spent in the fake stores is excluded.

use crate::{KEYSPACE, key, scattered, value};
use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group};
use ringkv_session::{Actions, Call, ClientId, Command, ConnKey, NodeId, Now, Session, SessionConfig, StoreId};
use ringkv_wire::address::Address;
use ringkv_wire::entry::Operations;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{ClusterId, Generation, ShardId};
use ringkv_wire::msg::client::{
    ReadBasis, ReadRequest, StatusHeader, WriteRequest, WriteResult, encode_write_reply, put_found,
};
use ringkv_wire::msg::node;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const KEYS: u64 = 100_000;
/// Simulated time between two polls, about one round trip to a store.
const POLL_INTERVAL_NS: u64 = 50_000;

/// Returns a map of 3 nodes with 1 store each, and 16 shards.
fn map() -> ClusterMap {
    let member = |node: u32| NodeInfo::new(NodeId(node), SocketAddr::from(([127, 0, 0, node as u8], 7000)).into(), 1);
    let keyspace = KeyspaceInfo {
        id: KEYSPACE,
        name: "default".into(),
        pool: 1,
        routing: Routing::default(),
        watch: None,
        eventual: None,
    };
    let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 4, eventual: None };
    ClusterMap::from_members(ClusterId([1; 16]), &[member(1), member(2), member(3)], &[keyspace], &[pool])
}

/// A session connected to fake stores that reply immediately.
struct Harness {
    session: Session,
    now: Now,
    map: ClusterMap,
    open: BTreeMap<ConnKey, Decoder>,
    actions: Actions,
    value: Bytes,
    /// Time spent in the session.
    elapsed: Duration,
}

impl Harness {
    fn new() -> Harness {
        let map = map();
        let config = SessionConfig::new(map.nodes.iter().map(|node| node.address.clone()).collect(), ClientId([9; 16]));
        let now = Now { boot_ns: 1_000_000_000, wall_ms: 1_700_000_000_000 };
        Harness {
            session: Session::new(config, now, 7),
            now,
            map,
            open: BTreeMap::new(),
            actions: Actions::default(),
            value: value(),
            elapsed: Duration::ZERO,
        }
    }

    /// Submits `commands` and polls until all have completed.
    fn call(&mut self, commands: impl ExactSizeIterator<Item = Command>) {
        let calls = commands.len();
        let started = Instant::now();
        for command in commands {
            self.session.submit(self.now, Call::new(command));
        }
        self.elapsed += started.elapsed();
        let mut done = 0;
        for _ in 0..100 {
            done += self.poll();
            if done == calls {
                return;
            }
        }
        panic!("only {done} of {calls} calls completed");
    }

    /// Polls the session once, delivers the stores' replies, and returns the number of completed calls.
    fn poll(&mut self) -> usize {
        self.now.boot_ns += POLL_INTERVAL_NS;
        let started = Instant::now();
        self.session.poll(self.now, 7, &mut self.actions);
        self.elapsed += started.elapsed();
        let mut actions = std::mem::take(&mut self.actions);
        for (key, address, hello) in actions.connect.drain(..) {
            self.connect(key, address, hello);
        }
        let mut replies = Vec::new();
        for (key, bytes) in actions.send.drain(..) {
            let decoder = self.open.get_mut(&key).expect("the session sends only on open connections");
            decoder.feed(&bytes);
            let mut out = Vec::new();
            while let Some(message) = decoder.next().expect("the session sends valid frames") {
                if message.kind != Kind::Clock {
                    encode_reply(&self.map, &self.value, message, &mut out);
                }
            }
            replies.push((key, Bytes::from(out)));
        }
        let done = actions.done.len();
        let started = Instant::now();
        actions.done.clear();
        for (key, bytes) in replies {
            self.session.received(self.now, key, bytes);
        }
        self.elapsed += started.elapsed();
        self.actions = actions;
        done
    }

    fn connect(&mut self, key: ConnKey, address: Address, hello: Hello) {
        let node = self.map.nodes.iter().find(|node| node.address == address);
        let store = StoreId { node: node.expect("the address is in the cluster map").id, store: 0 };
        self.open.insert(key, Decoder::new(1 << 20));
        let accepted = Hello { status: HandshakeStatus::Accepted, from: store, cluster: self.map.cluster, ..hello };
        self.session.opened(self.now, key, &accepted);
    }
}

/// Encodes a store's reply in which every read finds its key and every write succeeds.
fn encode_reply(map: &ClusterMap, value: &Bytes, message: Message, out: &mut Vec<u8>) {
    let header = StatusHeader {
        shard: ShardId(0),
        generation: Generation(1),
        status: Status::Ok,
        basis: ReadBasis::Lease,
        leader: None,
        epoch: map.epoch,
        log_time_ms: 0,
        index: 5,
        store_us: 0,
    };
    let Message { kind, id, body } = message;
    match kind {
        Kind::Map => frame::encode_with(Kind::MapReply, id, out, |out| node::encode_map_reply(&header, Some(map), out)),
        Kind::Read => {
            let parts = ReadRequest::decode_all(body).expect("the read request is valid");
            frame::encode_with(Kind::ReadReply, id, out, |out| {
                for part in parts {
                    let keys = part.keys.len();
                    StatusHeader { shard: part.header.shard, ..header }.encode(keys as u32, out);
                    (0..keys).for_each(|_| put_found(5, value, None, out));
                }
            });
        }
        Kind::Write => {
            frame::encode_with(Kind::WriteReply, id, out, |out| {
                for part in WriteRequest::decode_all(body).expect("the write request is valid") {
                    let count = Operations::decode(part.body).expect("the operations are valid").ops.len();
                    let results = vec![WriteResult::new(Status::Ok, 5); count];
                    encode_write_reply(&StatusHeader { shard: part.header.shard, ..header }, &results, out);
                }
            });
        }
        other => panic!("unexpected frame kind {other:?}"),
    }
}

fn calls(c: &mut Criterion) {
    let keys: Vec<Bytes> = (0..KEYS).map(key).collect();
    let mut numbers = scattered(KEYS);
    let mut draw = |count: usize| -> Vec<Bytes> {
        numbers.by_ref().take(count).map(|number| keys[number as usize].clone()).collect()
    };
    let mut group = c.benchmark_group("session");
    let mut harness = Harness::new();
    let mut measure = |name: &str, keys: usize, commands: &mut dyn FnMut(usize) -> Vec<Command>| {
        group.throughput(Throughput::Elements(keys as u64));
        group.bench_function(name, |b| {
            b.iter_custom(|rounds| {
                harness.elapsed = Duration::ZERO;
                for _ in 0..rounds {
                    let commands = commands(keys);
                    harness.call(commands.into_iter());
                }
                harness.elapsed
            });
        });
    };
    measure("get_many(64)", 64, &mut |count| {
        vec![Command::GetMany { keyspace: KEYSPACE, keys: draw(count).into_iter().collect() }]
    });
    measure("512 gets", 512, &mut |count| {
        draw(count).into_iter().map(|key| Command::Get { keyspace: KEYSPACE, key }).collect()
    });
    measure("put_many(64)", 64, &mut |count| {
        let pairs = draw(count).into_iter().map(|key| (key, value())).collect();
        vec![Command::PutMany { keyspace: KEYSPACE, pairs }]
    });
    measure("512 puts", 512, &mut |count| {
        draw(count).into_iter().map(|key| Command::Put { keyspace: KEYSPACE, key, value: value() }).collect()
    });
    group.finish();
}

criterion_group!(benches, calls);
