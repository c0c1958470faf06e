//! Fuzz targets and seeds for the decoders of eventual keyspaces (`wire/PROTOCOL.md` §11, `storage/FORMAT.md` §7).

use crate::seeds::{encoded, header, status_header};
use crate::wire::{assert_round_trip, assert_stable_encoding};
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::in_place::{LastWrite, ObjectKeys, split_get, split_last_writes};
use ringkv_wire::eventual::log::{Change, Changes, Checkpoint, ReplicaState};
use ringkv_wire::eventual::object::{Item, Marker, Object, ObjectKey};
use ringkv_wire::eventual::peer::{Body, Message, Objects, Summary, get_objects, put_objects};
use ringkv_wire::eventual::request::{OpResult, Operations, Reply, Request, Update};
use ringkv_wire::ids::{ClusterId, KeyspaceId, MemberId, ReplicaId, StoreId};
use ringkv_wire::status::Status;

/// Decodes the input as an object and as an object key, and calls their accessors.
pub fn object(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    if let Ok(key) = ObjectKey::from_bytes(body.clone()) {
        let parts = [&key.position().0.to_be_bytes(), &key.keyspace().0.to_be_bytes(), key.key()];
        assert_eq!(parts.concat(), bytes);
    }
    assert_eq!(LastWrite::decode(body.clone()), Object::decode(body.clone()).map(|object| LastWrite::of(&object)));
    let object = Object::decode(body).map(|object| {
        assert!(object.items.iter().all(|item| item.dot.counter > 0 && object.clock.covers(item.dot)));
        assert!(object.is_tombstone() || !object.values().is_empty());
        assert!(!object.items.is_empty() || object.sum() == 0);
        object.to_bytes().into()
    });
    assert_round_trip(bytes, object)
}

/// Parses the text of a context: the input itself, and the input in hexadecimal, which reaches the binary decoder.
pub fn context(bytes: &[u8]) -> bool {
    let check = |text: &str| {
        let Ok(context) = text.parse::<Context>() else { return false };
        assert_eq!(context.to_string(), text.to_ascii_lowercase(), "round trip changed the text");
        !text.is_empty()
    };
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    check(&String::from_utf8_lossy(bytes)) | check(&hex)
}

/// Checks that a reply which can be read in place means the same to the full decoders.
fn check_last_writes(body: &Bytes) {
    let Some((head, writes)) = split_last_writes(body) else { return };
    let mut reply = Reply::decode(body.clone()).expect("a valid reply");
    assert_eq!(reply.results.len(), writes.len());
    for (result, write) in reply.results.drain(..).zip(writes) {
        match result {
            OpResult::Found(object) => assert_eq!(LastWrite::decode(object).expect("a valid object").borrowed(), write),
            other => assert_eq!((other, write), (OpResult::Absent, LastWrite::default())),
        }
    }
    assert_eq!(reply, head);
}

/// Decodes the input as a client's request and as its reply.
pub fn request(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    check_last_writes(&body);
    let is_get = split_get(&body).is_some_and(|(get, keys)| ObjectKeys::default().decode(get.keyspace, keys).is_some());
    let request = Request::decode(body);
    assert_eq!(is_get, matches!(request, Ok(Request { operations: Operations::Get(_), .. })));
    assert_round_trip(bytes, request.map(|request| encoded(|out| request.encode(out))))
        | assert_stable_encoding(bytes, |body| Reply::decode(body).map(|reply| encoded(|out| reply.encode(out))))
}

/// Decodes a message between replicas.
pub fn replication(bytes: &[u8]) -> bool {
    let message = Message::decode(Bytes::copy_from_slice(bytes));
    assert_round_trip(bytes, message.map(|message| encoded(|out| message.encode(out))))
}

/// Decodes the input as the body of a log entry, as a checkpoint and as a stored hint.
pub fn changes(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    let changes = Changes::decode(body.clone()).map(|changes| encoded(|out| changes.encode(out)));
    let checkpoint = Checkpoint::decode(body.clone()).map(|it| encoded(|out| it.encode(out)));
    let mut reader = Reader::new(body);
    let hint = get_objects(&mut reader).and_then(|objects| reader.finish().map(|()| objects));
    let hint = hint.map(|objects| encoded(|out| put_objects(&objects, out)));
    [changes, checkpoint, hint].map(|reencoded| assert_round_trip(bytes, reencoded)).contains(&true)
}

const DOTS: [Dot; 2] = [Dot { actor: Actor(10), counter: 300 }, Dot { actor: Actor(11), counter: u64::MAX }];

fn clock() -> VersionVector {
    DOTS.into_iter().collect()
}

fn key() -> ObjectKey {
    ObjectKey::new(KeyspaceId(1), b"key")
}

fn sample_context() -> Context {
    Context::new(ClusterId([1; 16]), KeyspaceId(1), b"key", clock())
}

