//! A session and the stores it talks to, one step at a time: a test sees each request and says what is answered.

use bytes::Bytes;
use ringkv_session::{
    Actions, Call, CallId, ClientId, Command, Completion, ConnKey, Error, KeyspaceId, NodeId, Now, Session,
    SessionConfig, StoreId, Value, WriteAck,
};
use ringkv_wire::entry::Operations;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{ClusterId, Generation, ShardId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::*;
use ringkv_wire::msg::node;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, Member, PoolInfo};
use ringkv_wire::status::Status;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
pub const CLIENT: ClientId = ClientId([9; 16]);

/// A request as a store sees it; of a read the part of one shard.
#[derive(Debug)]
pub struct SentRequest {
    pub conn: ConnKey,
    pub store: StoreId,
    pub id: u64,
    pub kind: Kind,
    pub body: Bytes,
}

impl SentRequest {
    pub fn write(&self) -> (RequestHeader, Operations) {
        assert_eq!(self.kind, Kind::Write);
        let request = WriteRequest::decode(self.body.clone()).expect("a write");
        (request.header, Operations::decode(request.body).expect("operations"))
    }

    /// The shard that an answer must name.
    fn shard(&self) -> ShardId {
        if self.kind == Kind::Read { self.read().header.shard } else { ShardId(0) }
    }

    /// One shard's part of a read.
    pub fn read(&self) -> ReadRequest {
        assert_eq!(self.kind, Kind::Read);
        ReadRequest::decode_all(self.body.clone()).expect("a read").swap_remove(0)
    }
}

pub struct World {
    pub session: Session,
    pub now: Now,
    pub map: ClusterMap,
    pub open: BTreeMap<ConnKey, (StoreId, Decoder)>,
    pub requests: VecDeque<SentRequest>,
    pub done: BTreeMap<CallId, Completion>,
    pub closed: Vec<ConnKey>,
    /// Stores that refuse connections.
    pub down: BTreeSet<StoreId>,
    /// Stores whose connects are never answered.
    pub unresponsive: BTreeSet<StoreId>,
    /// Requests for the map are answered without the test.
    pub auto_map_replies: bool,
    random: u64,
}

/// Three nodes of two stores, eight shards, three replicas.
pub fn map() -> ClusterMap {
    let member = |id: u32| Member {
        id: NodeId(id),
        address: ([127, 0, 0, id as u8], 7000).into(),
        weight: 100,
        rack: String::new(),
        stores: vec![([127, 0, 0, id as u8], 7001).into(), ([127, 0, 0, id as u8], 7002).into()],
    };
    let keyspace = KeyspaceInfo { id: KEYSPACE, name: "default".into(), pool: 1, routing: Routing::Whole };
    let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 3 };
    ClusterMap::from_members(ClusterId([1; 16]), &[member(1), member(2), member(3)], &[keyspace], &[pool])
}

impl World {
    /// A session that has not yet turned. Seeds are the nodes' common ports.
    pub fn new(change: impl FnOnce(&mut SessionConfig)) -> World {
        let map = map();
        let mut config = SessionConfig::new(map.nodes.iter().map(|n| n.address).collect(), CLIENT);
        change(&mut config);
        let now = Now { boot_ns: 1_000_000_000, wall_ms: 1_700_000_000_000 };
        World {
            session: Session::new(config, now, 7),
            now,
            map,
            open: BTreeMap::new(),
            requests: VecDeque::new(),
            done: BTreeMap::new(),
            closed: Vec::new(),
            down: BTreeSet::new(),
            unresponsive: BTreeSet::new(),
            auto_map_replies: false,
            random: 0,
        }
    }

    /// A session that has its map.
    pub fn ready() -> World {
        World::ready_with(|_| {})
    }

    pub fn ready_with(change: impl FnOnce(&mut SessionConfig)) -> World {
        let mut world = World::new(change);
        world.poll();
        let request = world.next_request();
        assert_eq!(request.kind, Kind::Map);
        world.reply_map(&request);
        world.poll();
        assert!(world.session.map().is_some());
        world.auto_map_replies = true;
        world
    }

