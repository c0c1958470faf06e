//! The samples of commands (PROTOCOL.md §4.1, §6.1) and of queries (§6.10 to §6.12), written by hand from the tables.
//!
//! Several of them end with a payload of any length, so they take no part in the tests of truncated input.

use super::{GENERATION, SHARD, Sample, encoded, unchecksummed};
use ringkv_wire::command::*;
use ringkv_wire::ids::{KeyspaceId, StoreId};
use ringkv_wire::msg::client::{ReadLevel, RequestHeader};
use ringkv_wire::msg::lock::{LockRequest, QueueReply};
use ringkv_wire::msg::pin::{PinId, PinPoint, PinReply, PinRequest, PinStep, PinnedScan, Refusal};
use ringkv_wire::msg::query::{Query, QueryKind, QueryRequest};
use ringkv_wire::msg::scan::{ScanNext, ScanReply, ScanRequest, ScanRow};
use ringkv_wire::msg::watch::{
    Change, Changes, DueTimers, PollReply, PollRequest, Sweep, SweptRow, Timer, WatchedKeyspaces,
};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::WatchSetting;
use ringkv_wire::value::Value;
use std::time::Duration;

const SETTING: WatchSetting = WatchSetting { since_epoch: 4, retention_ms: 1000 };

pub fn samples() -> Vec<Sample> {
    commands()
        .into_iter()
        .chain(scans())
        .chain(watches())
        .chain(expiries())
        .chain(sweeps())
        .chain(locks())
        .chain(pins())
        .collect()
}

fn commands() -> [Sample; 3] {
    let checks = [Check::Version(7), Check::Value("v".into()), Check::Absent, Check::Present];
    let conditions = checks.map(|check| Condition { key: "k".into(), check }).into();
    let steps = [
        (Action::Get, TtlChange::Keep),
        (Action::Put("p".into()), TtlChange::Clear),
        (Action::Delete, TtlChange::Keep),
        (Action::Increment(-2), TtlChange::SetIfNone(5)),
        (Action::Append("a".into()), TtlChange::Keep),
        (Action::Touch, TtlChange::Set(6)),
    ];
    let steps = steps.map(|(action, ttl)| Step { key: "j".into(), action, ttl }).into();
    let command = "
        0400 0600 0300 0000
        01 00 0000 00000000 0700000000000000  02 00 0000 01000000 0000000000000000 76
        03 00 0000 00000000 0000000000000000  04 00 0000 00000000 0000000000000000
        01 00 0100 00000000 0000000000000000 6a  02 01 0100 01000000 0000000000000000 6a 70
        03 00 0100 00000000 0000000000000000 6a  04 03 0100 08000000 0500000000000000 6a feffffffffffffff
        05 00 0100 01000000 0000000000000000 6a 61  06 02 0100 00000000 0600000000000000 6a";
    let value = Value { value: "v".into(), version: 7, ttl: Some(Duration::from_millis(6)) };
    let changed = [StepResult::Done, StepResult::Changed(false), StepResult::Changed(true)];
    let results = [changed, [StepResult::Number(-2), StepResult::Value(None), StepResult::Value(Some(value))]].concat();
    let output = "00 01 02 03 feffffffffffffff 04 05 0700000000000000 0600000000000000 01000000 76";
    let abort = Abort { reason: AbortReason::ConditionFailed, at: 2, current_version: Some(7), version: 0 };
    [
        unchecksummed("command", command, Command { conditions, steps }.encode().1.into(), |b| {
            Ok(Command::decode(&"k".into(), b)?.encode().1.into())
        }),
        unchecksummed("step results", output, encode_results(&results).into(), |b| {
            Ok(encode_results(&decode_results(b, 6)?).into())
        }),
        unchecksummed("abort", "01 0200 0700000000000000", abort.encode().into(), |b| {
            Ok(Abort::decode(b, 0)?.encode().into())
        }),
    ]
}

