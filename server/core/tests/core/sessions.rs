//! Session table tests: the rules of `wire/PROTOCOL.md` §8, canonical encoding, and decoding of corrupt input.

use proptest::prelude::*;
use ringkv_core::sessions::{ApplyDecision, ProposeDecision, Sessions, StoredState};
use ringkv_core::share::{Shares, Tenant};
use ringkv_core::transaction::{KeyWrite, PreparedWrite, TransactionState};
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::ids::{ClientId, KeyspaceId, ShardId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::AttemptId;

const ALICE: ClientId = ClientId([1; 16]);
const BOB: ClientId = ClientId([2; 16]);

fn table() -> Sessions {
    Sessions::new(1 << 20)
}

fn encode(table: &Sessions) -> Vec<u8> {
    table.encode_with(&TransactionState::default())
}

fn round_trip(table: &Sessions) -> Sessions {
    StoredState::decode(&encode(table), 1 << 20).expect("an encoded table decodes").sessions
}

fn op(seq: u64, expiry_ms: u64) -> Operation<&'static str> {
    Operation { seq, expiry_ms, keyspace: KeyspaceId(1), kind: OpKind::Put, key: "key", value: "" }
}

/// Applies an entry that contains one operation.
fn put(
    table: &mut Sessions,
    client: ClientId,
    first_open_seq: u64,
    seq: u64,
    expiry: u64,
    now: u64,
    index: u64,
) -> ApplyDecision {
    table.begin_entry(client, first_open_seq, now);
    table.apply_one(client, &op(seq, expiry), now, index)
}

fn ok(version: u64) -> WriteResult {
    WriteResult::new(Status::Ok, version)
}

#[test]
fn duplicate_operation_returns_the_recorded_result() {
    let mut t = table();
    assert_eq!(t.check(ALICE, 1, &op(1, 61_000), 1_000), ProposeDecision::Propose);
    assert_eq!(put(&mut t, ALICE, 1, 1, 61_000, 1_000, 7), ApplyDecision::Execute);
    assert_eq!(t.check(ALICE, 1, &op(1, 61_000), 1_500), ProposeDecision::Duplicate(ok(7)));
    assert_eq!(put(&mut t, ALICE, 1, 1, 61_000, 2_000, 9), ApplyDecision::Duplicate(ok(7)));
    assert_eq!(put(&mut t, BOB, 1, 1, 61_000, 2_000, 10), ApplyDecision::Execute, "sequence numbers are per client");
}

#[test]
fn other_operation_with_a_recorded_sequence_is_a_conflict() {
    let mut live = table();
    let first = op(1, 61_000);
    put(&mut live, ALICE, 1, 1, 61_000, 1_000, 7);
    let restored = round_trip(&live);
    for mut t in [live, restored] {
        let before = encode(&t);
        for other in [
            Operation { key: "kez", ..first },
            Operation { value: "v", ..first },
            Operation { key: "ke", value: "y", ..first },
            Operation { kind: OpKind::Delete, ..first },
            Operation { keyspace: KeyspaceId(2), ..first },
            Operation { expiry_ms: 61_001, ..first },
        ] {
            assert_eq!(t.check(ALICE, 1, &other, 1_000), ProposeDecision::Reject(Status::IdentityConflict));
            assert_eq!(t.apply_one(ALICE, &other, 1_000, 8), ApplyDecision::Reject(Status::IdentityConflict));
        }
        assert_eq!(encode(&t), before, "a conflict must change nothing");
        assert_eq!(t.apply_one(ALICE, &first, 1_000, 9), ApplyDecision::Duplicate(ok(7)));
    }
}

#[test]
fn retry_gets_the_recorded_abort_or_output_unless_the_output_is_large() {
    let result = |status, bytes: usize| WriteResult { status, version: 7, output: vec![9; bytes].into() };
    for (first, repeated) in [
        (result(Status::Aborted, 11), result(Status::Aborted, 11)),
        (result(Status::Ok, 1024), result(Status::Ok, 1024)),
        (result(Status::Ok, 1025), result(Status::ResultEvicted, 0)),
    ] {
        let mut live = table();
        put(&mut live, ALICE, 1, 1, 61_000, 1_000, 7);
        let without_output = live.bytes();
        live.set_result(ALICE, 1, &first);
        assert_eq!(live.bytes(), without_output + repeated.output.len());
        let restored = round_trip(&live);
        for mut t in [live, restored] {
            assert_eq!(put(&mut t, ALICE, 1, 1, 61_000, 2_000, 8), ApplyDecision::Duplicate(repeated.clone()));
            put(&mut t, ALICE, 2, 2, 61_000, 2_000, 9);
            assert_eq!(t.bytes(), without_output, "the output must be freed with its outcome");
        }
    }
}

