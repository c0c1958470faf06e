//! Seed inputs for the fuzz targets: valid encodings, and edits aimed at specific fields.

pub mod cluster;
pub mod mutation;

use crate::edits::encode_edit;
use bytes::Bytes;
use cluster::cluster_map;
use ringkv_core::sessions::{Seal, Sessions};
use ringkv_core::transaction::TransactionState;
use ringkv_shard::data_dir::{Identity, Membership};
use ringkv_storage::key::{NEVER_MS, Record};
use ringkv_storage::sst::TableId;
use ringkv_storage::sst::block::BlockBuilder;
use ringkv_storage::sst::block::compression::{Compression, Compressor};
use ringkv_storage::sst::filter::FilterBuilder;
use ringkv_storage::sst::index::{IndexBuilder, IndexLayout};
use ringkv_storage::sst::properties::Properties;
use ringkv_wire::command::{Action, Check, Condition, Step, TtlChange};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{
    ClientId, ClusterId, Generation, Incarnation, KeyspaceId, MemberId, NodeId, ReplicaId, ShardId, StoreId,
};
use ringkv_wire::msg::client::{
    ReadBasis, ReadFlags, ReadKeys, ReadLevel, ReadRequest, ReadResult, RequestHeader, StatusHeader, WriteRequest,
    WriteResult, encode_write_reply, put_read_result,
};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::node;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::scan::{ScanNext, ScanReply, ScanRequest, ScanRow};
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody, SnapshotMessage};
use ringkv_wire::msg::watch::{Change, Changes, PollReply, PollRequest};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::ring::topology::WatchSetting;
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;

const SHARD: ShardId = ShardId(0x0100_0005);

pub(crate) fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

pub fn hellos() -> Vec<Vec<u8>> {
    vec![Hello::client(ClientId([9; 16]), StoreId::new(1, 0)).encode().to_vec()]
}

pub fn maps() -> Vec<Vec<u8>> {
    let maps = [cluster_map(), cluster::eventual_map()].map(|map| encoded(|out| map.encode(out)));
    maps.into_iter().chain([encoded(|out| configuration().encode(out))]).collect()
}

pub fn entries() -> Vec<Vec<u8>> {
    vec![encoded(|out| operations().encode(out)), encoded(|out| entry().encode(out))]
}

pub fn session_tables() -> Vec<Vec<u8>> {
    vec![sessions(None), sessions(Some(Seal { shard: SHARD, index: 13, term: 3 })), crate::transaction::session_table()]
}

pub const HISTORY: &str = r#"{"client":3,"key":"k","op":"put","value":"3.42","call":1200,"return":1900,"outcome":"ok","version":12,"shard":1}
{"client":4,"key":"k","op":"get","value":"3.42","call":1950,"return":2100,"outcome":"ok","version":12}

{"client":3,"key":"k","op":"delete","call":2000,"return":2200,"outcome":"ok","version":13}
{"client":5,"key":"k","op":"put","value":"5.1","call":2000,"outcome":"unknown"}
{"client":4,"key":"k","op":"get","value":null,"call":2250,"return":2300,"outcome":"failed"}
"#;

pub fn frames() -> Vec<Vec<u8>> {
    let stream = encoded(|out| {
        frame::encode(Kind::Read, 7, b"hello", out);
        frame::encode(Kind::Peer, 8, &[3; 100], out);
    });
    // Both modes use 64-byte chunks. Mode 127 also recomputes the checksums.
    [126, 127].map(|mode| [&[mode], stream.as_slice()].concat()).to_vec()
}

pub(crate) fn header() -> RequestHeader {
    RequestHeader { shard: SHARD, generation: Generation(2), epoch: 4, deadline_ms: 1500, attempt: 1 }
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
    let delete = Operation { seq: 8, kind: OpKind::Delete, value: Bytes::new(), ..put.clone() };
    let actions = [Action::Increment(-3), Action::Append("7".into()), Action::Touch, Action::Get];
    let steps = actions.map(|action| Step { key: "1".into(), action, ttl: TtlChange::Set(500) }).into();
    let conditions = vec![Condition { key: "1".into(), check: Check::Present }];
    let (key, value) = ringkv_wire::command::Command { conditions, steps }.encode();
    let command = Operation { seq: 9, kind: OpKind::Command, key, value, ..put.clone() };
    Operations { client: ClientId([0xa0; 16]), first_open_seq: 6, ops: vec![put, delete, command] }
}

