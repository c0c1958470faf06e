//! Test samples of the wire formats. Each has golden bytes, the encoder's output, and a round-trip function.

pub mod access;
mod bytes;
mod cluster;
pub mod eventual;
mod gossip;
mod queries;
mod transactions;

use ::bytes::Bytes;
use ringkv_wire::codec::{Reader, WireError};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello, Link, Role};
use ringkv_wire::ids::*;
use ringkv_wire::msg::client::*;
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::node;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody, SnapshotMessage};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::*;
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;

/// A sample of one wire format.
pub struct Sample {
    pub name: &'static str,
    /// The bytes according to PROTOCOL.md.
    pub golden: Vec<u8>,
    /// The bytes that the encoder produces.
    pub encoded: Vec<u8>,
    /// Decodes the input and encodes the result again.
    pub round_trip: fn(Bytes) -> Result<Vec<u8>, WireError>,
    /// Whether checksums cover every byte.
    pub checksummed: bool,
}

const SHARD: ShardId = ShardId(0x0100_0005);
const GENERATION: Generation = Generation(2);
const FROM: ReplicaId = ReplicaId(0x11);
const TO: ReplicaId = ReplicaId(0x33);

pub fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    let digit = |d: u8| (d as char).to_digit(16).expect("a hex digit") as u8;
    digits.chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