#[test]
fn expiry_window_excludes_its_start_and_includes_its_end() {
    let mut t = table();
    for (expiry, fits) in [(10_000, false), (10_001, true), (130_000, true), (130_001, false), (u64::MAX, false)] {
        let seq = expiry;
        let checked = t.check(ALICE, 0, &op(seq, expiry), 10_000);
        let applied = put(&mut t, ALICE, 0, seq, expiry, 10_000, 5);
        match fits {
            true => assert_eq!((checked, applied), (ProposeDecision::Propose, ApplyDecision::Execute)),
            false => assert_eq!(
                (checked, applied),
                (ProposeDecision::Reject(Status::ExpiryWindow), ApplyDecision::Reject(Status::ExpiryWindow))
            ),
        }
    }
}

#[test]
fn stale_sequence_is_rejected() {
    let mut t = table();
    put(&mut t, ALICE, 1, 5, 50_000, 1_000, 1);
    put(&mut t, ALICE, 6, 6, 50_000, 1_000, 2);
    assert_eq!(t.check(ALICE, 1, &op(5, 50_000), 1_000), ProposeDecision::Reject(Status::StaleSequence));
    assert_eq!(
        put(&mut t, ALICE, 1, 5, 50_000, 1_000, 3),
        ApplyDecision::Reject(Status::StaleSequence),
        "the first open sequence never decreases"
    );
    assert_eq!(
        put(&mut t, ALICE, 9, 8, 50_000, 1_000, 4),
        ApplyDecision::Reject(Status::StaleSequence),
        "the entry's own first open sequence applies"
    );
    assert_eq!(put(&mut t, ALICE, 9, 9, 50_000, 1_000, 5), ApplyDecision::Execute);
}

#[test]
fn outcomes_expire_individually_and_the_record_with_the_last() {
    let mut t = table();
    put(&mut t, ALICE, 3, 3, 20_000, 1_000, 1);
    put(&mut t, ALICE, 3, 4, 90_000, 1_000, 2);
    assert_eq!(put(&mut t, ALICE, 3, 3, 20_000, 19_999, 3), ApplyDecision::Duplicate(ok(1)));
    assert_eq!(put(&mut t, ALICE, 3, 3, 20_000, 20_000, 4), ApplyDecision::Reject(Status::ExpiryWindow));
    assert_eq!(
        t.check(ALICE, 0, &op(2, 100_000), 89_999),
        ProposeDecision::Reject(Status::StaleSequence),
        "the record has not expired yet"
    );
    assert_eq!(t.check(ALICE, 0, &op(2, 100_000), 90_000), ProposeDecision::Propose, "the record has expired");
    t.set_log_time(90_000);
    assert_eq!(encode(&t), {
        let mut empty = table();
        empty.set_log_time(90_000);
        encode(&empty)
    });
    t.set_log_time(100_000);
    assert_eq!(t.bytes(), 0, "the expired record must be freed");
}

#[test]
fn rejected_operation_leaves_no_record() {
    let mut t = table();
    assert_eq!(put(&mut t, ALICE, 1, 1, u64::MAX, 1_000, 1), ApplyDecision::Reject(Status::ExpiryWindow));
    let mut other = table();
    other.set_log_time(1_000);
    assert_eq!(encode(&t), encode(&other));
    t.set_log_time(20_000);
    assert_eq!(t.bytes(), 0);
}

#[test]
fn full_table_rejects_new_operations_but_serves_duplicates() {
    let mut t = Sessions::new(2_000);
    let mut index = 0;
    while t.bytes() < 2_000 {
        assert_eq!(t.needs_time_advance(), t.bytes() > 1_000);
        index += 1;
        assert_eq!(
            put(&mut t, ALICE, 1, index, 50_000, 1_000, index),
            ApplyDecision::Execute,
            "apply must ignore the memory budget"
        );
    }
    assert!(!t.has_room(Tenant::CLUSTER, &Shares::default()));
    assert_eq!(t.check(ALICE, 1, &op(1, 50_000), 1_000), ProposeDecision::Duplicate(ok(1)));
    put(&mut t, ALICE, index + 1, index + 1, 50_000, 1_000, index + 1);
    assert!(t.has_room(Tenant::CLUSTER, &Shares::default()), "raising the first open sequence frees memory");
}

#[test]
fn charges_end_with_their_results_and_are_not_encoded() {
    let mut t = Sessions::new(2_000);
    let tenant = Tenant::UNKNOWN;
    let none = Shares::default();
    (1..=40).for_each(|seq| drop(put(&mut t, ALICE, 1, seq, 50_000, 1_000, seq)));
    let uncharged = encode(&t);
    t.charge(ALICE, tenant);
    assert!(!t.has_room(tenant, &none) && t.has_room(Tenant::CLUSTER, &none) && encode(&t) == uncharged);
    (1..=40).for_each(|seq| drop(put(&mut t, BOB, 1, seq, 90_000, 60_000, 40 + seq)));
    assert!(t.has_room(tenant, &none) && !t.has_room(Tenant::CLUSTER, &none));
    assert!(!t.has_room(tenant, &Shares::from_iter([(tenant, 250)])), "proposed operations count");
}

