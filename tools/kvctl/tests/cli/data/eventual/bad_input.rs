//! Bad input gets a clear error and writes nothing, both through kvctl and in frames that no client would send.

use bytes::Bytes;
use ringkv::internal::ClientExt;
use ringkv_testbed::{RawConn, TIMEOUT};
use ringkv_wire::codec::Reader;
use ringkv_wire::entry::{self, OpKind, Operation};
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::request::{OpResult, Operations, Reply, Request, Update};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClientId, KeyspaceId, StoreId};
use ringkv_wire::limits::SIBLINGS_MAX;
use ringkv_wire::msg::client::{
    ReadFlags, ReadKeys, ReadLevel, ReadRequest, RequestHeader, StatusHeader, WriteRequest,
};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;

use super::{of_replicas, read, settle, write};
use crate::harness::Cluster;

/// Command lines that exit with 2, and words of their errors.
const INVALID: &[(&str, &str)] = &[
    ("get k --keyspace carts -r 0", "between 1 and"),
    ("get k --keyspace carts -r 4", "use 1 to 3"),
    ("put k v --keyspace carts -w 0", "between 1 and"),
    ("put k v --keyspace cache -w 4", "use 1 to 3"),
    ("put k v --keyspace carts --context 01xyz", "context is damaged"),
    ("put k v --keyspace carts --via db9", "db1"),
    ("put k v --keyspace cache --context 00", "last writer wins"),
    ("put k v --keyspace tags", "kvctl add"),
    ("put k v --keyspace carts --ttl 1s", "--ttl does not apply"),
    ("increment k --keyspace likes --ttl 1s", "--ttl needs a strong keyspace"),
    ("scan --keyspace cache --reverse", "no key order"),
    ("scan --keyspace cache --level any", "no read levels"),
    ("add k 1 --keyspace likes", "kvctl increment"),
    ("del k --keyspace likes", "does not apply"),
    ("increment k --keyspace carts", "does not apply"),
    ("get k -r 1", "-r needs an eventual keyspace"),
    ("put k v -w 1", "-w needs an eventual keyspace"),
    ("del k --context 00", "--context needs an eventual keyspace"),
    ("increment k --via 1", "--via needs an eventual keyspace"),
    ("add k v", "--resolve set"),
    ("repair --keyspace default", "strong keyspace"),
    ("repair --keyspace nothing", "does not exist"),
];

/// Command lines that need a strong keyspace.
const STRONG_ONLY: &[&str] = &[
    "get k --level linearizable",
    "put k v --if-absent",
    "del k --if-version 1",
    "append k v",
    "expire k 1s",
    "atomic put k v",
    "watch",
];

pub fn check(cluster: &Cluster) {
    let mut raw = Raw::connect(cluster);
    let sibling = |number: usize| ("full".into(), Update::Replace(Some(number.to_string().into()), Context::none()));
    assert_eq!(
        raw.eventual("carts", Some(1), Operations::Update((0..SIBLINGS_MAX).map(sibling).collect())),
        Status::Ok
    );
    write(cluster, "put k v --keyspace carts");
    write(cluster, &format!("increment k {} --keyspace likes", i64::MAX));
    let roots = of_replicas(&settle(cluster), "root");

    let context = read(cluster, "get k --keyspace carts --json").json()["context"].as_str().unwrap().to_owned();
    let damaged = format!("{}{}", &context[..context.len() - 1], if context.ends_with('0') { 1 } else { 0 });
    for (line, words) in INVALID {
        cluster.fails(line, 2, &[words]);
    }
    for line in STRONG_ONLY {
        cluster.fails(&format!("{line} --keyspace cache"), 2, &["needs a strong keyspace", "cache is eventual (lww)"]);
    }
    cluster.fails("lock k --keyspace cache -- true", 2, &["needs a strong keyspace"]);
    cluster.fails(&format!("put k w --keyspace carts --context {damaged}"), 2, &["context"]);
    cluster.fails(&format!("del full --keyspace carts --context {context}"), 2, &["another key"]);
    cluster.fails(&format!("remove k v --keyspace tags --context {context}"), 2, &["another key"]);
    cluster.fails("put full v --keyspace carts", 1, &["64 siblings"]);
    cluster.fails("increment k --keyspace likes", 1, &["overflow"]);
    raw_frames(&mut raw, context.parse().unwrap(), damaged.parse().unwrap());

    assert_eq!(of_replicas(&cluster.wait("status", 0, |_| true), "root"), roots);
    cluster.fails("get k", 1, &["not found"]);
}

