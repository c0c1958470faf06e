//! Checks every encoder and decoder against the golden bytes derived from PROTOCOL.md, and against corrupted input.
//!
//! The golden bytes are those of releases 0.3 and 0.4, and are frozen: see `docs/operate/upgrades.md`.

use crate::samples;
use bytes::Bytes;
use proptest::prelude::*;
use ringkv_wire::access::Security;
use ringkv_wire::codec::WireError;
use ringkv_wire::command::AbortReason;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::eventual::history::{OwnerHistory, PastOwners};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{MemberId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::client::{StatusHeader, StatusRequest};
use ringkv_wire::msg::node::{decode_map_reply, encode_map_reply};
use ringkv_wire::msg::pin::Refusal;
use ringkv_wire::msg::query::QueryKind;
use ringkv_wire::ring::topology::{ClusterMap, ShardState};
use ringkv_wire::status::Status;
use std::sync::LazyLock;

/// The samples of the property tests, which would otherwise build them for every case.
static SAMPLES: LazyLock<Vec<samples::Sample>> = LazyLock::new(samples::all);

#[test]
fn encoders_produce_the_golden_bytes() {
    for sample in samples::frozen() {
        assert_eq!(sample.encoded, sample.golden, "{}", sample.name);
    }
}

#[test]
fn decoders_read_the_golden_bytes() {
    for sample in samples::frozen() {
        assert_eq!((sample.round_trip)(sample.golden.clone().into()), Ok(sample.golden), "{}", sample.name);
    }
}

#[test]
fn codes_of_release_0_3_keep_their_meaning() {
    let kinds: Vec<String> =
        (0..=u8::MAX).flat_map(Kind::from_u8).map(|kind| format!("{}:{kind:?}", kind as u8)).collect();
    let frozen = "1:Write 2:WriteReply 3:Read 4:ReadReply 5:Map 6:MapReply 7:Status 8:StatusReply 9:Refused 10:Admin \
        11:AdminReply 12:Progress 13:Query 14:QueryReply 16:Peer 17:Snapshot 18:Meta 19:Eventual 20:EventualReply \
        21:Replication 22:Heartbeat 23:Greeting 24:Transaction";
    assert!(kinds.join(" ").starts_with(frozen), "{kinds:?}");
    let all_statuses = || (0..=u8::MAX).filter_map(Status::from_u8);
    let statuses = Vec::from_iter(all_statuses().map(|status| format!("{status:?}")));
    let frozen = "Ok NotLeader Moved Busy Expired ExpiryWindow StaleSequence DiskFull StoreFailed Unknown Malformed \
        TooLarge Unreadable ResultEvicted UnknownKeyspace Starting IdentityConflict Aborted WrongMode BadQuorum \
        BadContext ObjectFull Underreplicated NoQuorum ContextAhead Overflow Forbidden \
        PinLost Locked ParticipantDown OverLimit RetryUnsafe";
    assert!(statuses.join(" ").starts_with(frozen), "{statuses:?}");
    assert!((0..).zip(all_statuses()).all(|(code, status)| status as u8 == code));

    use EntryKind as E;
    let entries = [E::Empty, E::Operations, E::Configuration, E::AdvanceTime, E::Map, E::Watch, E::Objects, E::Split];
    assert_eq!(entries.map(|it| it as u8), [1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!([E::Verify, E::Expire, E::Cut, E::Transactions, E::Sweep].map(|it| it as u8), [9, 10, 11, 12, 13]);
    use QueryKind as Q;
    let queries = [Q::Scan, Q::Watch, Q::Lock, Q::Pin, Q::PinnedScan, Q::Transaction, Q::Validate];
    assert_eq!(queries.map(|it| it as u8), [1, 2, 3, 4, 5, 6, 7]);
    use AbortReason as A;
    let reasons = [A::ConditionFailed, A::NotANumber, A::Overflow, A::ValueTooLarge, A::RangeChanged];
    assert_eq!(reasons.map(|it| it as u8), [1, 2, 3, 4, 5]);
    use Refusal as R;
    let refusals = [R::HeldRecently, R::TooMany, R::NoMemory, R::NoSpace, R::Interrupted, R::Locked];
    assert_eq!(refusals.map(|it| it as u8), [2, 3, 4, 5, 6, 7]);
    assert_eq!([StatusRequest::Clock.body(), StatusRequest::Usage.body()], [[1], [2]]);
}

/// A truncated input must either fail to decode or re-encode to exactly the same bytes.
#[test]
fn truncated_input_is_rejected_or_round_trips() {
    for sample in samples::all() {
        for len in 0..sample.golden.len() {
            let cut = &sample.golden[..len];
            match (sample.round_trip)(Bytes::copy_from_slice(cut)) {
                Ok(reencoded) => assert_eq!(reencoded, cut, "{} truncated to {len} bytes", sample.name),
                Err(error) => assert!(!error.to_string().is_empty()),
            }
            if sample.checksummed {
                assert!(
                    (sample.round_trip)(Bytes::copy_from_slice(cut)).is_err(),
                    "{} truncated to {len} bytes",
                    sample.name
                );
            }
        }
    }
}

#[test]
fn bit_flips_are_rejected_or_round_trip() {
    for sample in samples::all() {
        for at in 0..sample.golden.len() {
            for flip in [1u8, 0x10, 0x80, 0xff] {
                let mut bad = sample.golden.clone();
                bad[at] ^= flip;
                match (sample.round_trip)(bad.clone().into()) {
                    Err(_) => {}
                    Ok(_) if sample.checksummed => panic!("{}: corruption of byte {at} was not detected", sample.name),
                    // An unrecognized status decodes as `Unknown`, so a reply may not round-trip exactly.
                    Ok(reencoded) if sample.name.ends_with("reply") || sample.name == "rejection" => {
                        assert_eq!(reencoded.len(), bad.len(), "{}: byte {at} flipped", sample.name);
                    }
                    Ok(reencoded) => assert_eq!(reencoded, bad, "{}: byte {at} flipped", sample.name),
                }
            }
        }
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    for sample in samples::all() {
        // A hello or a frame is followed by the next frame, and a chunk extends to the end of its message.
        if ["hello", "frame", "chunk"].contains(&sample.name) {
            continue;
        }
        let mut long = sample.golden.clone();
        long.push(0);
        assert!((sample.round_trip)(long.into()).is_err(), "{}", sample.name);
    }
}

#[test]
fn inconsistent_maps_are_rejected() {
    type Change = fn(&mut ClusterMap);
    let cases: [(&str, Change); 17] = [
        ("epoch", |map| map.epoch = u64::MAX),
        ("next node ID", |map| map.next_node.0 = 2),
        ("keyspace ID", |map| map.next_keyspace.0 = 2),
        ("order of nodes", |map| map.nodes.reverse()),
        ("order of keyspaces", |map| map.keyspaces.reverse()),
        ("order of pools", |map| map.pools.reverse()),
        ("order of shards", |map| map.shards.swap(1, 2)),
        ("pool of a keyspace", |map| map.keyspaces[0].pool = 0),
        ("pool of a keyspace", |map| map.keyspaces[0].pool = 2),
        ("range of shard", |map| map.shards[1].start.0 = 1),
        ("ranges of pool", |map| _ = map.shards.pop()),
        ("children of shard", |map| map.shards[1].state = ShardState::Splitting),
        ("split of shard", |map| map.shards[0].state = ShardState::Splitting),
        ("pool of a shard", |map| _ = map.pools.remove(0)),
        ("node of a replica", |map| map.shards[0].replicas[0].store.store = 1),
        ("duplicate replica on node", |map| map.shards[1].replicas[0].store = StoreId::new(2, 1)),
        ("duplicate replica on node", |map| map.shards[2].replicas[0].store = StoreId::new(1, 0)),
    ];
    let decode_changed = |change: Change| {
        let mut map = samples::map();
        let mut bytes = Vec::new();
        change(&mut map);
        map.encode(&mut bytes);
        ClusterMap::decode(bytes.into())
    };
    for (expected, change) in cases {
        let result = decode_changed(change);
        assert!(
            matches!(result, Err(WireError::InvalidValue { what, .. }) if what == expected),
            "{expected}: {result:?}"
        );
    }
    // A replica may move between the stores of one node, and a reset store may replace its own lost replica.
    assert!(decode_changed(|map| map.shards[2].replicas[1].store = StoreId::new(2, 0)).is_ok());
    assert!(decode_changed(|map| map.shards[2].replicas[1].store = StoreId::new(2, 1)).is_ok());
}

#[test]
fn map_for_a_client_has_its_version_and_no_secret_but_its_own_token() {
    let map = ClusterMap { version: 13, ..samples::access::secured_map() };
    let mut full = Vec::new();
    let mut copy = Vec::new();
    let own = map.security.as_ref().unwrap().tokens[1].clone();
    map.encode(&mut full);
    map.encode_for_client(&full, 12, Some(&own), &mut copy);
    let mut visible = Security { tokens: vec![own], ..Security::default() };
    visible.trust.revision = 7;
    assert_eq!(ClusterMap::decode(copy.into()), Ok(ClusterMap { version: 12, security: Some(visible.into()), ..map }));
}

#[test]
fn map_for_a_client_has_only_the_size_limits_that_its_token_may_see() {
    let mut map = samples::access::secured_map();
    let mut full = Vec::new();
    let [own, other] = [0, 1].map(|at| map.keyspaces[at].clone());
    map.size_limits.bytes = [(own.name.clone(), 1 << 20), (other.name, 2 << 20)].into();
    map.size_limits.full = [own.id, other.id].into();
    map.encode(&mut full);
    assert_eq!(ClusterMap::decode(full.clone().into()).as_ref(), Ok(&map));
    for (grant, visible) in [("monitor".into(), 2), (format!("read:{}", own.name), 1)] {
        let mut token = map.security.as_ref().unwrap().tokens[1].clone();
        let mut copy = Vec::new();
        token.grants = vec![grant.parse().unwrap()];
        map.encode_for_client(&full, 12, Some(&token), &mut copy);
        let limits = ClusterMap::decode(copy.into()).unwrap().size_limits;
        assert_eq!((limits.bytes.len(), limits.full.len()), (visible, visible), "{grant}");
    }
}

#[test]
fn owner_histories_end_the_map_of_version_14() {
    let plain = ClusterMap { version: 14, ..samples::map() };
    let members = vec![MemberId { store: StoreId::new(2, 1), replica: ReplicaId(3) }];
    let past = vec![PastOwners { revision: 5, size: 3, members, gone_revision: 7 }];
    let owner_histories = [(ShardId(4), OwnerHistory { stale_revision: 6, past })].into();
    let map = ClusterMap { owner_histories, ..plain.clone() };
    let [mut start, mut full] = [Vec::new(), Vec::new()];
    plain.encode(&mut start);
    map.encode(&mut full);
    let tail = "00000000 00000000 04000000 0600000000000000 01000000 0500000000000000 03 \
                01000000 02000000 0100 0300000000000000 0700000000000000";
    assert_eq!(ringkv_wire::hex::encode(&full[start.len()..]), tail.replace(' ', ""));
    for (version, expected) in [(14, &map), (13, &plain)] {
        let mut copy = Vec::new();
        map.encode_for_client(&full, version, None, &mut copy);
        assert_eq!(ClusterMap::decode(copy.into()), Ok(ClusterMap { version, ..expected.clone() }));
    }
}

#[test]
fn stored_map_from_before_release_0_3_counts_as_one_of_version_12() {
    for version in 8..=11 {
        let mut bytes = Vec::new();
        ClusterMap { version, ..samples::map() }.encode(&mut bytes);
        assert_eq!(ClusterMap::decode_stored(bytes.into()), Ok(ClusterMap { version: 12, ..samples::map() }));
    }
}

#[test]
fn peers_and_clusters_from_before_release_0_3_are_refused() {
    for version in 8..=11 {
        let refusal = WireError::UnsupportedVersion { got: version };
        assert!(refusal.to_string().contains("needs a full stop"), "{refusal}");
        let hello = Hello { versions: (8, version), ..samples::access::client_hello() };
        assert_eq!(Hello::decode(&hello.encode()), Err(refusal));
        let mut reply = Vec::new();
        encode_map_reply(&StatusHeader::new(Status::Ok), Some(&ClusterMap { version, ..samples::map() }), &mut reply);
        assert_eq!(decode_map_reply(reply.into()), Err(refusal));
    }
}

#[test]
fn reply_to_a_hello_never_echoes_the_token() {
    let reply = Hello { status: HandshakeStatus::BadToken, ..samples::access::client_hello() };
    assert_eq!(Hello::decode(&reply.encode()), Ok(Hello { token: None, ..reply }));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]

    /// Random input must either fail to decode or re-encode to the same bytes.
    #[test]
    fn random_bytes_are_rejected_or_round_trip(which in any::<prop::sample::Index>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let sample = which.get(&SAMPLES);
        if let Ok(reencoded) = (sample.round_trip)(noise.clone().into()) {
            prop_assert!(sample.name.ends_with("reply") || reencoded == noise, "{}", sample.name);
        }
    }

    /// An arbitrary count or length field must not cause a panic or an allocation of that size.
    #[test]
    fn arbitrary_length_fields_never_panic(which in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(), number in any::<u32>()) {
        let sample = which.get(&SAMPLES);
        let mut bad = sample.golden.clone();
        let at = at.index(bad.len() - 4);
        bad[at..at + 4].copy_from_slice(&number.to_le_bytes());
        if let Ok(reencoded) = (sample.round_trip)(bad.clone().into()) {
            prop_assert_eq!(reencoded.len(), bad.len(), "{}", sample.name);
        }
    }
}
