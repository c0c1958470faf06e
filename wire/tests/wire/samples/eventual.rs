//! The samples of eventual keyspaces: PROTOCOL.md §11 and FORMAT.md §7.

use super::{FROM, SHARD, Sample, TO, encoded, header, hex, series, status};
use bytes::Bytes;
use ringkv_wire::codec::WireError;
use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::log::{Change, Changes, Checkpoint, Phase, ReplicaState};
use ringkv_wire::eventual::object::{Item, Marker, Object, ObjectKey};
use ringkv_wire::eventual::page::{ObjectPage, PageRequest};
use ringkv_wire::eventual::peer::{Body, Message, Summary};
use ringkv_wire::eventual::request::Stamp;
use ringkv_wire::eventual::request::{Attempt, Attempts, OpResult, Operations, Reply, Request, Update};
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ids::*;
use ringkv_wire::msg::client::ReadBasis;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::*;
use ringkv_wire::status::Status;

/// Byte sequences that occur in several samples, where their names stand for them.
const PARTS: [(&str, &str); 8] = [
    ("OBJECTS", "01 KEY 24 SIBLINGS"),
    ("SIBLINGS", "01 CLOCK 02 00 02 05 65676773 01 00 05 6d696c6b"),
    ("CONTEXT", "CLOCK b7282561db37bad3"),
    ("STATE", "0a00000000000000 02 01 CLOCK 8001 03 01 64 02 01000000 04000000"),
    ("CLOCK", "02 0a00000000000000 ac02 0b00000000000000 05"),
    ("KEY", "09 eeca542e 00000001 61"),
    ("REQUEST", "05000001 02000000 0400000000000000 dc050000 0100 01000000"),
    ("MESSAGE", "05000001 1100000000000000 3300000000000000 4200000000000000"),
];

/// Returns the bytes of a hexadecimal text, which may name [`PARTS`].
pub fn golden(text: &str) -> Vec<u8> {
    hex(&PARTS.iter().fold(text.to_owned(), |text, (name, part)| text.replace(name, part)))
}

fn sample(name: &'static str, text: &str, encoded: Vec<u8>, round_trip: RoundTrip) -> Sample {
    Sample { name, golden: golden(text), encoded, round_trip, checksummed: false }
}

type RoundTrip = fn(Bytes) -> Result<Vec<u8>, WireError>;

pub fn dot(actor: u64, counter: u64) -> Dot {
    Dot { actor: Actor(actor), counter }
}

pub fn clock() -> VersionVector {
    [dot(0xb, 5), dot(0xa, 300)].into_iter().collect()
}

pub fn key() -> ObjectKey {
    ObjectKey::new(KeyspaceId(1), b"a")
}

pub fn context() -> Context {
    Context::new(ClusterId(series(0x10)), KeyspaceId(1), b"a", clock())
}

fn item(dot: Dot, timestamp: u64, value: Option<&[u8]>) -> Item {
    Item { dot, timestamp, value: value.map(Bytes::copy_from_slice), attempt: 0, expiry_ms: None }
}

pub fn siblings() -> Object {
    let items = vec![item(dot(0xa, 298), 0, Some(b"eggs")), item(dot(0xb, 5), 0, Some(b"milk"))];
    Object { resolve: Resolve::Siblings, clock: clock(), items: items.into(), markers: Vec::new() }
}

pub fn request(operations: Operations) -> Request {
    Request { header: header(1), keyspace: KeyspaceId(1), quorum: None, is_strict: false, operations, attempts: None }
}

/// Returns a map with one eventual pool and keyspace.
pub fn map() -> ClusterMap {
    let eventual = Some(EventualSetting { resolve: Resolve::Set, read_quorum: None, write_quorum: Some(1) });
    let keyspace =
        KeyspaceInfo { id: KeyspaceId(1), name: "e".into(), pool: 1, routing: Routing::Whole, watch: None, eventual };
    let eventual = Some(EventualPool { created_epoch: 7, owners: 1 });
    let mut map = super::map();
    map.nodes.truncate(1);
    ClusterMap {
        requests: Vec::new(),
        keyspaces: vec![keyspace],
        pools: vec![PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual }],
        shards: vec![ShardInfo::new(ShardId::new(1, 0), Position(0), 7, [StoreId::new(1, 0)])].into(),
        ..map
    }
}

pub fn samples() -> Vec<Sample> {
    let text = "
        0b00
        101112131415161718191a1b1c1d1e1f 0900000000000000 c027090000000000 0000000400000000 0000000010000000 01 01 01
        04000000 05000000 0201000000000000
        00000000 01000000
        01000000 a100000000000000 01 6400 0100 0800 0900
        01 61 01 72 08 6462313a37303030 0e 3132372e302e302e313a37303031 00000000
        01000000 01000000 01 41 00 01 65 03 00 01
        01000000 01 03 00 01 0700000000000000
        01000000 00000001 01000000 00000000 0700000000000000 01 01000000 01000000 0000 0700000000000000 01 00";
    let round_trip: RoundTrip = |b| ClusterMap::decode(b).map(|map| encoded(|out| map.encode(out)));
    let map = sample("eventual map", text, encoded(|out| map().encode(out)), round_trip);
    objects().chain(requests()).chain(messages()).chain(log()).chain([reply(), page(), map]).collect()
}

