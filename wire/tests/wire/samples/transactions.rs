//! The samples of transactions (PROTOCOL.md §4.2, §6.17, §6.18), written by hand from the tables. The hashes come from
//! an independent XXH3 implementation.

use super::{SHARD, Sample, encoded, series, unchecksummed};
use ringkv_wire::codec::Reader;
use ringkv_wire::command::{Abort, AbortReason, Action, Command, Step, TtlChange};
use ringkv_wire::ids::{ClientId, ClusterId, KeyspaceId, Position, ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Decision, Part, PartCommand, Record, RecordKind, Writer};
use ringkv_wire::transaction::peer::{Body, Message, PartResult, Vote};
use ringkv_wire::transaction::validation::{self, Observation};
use ringkv_wire::transaction::{RangeCondition, RowDigest, Token, Transaction};
use ringkv_wire::transaction::{decode_outcome, decode_request, encode_outcome};

const KEYSPACE: KeyspaceId = KeyspaceId(3);
const OTHER_SHARD: ShardId = ShardId(0x0100_0006);

const ATTEMPT: &str = "0900000000000000 05000001 0300000000000000 1011121314151617";
const COMMAND: &str = "03000000 01000000 6b 19000000 0000 0100 0000 0000 02 01 0000 01000000 0000000000000000 70";
/// The keyspace and the key range of a range condition, which [`ROWS`] follows.
const RANGE: &str = "03000000 01000000 61 01 01000000 63";
const ROWS: &str = "01000000 aab0272d4de8a3d3";
const TOKEN: &str = "a0a1a2a3a4a5a6a7a8a9aaabacadaeaf 0600000000000000 0700000000000000 60ea000000000000";
/// The hash of the transaction in [`request`].
const DIGEST: &str = "aa628c5d0d2769dc";
const OUTCOME: &str = "00 0500000000000000 01000000 02";

pub fn samples() -> Vec<Sample> {
    queries().into_iter().chain(entries()).chain(messages()).collect()
}

fn attempt() -> AttemptId {
    AttemptId { number: 9, shard: SHARD, term: 3, cluster: AttemptId::short_cluster_id(ClusterId(series(0x10))) }
}

fn command() -> Command {
    let put = Step { key: "k".into(), action: Action::Put("p".into()), ttl: TtlChange::Clear };
    Command { conditions: Vec::new(), steps: vec![put] }
}

fn range() -> RangeCondition {
    let mut rows = RowDigest::default();
    rows.add(b"b", 7);
    RangeCondition { keyspace: KEYSPACE, range: KeyRange::new("a", "c"), rows }
}

/// Returns a part with its golden bytes.
fn part() -> (Part, String) {
    let commands = vec![PartCommand { keyspace: KEYSPACE, routing: Routing::Prefix(b'/'), command: command() }];
    let golden = format!("00000080 01000000 02 2f {COMMAND} 01000000 {RANGE} {ROWS}");
    (Part { home: Position(0x8000_0000), commands, ranges: vec![range()] }, golden)
}

fn outcome() -> WriteResult {
    WriteResult { status: Status::Ok, version: 5, output: vec![2].into() }
}

fn request() -> Vec<u8> {
    let token = Token { client: ClientId(series(0xa0)), first_open_seq: 6, seq: 7, expiry_ms: 60_000, digest: [0; 8] };
    encode_request(&(token, Transaction { commands: vec![(KEYSPACE, command())], ranges: vec![range()] }))
}

fn encode_request((token, transaction): &(Token, Transaction)) -> Vec<u8> {
    [encoded(|out| token.encode(out)), encoded(|out| transaction.encode(out))].concat()
}

fn queries() -> [Sample; 3] {
    let transaction = format!("{TOKEN} 01000000 {COMMAND} 01000000 {RANGE} {ROWS}");
    let keys = [("j".into(), Observation::Version(7)), ("k".into(), Observation::AbsentAt(8))];
    let validate = "02000000 01000000 6a 01 0700000000000000 01000000 6b 00 0800000000000000";
    [
        unchecksummed("transaction", &transaction, request(), |b| Ok(encode_request(&decode_request(b)?))),
        unchecksummed("outcome", OUTCOME, encoded(|out| encode_outcome(&outcome(), out)), |b| {
            decode_outcome(&mut Reader::new(b)).map(|outcome| encoded(|out| encode_outcome(&outcome, out)))
        }),
        unchecksummed("validate", validate, validation::encode_request(&keys).into(), |b| {
            Ok(validation::encode_request(&validation::decode_request(b)?).into())
        }),
    ]
}

