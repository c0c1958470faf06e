//! Checks the status reply and the admin and meta messages against the JSON texts of PROTOCOL.md §6.3, §6.7 and §6.8.

use ringkv_wire::access::{Grant, NodeKey, Right, TokenHash, TokenInfo, Trust};
use ringkv_wire::codec::WireError;
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::ids::{KeyspaceId, NodeId, ReplicaId, ShardId, StoreId};
use ringkv_wire::limits::ADMIN_REQUEST_BYTES_MAX;
use ringkv_wire::msg::admin::*;
use ringkv_wire::msg::meta::{ClockReading, MetaMessage, RangeDigest, StoreReport};
use ringkv_wire::msg::recovery::{Description, Fate, RecoveryReport, Replica, ShardRecovery};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{NodeInfo, NodeProfile};
use ringkv_wire::store_status::{KeyspaceLoad, KeyspaceSize, Role, ShardStatus, StoreStatus, Usage};

fn text(encode: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut out = Vec::new();
    encode(&mut out);
    String::from_utf8(out).expect("JSON is UTF-8")
}

fn commands() -> Vec<(Command, &'static str)> {
    let profile = NodeInfo::new(NodeId(5), "db1:7400".parse().expect("a valid address"), 2).profile();
    let create = |routing| Command::CreateKeyspace {
        name: "k".into(),
        routing,
        replicas: Some(5),
        shards: None,
        watch_ms: None,
        eventual: None,
    };
    vec![
        (
            Command::Init(InitOptions { nodes: Some(3), ..InitOptions::default() }),
            r#"{"init":{"nodes":3,"replicas":null,"shards":null,
                "settings":{"replace_after_ms":null,"move_bytes_per_s":null,"paused":null}}}"#,
        ),
        (
            Command::Join(NodeProfile { versions: (10, 11), ..profile }),
            r#"{"join":{"name":"db1:7400","incarnation":5,"address":"db1:7400","client_address":null,
                "weight":100,"rack":"","stores":2,"versions":[10,11]}}"#,
        ),
        (Command::Activate(NodeId(2)), r#"{"activate":2}"#),
        (Command::Remove(NodeId(2)), r#"{"remove":2}"#),
        (create(Routing::Whole), r#"{"create_keyspace":{"name":"k","routing":"whole","replicas":5,"shards":null}}"#),
        (
            create(Routing::HashTag),
            r#"{"create_keyspace":{"name":"k","routing":"hash_tag","replicas":5,"shards":null}}"#,
        ),
        (
            create(Routing::Prefix(b'/')),
            r#"{"create_keyspace":{"name":"k","routing":{"prefix":47},"replicas":5,"shards":null}}"#,
        ),
        (
            Command::AlterKeyspace { name: "k".into(), replicas: 5, whole_pool: true },
            r#"{"alter_keyspace":{"name":"k","replicas":5,"whole_pool":true}}"#,
        ),
        (
            Command::WatchKeyspace { name: "k".into(), retention_ms: Some(1000) },
            r#"{"watch_keyspace":{"name":"k","retention_ms":1000}}"#,
        ),
        (
            Command::EnsureKeyspace { name: "k".into(), routing: Routing::Whole, eventual: None },
            r#"{"ensure_keyspace":{"name":"k","routing":"whole"}}"#,
        ),
        (Command::DropKeyspace { name: "k".into(), id: None }, r#"{"drop_keyspace":{"name":"k"}}"#),
        (
            Command::Configure(SettingsChange { paused: Some(true), ..SettingsChange::default() }),
            r#"{"configure":{"replace_after_ms":null,"move_bytes_per_s":null,"paused":true}}"#,
        ),
        (Command::Compact, r#""compact""#),
        (Command::Verify, r#""verify""#),
        (Command::PlanRecovery { lost: vec![NodeId(3)] }, r#"{"plan_recovery":{"lost":[3]}}"#),
        (Command::Recover { lost: vec![NodeId(3)], digest: 7 }, r#"{"recover":{"lost":[3],"digest":7}}"#),
        (
            Command::DropKeyspace { name: "k".into(), id: Some(KeyspaceId(3)) },
            r#"{"drop_keyspace":{"name":"k","id":3}}"#,
        ),
        (Command::LimitKeyspace { name: "k".into(), bytes: Some(5) }, r#"{"limit_keyspace":{"name":"k","bytes":5}}"#),
        (Command::EvictLeaders { node: NodeId(2), evicted: true }, r#"{"evict_leaders":{"node":2,"evicted":true}}"#),
        (Command::Plan(vec![Command::Drain(NodeId(2))]), r#"{"plan":[{"drain":2}]}"#),
    ]
}

fn eventual_commands() -> Vec<(Command, &'static str)> {
    let create = Command::CreateKeyspace {
        name: "k".into(),
        routing: Routing::Whole,
        replicas: None,
        shards: None,
        watch_ms: None,
        eventual: Some(EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: Some(1) }),
    };
    vec![
        (
            create,
            r#"{"create_keyspace":{"name":"k","routing":"whole","replicas":null,"shards":null,
                "eventual":{"resolve":"lww","read_quorum":null,"write_quorum":1}}}"#,
        ),
        (
            Command::SetQuorums { name: "k".into(), read_quorum: Some(3), write_quorum: None },
            r#"{"set_quorums":{"name":"k","read_quorum":3,"write_quorum":null}}"#,
        ),
        (Command::ForceRemove(NodeId(2)), r#"{"force_remove":2}"#),
        (Command::RecordRestore(Default::default()), r#"{"record_restore":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,0]}"#),
        (Command::RecordBackup, r#""record_backup""#),
        (Command::RaiseVersions { first_index: 7, next_keyspace: None }, r#"{"raise_versions":{"first_index":7}}"#),
        (Command::LeaseRestart { holder: 7, ttl_ms: 9 }, r#"{"lease_restart":{"holder":7,"ttl_ms":9}}"#),
        (Command::AcceptClock { step_ms: -5 }, r#"{"accept_clock":{"step_ms":-5}}"#),
        (Command::Repair, r#""repair""#),
    ]
}

fn access_commands() -> Vec<(Command, &'static str)> {
    let hash = TokenHash([0xab; 32]);
    let grants = vec![Grant::keyspace(Right::Read, "k"), Grant::cluster(Right::Join)];
    vec![
        (
            Command::CreateToken {
                name: "t".into(),
                hash,
                grants,
                ttl_ms: Some(5),
                joins: Some(2),
                origin: Some(NodeId(3)),
            },
            r#"{"create_token":{"name":"t","hash":"abababababababababababababababababababababababababababababababab",
                "grants":["read:k","join"],"ttl_ms":5,"joins":2,"origin":3}}"#,
        ),
        (Command::RevokeToken { name: "t".into(), force: false }, r#"{"revoke_token":{"name":"t","force":false}}"#),
        (Command::ListTokens, r#""list_tokens""#),
        (Command::Rotate { force: true }, r#"{"rotate":{"force":true}}"#),
        (
            Command::Evict { node: NodeId(3), force: false, keep_tokens: true },
            r#"{"evict":{"node":3,"force":false,"keep_tokens":true}}"#,
        ),
        (Command::RecordRepin { hashes: Vec::new(), revision: 2 }, r#"{"record_repin":{"hashes":[],"revision":2}}"#),
        (
            Command::ReplaceTrust {
                trust: Trust { revision: 2, outdated_before: 1, bytes: b"key".to_vec() },
                authorities: Vec::new(),
            },
            r#"{"replace_trust":{"trust":{"revision":2,"outdated_before":1,"bytes":"a2V5"},"authorities":[]}}"#,
        ),
    ]
}

fn compact(golden: &str) -> String {
    golden.split_whitespace().collect()
}

#[test]
fn admin_requests_match_their_golden_text() {
    for (command, golden) in commands().into_iter().chain(eventual_commands()).chain(access_commands()) {
        let request = AdminRequest { id: u64::MAX, command, ticket: None };
        let golden = format!(r#"{{"id":18446744073709551615,"command":{}}}"#, compact(golden));
        assert_eq!(text(|out| request.encode(out)), golden);
        assert_eq!(AdminRequest::decode(golden.as_bytes()), Ok(request));
        assert!((0..golden.len()).all(|len| AdminRequest::decode(&golden.as_bytes()[..len]).is_err()), "{golden}");
    }
}

#[test]
fn admin_replies_match_their_golden_text() {
    let shard = ShardId::new(1, 2);
    let to = Some(StoreId::new(4, 1));
    let running = vec![MoveReport { shard, from: None, to, reason: "missing".into(), bytes: 9, copied_bytes: 3 }];
    let verified = ShardVerification { shard, keys: 7, differing: to.into_iter().collect(), unchecked: [].into() };
    let token = TokenInfo::new("t".into(), TokenHash([0xab; 32]), vec![Grant::cluster(Right::Join)]);
    let token = TokenInfo { joins_left: Some(2), origin: Some(NodeId(3)), pinned_revision: 4, ..token };
    let fate = Fate::Salvaged { log_time_ms: Some(5) };
    let salvaged = ShardRecovery { shard, fate, store: StoreId::new(4, 1), is_corrupt: false };
    let replies = [
        (
            AdminReply::Recovery(RecoveryReport { epoch: 9, shards: vec![salvaged], ..RecoveryReport::default() }),
            r#"{"recovery":{"epoch":9,"shards":[{"shard":16777218,"fate":{"salvaged":{"log_time_ms":5}},
                "store":{"node":4,"store":1},"is_corrupt":false}],
                "unavailable":[],"silent_nodes":[],"corrupt_stores":[]}}"#,
        ),
        (AdminReply::Renew(Ticket { term: 2, issued_ns: 5 }), r#"{"renew":{"term":2,"issued_ns":5}}"#),
        (
            AdminReply::Verification(VerificationReport { is_running: true, shards: vec![verified] }),
            r#"{"verification":{"is_running":true,"shards":[{"shard":16777218,"keys":7,
                "differing":[{"node":4,"store":1}],"unchecked":[]}]}}"#,
        ),
        (
            AdminReply::Tokens(vec![token]),
            r#"{"tokens":[{"name":"t","hash":"abababababababababababababababababababababababababababababababab",
                "grants":["join"],"created_ms":0,"expires_ms":null,"joins_left":2,"origin":3,"pinned_revision":4}]}"#,
        ),
        (AdminReply::Done { epoch: 9 }, r#"{"done":{"epoch":9}}"#),
        (
            AdminReply::Plan(PlanReport { epoch: 9, unsettled: 1, running, ..PlanReport::default() }),
            r#"{"plan":{"epoch":9,"paused":false,"unsettled":1,"running":[{"shard":16777218,"from":null,
                "to":{"node":4,"store":1},"reason":"missing","bytes":9,"copied_bytes":3}],
                "pending":[],"down":[],"obstacles":[]}}"#,
        ),
        (AdminReply::Refused("no".into()), r#"{"refused":"no"}"#),
        (AdminReply::Unavailable("later".into()), r#"{"unavailable":"later"}"#),
        (AdminReply::NoCluster, r#""no_cluster""#),
    ];
    for (reply, golden) in replies {
        assert_eq!(text(|out| reply.encode(out)), compact(golden));
        assert_eq!(AdminReply::decode(golden.as_bytes()), Ok(reply));
    }
}

const SIZE: KeyspaceSize = KeyspaceSize { keyspace: KeyspaceId(3), shard: ShardId(0x0100_0002), bytes: 9 };

fn further_meta_messages() -> [(MetaMessage, &'static str); 7] {
    let profile = NodeInfo::new(NodeId(5), "db1:7400".parse().expect("a valid address"), 2).profile();
    let report = StoreReport {
        profile: Some(NodeProfile { key: Some(NodeKey([0xab; 32])), versions: (10, 11), ..profile }),
        keyspace_sizes: vec![SIZE],
        awaits_redundancy: true,
        is_unreliable: true,
        is_unfit: true,
        doubts_map: true,
        doubts_ids: true,
        ..StoreReport::default()
    };
    let request =
        AdminRequest { id: 7, command: Command::RecordBackup, ticket: Some(Ticket { term: 2, issued_ns: 5 }) };
    [
        (
            MetaMessage::Report(report),
            r#"{"report":{"epoch":0,"profile":{"name":"db1:7400","incarnation":5,"address":"db1:7400",
                "client_address":null,"weight":100,"rack":"","stores":2,"versions":[10,11],
                "key":"abababababababababababababababababababababababababababababababab"},
                "reset_token":null,"settled":[],"sizes":[],"keyspace_sizes":[{"keyspace":3,"shard":"s1.2","bytes":9}],
                "incoming":[],"awaits_redundancy":true,"is_unreliable":true,"is_unfit":true,
                "doubts_map":true,"doubts_ids":true}}"#,
        ),
        (
            MetaMessage::Request(request, None),
            r#"{"request":[{"id":7,"command":"record_backup","ticket":{"term":2,"issued_ns":5}},null]}"#,
        ),
        (
            MetaMessage::Settled(StoreId::new(2, 0), vec![(ShardId::META, 9)]),
            r#"{"settled":[{"node":2,"store":0},[[0,9]]]}"#,
        ),
        (MetaMessage::Undelivered, r#""undelivered""#),
        (MetaMessage::RollCall, r#""roll_call""#),
        (MetaMessage::Redundant, r#""redundant""#),
        (
            MetaMessage::Digest(RangeDigest { shard: ShardId::META, index: 8, dropped: 1, hash: 2 }),
            r#"{"digest":{"shard":0,"index":8,"dropped":1,"hash":2}}"#,
        ),
    ]
}

#[test]
fn usage_matches_its_golden_text() {
    let loads = vec![KeyspaceLoad { keyspace: KeyspaceId(3), reads_per_s: 1.5, writes_per_s: 2.5 }];
    let usage = Usage { sizes: vec![SIZE], is_measuring: true, loads };
    let golden = r#"{"sizes":[{"keyspace":3,"shard":"s1.2","bytes":9}],"is_measuring":true,
        "loads":[{"keyspace":3,"reads_per_s":1.5,"writes_per_s":2.5}]}"#;
    assert_eq!(serde_json::to_string(&usage).unwrap(), compact(golden));
    assert_eq!(serde_json::from_str::<Usage>(golden).unwrap(), usage);
}

#[test]
fn meta_messages_match_their_golden_text() {
    let shard = ShardId::META;
    let settled = vec![(shard, 8)];
    let sizes = vec![(shard, 100)];
    let incoming = vec![(shard, 1, 2)];
    let clock = ClockReading { boot_ns: 4, wall_ms: 5 };
    let messages = [
        (MetaMessage::Epoch(9), r#"{"epoch":9}"#),
        (
            MetaMessage::Report(StoreReport {
                epoch: 9,
                profile: None,
                reset_token: Some(5),
                settled,
                sizes,
                incoming,
                ..StoreReport::default()
            }),
            r#"{"report":{"epoch":9,"profile":null,"reset_token":5,"settled":[[0,8]],"sizes":[[0,100]],
                "incoming":[[0,1,2]]}}"#,
        ),
        (
            MetaMessage::Report(StoreReport {
                damaged: vec![(shard, ReplicaId(7))],
                has_undelivered: true,
                clock: Some(clock),
                ..StoreReport::default()
            }),
            r#"{"report":{"epoch":0,"profile":null,"reset_token":null,"settled":[],"sizes":[],"incoming":[],
                "damaged":[[0,7]],"has_undelivered":true,"clock":{"boot_ns":4,"wall_ms":5}}}"#,
        ),
        (MetaMessage::Time(clock), r#"{"time":{"boot_ns":4,"wall_ms":5}}"#),
        (MetaMessage::Leader(Some(StoreId::new(2, 0))), r#"{"leader":{"node":2,"store":0}}"#),
        (MetaMessage::Leader(None), r#"{"leader":null}"#),
        (
            MetaMessage::Request(AdminRequest { id: 7, command: Command::Drain(NodeId(2)), ticket: None }, None),
            r#"{"request":[{"id":7,"command":{"drain":2}},null]}"#,
        ),
        (MetaMessage::Reply(7, AdminReply::Done { epoch: 9 }), r#"{"reply":[7,{"done":{"epoch":9}}]}"#),
        (MetaMessage::Describe(Ticket { term: 2, issued_ns: 5 }), r#"{"describe":{"term":2,"issued_ns":5}}"#),
        (
            MetaMessage::Replicas(Description {
                ticket: Ticket { term: 2, issued_ns: 5 },
                epoch: 9,
                replicas: vec![Replica { last: (3, 8), ..Replica::default() }],
                leading: vec![ShardId::META],
            }),
            r#"{"replicas":{"ticket":{"term":2,"issued_ns":5},"epoch":9,"replicas":[{"shard":0,
                "store":{"node":0,"store":0},"id":0,"is_corrupt":false,"is_stopped":false,"last":[3,8],
                "log_time_ms":0,"voters":[],"has_seal":false}],"leading":[0]}}"#,
        ),
    ];
    for (message, golden) in messages.into_iter().chain(further_meta_messages()) {
        let golden = format!("\x02{}", compact(golden));
        assert_eq!(text(|out| message.encode(out)), golden);
        assert_eq!(MetaMessage::decode(golden.into()), Ok(message));
    }
}

/// That release sends `free_bytes` beside `space`, and reads it only from a report without `space`.
#[test]
fn space_in_a_report_of_release_0_3_is_read_and_written_alike() {
    let golden = r#"{"epoch":0,"profile":null,"reset_token":null,"settled":[],"sizes":[],"incoming":[],"free_bytes":6,
        "space":{"free_bytes":9,"reclaimable_bytes":1,"unlisted_bytes":2,"reserve_bytes":3,"is_full":true}}"#;
    let report: StoreReport = serde_json::from_str(golden).unwrap();
    assert_eq!(serde_json::to_string(&report).unwrap(), compact(golden).replace(r#""free_bytes":6,"#, ""));
}

#[test]
fn unknown_fields_are_ignored_and_optional_ones_may_be_missing() {
    let request = AdminRequest::decode(br#"{"id":1,"later":0,"command":{"configure":{}}}"#);
    assert_eq!(
        request,
        Ok(AdminRequest { id: 1, command: Command::Configure(SettingsChange::default()), ticket: None })
    );
}

#[test]
fn malformed_requests_are_rejected() {
    let nested = format!("{}{}", r#"{"plan":["#.repeat(5_000), "]}".repeat(5_000));
    let bad_address = r#"{"join":{"name":"a","incarnation":5,"address":"db1","weight":100,"rack":"","stores":2,
        "versions":[8,9]}}"#;
    for command in [r#"{"explode":1}"#, r#"{"drain":-1}"#, r#"{"drain":4294967296}"#, bad_address, &nested] {
        let result = AdminRequest::decode(format!(r#"{{"id":1,"command":{command}}}"#).as_bytes());
        std::assert_matches!(result, Err(WireError::InvalidJson { .. }));
    }
    let long = AdminRequest {
        id: 1,
        command: Command::DropKeyspace { name: "k".repeat(ADMIN_REQUEST_BYTES_MAX), id: None },
        ticket: None,
    };
    assert!(AdminRequest::decode(text(|out| long.encode(out)).as_bytes()).is_err());
    for message in ["", "\x03{}", "\x02{\"map\":null}", "\x02{\"epoch\":1}x"] {
        assert!(MetaMessage::decode(message.into()).is_err(), "{message:?}");
    }
}

/// Returns a status reply, with only a few of its counters.
fn status_text() -> String {
    include_str!("samples/status.json").replace('\n', "")
}

#[test]
fn a_status_keeps_its_bytes_and_accepts_unknown_fields() {
    let status: StoreStatus = serde_json::from_str(&status_text()).unwrap();
    assert_eq!(serde_json::to_string(&status).unwrap(), status_text());
    assert_eq!((status.shards[0].role, status.shards[0].leader), (Role::Leader, Some(StoreId::new(2, 0))));
    assert_eq!(Role::PreCandidate.to_string(), "precandidate");

    // This field is optional, so no reader would notice another name.
    let corrupt = ShardStatus { corruption: Some("bad".into()), ..ShardStatus::default() };
    assert!(serde_json::to_string(&corrupt).unwrap().contains(r#""corruption":"bad""#));

    let newer: StoreStatus = serde_json::from_str(&status_text().replace(r#"{""#, r#"{"added":1,""#)).unwrap();
    assert_eq!((newer.shards, newer.host, newer.unknown.len()), (status.shards, status.host, 1));
}

#[test]
fn a_status_that_lacks_any_field_is_rejected() {
    let text = status_text();
    let mut optional = Vec::new();
    for (at, _) in text.match_indices("\":") {
        let (before, after) = text.split_at(at);
        if serde_json::from_str::<StoreStatus>(&format!("{before}_renamed{after}")).is_ok() {
            optional.extend(before.rsplit('"').next());
        }
    }
    let counters =
        ["cache_bytes", "cache_hits", "aborts_repeated", "access_denied", "bytes_sent", "datagrams_received"];
    assert_eq!(optional, counters);
}