fn entry() -> Entry {
    let body = Bytes::from(encoded(|out| operations().encode(out)));
    Entry {
        shard: SHARD,
        generation: Generation(2),
        term: 3,
        index: 10,
        log_time_ms: 1_000,
        kind: EntryKind::Operations,
        body_crc: crc32c::crc32c(&body),
        body,
    }
}

pub fn requests() -> Vec<Vec<u8>> {
    let keys = ReadKeys::new([(KeyspaceId(1), b"key".as_slice()), (KeyspaceId(2), b"k")].into_iter());
    let read =
        ReadRequest { header: header(), level: ReadLevel::ReadIndex, min_index: 0, flags: ReadFlags::default(), keys };
    let range = KeyRange::new("a", "n");
    let scan = ScanRequest {
        range: range.clone(),
        rows: 100,
        bytes: 4096,
        keys_only: false,
        oversized_start: false,
        reverse: false,
    };
    vec![
        scan.encode().into(),
        encoded(|out| PollRequest { since_epoch: 4, from: 77, may_wait: true, range }.encode(out)),
        encoded(|out| WriteRequest::encode(&header(), &operations(), out)).repeat(2),
        encoded(|out| read.encode(out)),
        encoded(|out| (0..2).for_each(|_| read.encode(out))),
        encoded(|out| node::encode_map_request(3, out)),
    ]
}

pub(crate) fn status_header() -> StatusHeader {
    StatusHeader {
        shard: SHARD,
        generation: Generation(2),
        status: Status::Ok,
        basis: ReadBasis::Lease,
        leader: Some(StoreId::new(2, 0)),
        epoch: 4,
        log_time_ms: 5,
        index: 77,
        store_us: 0,
    }
}

pub fn replies() -> Vec<Vec<u8>> {
    let header = status_header();
    let results = [WriteResult::new(Status::Ok, 77), WriteResult::new(Status::Busy, 0)];
    let found = ReadResult::Found(Value { value: Bytes::from_static(b"10"), version: 9, ttl: None });
    let read = [found, ReadResult::Absent, ReadResult::Retry, ReadResult::Unreadable];
    let rows = vec![ScanRow { key: "a".into(), value: "10".into(), version: 9, ttl_ms: 500 }];
    let deletion =
        encoded(|out| Change { version: 9, ttl_ms: None, key: b"a", value_bytes: None, is_expiry: false }.encode(out));
    let setting = WatchSetting { since_epoch: 4, retention_ms: 60_000 };
    let changes = Changes { setting, next: 10, is_partial: false, encoded: deletion.into() };
    vec![
        ScanReply { rows, next: Some(ScanNext { key: "b".into(), row_bytes: 0 }) }.encode().into(),
        encoded(|out| PollReply::Changes(changes).encode(out)),
        encoded(|out| encode_write_reply(&header, &results, out)),
        encoded(|out| {
            header.encode(read.len() as u32, out);
            read.iter().for_each(|result| put_read_result(result, out));
        }),
        encoded(|out| node::encode_map_reply(&header, Some(&cluster_map()), out)),
        encoded(|out| node::encode_status_reply(&header, "{\"store\":\"n1/0\"}", out)),
        encoded(|out| StatusHeader { leader: None, status: Status::NotLeader, ..header }.encode(0, out)),
    ]
}

pub fn peers() -> Vec<Vec<u8>> {
    let bodies = [
        PeerBody::PreVote { last_index: 9, last_term: 2, transfer: true },
        PeerBody::PreVoteReply { granted: false },
        PeerBody::Vote { last_index: 9, last_term: 2, transfer: false },
        PeerBody::VoteReply { granted: true },
        PeerBody::Append { round: 12, prev_index: 9, prev_term: 2, commit: 8, entries: vec![entry()] },
        PeerBody::AppendReply { round: 12, accepted: true, index: 10, term: 0, wall_ms: 5 },
        PeerBody::Heartbeat { round: 13, commit: 8 },
        PeerBody::HeartbeatReply { round: 13, follows: true, wall_ms: 6 },
        PeerBody::TimeoutNow,
        PeerBody::ReadIndex { id: 7 },
        PeerBody::ReadIndexReply { id: 7, index: 9, log_time_ms: 1_000 },
    ];
    let message = |body| PeerMessage {
        shard: SHARD,
        generation: Generation(2),
        from: ReplicaId(17),
        to: ReplicaId(34),
        term: 3,
        body,
    };
    let each: Vec<Vec<u8>> = bodies.into_iter().map(|body| encoded(|out| message(body).encode(out))).collect();
    let combined = each.concat();
    [each, vec![combined]].concat()
}