fn entries() -> impl Iterator<Item = Sample> {
    let (part, part_golden) = part();
    let (token, _) = decode_request(request().into()).expect("a valid request");
    let writers = vec![Writer { shard: OTHER_SHARD, index: 8 }];
    let decide = RecordKind::Decide(Box::new(Decision { home: part.home, token, outcome: outcome(), writers }));
    let decide_golden = format!("03 00000080 {TOKEN} {DIGEST} {OUTCOME} 01000000 06000001 0800000000000000");
    let scan = RecordKind::Prepare(Part { commands: Vec::new(), ..part.clone() });
    let records = [
        ("prepare record", "02", format!("01 {part_golden}"), RecordKind::Prepare(part)),
        ("prepare record without data", "01", format!("01 00000080 00000000 01000000 {RANGE} {ROWS}"), scan),
        ("check expiry record", "00", "02 0400000000000000".into(), RecordKind::CheckExpiry { expiry_ms: 4 }),
        ("decide record", "00", decide_golden, decide),
        ("resolve record", "00", "04 0800000000000000".into(), RecordKind::Resolve { commit_index: 8 }),
        ("forget record", "00", "05".into(), RecordKind::Forget),
    ];
    records.into_iter().map(|(name, growth, fields, kind)| {
        let body = Record::encode_entry(&[Record { id: attempt(), kind }]);
        unchecksummed(name, &format!("{growth} 01000000 {ATTEMPT} {fields}"), body.into(), |b| {
            Ok(Record::encode_entry(&Record::decode_entry(b)?).into())
        })
    })
}

fn messages() -> Vec<Sample> {
    let (part, part_golden) = part();
    let store = StoreId::new(2, 1);
    let abort = Abort { reason: AbortReason::ConditionFailed, at: 2, current_version: Some(7), version: 0 };
    let commands = vec![Ok(vec![2].into()), Err(abort)];
    let result = PartResult { index: 8, expiry_ms: 4, commands, ranges: vec![range().rows] };
    let prepare = format!("02 01 0400000000000000 {part_golden}");
    let evaluated = format!(
        "03 0800000000000000 0400000000000000 02000000 00 01000000 02 01 0b000000 01 0200 0700000000000000
         01000000 {ROWS}"
    );
    let bodies = [
        ("probe", "01", Body::Probe),
        ("prepare", prepare.as_str(), Body::Prepare { epoch: 4, waits: true, part }),
        ("evaluated", evaluated.as_str(), Body::Vote(Vote::Evaluated(result))),
        ("conflict", "04", Body::Vote(Vote::Conflict)),
        ("refused", "05 1e", Body::Vote(Vote::Refused(Status::OverLimit))),
        ("check expiry", "06 0400000000000000", Body::CheckExpiry { expiry_ms: 4 }),
        ("expiry checked", "07 01", Body::ExpiryChecked { has_expired: true }),
        ("resolve", "08 0800000000000000", Body::Resolve { commit_index: 8 }),
        ("resolved", "09", Body::Resolved),
        ("inquire", "0a", Body::Inquire),
        ("pending", "0b", Body::Pending),
        ("redirect without a leader", "0c 00", Body::Redirect { leader: None }),
        ("redirect", "0c 01 02000000 0100", Body::Redirect { leader: Some(store) }),
        ("granted", "0d", Body::Granted),
        ("relay", "0e 02000000 0100 01", Body::Relay { to: store, body: Box::new(Body::Probe) }),
        ("relayed", "0f 02000000 0100 0a", Body::Relayed { from: store, body: Box::new(Body::Inquire) }),
        ("no link", "10 02000000 0100", Body::NoLink { to: store }),
    ];
    Vec::from(bodies.map(|(name, fields, body)| {
        let message = Message { from: SHARD, to: OTHER_SHARD, id: attempt(), body };
        unchecksummed(name, &format!("05000001 06000001 {ATTEMPT} {fields}"), encoded(|out| message.encode(out)), |b| {
            Message::decode_all(b).map(|all| encoded(|out| all.iter().for_each(|message| message.encode(out))))
        })
    }))
}