/// `context` is that of the key `k` in `carts`.
fn raw_frames(raw: &mut Raw, context: Context, damaged: Context) {
    let update = |key: &'static str, update| Operations::Update(vec![(key.into(), update)]);
    let put = |key, context: &Context| update(key, Update::Replace(Some("raw".into()), context.clone()));
    let get = Operations::Get(vec!["k".into()]);
    let none = Context::none();
    for (keyspace, quorum, operations, status) in [
        ("carts", Some(0), put("k", &none), Status::BadQuorum),
        ("carts", Some(4), put("k", &none), Status::BadQuorum),
        ("carts", Some(0), get.clone(), Status::BadQuorum),
        ("carts", Some(4), get.clone(), Status::BadQuorum),
        ("carts", None, put("k", &damaged), Status::BadContext),
        ("carts", None, put("full", &context), Status::BadContext),
        ("tags", None, update("k", Update::Remove("v".into(), context.clone())), Status::BadContext),
        ("carts", None, put("full", &none), Status::ObjectFull),
        ("likes", None, update("k", Update::Increment(1)), Status::Overflow),
        ("carts", None, update("k", Update::Increment(1)), Status::WrongMode),
        ("carts", None, update("k", Update::AssignWithTtl("v".into(), 1)), Status::WrongMode),
        ("cache", None, update("k", Update::AssignWithTtl("v".into(), 0)), Status::Malformed),
        ("likes", None, put("k", &none), Status::WrongMode),
        ("default", None, put("k", &none), Status::WrongMode),
        ("default", None, get, Status::WrongMode),
    ] {
        let case = format!("{keyspace} {quorum:?} {operations:?}");
        assert_eq!(raw.eventual(keyspace, quorum, operations), status, "{case}");
    }

    let (keyspace, header) = raw.route("cache", b"k");
    let mut body = Vec::new();
    let op = Operation { seq: 1, expiry_ms: 1, keyspace, kind: OpKind::Put, key: "k".into(), value: "raw".into() };
    WriteRequest::encode(&header, &entry::Operations { client: Raw::ID, first_open_seq: 1, ops: vec![op] }, &mut body);
    assert_eq!(raw.send(Kind::Write, &body), Status::WrongMode);
    let keys = ReadKeys::new([(keyspace, &b"k"[..])].into_iter());
    let mut body = Vec::new();
    ReadRequest { header, level: ReadLevel::Linearizable, min_index: 0, flags: ReadFlags::default(), keys }
        .encode(&mut body);
    assert_eq!(raw.send(Kind::Read, &body), Status::WrongMode);
}

/// A connection to the first node's store, which has a replica of every shard.
struct Raw {
    conn: RawConn,
    map: ClusterMap,
}

impl Raw {
    const ID: ClientId = ClientId([7; 16]);

    fn connect(cluster: &Cluster) -> Raw {
        let conn = RawConn::connect(cluster.address(1), Hello::client(Raw::ID, StoreId::new(1, 0)), TIMEOUT).unwrap();
        Raw { conn, map: ClusterMap::clone(&cluster.client().map().wait().unwrap()) }
    }

    fn route(&self, keyspace: &str, key: &[u8]) -> (KeyspaceId, RequestHeader) {
        let id = self.map.keyspace(keyspace).unwrap().id;
        let shard = self.map.shard_of(id, key).unwrap();
        let epoch = self.map.epoch;
        (id, RequestHeader { shard: shard.id, generation: shard.generation, epoch, deadline_ms: 60_000, attempt: 0 })
    }

    fn eventual(&mut self, keyspace: &str, quorum: Option<u8>, operations: Operations) -> Status {
        let key: &Bytes = match &operations {
            Operations::Get(keys) | Operations::Inspect(keys) => &keys[0],
            Operations::Update(updates) => &updates[0].0,
            Operations::Scan(page) => &page.start,
        };
        let (keyspace, header) = self.route(keyspace, key);
        let mut body = Vec::new();
        Request { header, keyspace, quorum, is_strict: false, operations, attempts: None }.encode(&mut body);
        self.send(Kind::Eventual, &body)
    }

    /// Returns the status of the first operation that failed, or else that of the request.
    fn send(&mut self, kind: Kind, body: &[u8]) -> Status {
        let message = self.conn.request(kind, body).unwrap();
        if message.kind != Kind::EventualReply {
            return StatusHeader::decode(&mut Reader::new(message.body)).unwrap().0.status;
        }
        let Reply { header, results, .. } = Reply::decode(message.body).unwrap();
        let failed = |result| if let OpResult::Failed(status) = result { Some(status) } else { None };
        results.into_iter().find_map(failed).unwrap_or(header.status)
    }
}