fn configuration() -> Configuration {
    let replica = |node| MemberId { store: StoreId::new(node, 0), replica: ReplicaId(u64::from(node) * 17) };
    Configuration {
        revision: 51,
        voters: vec![replica(1), replica(2)],
        learners: vec![replica(3)],
        outgoing: vec![replica(1)],
    }
}

pub fn snapshots() -> Vec<Vec<u8>> {
    let bodies = [
        SnapshotBody::Offer {
            term: 3,
            index: 10,
            index_term: 2,
            log_time_ms: 5,
            config_index: 1,
            config: configuration(),
            dropped: 1,
            tables: vec![OfferedTable { id: [4; 16], bytes: 8_192 }],
        },
        SnapshotBody::Fetch { table: [4; 16], offset: 4_096, bytes: 1_024 },
        SnapshotBody::Chunk { table: [4; 16], offset: 4_096, bytes: Bytes::from_static(b"piece") },
        SnapshotBody::Unavailable,
    ];
    let message = |body| SnapshotMessage {
        shard: SHARD,
        generation: Generation(2),
        from: ReplicaId(17),
        to: ReplicaId(34),
        snapshot: 5,
        body,
    };
    bodies.into_iter().map(|body| encoded(|out| message(body).encode(out))).collect()
}

fn sessions(seal: Option<Seal>) -> Vec<u8> {
    let mut table = Sessions::new(1 << 20);
    for (client, seq) in [(1u8, 1u64), (1, 2), (2, 1)] {
        let client = ClientId([client; 16]);
        table.begin_entry(client, 1, 1_000);
        let keyspace = KeyspaceId(1);
        let kind = OpKind::Put;
        let op = Operation { seq, expiry_ms: 60_000 + seq, keyspace, kind, key: "key", value: "value" };
        let _runs = table.apply_one(client, &op, 1_000, 10 + seq);
    }
    table.seal = seal;
    table.encode_with(&TransactionState::default())
}

pub fn identities() -> Vec<Vec<u8>> {
    let member = Membership { cluster: ClusterId([0x5a; 16]), node: NodeId(3) };
    let identity = |membership: Option<Membership>| {
        let incarnation = Incarnation(0x1122_3344_5566_7788);
        let initialized_stores = membership.map_or(0, |_| 2);
        Identity { incarnation, stores: 2, seeded: true, membership, initialized_stores, boots: 3 }
            .encode()
            .into_bytes()
    };
    [None, Some(member)].map(identity).into()
}

pub fn sections() -> Vec<Vec<u8>> {
    let keys: [&[u8]; 3] = [b"a", b"bb", b"bc"];
    let mut index = IndexBuilder::default();
    let mut grouped = IndexBuilder::default();
    let mut filter = FilterBuilder::default();
    let mut block = BlockBuilder::default();
    let mut properties = Properties::default();
    let mut previous = None;
    for (at, key) in keys.iter().enumerate() {
        let key = (KeyspaceId(1), *key);
        index.add(previous, key, at as u64 * 100, 100);
        grouped.add(previous, key, at as u64 * 4096, 100);
        grouped.add_sole_value(key, 5, NEVER_MS, at << 14);
        filter.add(at as u64 * 0x1234_5678_9abc_def1);
        let expiry_ms = if at == 1 { 1_700_000_000_000 } else { NEVER_MS };
        let record = Record { expiry_ms, ..Record::new(5, Some(b"value")) };
        block.add(key, key_hash(key.0, key.1), &record);
        properties.add(key, &record);
        previous = Some(key);
    }
    while filter.step() {}
    let compressed_block = |codec| {
        let mut block = BlockBuilder::default();
        let mut out = Vec::new();
        for n in 0..30u8 {
            let value = [n; 40];
            let record = Record::new(7 + u64::from(n), (n % 3 > 0).then_some(&value));
            block.add((KeyspaceId(1), &[b'k', n]), u64::from(n), &record);
        }
        block.finish(&TableId([3; 16]), 0, &mut Compressor::new(codec), &mut out);
        out
    };
    let claimed = |count: u8, section: Vec<u8>| [&[count], section.as_slice()].concat();
    let mut filtered = Vec::new();
    let partitions = filter.finish(&mut filtered);
    vec![
        claimed(3, encoded(|out| index.finish(IndexLayout::Flat, 0, out))),
        claimed(3, encoded(|out| grouped.finish(IndexLayout::Grouped, 0, out))),
        claimed(partitions as u8, filtered),
        claimed(1, encoded(|out| properties.encode(out))),
        claimed(
            0,
            encoded(|out| {
                block.finish(&TableId([3; 16]), 0, &mut Compressor::default(), out);
            }),
        ),
        claimed(0, compressed_block(Compression::Lz4)),
        claimed(0, compressed_block(Compression::Zstd)),
    ]
}

