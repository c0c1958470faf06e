//! Tests of the model's queries. The simulation itself compares the interpreter with the store's.

use super::*;
use bytes::Bytes;
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, Generation, KeyspaceId};
use ringkv_wire::range::KeyRange;
use ringkv_wire::status::Status;

const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Returns an operation that creates `key` if it is absent.
fn create(seq: u64, key: &'static str, ttl: TtlChange) -> Operation {
    let conditions = vec![Condition { key: key.into(), check: Check::Absent }];
    let steps = vec![Step { key: key.into(), action: Action::Put("value".into()), ttl }];
    let (key, value) = Command { conditions, steps }.encode();
    Operation { seq, expiry_ms: 60_000, keyspace: KEYSPACE, kind: OpKind::Command, key, value }
}

/// Appends an entry that is applied at 1,000 ns per index, and returns the status of each operation.
fn append(shard: &mut ShardModel, log_time_ms: u64, ops: Vec<Operation>) -> Vec<Status> {
    let index = shard.last_index() + 1;
    let mut body = Vec::new();
    Operations { client: ClientId([1; 16]), first_open_seq: 1, ops }.encode(&mut body);
    let generation = Generation(1);
    let kind = EntryKind::Operations;
    let body = Bytes::from(body);
    let entry = Entry { shard: ShardId(1), generation, term: 1, index, log_time_ms, kind, body, body_crc: 0 };
    assert_eq!(shard.append(&entry, index * 1_000, index), Ok(()));
    shard.results(index).iter().map(|result| result.status).collect()
}

#[test]
fn contents_are_known_at_every_index_and_a_failure_stays_recorded() {
    let mut shard = ShardModel::default();
    let first = create(1, "b", TtlChange::Set(50));
    let second = create(2, "b", TtlChange::Clear);
    assert_eq!(append(&mut shard, 100, vec![first, second.clone()]), [Status::Ok, Status::Aborted]);
    assert_eq!(append(&mut shard, 149, vec![create(3, "a", TtlChange::Clear)]), [Status::Ok]);
    // The key has expired, so the condition of the retry would hold now.
    assert_eq!(append(&mut shard, 150, vec![second]), [Status::Aborted]);
    let keys = |range, index| shard.range(KEYSPACE, &range, index).map(|(key, _)| key[0] as char).collect::<String>();
    assert_eq!([0, 1, 2, 3].map(|index| keys(KeyRange::all(), index)), ["", "b", "ab", "a"]);
    assert_eq!([KeyRange::new("", "b"), KeyRange::starting_at("b")].map(|range| keys(range, 2)), ["a", "b"]);
    let versions: Vec<u64> = shard.writes(KEYSPACE).iter().map(|write| write.version).collect();
    assert_eq!(versions, [1 << 10, 2 << 10]);
}

#[test]
fn index_is_current_until_a_later_one_is_published() {
    let mut shard = ShardModel::default();
    (1..=3).for_each(|seq| drop(append(&mut shard, 100, vec![create(seq, "a", TtlChange::Clear)])));
    shard.publish(2, 2_500);
    shard.publish(1, 2_600);
    assert_eq!([0, 1, 2].map(|index| shard.current_ns(index)), [0..2_500, 1_000..2_500, 2_000..u64::MAX]);
    assert_eq!([2_499, 2_500, 9_000].map(|at_ns| shard.index_at(at_ns)), [0, 2, 2]);
}
