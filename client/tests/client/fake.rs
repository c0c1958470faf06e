//! An in-process fake cluster. Its stores speak the wire protocol over real sockets and share one key-value map. A test
//! can inject a fault for each request.

use bytes::Bytes;
use ringkv_wire::entry::{OpKind, Operations};
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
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
        FakeCluster::with_active_version(ringkv_wire::limits::VERSION).await
    }

    /// Like [`FakeCluster::start`], with this `version` in the map. The hellos offer the versions of this build.
    pub async fn with_active_version(version: u16) -> FakeCluster {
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
        let fake = FakeCluster { map: Arc::new(ClusterMap { version, ..map }), state: Arc::default() };
        for (at, listener) in listeners.into_iter().enumerate() {
            let fake = fake.clone();
            let store = StoreId::new(at as u32 + 1, 0);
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
        let hello = ringkv_net::read_hello(&mut stream).await.ok()?;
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
                let mut out = Vec::new();
                let stays_open = self.handle(store, &message, &mut out);
                stream.write_all(&out).await.ok()?;
                if !stays_open {
                    return None;
                }
            }
        }
    }

    /// Appends the replies to one request to `out`. Returns whether the connection stays open.
    fn handle(&self, store: StoreId, message: &Message, out: &mut Vec<u8>) -> bool {
        let ok = header(NO_SHARD, Status::Ok);
        let id = message.id;
        match message.kind {
            Kind::Map => {
                frame::encode_with(Kind::MapReply, id, out, |body| node::encode_map_reply(&ok, Some(&self.map), body))
            }
            Kind::Status => {
                let status = format!("{{\"store\":\"{store}\"}}");
                frame::encode_with(Kind::StatusReply, id, out, |body| node::encode_status_reply(&ok, &status, body));
            }
            Kind::Write | Kind::Read => {
                return parts(message).into_iter().all(|part| self.handle_part(store, message, part, out));
            }
            Kind::Clock | Kind::Refusals => {}
            other => panic!("unexpected message from a client: {other:?}"),
        }
        true
    }

    fn handle_part(
        &self,
        store: StoreId,
        to: &Message,
        (request, part): (RequestHeader, Part),
        out: &mut Vec<u8>,
    ) -> bool {
        let (reply, keys, tokens) = match &part {
            Part::Read(keys) => (Kind::ReadReply, keys.len(), Vec::new()),
            Part::Write(Operations { ops, .. }) => {
                (Kind::WriteReply, ops.len(), ops.iter().map(|op| (request.shard, op.seq, op.expiry_ms)).collect())
            }
        };
        let recorded = RecordedRequest { store, kind: to.kind, keys, attempt: request.attempt, tokens };
        let mut state = self.state();
        let action = state.behavior.as_mut().map_or(Behavior::Normal, |plan| plan(&recorded));
        state.requests.push(recorded);
        match action {
            Behavior::Normal => frame::encode(reply, to.id, &self.execute(&mut state, store, request, part), out),
            Behavior::Reject(status) => {
                frame::encode_with(reply, to.id, out, |body| header(request, status).encode(0, body))
            }
            Behavior::ApplyAndDropReply | Behavior::ApplyAndClose => {
                drop(self.execute(&mut state, store, request, part))
            }
            Behavior::Ignore | Behavior::Close => {}
        }
        !matches!(action, Behavior::Close | Behavior::ApplyAndClose)
    }

    fn execute(&self, state: &mut State, store: StoreId, request: RequestHeader, part: Part) -> Vec<u8> {
        let mut body = Vec::new();
        let shard = self.map.shard(request.shard).expect("shard is in the map");
        let leader = state.leaders.get(&shard.id).copied().unwrap_or(shard.replicas[0].store);
        if leader != store {
            StatusHeader { leader: Some(leader), ..header(request, Status::NotLeader) }.encode(0, &mut body);
        } else if let Part::Write(operations) = part {
            let results = state.apply(request.shard, operations);
            encode_write_reply(&header(request, Status::Ok), &results, &mut body);
        } else if let Part::Read(keys) = part {
            header(request, Status::Ok).encode(keys.len() as u32, &mut body);
            for (keyspace, key) in keys.iter() {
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
                OpKind::Command | OpKind::Locked | OpKind::OverLimit => panic!("the fake store evaluates no commands"),
            }
            self.applied.insert((client, shard, op.seq), result.clone());
            result
        };
        operations.ops.into_iter().map(one).collect()
    }
}

/// One shard's part of a read or a write. Each part gets its own reply.
enum Part {
    Read(ReadKeys),
    Write(Operations),
}

fn parts(message: &Message) -> Vec<(RequestHeader, Part)> {
    if message.kind == Kind::Read {
        let reads = ReadRequest::decode_all(message.body.clone()).expect("valid read request");
        return reads.into_iter().map(|read| (read.header, Part::Read(read.keys))).collect();
    }
    let writes = WriteRequest::decode_all(message.body.clone()).expect("valid write request");
    let operations = |body| Part::Write(Operations::decode(body).expect("operations"));
    writes.into_iter().map(|write| (write.header, operations(write.body))).collect()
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