pub fn compressed() -> Vec<Vec<u8>> {
    let raw: Vec<u8> = (0..3000u32).map(|n| (n / 30) as u8).collect();
    let [a, b, c, _] = (raw.len() as u32).to_le_bytes();
    let encode = |codec: Compression| {
        let mut compressor = Compressor::new(codec);
        let (codec, encode) = compressor.compress(&raw).expect("repetitive data compresses");
        [&[codec.kind(), a, b, c], encode].concat()
    };
    [Compression::Lz4, Compression::Zstd].map(encode).to_vec()
}

/// Returns the seeds of the `records` target. Each is a list of overwrites ([`crate::edits`]) that corrupts fields of a
/// valid WAL: record kinds, flags and lengths, states, votes and indexes.
pub fn records() -> Vec<Vec<u8>> {
    let page = 8 * 496;
    let each = |offset: u32, bytes: &[u8]| encode_edit(0, offset, 1, bytes);
    vec![
        Vec::new(),
        each(page + 64, &[3, 3, 0, 0, 24]),
        each(2 * page + 64, &[1, 2, 0, 0, 0xff]),
        each(3 * page + 72, &[0xff; 8]),
        [each(page + 36, &[16, 0, 0, 0, 9]), each(page + 64, &[4, 3, 0, 0, 4, 0, 0, 0])].concat(),
        [each(2 * page + 24, &[0xff; 8]), each(4 * page + 64, &[7, 3, 0, 0, 24])].concat(),
        encode_edit(1, 64, 1, &[8, 3, 0, 0, 24, 0, 0, 0]),
    ]
}

/// Returns the seeds of the `tables` target: overwrites ([`crate::edits`]) that corrupt a valid SSTable's blocks,
/// trailers, index, filter, properties or footer.
pub fn tables() -> Vec<Vec<u8>> {
    let mut seeds = vec![
        encode_edit(0, 0, 0, b""),
        encode_edit(1, 12, 0, &[0xff, 0x7f]),
        [encode_edit(0, 4, 0, b"key"), encode_edit(1, 300, 0, &[8; 20])].concat(),
    ];
    for end in (1..4).map(|pages| pages * 4096 - 128) {
        seeds.push(encode_edit(0, end + 104, 0, &[1]));
        seeds.push(encode_edit(1, end - 80, 0, &[0, 0, 0, 1]));
    }
    seeds
}

/// Returns the seeds of the `manifest` target. Each is an overwrite ([`crate::edits`]) of one field of `CURRENT` or of
/// a manifest record: a header, a tree, a table or a key bound.
pub fn manifests() -> Vec<Vec<u8>> {
    vec![
        encode_edit(0, 0, 0, b"RKME"),
        encode_edit(0, 4096 + 24, 0, &[2]),
        encode_edit(0, 4096 + 32 + 8, 0, &[0xff; 8]),
        encode_edit(0, 2 * 4096 + 32 + 48 + 6 + 16, 0, &[0xff; 8]),
        encode_edit(0, 2 * 4096 + 32 + 48 + 6 + 40, 0, &[1, 1, 9]),
        encode_edit(3, 8, 0, &[2]),
    ]
}