/// The bytes are written by hand from `storage/FORMAT.md` §5 and §5.2.
#[test]
fn table_with_transactions_of_release_0_3_is_read_and_written_alike() {
    let golden = "
        05000000
        01000000 0900000000000000 05000001 0300000000000000 0400000000000000 00000080 0800000000000000 04000000
            01000000 01000000 61 01000000 00
            01000000 01000000 62 02000000 01
            01000000 01000000 63 03000000 02
            01000000 01000000 64 04000000 03 0700000000000000 01000000 76
            01000000 02000000 01000000 61 01 01000000 63
        01000000 0a00000000000000 05000001 0300000000000000 0400000000000000 00000080
            01000000 06000001 0600000000000000
        0500000000000000 00000000";
    let digits = String::from_iter(golden.split_whitespace());
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    let golden = Vec::from_iter((0..digits.len()).step_by(2).map(byte));
    let mut table = StoredState::decode(&golden, 1 << 20).unwrap();
    assert_eq!(table.encode(), golden);

    let state = &mut table.transactions;
    let keyspace = KeyspaceId(1);
    assert_eq!([b"a", b"b"].map(|key| state.blocks_read(keyspace, key)), [false, true]);
    assert!(state.blocks_write(KeyspaceId(2), b"b") && state.commit_count() == 1);
    let writes = state.resolve(AttemptId { number: 9, shard: ShardId::new(1, 5), term: 3, cluster: 4 }, 8);
    let put = PreparedWrite::Put { value: "v".into(), expiry_ms: 7 };
    let write = |key: &'static str, write| KeyWrite { keyspace, key: key.into(), write };
    assert_eq!(writes[..], [write("c", PreparedWrite::Delete), write("d", put)]);
}

#[test]
fn log_time_is_monotonic() {
    let mut t = table();
    t.set_log_time(50_000);
    assert_eq!(t.check(ALICE, 1, &op(1, 50_000), 1_000), ProposeDecision::Reject(Status::ExpiryWindow));
    assert_eq!(put(&mut t, ALICE, 1, 1, 50_000, 1_000, 1), ApplyDecision::Reject(Status::ExpiryWindow));
}

/// (client, first open sequence, sequence, TTL in ms, elapsed ms)
type Step = (u8, u64, u64, u64, u64);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec((0..4u8, 0..20u64, 0..24u64, 0..130_000u64, 0..9_000u64), 0..120)
}

/// Applies `steps` as entries, starting at index `from`. With `ticks`, also advances log time before each entry, as an
/// `AdvanceTime` entry would.
fn run(table: &mut Sessions, steps: &[Step], mut now: u64, from: u64, ticks: bool) -> (Vec<ApplyDecision>, u64) {
    let mut decisions = Vec::new();
    for (i, &(client, first_open_seq, seq, ttl_ms, elapsed_ms)) in steps.iter().enumerate() {
        now += elapsed_ms;
        if ticks {
            table.set_log_time(now);
        }
        decisions.push(put(table, ClientId([client; 16]), first_open_seq, seq, now + ttl_ms, now, from + i as u64));
    }
    (decisions, now)
}

proptest! {
    #[test]
    fn decoded_table_behaves_like_the_original(before in steps(), after in steps()) {
        let mut original = table();
        let (_, now) = run(&mut original, &before, 0, 1, false);
        let mut restored = round_trip(&original);
        prop_assert_eq!(encode(&restored), encode(&original));
        let (a, _) = run(&mut original, &after, now, 1_000, false);
        let (b, _) = run(&mut restored, &after, now, 1_000, true);
        prop_assert_eq!(a, b);
        prop_assert_eq!(encode(&restored), encode(&original));
        original.set_log_time(u64::MAX);
        restored.set_log_time(u64::MAX);
        prop_assert_eq!((original.bytes(), restored.bytes()), (0, 0));
    }

    #[test]
    fn no_operation_runs_twice(all in steps()) {
        // As in the real client, each sequence number keeps the expiry of its first attempt.
        let mut t = table();
        let mut ran = std::collections::BTreeSet::new();
        let mut now = 1_000;
        for (i, &(client, first_open_seq, seq, _, elapsed_ms)) in all.iter().enumerate() {
            now += elapsed_ms;
            let expiry = 60_000 + seq * 5_000;
            if put(&mut t, ClientId([client; 16]), first_open_seq.min(seq), seq, expiry, now, i as u64) == ApplyDecision::Execute {
                prop_assert!(ran.insert((client, seq)), "sequence {} of client {} was executed twice", seq, client);
            }
        }
    }

    #[test]
    fn corrupt_encoding_never_panics(all in steps(), at in any::<usize>(), with in any::<u8>(), cut in any::<usize>()) {
        let mut t = table();
        run(&mut t, &all, 0, 1, false);
        let mut bytes = encode(&t);
        let at = at % bytes.len();
        bytes[at] ^= with;
        if let Ok(mut read) = StoredState::decode(&bytes, 1 << 20) {
            prop_assert!(bytes[0] == 1 || read.encode() == bytes, "accepted input must re-encode to the same bytes");
            read.sessions.set_log_time(u64::MAX);
        }
        bytes.truncate(cut % (bytes.len() + 1));
        let _ = StoredState::decode(&bytes, 1 << 20);
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = StoredState::decode(&bytes, 1 << 20);
    }
}
