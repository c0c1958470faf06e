//! The fuzz target for transactions: requests, validations, log records, and the messages of two-phase commit.

use crate::seeds::encoded;
use crate::wire::assert_round_trip;
use bytes::Bytes;
use ringkv_core::sessions::StoredState;
use ringkv_wire::command::{Abort, AbortReason, Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::ids::{ClientId, KeyspaceId, Position, ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Decision, Part, PartCommand, Record, RecordKind, Writer};
use ringkv_wire::transaction::peer::{Body, Message, PartResult, Vote};
use ringkv_wire::transaction::validation::{self, Observation};
use ringkv_wire::transaction::{RangeCondition, RowDigest, Token, Transaction, decode_request};

const SHARD: ShardId = ShardId::new(1, 2);
const ID: AttemptId = AttemptId { number: 5, shard: SHARD, term: 3, cluster: 7 };
const TOKEN: Token = Token { client: ClientId([9; 16]), first_open_seq: 1, seq: 2, expiry_ms: 60_000, digest: [4; 8] };

/// Decodes the input in each format. The first part of an accepted entry must also survive the session table's codec.
pub fn transaction(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    let request = decode_request(body.clone()).map(|(token, transaction)| request(&token, &transaction));
    let keys = validation::decode_request(body.clone()).map(|keys| validation::encode_request(&keys).to_vec());
    let messages = Message::decode_all(body.clone()).map(|all| encoded(|out| all.iter().for_each(|it| it.encode(out))));
    let entry = Record::decode_entry(body).map(|records| {
        if let Some(table) = records.iter().find_map(Record::part).map(table_with) {
            assert_eq!(StoredState::decode(&table, 1 << 20).map(|decoded| decoded.encode()), Ok(table));
        }
        Record::encode_entry(&records).to_vec()
    });
    [request, keys, messages, entry].map(|reencoded| assert_round_trip(bytes, reencoded)).contains(&true)
}

fn request(token: &Token, transaction: &Transaction) -> Vec<u8> {
    encoded(|out| {
        token.encode(out);
        transaction.encode(out);
    })
}

/// Returns an encoded session table that has prepared `part`, and has a commit record.
fn table_with(part: &Part) -> Vec<u8> {
    let mut table = StoredState::new(1 << 20);
    table.transactions.prepare(ID, part, 8, 1_000, true, |_, _| None);
    table.transactions.commit(SHARD, AttemptId { number: 4, ..ID }, &decision());
    table.encode()
}

fn part() -> Part {
    let step = |key: &'static str, action, ttl| Step { key: key.into(), action, ttl };
    let steps = vec![
        step("a", Action::Increment(-30), TtlChange::Keep),
        step("b", Action::Put("value".into()), TtlChange::Set(5)),
        step("c", Action::Get, TtlChange::Keep),
    ];
    let command = Command { conditions: vec![Condition { key: "d".into(), check: Check::Absent }], steps };
    let mut rows = RowDigest::default();
    rows.add(b"row", 1025);
    Part {
        home: Position(77),
        commands: vec![PartCommand { keyspace: KeyspaceId(1), routing: Routing::HashTag, command }],
        ranges: vec![RangeCondition { keyspace: KeyspaceId(2), range: KeyRange::prefix("r"), rows }],
    }
}

fn decision() -> Decision {
    let writers = vec![Writer { shard: ShardId::new(1, 3), index: 12 }];
    Decision { home: Position(77), token: TOKEN, outcome: WriteResult::new(Status::Ok, 0), writers }
}

/// Returns a seed for the target `sessions`.
pub fn session_table() -> Vec<u8> {
    table_with(&part())
}

pub fn seeds() -> Vec<Vec<u8>> {
    let Part { commands, ranges, .. } = part();
    let commands = commands.into_iter().map(|it| (it.keyspace, it.command)).collect();
    let abort = Abort { reason: AbortReason::ConditionFailed, at: 1, current_version: Some(3), version: 0 };
    let results = vec![Ok(Bytes::from_static(&[2])), Err(abort)];
    let bodies = [
        Body::Probe,
        Body::Prepare { epoch: 2, waits: true, part: part() },
        Body::Vote(Vote::Evaluated(PartResult {
            index: 8,
            expiry_ms: 9,
            commands: results,
            ranges: vec![ranges[0].rows],
        })),
        Body::Granted,
        Body::Vote(Vote::Conflict),
        Body::Vote(Vote::Refused(Status::DiskFull)),
        Body::CheckExpiry { expiry_ms: 9 },
        Body::ExpiryChecked { has_expired: true },
        Body::Resolve { commit_index: 8 },
        Body::Resolved,
        Body::Inquire,
        Body::Pending,
        Body::Relay { to: StoreId::new(2, 1), body: Box::new(Body::Inquire) },
        Body::Relayed { from: StoreId::new(3, 0), body: Box::new(Body::Pending) },
        Body::NoLink { to: StoreId::new(2, 1) },
        Body::Redirect { leader: Some(StoreId::new(2, 1)) },
    ];
    let kinds = [
        RecordKind::Prepare(part()),
        RecordKind::CheckExpiry { expiry_ms: 9 },
        RecordKind::Decide(Box::new(decision())),
        RecordKind::Resolve { commit_index: 8 },
        RecordKind::Forget,
    ];
    let keys = [("a".into(), Observation::Version(1025)), ("b".into(), Observation::AbsentAt(7))];
    let messages = bodies.map(|body| encoded(|out| Message { from: SHARD, to: SHARD, id: ID, body }.encode(out)));
    let others = [
        request(&TOKEN, &Transaction { commands, ranges }),
        validation::encode_request(&keys).to_vec(),
        Record::encode_entry(&kinds.map(|kind| Record { id: ID, kind })).to_vec(),
    ];
    messages.into_iter().chain(others).collect()
}
