//! An in-process fake cluster. Its stores speak the wire protocol over real sockets and share one key-value map. A test
//! can inject a fault for each request.

use bytes::Bytes;
use ringkv_wire::entry::{OpKind, Operations};
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};
use ringkv_wire::ids::*;
use ringkv_wire::limits;
use ringkv_wire::msg::client::*;
use ringkv_wire::msg::node;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A placeholder header for replies to map and status requests, which have no shard.
const NO_SHARD: RequestHeader =
    RequestHeader { shard: ShardId(0), generation: Generation(0), epoch: 0, deadline_ms: 0, attempt: 0 };

/// How a store handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    /// Executes the request and replies.
    Normal,
    /// Rejects the request with this status.
    Reject(Status),
    /// Neither executes the request nor replies.
    Ignore,
    /// Executes the request but does not reply.
    ApplyAndDropReply,
    /// Executes the request, then closes the connection without a reply.
    ApplyAndClose,
    /// Closes the connection without executing the request.
    Close,
}

/// A summary of a read or write request that a store received.
#[derive(Clone, Debug)]
pub struct RecordedRequest {
    pub store: StoreId,
    pub kind: Kind,
    pub keys: usize,
    pub attempt: u16,
    /// The shard, sequence number and expiry time of each write.
    pub tokens: Vec<(ShardId, u64, u64)>,
}

type BehaviorFn = Box<dyn FnMut(&RecordedRequest) -> Behavior + Send>;

#[derive(Default)]
pub struct State {
    pub data: BTreeMap<(KeyspaceId, Bytes), (Bytes, u64)>,
    /// The session table, which deduplicates retried writes.
    applied: BTreeMap<(ClientId, ShardId, u64), WriteResult>,
    /// The number of writes applied, excluding duplicates.
    pub applied_count: u64,
    pub requests: Vec<RecordedRequest>,
    /// Leader overrides. By default, a shard's first replica leads.
    pub leaders: BTreeMap<ShardId, StoreId>,
    /// Stores that close new connections during the handshake.
    pub down: Vec<StoreId>,
    behavior: Option<BehaviorFn>,
}

/// A running fake cluster. It stops when its runtime is dropped.
#[derive(Clone)]
pub struct FakeCluster {
    pub map: Arc<ClusterMap>,
    pub state: Arc<Mutex<State>>,
}

impl FakeCluster {
    /// Starts 3 nodes with 1 store each, and 16 shards.
    pub async fn start() -> FakeCluster {
        let mut listeners = Vec::new();
        let mut members = Vec::new();
        for id in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind to a free port");
            let address = listener.local_addr().expect("local address");
            members.push(NodeInfo::new(NodeId(id), address.into(), 1));
            listeners.push(listener);
        }
        let keyspace = |id, name: &str| KeyspaceInfo {
            id: KeyspaceId(id),
            name: name.into(),
            pool: 1,
            routing: Routing::Whole,
            watch: None,
            eventual: None,
        };
        let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 4, eventual: None };
        let keyspaces = [keyspace(1, "default"), keyspace(2, "other")];
        let map = ClusterMap::from_members(ClusterId([3; 16]), &members, &keyspaces, &[pool]);
        let fake = FakeCluster { map: Arc::new(map), state: Arc::default() };
        for (at, listener) in listeners.into_iter().enumerate() {
            let (fake, store) = (fake.clone(), StoreId::new(at as u32 + 1, 0));
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(fake.clone().serve(store, stream));
                }
            });
        }
        fake
    }

    pub fn seeds(&self) -> Vec<String> {
        self.map.nodes.iter().map(|n| n.address.to_string()).collect()
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Sets the function that chooses the behavior for each later read or write request.
    pub fn set_behavior(&self, plan: impl FnMut(&RecordedRequest) -> Behavior + Send + 'static) {
        self.state().behavior = Some(Box::new(plan));
    }

    async fn serve(self, store: StoreId, mut stream: TcpStream) -> Option<()> {
        let mut hello = [0; HELLO_BYTES];
        stream.read_exact(&mut hello).await.ok()?;
        let hello = Hello::decode(&hello).expect("valid handshake");
        if self.state().down.contains(&store) {
            return None;
        }
        let reply = Hello { status: HandshakeStatus::Accepted, from: store, cluster: self.map.cluster, ..hello };
        stream.write_all(&reply.encode()).await.ok()?;
        let mut decoder = Decoder::new(64 << 20);
        let mut buffer = vec![0; 64 << 10];
        loop {
            let n = stream.read(&mut buffer).await.ok().filter(|&n| n > 0)?;
            decoder.feed(&buffer[..n]);
            while let Some(message) = decoder.next().expect("valid frame") {
                for message in split_by_shard(message) {
                    let (out, close) = self.handle(store, &message);
                    stream.write_all(&out).await.ok()?;
                    if close {
                        return None;
                    }
                }
            }
        }
    }

    /// Handles one request. Returns the reply bytes and whether to close the connection.
    fn handle(&self, store: StoreId, message: &Message) -> (Vec<u8>, bool) {
        let mut state = self.state();
        let (mut body, mut out) = (Vec::new(), Vec::new());
        let kind = match message.kind {
            Kind::Map => {
                node::encode_map_reply(&header(NO_SHARD, Status::Ok), Some(&self.map), &mut body);
                Kind::MapReply
            }
            Kind::Status => {
                let header = header(NO_SHARD, Status::Ok);
                node::encode_status_reply(&header, &format!("{{\"store\":\"{store}\"}}"), &mut body);
                Kind::StatusReply
            }
            Kind::Write | Kind::Read => {
                let (request, recorded) = inspect_request(store, message);
                let action = state.behavior.as_mut().map_or(Behavior::Normal, |plan| plan(&recorded));
                state.requests.push(recorded);
                match action {
                    Behavior::Ignore => return (out, false),
                    Behavior::Close => return (out, true),
                    Behavior::Reject(status) => header(request, status).encode(0, &mut body),
                    _ => body = self.execute(&mut state, store, request, message),
                }
                match action {
                    Behavior::ApplyAndDropReply => return (out, false),
                    Behavior::ApplyAndClose => return (out, true),
                    _ if message.kind == Kind::Write => Kind::WriteReply,
                    _ => Kind::ReadReply,
                }
            }
            other => panic!("unexpected message from a client: {other:?}"),
        };
        frame::encode(kind, message.id, &body, &mut out);
        (out, false)
    }

    fn execute(&self, state: &mut State, store: StoreId, request: RequestHeader, message: &Message) -> Vec<u8> {
        let mut body = Vec::new();
        let shard = self.map.shard(request.shard).expect("shard is in the map");
        let leader = state.leaders.get(&shard.id).copied().unwrap_or(shard.replicas[0].store);
        if leader != store {
            StatusHeader { leader: Some(leader), ..header(request, Status::NotLeader) }.encode(0, &mut body);
        } else if message.kind == Kind::Write {
            let write = WriteRequest::decode_all(message.body.clone()).expect("valid write request").swap_remove(0);
            let results = state.apply(request.shard, Operations::decode(write.body).expect("operations"));
            encode_write_reply(&header(request, Status::Ok), &results, &mut body);
        } else {
            let read = decode_read(message);
            header(request, Status::Ok).encode(read.keys.len() as u32, &mut body);
            for (keyspace, key) in read.keys.iter() {
                let result = match state.data.get(&(keyspace, Bytes::copy_from_slice(key))) {
                    Some(_) if body.len() > limits::MESSAGE_BYTES_MAX - (17 << 20) => ReadResult::Retry,
                    Some((value, version)) => {
                        ReadResult::Found(Value { value: value.clone(), version: *version, ttl: None })
                    }
                    None => ReadResult::Absent,
                };
                put_read_result(&result, &mut body);
            }
        }
        body
    }
}