fn objects() -> impl Iterator<Item = Sample> {
    let object = |resolve, items| Object { resolve, clock: clock(), items, markers: Vec::new() };
    let assignments = vec![item(dot(0xa, 300), 0x102, None), item(dot(0xb, 5), 0x101, Some(b""))];
    let total = item(dot(0xa, 300), 0, Some(&(-2i64).to_le_bytes()));
    let retry = Item { attempt: 7, ..item(dot(0xb, 5), 0, Some(b"x")) };
    let markers = vec![Marker { attempt: 6, dot: retry.dot }];
    let expiring = Item { expiry_ms: 300.try_into().ok(), ..retry.clone() };
    let objects = [
        (
            "expiry",
            "c0 02 CLOCK 01 01 00 0000000000000000 02 78 ac02 0700000000000000 00",
            object(Resolve::Lww, vec![expiring].into()),
        ),
        (
            "marker",
            "80 03 CLOCK 01 01 00 02 78 0700000000000000 01 0600000000000000 0b00000000000000 05",
            Object { markers, ..object(Resolve::Set, vec![retry].into()) },
        ),
        ("siblings", "SIBLINGS", siblings()),
        ("tombstone", "01 CLOCK 00", object(Resolve::Siblings, Vec::new().into())),
        (
            "lww",
            "02 CLOCK 02 00 00 0201000000000000 00 01 00 0101000000000000 01",
            object(Resolve::Lww, assignments.into()),
        ),
        ("set", "03 CLOCK 01 01 01 02 78", object(Resolve::Set, vec![item(dot(0xb, 4), 0, Some(b"x"))].into())),
        ("counter", "04 CLOCK 01 00 00 09 feffffffffffffff", object(Resolve::Counter, vec![total].into())),
    ];
    let round_trip: RoundTrip = |b| Ok(Object::decode(b)?.to_bytes().into());
    objects.into_iter().map(move |(name, text, object)| sample(name, text, object.to_bytes().into(), round_trip))
}

fn requests() -> impl Iterator<Item = Sample> {
    let updates = [
        Update::Replace(Some("v".into()), context()),
        Update::Replace(None, Context::none()),
        Update::Assign(Some("".into())),
        Update::Assign(None),
        Update::Add("x".into()),
        Update::Remove("x".into(), context()),
        Update::Increment(-2),
    ];
    let update = request(Operations::Update(updates.map(|update| ("a".into(), update)).into()));
    let attempts =
        Some(Attempts { sent_ms: 1, expiry_ms: 2, each: vec![Attempt { id: 7, cancels: vec![6], stamp: None }] });
    let retry = Request { attempts, ..request(Operations::Update(vec![("a".into(), Update::Assign(None))])) };
    let mut stamped = retry.clone();
    let stamp = Some(Stamp { timestamp: 9, age_ms: 300, repeats: 1 });
    stamped.attempts.iter_mut().for_each(|attempts| attempts.each[0].stamp = stamp);
    let page = PageRequest { start: "ab".into(), limit: 7.try_into().ok(), owners_version: 9, ..Default::default() };
    let with_ttl = Update::AssignWithTtl("v".into(), 300);
    let requests = [
        ("retry", "REQUEST 05 00 00 01 0161 04 01 02 0700000000000000 01 0600000000000000", retry),
        (
            "stamped",
            "REQUEST 06 00 00 01 0161 04 01 02 0700000000000000 01 0600000000000000 0900000000000000 ac02 01",
            stamped,
        ),
        ("get", "REQUEST 01 00 00 02 01 61 02 6263", request(Operations::Get(vec!["a".into(), "bc".into()]))),
        ("inspect", "REQUEST 02 00 00 01 01 61", request(Operations::Inspect(vec!["a".into()]))),
        ("scan", "REQUEST 04 00 00 02 6162 00000000 00 0700 09", request(Operations::Scan(Box::new(page)))),
        ("ttl", "REQUEST 03 00 00 01 0161 08 0176 ac02", request(Operations::Update(vec![("a".into(), with_ttl)]))),
        (
            "update",
            "REQUEST 03 02 01 07 0161 01 0176 CONTEXT 0161 02 00 0161 03 00 0161 04 0161 05 0178 0161 06 0178 CONTEXT
             0161 07 feffffffffffffff",
            Request { quorum: Some(2), is_strict: true, ..update },
        ),
    ];
    let round_trip: RoundTrip = |b| Request::decode(b).map(|request| encoded(|out| request.encode(out)));
    requests.into_iter().map(move |(name, text, it)| sample(name, text, encoded(|out| it.encode(out)), round_trip))
}