fn scans() -> [Sample; 4] {
    let scan = ScanRequest {
        range: KeyRange::new("a", "c"),
        rows: 7,
        bytes: 9,
        keys_only: true,
        oversized_start: false,
        reverse: false,
    };
    let reverse = ScanRequest { range: KeyRange::all(), keys_only: false, reverse: true, ..scan };
    let header = RequestHeader { shard: SHARD, generation: GENERATION, epoch: 4, deadline_ms: 1500, attempt: 1 };
    let query = Query { shard: SHARD, keyspace: KeyspaceId(3), kind: QueryKind::Scan, payload: "p".into() };
    let request = QueryRequest { header, level: ReadLevel::Linearizable, min_index: 0, query };
    let row = ScanRow { key: "a".into(), value: "v".into(), version: 3, ttl_ms: 4 };
    let page = ScanReply { rows: vec![row], next: Some(ScanNext { key: "b".into(), row_bytes: 5 }) };
    let query = "05000001 02000000 0400000000000000 dc050000 0100 01 01 03000000 00000000 70";
    let rows = "0100 01000000 0300000000000000 0400000000000000 61 76 0000 05000000 0100 62";
    [
        unchecksummed("query", query, encoded(|out| request.encode(out)), |b| {
            QueryRequest::decode(b).map(|request| encoded(|out| request.encode(out)))
        }),
        unchecksummed("scan", "07000000 09000000 01 01000000 61 01 01000000 63", scan.encode().into(), |b| {
            Ok(ScanRequest::decode(b)?.encode().into())
        }),
        unchecksummed("reverse scan", "07000000 09000000 04 00000000 00", reverse.encode().into(), |b| {
            Ok(ScanRequest::decode(b)?.encode().into())
        }),
        unchecksummed("scan page", rows, page.encode().into(), |b| Ok(ScanReply::decode(b)?.encode().into())),
    ]
}

fn locks() -> [Sample; 2] {
    let request = LockRequest { place: 9, wait_ms: 2, owner: [0x30; 32], key: "k".into() };
    let wait = "0900000000000000 0200 00 3030303030303030 3030303030303030 3030303030303030 3030303030303030 6b";
    let reply = QueueReply { place: 9, may_proceed: true };
    [
        unchecksummed("wait for a turn", wait, request.encode(), |b| Ok(LockRequest::decode(b)?.encode())),
        unchecksummed("turn", "0900000000000000 01", reply.encode(), |b| Ok(QueueReply::decode(b)?.encode())),
    ]
}

fn watches() -> [Sample; 3] {
    let poll = PollRequest { since_epoch: 4, from: 9, may_wait: true, range: KeyRange::all() };
    let delete = Change { version: 7, ttl_ms: None, key: b"k", value_bytes: None, is_expiry: false };
    let changes =
        Changes { setting: SETTING, next: 10, is_partial: false, encoded: encoded(|out| delete.encode(out)).into() };
    let watched =
        WatchedKeyspaces { epoch: 5, keyspaces: vec![(KeyspaceId(3), SETTING)], has_timers: false, has_sweeps: false };
    let reply = "00 0400000000000000 e803000000000000 0a00000000000000
        0700000000000000 0000000000000000 ffffffff 0100 6b";
    let entry = "0500000000000000 01000000 03000000 0400000000000000 e803000000000000";
    [
        unchecksummed(
            "poll",
            "0400000000000000 0900000000000000 01 00000000 00",
            encoded(|out| poll.encode(out)),
            |b| PollRequest::decode(b).map(|poll| encoded(|out| poll.encode(out))),
        ),
        unchecksummed("changes", reply, encoded(|out| PollReply::Changes(changes).encode(out)), |b| {
            PollReply::decode(b).map(|reply| encoded(|out| reply.encode(out)))
        }),
        unchecksummed("watch settings", entry, encoded(|out| watched.encode(out)), |b| {
            WatchedKeyspaces::decode_entry(b).map(|watched| encoded(|out| watched.encode(out)))
        }),
    ]
}