impl State {
    fn apply(&mut self, shard: ShardId, operations: Operations) -> Vec<WriteResult> {
        let client = operations.client;
        let one = |op: ringkv_wire::entry::Operation| {
            if let Some(known) = self.applied.get(&(client, shard, op.seq)) {
                return known.clone();
            }
            self.applied_count += 1;
            let result = WriteResult::new(Status::Ok, self.applied_count);
            match op.kind {
                OpKind::Put => drop(self.data.insert((op.keyspace, op.key), (op.value, result.version))),
                OpKind::Delete => drop(self.data.remove(&(op.keyspace, op.key))),
                OpKind::Command => panic!("the fake store evaluates no commands"),
            }
            self.applied.insert((client, shard, op.seq), result.clone());
            result
        };
        operations.ops.into_iter().map(one).collect()
    }
}

/// Splits a write request into one request body per shard.
fn split_write(body: Bytes) -> Vec<Bytes> {
    let encode_part = |part: WriteRequest| {
        let mut body = Vec::new();
        WriteRequest::encode_with(&part.header, &mut body, |out| out.extend_from_slice(&part.body));
        Bytes::from(body)
    };
    WriteRequest::decode_all(body).expect("valid write request").into_iter().map(encode_part).collect()
}

/// Splits a read or a write into one message per shard, so that each gets its own reply.
fn split_by_shard(message: Message) -> Vec<Message> {
    if message.kind == Kind::Write {
        return split_write(message.body.clone()).into_iter().map(|body| Message { body, ..message }).collect();
    }
    if message.kind != Kind::Read {
        return vec![message];
    }
    let encode_part = |part: ReadRequest| {
        let mut body = Vec::new();
        part.encode(&mut body);
        Message { body: body.into(), ..message }
    };
    ReadRequest::decode_all(message.body.clone()).expect("valid read request").into_iter().map(encode_part).collect()
}

fn decode_read(message: &Message) -> ReadRequest {
    ReadRequest::decode_all(message.body.clone()).expect("valid read request").swap_remove(0)
}

fn inspect_request(store: StoreId, message: &Message) -> (RequestHeader, RecordedRequest) {
    let (header, keys, tokens) = if message.kind == Kind::Write {
        let write = WriteRequest::decode_all(message.body.clone()).expect("valid write request").swap_remove(0);
        let ops = Operations::decode(write.body).expect("operations");
        let tokens: Vec<_> = ops.ops.iter().map(|o| (write.header.shard, o.seq, o.expiry_ms)).collect();
        (write.header, ops.ops.len(), tokens)
    } else {
        let read = decode_read(message);
        (read.header, read.keys.len(), Vec::new())
    };
    (header, RecordedRequest { store, kind: message.kind, keys, attempt: header.attempt, tokens })
}

fn header(request: RequestHeader, status: Status) -> StatusHeader {
    StatusHeader {
        shard: request.shard,
        generation: request.generation,
        status,
        basis: ReadBasis::Lease,
        leader: None,
        epoch: 1,
        log_time_ms: 1_700_000_000_000,
        index: 1,
        store_us: 0,
    }
}
