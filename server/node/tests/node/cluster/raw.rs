//! Test harness: a minimal client that exposes raw frames.

use super::nodes::Cluster;
use bytes::Bytes;
use ringkv_testbed::{RawConn, eventually};
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClientId, KeyspaceId, ShardId, StoreId};
use ringkv_wire::msg::client::{
    self, ReadFlags, ReadKeys, ReadLevel, ReadRequest, ReadResult, RequestHeader, StatusHeader, WriteRequest,
    WriteResult,
};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;
use std::collections::BTreeMap;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, SystemTime};

const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Connects to `address` and performs a handshake with the store `wanted`.
pub fn connect(address: SocketAddr, wanted: StoreId, client: ClientId) -> std::io::Result<RawConn> {
    RawConn::connect(address, Hello::client(client, wanted), Duration::from_secs(10))
}

/// Returns the number of bytes received until the remote end closes or resets the connection.
pub fn bytes_until_close(mut stream: TcpStream) -> usize {
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let mut rest = Vec::new();
    let _ = stream.read_to_end(&mut rest);
    rest.len()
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
    pub fn new(cluster: &Cluster) -> RawClient {
        let map = cluster.map();
        let client = ClientId(rand::random());
        RawClient { map, client, conns: BTreeMap::new(), seqs: BTreeMap::new() }
    }

    pub fn header(&self, key: &[u8]) -> RequestHeader {
        let shard = self.map.shard_of(KEYSPACE, key).unwrap();
        let generation = shard.generation;
        let epoch = self.map.epoch;
        RequestHeader { shard: shard.id, generation, epoch, deadline_ms: 5_000, attempt: 0 }
    }

    pub fn connect(&self, store: StoreId) -> std::io::Result<RawConn> {
        connect(self.map.address(store).unwrap().socket_addr().unwrap(), store, self.client)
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

    /// Sends a request that `store` must reject, and returns the status.
    pub fn rejection(&mut self, store: StoreId, kind: Kind, body: &[u8]) -> Status {
        let message = self.request_to(store, kind, body).unwrap();
        assert!(matches!(message.kind, Kind::Refused | Kind::WriteReply));
        client::decode_write_reply(message.body).unwrap()[0].0.status
    }

    /// Calls `attempt` on each replica of `key`, except those on `skip_node`, until it returns `Some`.
    fn retry_replicas<T>(
        &mut self,
        key: &[u8],
        skip_node: Option<u32>,
        mut attempt: impl FnMut(&mut RawClient, StoreId) -> Option<T>,
    ) -> (T, StoreId) {
        let replicas: Vec<StoreId> = self.map.shard_of(KEYSPACE, key).unwrap().stores().collect();
        eventually(|| {
            let mut stores = replicas.iter().filter(|store| Some(store.node.0) != skip_node);
            stores.find_map(|&store| Some((attempt(self, store)?, store))).ok_or("no replica has served the key")
        })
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
        let request = ReadRequest {
            header: self.header(key),
            level: ReadLevel::Linearizable,
            min_index: 0,
            flags: ReadFlags::default(),
            keys,
        };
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
            ReadResult::Found(Value { value, .. }) => Some(value),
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
    client::decode_write_reply(message.body).unwrap().pop().filter(|(header, _)| header.status == Status::Ok)
}

/// Decodes the reply to a single-shard read. Returns `None` if the read was rejected.
pub fn decode_read(message: Message) -> Option<(StatusHeader, Vec<ReadResult>)> {
    if message.kind != Kind::ReadReply {
        return None;
    }
    let (header, results) = client::decode_read_reply(message.body).unwrap().swap_remove(0);
    (header.status == Status::Ok).then(|| (header, results.iter().collect()))
}