    /// Turns until there is nothing more to do now. Connects are answered at once.
    pub fn poll(&mut self) {
        for _ in 0..20 {
            let mut actions = Actions::default();
            self.random += 1;
            self.session.poll(self.now, self.random, &mut actions);
            let mut idle = actions.connect.is_empty();
            for (key, address, hello) in actions.connect {
                self.connect(key, address, hello);
            }
            for (key, bytes) in actions.send {
                self.receive(key, &bytes);
            }
            for key in actions.close {
                self.open.remove(&key);
                self.closed.push(key);
            }
            self.done.extend(actions.done);
            while let Some(at) = self.requests.iter().position(|a| self.auto_map_replies && a.kind == Kind::Map) {
                let request = self.requests.remove(at).expect("just found");
                self.reply_map(&request);
                idle = false;
            }
            if idle {
                return;
            }
        }
        panic!("the session never comes to rest");
    }

    fn connect(&mut self, key: ConnKey, address: SocketAddr, hello: Hello) {
        let store = self.map.nodes.iter().find_map(|n| {
            let own = n.stores.iter().position(|&s| s == address);
            own.or((n.address == address).then_some(0)).map(|s| StoreId { node: n.id, store: s as u16 })
        });
        let store = store.expect("an address of the map");
        assert_eq!(hello.client, CLIENT);
        if self.unresponsive.contains(&store) {
            return;
        }
        if self.down.contains(&store) {
            self.session.closed(self.now, key);
            return;
        }
        self.open.insert(key, (store, Decoder::new(limits::MESSAGE_BYTES_MAX)));
        let is_ours = [ClusterId::default(), self.map.cluster].contains(&hello.cluster);
        let status = if is_ours { HandshakeStatus::Accepted } else { HandshakeStatus::WrongCluster };
        let reply = Hello { status, from: store, cluster: self.map.cluster, ..hello };
        self.session.opened(self.now, key, &reply);
    }

    fn receive(&mut self, key: ConnKey, bytes: &[u8]) {
        let (store, decoder) = self.open.get_mut(&key).expect("bytes only on open connections");
        decoder.feed(bytes);
        while let Some(Message { kind, id, body }) = decoder.next().expect("the session speaks the protocol") {
            let parts = match kind {
                Kind::Read => split_by_shard(body),
                _ => vec![body],
            };
            self.requests.extend(parts.into_iter().map(|body| SentRequest {
                conn: key,
                store: *store,
                id,
                kind,
                body,
            }));
        }
    }

    /// The next request; there must be one.
    pub fn next_request(&mut self) -> SentRequest {
        self.requests.pop_front().expect("a request")
    }

    /// Goes on to when the session wants to be turned, at most `ms`.
    pub fn advance_ms(&mut self, ms: u64) {
        let end = self.now.boot_ns + ms * 1_000_000;
        loop {
            let due = self.session.next_deadline_ns();
            if due > end {
                break;
            }
            self.set_time(due.max(self.now.boot_ns));
            self.poll();
            assert!(self.session.next_deadline_ns() > self.now.boot_ns, "a turn that leaves work behind");
        }
        self.set_time(end);
    }

    fn set_time(&mut self, boot_ns: u64) {
        self.now.wall_ms += (boot_ns - self.now.boot_ns) / 1_000_000;
        self.now.boot_ns = boot_ns;
    }

    pub fn submit(&mut self, command: Command) -> CallId {
        self.session.submit(self.now, Call::new(command))
    }

    pub fn put(&mut self, key: &str, value: &str) -> CallId {
        self.submit(Command::Put { keyspace: KEYSPACE, key: bytes(key), value: bytes(value) })
    }

    pub fn get(&mut self, key: &str) -> CallId {
        self.submit(Command::Get { keyspace: KEYSPACE, key: bytes(key) })
    }