fn reply() -> Sample {
    let results = vec![
        OpResult::Absent,
        OpResult::Found(siblings().to_bytes()),
        OpResult::Written(dot(0xa, 300)),
        OpResult::Failed(Status::ObjectFull),
    ];
    let reply = Reply {
        timestamp: None,
        header: status(Status::Underreplicated, ReadBasis::None, None),
        copies: 1,
        quorum: 2,
        now_ms: 9,
        results,
    };
    let text = "
        05000001 02000000 16 00 ffff 00000000 0400000000000000 eeffc01800000000 4d00000000000000 04000000 00000000
        01 02 0900000000000000 01 02 24 SIBLINGS 03 0a00000000000000 ac02 04 15";
    let round_trip: RoundTrip = |b| Reply::decode(b).map(|reply| encoded(|out| reply.encode(out)));
    sample("eventual reply", text, encoded(|out| reply.encode(out)), round_trip)
}

fn page() -> Sample {
    let objects = vec![(key(), siblings())];
    let next = Some("ab".into());
    let page = ObjectPage { seen: clock(), objects, next, now_ms: 300, owners_version: 9, is_moving: true };
    let round_trip: RoundTrip = |b| Ok(ObjectPage::decode(b)?.to_bytes().into());
    sample("object page", "CLOCK OBJECTS 02 6162 ac02 09 01", page.to_bytes().into(), round_trip)
}

fn messages() -> impl Iterator<Item = Sample> {
    let objects = || vec![(key(), siblings())];
    let owner = MemberId { store: StoreId::new(2, 1), replica: ReplicaId(7) };
    let summary = Summary { seen: clock(), timestamp: 1, wall_ms: 2, is_damaged: true, inner: vec![3; 64] };
    let inner = "0300000000000000".repeat(64);
    let start = key().as_bytes().clone();
    let bodies = [
        ("replicate", "01 OBJECTS", Body::Replicate(objects())),
        ("hint", "02 02000000 0100 0700000000000000 OBJECTS", Body::Hint { owner, objects: objects() }),
        ("stored", "03 01", Body::Stored { counts: true }),
        ("refused", "04", Body::Refused),
        ("compare", "05 01 KEY 0900000000000000", Body::Compare(vec![(key(), 9)])),
        (
            "differences",
            "06 0300 02 0000 00 0200 24 SIBLINGS",
            Body::Differences { compared: 3, objects: vec![(0, None), (2, Some(siblings()))] },
        ),
        (
            "begin",
            "07 0800000000000000 0900000000000000 CLOCK 01",
            Body::Begin { revision: 8, root: 9, seen: clock(), hand_over: true },
        ),
        ("summary", &format!("08 CLOCK 0100000000000000 0200000000000000 01 40 {inner}"), Body::Summary(summary)),
        ("get leaves", "09 0800000000000000 0500000000000000", Body::GetLeaves { revision: 8, inner: 5 }),
        ("leaves", "0a 02 0100000000000000 0200000000000000", Body::Leaves(vec![1, 2])),
        (
            "fetch objects",
            "0b 0800000000000000 02 0100 ff0f KEY CLOCK 01",
            Body::Fetch { revision: 8, leaves: vec![1, 4095], start: start.clone(), seen: clock(), is_salvage: true },
        ),
        ("page", "0c OBJECTS KEY 00100000", Body::Page { objects: objects(), next: Some(start), read_bytes: 4096 }),
        ("last page", "0c 00 00 00000000", Body::Page { objects: Vec::new(), next: None, read_bytes: 0 }),
        ("offer of a replica", "0d", Body::Offer),
        ("pulled", "0e", Body::Pulled),
    ];
    let round_trip: RoundTrip = |b| Message::decode(b).map(|message| encoded(|out| message.encode(out)));
    let samples = bodies.map(|(name, text, body)| {
        let message = Message { shard: SHARD, from: FROM, to: TO, id: 0x42, body, stale_revision: 0 };
        sample(name, &format!("MESSAGE {text}"), encoded(|out| message.encode(out)), round_trip)
    });
    samples.into_iter()
}

fn log() -> [Sample; 2] {
    let state = ReplicaState {
        actor: Actor(0xa),
        phase: Phase::CatchingUp,
        has_lost_data: true,
        seen: clock(),
        timestamp: 128,
        objects: 3,
        tombstones: 1,
        bytes: 100,
        keyspaces: vec![KeyspaceId(1), KeyspaceId(4)],
    };
    let purge = Change { key: key().as_bytes().clone(), value: None, hash_change: 9, is_tombstone: false };
    let write = Change { value: Some(siblings().to_bytes()), ..purge.clone() };
    let changes = Changes { state: state.clone(), changes: vec![write, purge] };
    let checkpoint = Checkpoint { state, leaves: vec![(1, 9, false), (4095, 7, true)] };
    [
        sample(
            "changes",
            "STATE 02 KEY 24 SIBLINGS 0900000000000000 00 KEY 00 0900000000000000 00",
            encoded(|out| changes.encode(out)),
            |b| Changes::decode(b).map(|changes| encoded(|out| changes.encode(out))),
        ),
        sample(
            "checkpoint",
            "STATE 02 0100 0900000000000000 00 ff0f 0700000000000000 01",
            encoded(|out| checkpoint.encode(out)),
            |b| Checkpoint::decode(b).map(|checkpoint| encoded(|out| checkpoint.encode(out))),
        ),
    ]
}