fn expiries() -> [Sample; 3] {
    let watched = WatchedKeyspaces { epoch: 5, keyspaces: Vec::new(), has_timers: true, has_sweeps: false };
    let due = DueTimers { keyspace: KeyspaceId(3), timers: vec![Timer { expiry_ms: 9, key: "k".into() }] };
    let put = Change { version: 7, ttl_ms: Some(0), key: b"k", value_bytes: Some(0), is_expiry: false };
    let expiry = Change { version: 8, ttl_ms: None, value_bytes: None, is_expiry: true, ..put };
    let changes = "0700000000000000 ffffffffffffffff 00000000 0100 6b
        0800000000000000 0000000000000000 feffffff 0100 6b";
    fn encode(changes: [Change<'_>; 2]) -> Vec<u8> {
        encoded(|out| changes.iter().for_each(|change| change.encode(out)))
    }
    [
        unchecksummed("settings with timers", "0500000000000000 0000 0100", encoded(|out| watched.encode(out)), |b| {
            WatchedKeyspaces::decode_entry(b).map(|watched| encoded(|out| watched.encode(out)))
        }),
        unchecksummed("due timers", "03000000 01000000 0900000000000000 0100 6b", due.encode(), |b| {
            Ok(DueTimers::decode(b)?.encode())
        }),
        unchecksummed("expired put", changes, encode([put, expiry]), |b| {
            let mut rest = &b[..];
            Ok(encode([Change::decode(&mut rest)?, Change::decode(&mut rest)?]))
        }),
    ]
}

fn sweeps() -> [Sample; 2] {
    let watched = WatchedKeyspaces { epoch: 5, keyspaces: Vec::new(), has_timers: true, has_sweeps: true };
    let rows = vec![SweptRow { key: "k".into(), expiry_ms: 9, value_bytes: 2 }];
    let sweep = Sweep { keyspace: KeyspaceId(3), read_index: 7, ends_retention_change: true, rows };
    let golden = "03000000 0700000000000000 01 01000000 01 6b 0900000000000000 02000000";
    [
        unchecksummed("settings with sweeps", "0500000000000000 0000 0300", encoded(|out| watched.encode(out)), |b| {
            WatchedKeyspaces::decode_entry(b).map(|watched| encoded(|out| watched.encode(out)))
        }),
        unchecksummed("sweep", golden, sweep.encode(), |b| Ok(Sweep::decode(b)?.encode())),
    ]
}

fn pins() -> [Sample; 11] {
    let at = PinPoint { id: PinId(9), index: 7, log_time_ms: 5 };
    let step = |name, golden, step| {
        unchecksummed(name, golden, PinRequest { id: at.id, step }.encode().into(), |b| {
            Ok(PinRequest::decode(b)?.encode().into())
        })
    };
    let reply = |name, golden, reply: PinReply| {
        unchecksummed(name, golden, reply.encode().into(), |b| Ok(PinReply::decode(b)?.encode().into()))
    };
    let pinned = PinReply::Pinned { store: StoreId::new(2, 1), index: 7, log_time_ms: 5, wall_ms: 4 };
    let range = KeyRange::all();
    let request = ScanRequest { range, rows: 2, bytes: 3, keys_only: false, oversized_start: true, reverse: false };
    let scan = "0900000000000000 0700000000000000 0500000000000000 02000000 03000000 02 00000000 00";
    [
        step("probe", "0900000000000000 01", PinStep::Probe),
        step("hold", "0900000000000000 02", PinStep::Hold),
        step("resume", "0900000000000000 03", PinStep::Resume),
        step("take", "0900000000000000 04", PinStep::Take),
        step("take stale", "0900000000000000 05", PinStep::TakeStale),
        step("renewal", "0900000000000000 06 e8030000", PinStep::Renew { lease_ms: 1000 }),
        reply("step done", "00", PinReply::Done),
        reply("pinned", "01 02000000 0100 0700000000000000 0500000000000000 0400000000000000", pinned),
        reply("pin refused", "06", PinReply::Refused(Refusal::Interrupted)),
        unchecksummed("cut", "0900000000000000", at.id.encode().into(), |b| Ok(PinId::decode(b)?.encode().into())),
        unchecksummed("pinned scan", scan, PinnedScan { at, request }.encode().into(), |b| {
            Ok(PinnedScan::decode(b)?.encode().into())
        }),
    ]
}