fn series(from: u8) -> [u8; 16] {
    std::array::from_fn(|i| from + i as u8)
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

fn operations() -> Operations {
    let put = Operation {
        seq: 7,
        expiry_ms: 60_000,
        keyspace: KeyspaceId(1),
        kind: OpKind::Put,
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(b"10"),
    };
    let delete = Operation {
        seq: 8,
        expiry_ms: 60_001,
        kind: OpKind::Delete,
        key: Bytes::from_static(b"k"),
        value: Bytes::new(),
        ..put.clone()
    };
    Operations { client: ClientId(series(0xa0)), first_open_seq: 6, ops: vec![put, delete] }
}

fn status(status: Status, basis: ReadBasis, leader: Option<StoreId>) -> StatusHeader {
    StatusHeader {
        shard: SHARD,
        generation: GENERATION,
        status,
        basis,
        leader,
        epoch: 4,
        log_time_ms: 0x18c0_ffee,
        index: 77,
        store_us: 0,
    }
}

fn header(attempt: u16) -> RequestHeader {
    RequestHeader { shard: SHARD, generation: GENERATION, epoch: 4, deadline_ms: 1500, attempt }
}

fn configuration() -> Configuration {
    let replica = |node, store, id| MemberId { store: StoreId::new(node, store), replica: ReplicaId(id) };
    Configuration {
        revision: 0x34,
        voters: vec![replica(1, 0, 0x11), replica(2, 1, 1)],
        learners: vec![replica(3, 0, 0x33)],
        outgoing: vec![replica(1, 0, 0x11)],
    }
}

pub fn map() -> ClusterMap {
    let address = |text: &str| text.parse().expect("a valid address");
    let node = |id: u32, name: &str, text, stores| NodeInfo {
        name: name.into(),
        incarnation: Incarnation(0xa0 + u64::from(id)),
        versions: (8, 9),
        ..NodeInfo::new(NodeId(id), address(text), stores)
    };
    let first =
        NodeInfo { rack: "r".into(), client_address: Some(address("127.0.0.1:7001")), ..node(1, "a", "db1:7000", 1) };
    let resets = vec![StoreReset { store: 1, epoch: 7, token: 0x55 }];
    let second = NodeInfo { state: NodeState::Draining, weight: 50, resets, ..node(2, "b", "[2001:db8::1]:7000", 2) };
    let [one, two] = [1, 2].map(|node| StoreId::new(node, 0));
    let moving = vec![
        ReplicaInfo { store: StoreId::new(2, 1), id: ReplicaId(1), role: ReplicaRole::Leaving },
        ReplicaInfo { store: one, id: ReplicaId(8), role: ReplicaRole::Joining },
    ];
    let upper_half = ShardInfo::new(ShardId::new(1, 1), Position(0x8000_0000), 8, []);
    let keyspace = |id, name: &str, routing| KeyspaceInfo {
        id: KeyspaceId(id),
        name: name.into(),
        pool: 1,
        routing,
        watch: None,
        eventual: None,
    };
    ClusterMap {
        version: 11,
        security: None,
        size_limits: Default::default(),
        owner_histories: Default::default(),
        cluster: ClusterId(series(0x10)),
        epoch: 9,
        settings: ClusterSettings {
            replace_after_ms: 600_000,
            move_bytes_per_s: 64 << 20,
            paused: true,
            ..ClusterSettings::default()
        },
        next_node: NodeId(4),
        next_keyspace: KeyspaceId(5),
        last_pool: 1,
        first_index: 0x0102,
        last_backup_ms: None,
        predecessor: None,
        requests: vec![0x1122_3344_5566_7788],
        nodes: vec![first, second],
        keyspaces: vec![keyspace(1, "default", Routing::HashTag), keyspace(2, "p", Routing::Prefix(b'/'))],
        pools: vec![
            PoolInfo { id: 0, replicas: 3, shard_bits: 0, eventual: None },
            PoolInfo { id: 1, replicas: 2, shard_bits: 1, eventual: None },
        ],
        shards: vec![
            ShardInfo { state: ShardState::Settled, ..ShardInfo::new(ShardId::META, Position(0), 1, [one]) },
            ShardInfo::new(ShardId::new(1, 0), Position(0), 1, [one, two]),
            ShardInfo { state: ShardState::Moving, replicas: moving, ..upper_half },
        ]
        .into(),
    }
}

/// Returns all samples, including those that are only compared with their golden bytes.
pub fn frozen() -> Vec<Sample> {
    [all(), queries::samples(), transactions::samples(), cluster::samples()].into_iter().flatten().collect()
}

/// Returns the samples that are also tested with corrupted input.
pub fn all() -> Vec<Sample> {
    let mut samples = connection();
    samples.extend(client());
    samples.extend(reads());
    samples.extend(refusals());
    samples.extend(peer());
    samples.extend(snapshot());
    samples.push(gossip::sample());
    samples.extend(access::samples());
    samples.extend(eventual::samples());
    samples
}

fn connection() -> Vec<Sample> {
    let hello = Hello {
        address: 0,
        time_ms: 0,
        versions: (10, 12),
        cluster: ClusterId(series(0x10)),
        role: Role::Store,
        status: HandshakeStatus::Accepted,
        link: Link::Bulk,
        from: StoreId::new(7, 3),
        target: StoreId::new(9, 2),
        client: ClientId(series(0xa0)),
        epoch: 5,
        token: None,
    };
    let body = encoded(|out| operations().encode(out));
    let entry = Entry {
        shard: SHARD,
        generation: GENERATION,
        term: 3,
        index: 9,
        log_time_ms: 0x18c0_ffee,
        kind: EntryKind::Operations,
        body_crc: crc32c::crc32c(&body),
        body: body.into(),
    };
    vec![
        Sample {
            name: "hello",
            golden: hex(bytes::HELLO),
            encoded: hello.encode().to_vec(),
            round_trip: |b| {
                let bytes = Reader::new(b).layout()?;
                Ok(Hello::decode(&bytes)?.encode().to_vec())
            },
            checksummed: true,
        },
        Sample {
            name: "frame",
            golden: hex(bytes::FRAME),
            encoded: encoded(|out| frame::encode(Kind::Read, 0x42, b"hello", out)),
            round_trip: |b| {
                let mut decoder = Decoder::new(1 << 20);
                decoder.feed(&b);
                let short = WireError::Truncated { wanted: 0, left: b.len() };
                let message = decoder.next()?.ok_or(short)?;
                Ok(encoded(|out| frame::encode(message.kind, message.id, &message.body, out)))
            },
            checksummed: true,
        },
        Sample {
            name: "entry",
            golden: [hex(bytes::ENTRY_HEADER), hex(bytes::OPERATIONS)].concat(),
            encoded: encoded(|out| entry.encode(out)),
            round_trip: |b| {
                let mut r = Reader::new(b);
                let entry = Entry::decode(&mut r)?;
                r.finish()?;
                Ok(encoded(|out| entry.encode(out)))
            },
            checksummed: true,
        },
        shared_entry_body(),
        unchecksummed("configuration", bytes::CONFIGURATION, encoded(|out| configuration().encode(out)), |b| {
            let configuration = Configuration::decode(b)?;
            Ok(encoded(|out| configuration.encode(out)))
        }),
    ]
}

/// Returns an entry body with two requests.
fn shared_entry_body() -> Sample {
    let twice = encoded(|out| operations().encode(out)).repeat(2);
    unchecksummed("operations", &bytes::OPERATIONS.repeat(2), twice, |b| {
        let requests = Operations::decode_all(&b)?;
        Ok(encoded(|out| requests.iter().for_each(|request| request.encode(out))))
    })
}

fn unchecksummed(
    name: &'static str,
    golden: &str,
    encoded: Vec<u8>,
    round_trip: fn(Bytes) -> Result<Vec<u8>, WireError>,
) -> Sample {
    Sample { name, golden: hex(golden), encoded, round_trip, checksummed: false }
}

fn client() -> Vec<Sample> {
    let write = [hex(bytes::WRITE_HEADER), hex(bytes::OPERATIONS)].concat().repeat(2);
    let leader = Some(StoreId::new(2, 1));
    let results = [WriteResult::new(Status::Ok, 77), WriteResult::new(Status::StaleSequence, 0)];
    let write_round_trip = |b: Bytes| {
        let parts = decode_write_reply(b)?;
        Ok(encoded(|out| parts.iter().for_each(|(header, results)| encode_write_reply(header, results, out))))
    };
    vec![
        Sample {
            name: "write",
            golden: write,
            encoded: encoded(|out| WriteRequest::encode(&header(1), &operations(), out)).repeat(2),
            round_trip: |b| {
                let mut out = Vec::new();
                for part in WriteRequest::decode_all(b)? {
                    WriteRequest::encode(&part.header, &Operations::decode(part.body)?, &mut out);
                }
                Ok(out)
            },
            checksummed: false,
        },
        unchecksummed(
            "write reply",
            bytes::WRITE_REPLY,
            encoded(|out| encode_write_reply(&status(Status::Ok, ReadBasis::None, leader), &results, out)),
            write_round_trip,
        ),
        unchecksummed(
            "rejection",
            bytes::REJECTION,
            encoded(|out| encode_write_reply(&status(Status::NotLeader, ReadBasis::None, None), &[], out)),
            write_round_trip,
        ),
        unchecksummed("map request", bytes::MAP_REQUEST, encoded(|out| node::encode_map_request(4, out)), |b| {
            let epoch = node::decode_map_request(b)?;
            Ok(encoded(|out| node::encode_map_request(epoch, out)))
        }),
        unchecksummed("map", bytes::MAP, encoded(|out| map().encode(out)), |b| {
            let map = ClusterMap::decode(b)?;
            Ok(encoded(|out| map.encode(out)))
        }),
        unchecksummed(
            "map between stores",
            &format!("01 {}", bytes::MAP),
            encoded(|out| MetaMessage::Map(map().into()).encode(out)),
            |b| MetaMessage::decode(b).map(|message| encoded(|out| message.encode(out))),
        ),
    ]
}

/// Returns a read request and a reply that span two shards.
fn reads() -> Vec<Sample> {
    let read = |header, level, keys: &[(KeyspaceId, &[u8])]| {
        let keys = ReadKeys::new(keys.iter().copied());
        encoded(|out| ReadRequest { header, level, min_index: 77, flags: ReadFlags::default(), keys }.encode(out))
    };
    let other = ShardId(SHARD.0 + 1);
    let bounded = ReadLevel::Bounded(std::time::Duration::from_millis(200));
    let reads = [
        read(header(0), ReadLevel::ReadIndex, &[(KeyspaceId(1), b"key"), (KeyspaceId(2), b"k")]),
        read(RequestHeader { shard: other, ..header(0) }, ReadLevel::Linearizable, &[(KeyspaceId(1), b"a")]),
        read(RequestHeader { shard: ShardId(SHARD.0 + 2), ..header(0) }, bounded, &[(KeyspaceId(1), b"b")]),
    ];
    let leader = Some(StoreId::new(2, 1));
    let found = ReadResult::Found(Value { value: Bytes::from_static(b"10"), version: 9, ttl: None });
    let results_of_read = [found, ReadResult::Absent, ReadResult::Retry, ReadResult::Unreadable];
    let round_trip = |b| {
        let parts = ReadRequest::decode_all(b)?;
        Ok(encoded(|out| parts.iter().for_each(|part| part.encode(out))))
    };
    let keys = ReadKeys::new([(KeyspaceId(1), &b"a"[..])].into_iter());
    let level = ReadLevel::Linearizable;
    let flags = ReadFlags { is_cached_only: true, omits_values: false };
    let cached = ReadRequest { header: header(0), level, min_index: 0, flags, keys };
    let valueless = ReadRequest { flags: ReadFlags { is_cached_only: false, omits_values: true }, ..cached.clone() };
    vec![
        unchecksummed("read", bytes::READ, reads.concat(), round_trip),
        unchecksummed("cached read", bytes::CACHED_READ, encoded(|out| cached.encode(out)), round_trip),
        unchecksummed("read without values", bytes::VALUELESS_READ, encoded(|out| valueless.encode(out)), round_trip),
        unchecksummed(
            "read reply",
            bytes::READ_REPLY,
            [
                read_reply(&status(Status::Ok, ReadBasis::Lease, leader), &results_of_read),
                read_reply(&StatusHeader { shard: other, ..status(Status::NotLeader, ReadBasis::None, leader) }, &[]),
                read_reply(
                    &status(Status::Ok, ReadBasis::Proof { staleness_us: 1_000 }, leader),
                    &[ReadResult::Absent],
                ),
            ]
            .concat(),
            read_reply_round_trip,
        ),
    ]
}

/// Returns the stand-ins for refused operations in a log entry, and the result of a read of a locked key.
fn refusals() -> [Sample; 2] {
    let mut refused = operations();
    refused.ops[0].kind = OpKind::Locked;
    refused.ops[0].value = Bytes::new();
    refused.ops[1].kind = OpKind::OverLimit;
    let entry = "
        a0a1a2a3a4a5a6a7a8a9aaabacadaeaf 0600000000000000 02000000 00000000
        0700000000000000 60ea000000000000 01000000 04 00 0300 00000000 00000000 6b6579
        0800000000000000 61ea000000000000 01000000 05 00 0100 00000000 00000000 6b";
    let reply = "
        05000001 02000000 00 00 ffff 00000000 0400000000000000 eeffc01800000000 4d00000000000000 01000000 00000000
        05 000000 00000000 0000000000000000";
    let locked = read_reply(&status(Status::Ok, ReadBasis::None, None), &[ReadResult::Locked]);
    [
        unchecksummed("refused operations", entry, encoded(|out| refused.encode(out)), |b| {
            Operations::decode_all(&b).map(|all| encoded(|out| all.iter().for_each(|request| request.encode(out))))
        }),
        unchecksummed("locked read reply", reply, locked, read_reply_round_trip),
    ]
}

fn read_reply_round_trip(bytes: Bytes) -> Result<Vec<u8>, WireError> {
    let again =
        |(header, results): &(StatusHeader, ReadResults)| read_reply(header, &results.iter().collect::<Vec<_>>());
    Ok(decode_read_reply(bytes)?.iter().flat_map(again).collect())
}

fn read_reply(header: &StatusHeader, results: &[ReadResult]) -> Vec<u8> {
    encoded(|out| {
        header.encode(results.len() as u32, out);
        results.iter().for_each(|r| put_read_result(r, out));
    })
}

fn peer() -> Vec<Sample> {
    let empty = Entry {
        shard: SHARD,
        generation: GENERATION,
        term: 3,
        index: 10,
        log_time_ms: 0x18c0_ffee,
        kind: EntryKind::Empty,
        body: Bytes::new(),
        body_crc: 0,
    };
    let last_index = 9;
    let last_term = 2;
    let wall_ms = 1_700_000_000_000;
    let messages = [
        ("pre-vote", bytes::PRE_VOTE, PeerBody::PreVote { last_index, last_term, transfer: true }),
        ("pre-vote reply", bytes::PRE_VOTE_REPLY, PeerBody::PreVoteReply { granted: true }),
        ("vote", bytes::VOTE, PeerBody::Vote { last_index, last_term, transfer: false }),
        ("vote reply", bytes::VOTE_REPLY, PeerBody::VoteReply { granted: false }),
        (
            "append",
            bytes::APPEND,
            PeerBody::Append { round: 12, prev_index: 9, prev_term: 2, commit: 8, entries: vec![empty] },
        ),
        (
            "append reply",
            bytes::APPEND_REPLY,
            PeerBody::AppendReply { round: 12, accepted: true, index: 10, term: 0, wall_ms },
        ),
        ("heartbeat", bytes::HEARTBEAT, PeerBody::Heartbeat { round: 13, commit: 8 }),
        ("heartbeat reply", bytes::HEARTBEAT_REPLY, PeerBody::HeartbeatReply { round: 13, follows: true, wall_ms }),
        ("timeout now", bytes::TIMEOUT_NOW, PeerBody::TimeoutNow),
        ("read index", bytes::READ_INDEX, PeerBody::ReadIndex { id: 7 }),
        (
            "read index reply",
            bytes::READ_INDEX_REPLY,
            PeerBody::ReadIndexReply { id: 7, index: 8, log_time_ms: 0x18c0_ffee },
        ),
    ];
    let sample = |(name, golden, body)| {
        let message = PeerMessage { shard: SHARD, generation: GENERATION, from: FROM, to: TO, term: 3, body };
        unchecksummed(name, golden, encoded(|out| message.encode(out)), |b| {
            let messages = PeerMessage::decode_all(b)?;
            Ok(encoded(|out| messages.iter().for_each(|m| m.encode(out))))
        })
    };
    messages.into_iter().map(sample).collect()
}

fn snapshot() -> Vec<Sample> {
    let table = series(0xb0);
    let offer = SnapshotBody::Offer {
        term: 3,
        index: 99,
        index_term: 2,
        log_time_ms: 0x18c0_ffee,
        config_index: 1,
        dropped: 2,
        config: Configuration {
            voters: vec![MemberId { store: StoreId::new(1, 0), replica: FROM }],
            ..Configuration::default()
        },
        tables: vec![OfferedTable { id: table, bytes: 4096 }],
    };
    let chunk = Bytes::from_static(b"piece");
    let messages = [
        ("offer", bytes::OFFER, offer),
        ("fetch", bytes::FETCH, SnapshotBody::Fetch { table, offset: 131_072, bytes: 65_536 }),
        ("chunk", bytes::CHUNK, SnapshotBody::Chunk { table, offset: 131_072, bytes: chunk }),
        ("unavailable", bytes::UNAVAILABLE, SnapshotBody::Unavailable),
        ("installed", bytes::INSTALLED, SnapshotBody::Installed { index: 99 }),
        ("repair request", bytes::REPAIR_REQUEST, SnapshotBody::RepairRequest { index: 99 }),
    ];
    let sample = |(name, golden, body)| {
        let message =
            SnapshotMessage { shard: SHARD, generation: GENERATION, from: FROM, to: TO, snapshot: 0x55, body };
        unchecksummed(name, golden, encoded(|out| message.encode(out)), |b| {
            let message = SnapshotMessage::decode(b)?;
            Ok(encoded(|out| message.encode(out)))
        })
    };
    messages.into_iter().map(sample).collect()
}