    pub fn header(&self, status: Status) -> StatusHeader {
        StatusHeader {
            shard: ShardId(0),
            generation: Generation(1),
            status,
            level: 1,
            leader: None,
            epoch: self.map.epoch,
            log_time_ms: self.now.wall_ms,
            index: 5,
            store_us: 2_000,
        }
    }

    pub fn reply(&mut self, request: &SentRequest, kind: Kind, body: &[u8]) {
        let mut out = Vec::new();
        frame::encode(kind, request.id, body, &mut out);
        self.session.received(self.now, request.conn, out.into());
    }

    pub fn reply_map(&mut self, request: &SentRequest) {
        let mut body = Vec::new();
        node::encode_map_reply(&self.header(Status::Ok), Some(&self.map), &mut body);
        self.reply(request, Kind::MapReply, &body);
    }

    /// One status for each operation, versions from 100 on.
    pub fn reply_write(&mut self, request: &SentRequest, statuses: &[Status]) {
        let result = |(i, &status): (usize, &Status)| {
            let version = if status == Status::Ok { 100 + i as u64 } else { 0 };
            WriteResult { status, version }
        };
        let results: Vec<WriteResult> = statuses.iter().enumerate().map(result).collect();
        let mut body = Vec::new();
        encode_write_reply(&self.header(Status::Ok), &results, &mut body);
        self.reply(request, Kind::WriteReply, &body);
    }

    pub fn reply_read(&mut self, request: &SentRequest, results: &[ReadResult]) {
        let body = self.encode_read_part(request, results);
        self.reply(request, Kind::ReadReply, &body);
    }

    pub fn encode_read_part(&self, request: &SentRequest, results: &[ReadResult]) -> Vec<u8> {
        let mut body = Vec::new();
        StatusHeader { shard: request.shard(), ..self.header(Status::Ok) }.encode(results.len() as u32, &mut body);
        results.iter().for_each(|r| put_read_result(r, &mut body));
        body
    }

    /// Refuses a request; of a read the part of one shard.
    pub fn reject(&mut self, request: &SentRequest, status: Status, leader: Option<StoreId>) {
        let kind = if request.kind == Kind::Read { Kind::ReadReply } else { Kind::Refused };
        let mut body = Vec::new();
        StatusHeader { shard: request.shard(), leader, ..self.header(status) }.encode(0, &mut body);
        self.reply(request, kind, &body);
    }

    /// The connection breaks.
    pub fn disconnect(&mut self, conn: ConnKey) {
        self.open.remove(&conn);
        self.session.closed(self.now, conn);
    }

    /// The first replica of a key's shard.
    pub fn leader(&self, key: &str) -> StoreId {
        self.map.shard_of(KEYSPACE, key.as_bytes()).expect("a shard").replicas[0]
    }

    pub fn replicas(&self, key: &str) -> Vec<StoreId> {
        self.map.shard_of(KEYSPACE, key.as_bytes()).expect("a shard").replicas.clone()
    }

    pub fn write_result(&mut self, call: CallId) -> Result<WriteAck, Error> {
        match self.done.remove(&call) {
            Some(Completion::Write(result)) => result,
            other => panic!("no write done: {other:?}"),
        }
    }

    pub fn get_result(&mut self, call: CallId) -> Result<Option<Value>, Error> {
        match self.done.remove(&call) {
            Some(Completion::Get(result)) => result,
            other => panic!("no read done: {other:?}"),
        }
    }
}

/// The parts of a read, each as a read of its own.
fn split_by_shard(body: Bytes) -> Vec<Bytes> {
    let encode_part = |part: ReadRequest| {
        let mut body = Vec::new();
        part.encode(&mut body);
        Bytes::from(body)
    };
    let parts = ReadRequest::decode_all(body).expect("a read");
    let shards: BTreeSet<ShardId> = parts.iter().map(|part| part.header.shard).collect();
    assert_eq!(shards.len(), parts.len(), "answers name the shard alone");
    parts.into_iter().map(encode_part).collect()
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn found(value: &str, version: u64) -> ReadResult {
    ReadResult::Found { value: bytes(value), version }
}
