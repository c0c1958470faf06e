//! A test harness that drives a session in virtual time. A test inspects each request and scripts its reply.

use bytes::Bytes;
use ringkv_session::{
    Actions, Address, Call, CallId, ClientId, Command, Completion, ConnKey, Error, KeyspaceId, NodeId, Now, Session,
    SessionConfig, StoreId, Value, WriteAck,
};
use ringkv_wire::entry::Operations;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello};
use ringkv_wire::ids::{ClusterId, Generation, ShardId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::*;
use ringkv_wire::msg::node;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo, ShardInfo};
use ringkv_wire::status::Status;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
pub const CLIENT: ClientId = ClientId([9; 16]);

/// A request as a store receives it. A read or a write is split into one `SentRequest` per shard.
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
        let request = WriteRequest::decode_all(self.body.clone()).expect("valid write request").swap_remove(0);
        (request.header, Operations::decode(request.body).expect("operations"))
    }

    /// Returns the shard ID for the reply header. The session checks it only for reads and writes.
    fn shard(&self) -> ShardId {
        match self.kind {
            Kind::Read => self.read().header.shard,
            Kind::Write => self.write().0.shard,
            _ => ShardId(0),
        }
    }

    /// Decodes the request as one shard's part of a read.
    pub fn read(&self) -> ReadRequest {
        assert_eq!(self.kind, Kind::Read);
        ReadRequest::decode_all(self.body.clone()).expect("valid read request").swap_remove(0)
    }
}

pub struct World {
    pub session: Session,
    pub now: Now,
    /// How far the shards' log time is ahead of the client's wall clock.
    pub log_time_lead_ms: u64,
    /// The time in the hellos of the stores, or 0 for an unknown one.
    pub hello_time_ms: u64,
    pub map: ClusterMap,
    pub open: BTreeMap<ConnKey, (StoreId, Decoder)>,
    pub requests: VecDeque<SentRequest>,
    pub done: BTreeMap<CallId, Completion>,
    pub closed: Vec<ConnKey>,
    /// Stores that refuse connections.
    pub down: BTreeSet<StoreId>,
    /// Stores that never complete a connect.
    pub unresponsive: BTreeSet<StoreId>,
    /// Stores whose handshake takes 900 ms.
    pub slow: BTreeSet<StoreId>,
    /// Further addresses of nodes, each with the node's address in the map.
    pub aliases: BTreeMap<Address, Address>,
    /// The address of every connect so far.
    pub dialed: Vec<Address>,
    /// If true, `poll` replies to map requests automatically.
    pub auto_map_replies: bool,
    /// The stores that call themselves unfit in their map replies.
    pub unfit: BTreeSet<StoreId>,
    /// The older maps of nodes that have not received `map` yet.
    pub stale_maps: BTreeMap<NodeId, ClusterMap>,
    random: u64,
}

/// Returns a strong keyspace that routes by the whole key.
pub fn keyspace(id: KeyspaceId, name: String, pool: u8) -> KeyspaceInfo {
    KeyspaceInfo { id, name, pool, routing: Routing::Whole, watch: None, eventual: None }
}

/// Returns a map with 3 nodes of 2 stores each, and 8 shards with 3 replicas each.
pub fn map() -> ClusterMap {
    let member = |id: u32| NodeInfo::new(NodeId(id), address(&format!("db{id}:7000")), 2);
    let keyspace = keyspace(KEYSPACE, "default".into(), 1);
    let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 3, eventual: None };
    ClusterMap::from_members(ClusterId([1; 16]), &[member(1), member(2), member(3)], &[keyspace], &[pool])
}