/// Returns an object of each type. Values of 8 bytes are valid for all types.
fn objects() -> Objects {
    let object = |resolve| {
        let item = |dot| Item {
            dot,
            timestamp: u64::from(resolve == Resolve::Lww),
            value: Some("12345678".into()),
            attempt: 0,
            expiry_ms: u64::from(resolve == Resolve::Lww).try_into().ok(),
        };
        (key(), Object { resolve, clock: clock(), items: DOTS.into_iter().map(item).collect(), markers: Vec::new() })
    };
    Resolve::ALL.map(object).into()
}

pub fn object_seeds() -> Vec<Vec<u8>> {
    let marker = Item { dot: DOTS[0], timestamp: 5, value: None, attempt: 0, expiry_ms: None };
    let deleted = Object {
        resolve: Resolve::Lww,
        clock: clock(),
        items: vec![marker].into(),
        markers: vec![Marker { attempt: 6, dot: DOTS[0] }],
    };
    objects().into_iter().map(|(_, object)| object).chain([deleted]).map(|object| object.to_bytes().into()).collect()
}

pub fn context_seeds() -> Vec<Vec<u8>> {
    let binary = [encoded(|out| clock().encode(out)), vec![7; 8]].concat();
    vec![sample_context().to_string().into(), Context::none().to_string().into(), binary]
}

pub fn request_seeds() -> Vec<Vec<u8>> {
    let updates = [
        Update::Replace(Some("v".into()), sample_context()),
        Update::Replace(None, Context::none()),
        Update::Assign(Some("v".into())),
        Update::Assign(None),
        Update::AssignWithTtl("v".into(), 9),
        Update::Add("x".into()),
        Update::Remove("x".into(), sample_context()),
        Update::Increment(-2),
    ];
    let operations = [
        Operations::Get(vec!["a".into(), "b".into()]),
        Operations::Inspect(vec!["a".into()]),
        Operations::Scan(Box::default()),
        Operations::Update(updates.map(|update| ("key".into(), update)).into()),
    ];
    let requests = operations.map(|operations| {
        let request = Request {
            header: header(),
            keyspace: KeyspaceId(1),
            quorum: Some(2),
            is_strict: true,
            operations,
            attempts: None,
        };
        encoded(|out| request.encode(out))
    });
    let found = OpResult::Found(objects()[0].1.to_bytes());
    let results = vec![OpResult::Absent, found, OpResult::Written(DOTS[0]), OpResult::Failed(Status::BadContext)];
    let reply = Reply { header: status_header(), copies: 2, quorum: 2, now_ms: 1, results, timestamp: None };
    requests.into_iter().chain([encoded(|out| reply.encode(out))]).collect()
}

pub fn replication_seeds() -> Vec<Vec<u8>> {
    let revision = 8;
    let start = key().as_bytes().clone();
    let bodies = [
        Body::Replicate(objects()),
        Body::Hint { owner: MemberId { store: StoreId::new(2, 1), replica: ReplicaId(7) }, objects: objects() },
        Body::Stored { counts: true },
        Body::Refused,
        Body::Compare(vec![(key(), 9)]),
        Body::Differences { compared: 2, objects: vec![(0, None), (1, objects().pop().map(|(_, object)| object))] },
        Body::Begin { revision, root: 9, seen: clock(), hand_over: true },
        Body::Summary(Summary { seen: clock(), timestamp: 1, wall_ms: 2, is_damaged: false, inner: vec![3; 64] }),
        Body::GetLeaves { revision, inner: 5 },
        Body::Leaves(vec![1; 64]),
        Body::Fetch { revision, leaves: vec![1, 4095], start: start.clone(), seen: clock(), is_salvage: true },
        Body::Page { objects: objects(), next: Some(start), read_bytes: 4096 },
        Body::Offer,
        Body::Pulled,
    ];
    let message = |body| Message {
        shard: header().shard,
        from: ReplicaId(17),
        to: ReplicaId(34),
        id: 5,
        body,
        stale_revision: 3,
    };
    bodies.map(|body| encoded(|out| message(body).encode(out))).into()
}

pub fn changes_seeds() -> Vec<Vec<u8>> {
    let state = ReplicaState { seen: clock(), bytes: 300, keyspaces: vec![KeyspaceId(1)], ..ReplicaState::default() };
    let purge = Change { key: key().as_bytes().clone(), value: None, hash_change: 9, is_tombstone: false };
    let changes = vec![Change { value: Some(objects()[0].1.to_bytes()), ..purge.clone() }, purge];
    vec![
        encoded(|out| Changes { state: state.clone(), changes }.encode(out)),
        encoded(|out| Checkpoint { state, leaves: vec![(1, 9, false), (4095, 7, true)] }.encode(out)),
        encoded(|out| put_objects(&objects()[..1], out)),
    ]
}