impl World {
    /// Creates a session that has not been polled yet. Its seeds are the node addresses.
    pub fn new(change: impl FnOnce(&mut SessionConfig)) -> World {
        let map = map();
        let mut config = SessionConfig::new(map.nodes.iter().map(|n| n.address.clone()).collect(), CLIENT);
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
            slow: BTreeSet::new(),
            aliases: BTreeMap::new(),
            dialed: Vec::new(),
            auto_map_replies: false,
            unfit: BTreeSet::new(),
            stale_maps: BTreeMap::new(),
            random: 0,
            log_time_lead_ms: 0,
            hello_time_ms: 0,
        }
    }

    /// Like [`World::new`], but the only seed is `seed:7000`, which leads to node 1. Map requests get replies.
    pub fn behind_named_seed() -> World {
        let aliases = [(address("seed:7000"), address("db1:7000"))].into();
        World { aliases, auto_map_replies: true, ..World::new(|config| config.seeds = vec![address("seed:7000")]) }
    }

    /// Creates a session that has already received its map.
    pub fn ready() -> World {
        World::ready_with(|_| {})
    }

    pub fn ready_with(change: impl FnOnce(&mut SessionConfig)) -> World {
        let mut world = World::new(change);
        let request = world.poll_request();
        assert_eq!(request.kind, Kind::Map);
        world.reply_map(&request);
        world.poll();
        assert!(world.session.map().is_some());
        world.auto_map_replies = true;
        world
    }

    /// Polls the session until it is idle. Connects complete immediately, unless the store is unresponsive.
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
            while self.auto_map_replies
                && let Some(request) = self.take_request(Kind::Map)
            {
                self.reply_map(&request);
                idle = false;
            }
            if idle {
                return;
            }
        }
        panic!("the session is still busy after 20 polls");
    }

    /// Connects to the node that has `address` in `self.map`. Any other address does not answer.
    fn connect(&mut self, key: ConnKey, address: Address, hello: Hello) {
        self.dialed.push(address.clone());
        let address = self.aliases.get(&address).unwrap_or(&address);
        let node = self.map.nodes.iter().find(|n| n.client_address.as_ref().unwrap_or(&n.address) == address);
        let Some(node) = node else { return };
        let store =
            StoreId { node: node.id, store: if hello.target.store == ANY_STORE { 0 } else { hello.target.store } };
        assert_eq!(hello.client == CLIENT, self.session.stats().new_identities == 0);
        if self.unresponsive.contains(&store) {
            return;
        }
        if self.down.contains(&store) {
            self.session.closed(self.now, key);
            return;
        }
        if self.slow.contains(&store) {
            self.now.boot_ns += 900_000_000;
        }
        self.open.insert(key, (store, Decoder::new(limits::MESSAGE_BYTES_MAX)));
        let is_ours = [ClusterId::default(), self.map.cluster].contains(&hello.cluster);
        let status = if is_ours { HandshakeStatus::Accepted } else { HandshakeStatus::WrongCluster };
        let reply = Hello { status, from: store, cluster: self.map.cluster, epoch: self.map_of(store).epoch, ..hello };
        self.session.opened(self.now, key, &Hello { time_ms: self.hello_time_ms, ..reply });
    }

    /// Returns the map that `store` has.
    pub fn map_of(&self, store: StoreId) -> &ClusterMap {
        self.stale_maps.get(&store.node).unwrap_or(&self.map)
    }

    fn receive(&mut self, key: ConnKey, bytes: &[u8]) {
        let (store, decoder) = self.open.get_mut(&key).expect("connection is open");
        decoder.feed(bytes);
        while let Some(Message { kind, id, body }) = decoder.next().expect("valid frame") {
            let parts = match kind {
                Kind::Read => split_by_shard(body),
                Kind::Write => split_write(body),
                Kind::Clock | Kind::Refusals => continue,
                _ => vec![body],
            };
            let request = |body| SentRequest { conn: key, store: *store, id, kind, body };
            self.requests.extend(parts.into_iter().map(request));
        }
    }

    /// Returns the oldest request. Panics if there is none.
    pub fn next_request(&mut self) -> SentRequest {
        self.requests.pop_front().expect("a request was sent")
    }

    /// Polls the session, and returns the oldest request.
    pub fn poll_request(&mut self) -> SentRequest {
        self.poll();
        self.next_request()
    }

    /// Advances time by `ms`, and returns the oldest request.
    pub fn request_after_ms(&mut self, ms: u64) -> SentRequest {
        self.advance_ms(ms);
        self.next_request()
    }

    pub fn take_request(&mut self, kind: Kind) -> Option<SentRequest> {
        self.requests.remove(self.requests.iter().position(|request| request.kind == kind)?)
    }

    /// Submits a put of `key` with the value `10`, and returns it with its request.
    pub fn send_put(&mut self) -> (CallId, SentRequest) {
        (self.put("key", "10"), self.poll_request())
    }

    /// Lets all writes of `request` succeed, or finds none of the keys that it reads.
    pub fn accept(&mut self, request: &SentRequest) {
        match request.kind {
            Kind::Write => self.reply_write(request, &vec![Status::Ok; request.write().1.ops.len()]),
            _ => self.reply_read(request, &vec![ReadResult::Absent; request.read().keys.len()]),
        }
    }

    /// Accepts the only write of `request`, and asserts that `call` then succeeds.
    #[track_caller]
    pub fn complete_write(&mut self, request: &SentRequest, call: CallId) {
        self.reply_write(request, &[Status::Ok]);
        self.poll();
        assert!(self.write_result(call).is_ok());
    }

    /// Advances time by `ms`, polling the session at each of its deadlines on the way.
    pub fn advance_ms(&mut self, ms: u64) {
        let end = self.now.boot_ns + ms * 1_000_000;
        loop {
            let due = self.session.next_deadline_ns();
            if due > end {
                break;
            }
            self.set_time(due.max(self.now.boot_ns));
            self.poll();
            assert!(self.session.next_deadline_ns() > self.now.boot_ns, "the poll left overdue work");
        }
        self.set_time(end);
    }

    pub fn set_time(&mut self, boot_ns: u64) {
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
            basis: ReadBasis::Lease,
            leader: None,
            epoch: self.map.epoch,
            log_time_ms: self.now.wall_ms + self.log_time_lead_ms,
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
        let map = self.map_of(request.store);
        let is_outdated = node::decode_map_request(request.body.clone()).expect("valid map request") < map.epoch;
        let leader = self.unfit.get(&request.store).copied();
        let header = StatusHeader { epoch: map.epoch, leader, ..self.header(Status::Ok) };
        node::encode_map_reply(&header, is_outdated.then_some(map), &mut body);
        self.reply(request, Kind::MapReply, &body);
    }

    /// Replies to a write with one status per operation. Operation `i` gets version `100 + i` if it succeeds.
    pub fn reply_write(&mut self, request: &SentRequest, statuses: &[Status]) {
        let result = |(i, &status): (usize, &Status)| {
            let version = if status == Status::Ok { 100 + i as u64 } else { 0 };
            WriteResult::new(status, version)
        };
        let results: Vec<WriteResult> = statuses.iter().enumerate().map(result).collect();
        let mut body = Vec::new();
        encode_write_reply(&StatusHeader { shard: request.shard(), ..self.header(Status::Ok) }, &results, &mut body);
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

    /// Rejects a map request, or one shard's part of a read or a write.
    pub fn reject(&mut self, request: &SentRequest, status: Status, leader: Option<StoreId>) {
        let kind = match request.kind {
            Kind::Read => Kind::ReadReply,
            Kind::Write => Kind::WriteReply,
            _ => Kind::Refused,
        };
        let mut body = Vec::new();
        let epoch = self.map_of(request.store).epoch;
        StatusHeader { shard: request.shard(), leader, epoch, ..self.header(status) }.encode(0, &mut body);
        self.reply(request, kind, &body);
    }

    /// Simulates the loss of a connection.
    pub fn disconnect(&mut self, conn: ConnKey) {
        self.open.remove(&conn);
        self.session.closed(self.now, conn);
    }

    pub fn disconnect_where(&mut self, is_lost: impl Fn(StoreId) -> bool) {
        let lost = Vec::from_iter(self.open.iter().filter(|(_, open)| is_lost(open.0)).map(|(&conn, _)| conn));
        lost.into_iter().for_each(|conn| self.disconnect(conn));
    }

    pub fn shard(&self, key: &str) -> &ShardInfo {
        self.map.shard_of(KEYSPACE, key.as_bytes()).expect("key has a shard")
    }

    /// Returns keys of two shards with the same leader. They exist because there are more shards than stores.
    pub fn keys_with_same_leader(&self) -> [String; 2] {
        let mut pairs = (0..100).flat_map(|one| (0..one).map(move |other| [other, one].map(|n| format!("k{n}"))));
        let found = pairs.find(|[a, b]| self.leader(a) == self.leader(b) && self.shard(a).id != self.shard(b).id);
        found.expect("a store leads two shards")
    }

    /// Returns the preferred leader of the key's shard, which is its first replica.
    pub fn leader(&self, key: &str) -> StoreId {
        self.shard(key).replicas[0].store
    }

    pub fn replicas(&self, key: &str) -> Vec<StoreId> {
        self.shard(key).stores().collect()
    }

    pub fn write_result(&mut self, call: CallId) -> Result<WriteAck, Error> {
        match self.done.remove(&call) {
            Some(Completion::Write(result)) => result,
            other => panic!("expected a completed write, got {other:?}"),
        }
    }

    pub fn get_result(&mut self, call: CallId) -> Result<Option<Value>, Error> {
        match self.done.remove(&call) {
            Some(Completion::Get(result)) => result,
            other => panic!("expected a completed read, got {other:?}"),
        }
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

/// Splits a read request into one request body per shard.
fn split_by_shard(body: Bytes) -> Vec<Bytes> {
    let encode_part = |part: ReadRequest| {
        let mut body = Vec::new();
        part.encode(&mut body);
        Bytes::from(body)
    };
    let parts = ReadRequest::decode_all(body).expect("valid read request");
    let shards: BTreeSet<ShardId> = parts.iter().map(|part| part.header.shard).collect();
    assert_eq!(shards.len(), parts.len(), "a read must have at most one part per shard");
    parts.into_iter().map(encode_part).collect()
}

pub fn address(text: &str) -> Address {
    text.parse().expect("a valid address")
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn found(value: &str, version: u64) -> ReadResult {
    ReadResult::Found(Value { value: bytes(value), version, ttl: None })
}
