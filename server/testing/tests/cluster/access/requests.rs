//! One valid sample of every message and admin command, each with the grants that permit it.
//!
//! The grants are written out here, so that the tests do not repeat the store's own rules.

use bytes::Bytes;
use ringkv::KeyRange;
use ringkv_wire::access::{Grant, NodeKey, Right, Security, Token};
use ringkv_wire::command::{self, Action, Step, TtlChange};
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::eventual::{peer, request};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{ClientId, Generation, KeyspaceId, NodeId, ReplicaId, ShardId};
use ringkv_wire::msg::admin::{AdminRequest, Command, InitOptions, SettingsChange};
use ringkv_wire::msg::client::{ReadLevel, ReadRequest, RequestHeader, WriteRequest};
use ringkv_wire::msg::lock::LockRequest;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::pin::{PinId, PinPoint, PinRequest, PinStep, PinnedScan};
use ringkv_wire::msg::query::{Query, QueryKind, QueryRequest};
use ringkv_wire::msg::scan::ScanRequest;
use ringkv_wire::msg::snapshot::{SnapshotBody, SnapshotMessage};
use ringkv_wire::msg::watch::PollRequest;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::NodeProfile;
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo};
use ringkv_wire::transaction::validation::Observation;
use ringkv_wire::transaction::{self, validation};

/// The grant of each token of the matrix.
pub const GRANTS: &str = "monitor read write admin join read:orders write:orders admin:orders read:carts write:carts \
                          admin:carts admin:default admin:new";
/// The key of all reads and writes.
pub const KEY: &str = "key";

const READ_ORDERS: &str = "read:orders write:orders admin:orders read write admin";
const WRITE_ORDERS: &str = "write:orders admin:orders write admin";
const READ_CARTS: &str = "read:carts write:carts admin:carts read write admin";
const MONITOR: &str = "monitor read write admin";

pub struct Sample {
    pub name: String,
    pub kind: Kind,
    /// The encoded message.
    pub frames: Vec<u8>,
    /// The elements of [`GRANTS`] that permit the message. It is empty if no token may send the message.
    pub allowed: Vec<&'static str>,
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

fn id(map: &ClusterMap, keyspace: &str) -> KeyspaceId {
    map.keyspace(keyspace).expect("the keyspace exists").id
}

fn header(map: &ClusterMap, keyspace: &str) -> RequestHeader {
    let shard = map.shard_of(id(map, keyspace), KEY.as_bytes()).expect("the keyspace exists");
    RequestHeader { shard: shard.id, generation: shard.generation, epoch: map.epoch, deadline_ms: 10_000, attempt: 0 }
}

/// Returns the samples of all kinds of messages. A new kind does not compile without one.
pub fn all(map: &ClusterMap) -> Vec<Sample> {
    let of_kind = |kind| {
        let bodies: Vec<(String, Vec<u8>, &'static str)> = match kind {
            Kind::Read => reads(map),
            Kind::Write => writes(map),
            Kind::Query => [queries(map), transactions(map)].concat(),
            Kind::Eventual => eventual(map),
            Kind::Admin => commands(map).into_iter().map(admin_request).collect(),
            Kind::Map => vec![("map".into(), 0u64.to_le_bytes().into(), GRANTS)],
            // These get no reply and need no right, so the sample is a map request behind one.
            Kind::Clock | Kind::Refusals => vec![(format!("{kind:?}"), Vec::new(), GRANTS)],
            Kind::Status => vec![("status".into(), Vec::new(), MONITOR)],
            Kind::Peer
            | Kind::Snapshot
            | Kind::Meta
            | Kind::Replication
            | Kind::Heartbeat
            | Kind::Greeting
            | Kind::Transaction
            | Kind::Progress => between_stores(map, kind),
            Kind::WriteReply
            | Kind::ReadReply
            | Kind::MapReply
            | Kind::StatusReply
            | Kind::Refused
            | Kind::AdminReply
            | Kind::QueryReply
            | Kind::EventualReply => vec![(format!("{kind:?}"), vec![0; 48], "")],
        };
        assert!(!bodies.is_empty(), "{kind:?} needs a sample");
        bodies.into_iter().map(move |(name, body, allowed)| {
            let mut frames = encoded(|out| frame::encode(kind, 1, &body, out));
            if matches!(kind, Kind::Clock | Kind::Refusals) {
                frame::encode(Kind::Map, 1, &0u64.to_le_bytes(), &mut frames);
            }
            Sample { name, kind, frames, allowed: allowed.split_whitespace().collect() }
        })
    };
    (0..=u8::MAX).flat_map(Kind::from_u8).flat_map(of_kind).collect()
}

fn reads(map: &ClusterMap) -> Vec<(String, Vec<u8>, &'static str)> {
    let part = |level, keyspaces: &[&str]| {
        let keys = keyspaces.iter().map(|keyspace| (id(map, keyspace), KEY.as_bytes()));
        encoded(|out| ReadRequest::encode_from_iter(&header(map, "orders"), level, keys, out))
    };
    let own = part(ReadLevel::Linearizable, &["orders"]);
    let everything = "read write admin";
    vec![
        ("get".into(), own.clone(), READ_ORDERS),
        ("get from any replica".into(), part(ReadLevel::Any, &["orders"]), READ_ORDERS),
        ("get with a foreign key".into(), part(ReadLevel::Any, &["orders", "default", "orders"]), everything),
        ("get with a foreign part".into(), [own, part(ReadLevel::Any, &["default"])].concat(), everything),
    ]
}

fn writes(map: &ClusterMap) -> Vec<(String, Vec<u8>, &'static str)> {
    let expiry_ms = (ringkv_pki::now_s() + 110) * 1000;
    let part = |ops: &[(&str, OpKind, &Bytes)]| {
        let op = |(seq, &(keyspace, kind, value)): (u64, &(&str, OpKind, &Bytes))| {
            let key = KEY.into();
            let value = value.clone();
            Operation { seq, expiry_ms, keyspace: id(map, keyspace), kind, key, value }
        };
        let ops =
            Operations { client: ClientId(rand::random()), first_open_seq: 1, ops: (1..).zip(ops).map(op).collect() };
        encoded(|out| WriteRequest::encode(&header(map, "orders"), &ops, out))
    };
    let steps = vec![Step { key: KEY.into(), action: Action::Append("!".into()), ttl: TtlChange::Keep }];
    let append = command::Command { conditions: Vec::new(), steps }.encode().1;
    let value = Bytes::from("changed");
    let put = ("orders", OpKind::Put, &value);
    let foreign = ("default", OpKind::Put, &value);
    vec![
        ("delete".into(), part(&[("orders", OpKind::Delete, &Bytes::new())]), WRITE_ORDERS),
        ("put".into(), part(&[put]), WRITE_ORDERS),
        ("put with a foreign key".into(), part(&[put, foreign]), "write admin"),
        ("put with a foreign part".into(), [part(&[foreign]), part(&[put])].concat(), "write admin"),
        ("atomic command".into(), part(&[("orders", OpKind::Command, &append)]), WRITE_ORDERS),
    ]
}

fn queries(map: &ClusterMap) -> Vec<(String, Vec<u8>, &'static str)> {
    let sample = |kind| {
        let range = KeyRange::all();
        let request = ScanRequest {
            range: range.clone(),
            rows: 9,
            bytes: 999,
            keys_only: false,
            oversized_start: false,
            reverse: false,
        };
        let at = PinPoint { id: PinId(1), index: 1, log_time_ms: 1 };
        let payload = match kind {
            QueryKind::Scan => request.encode(),
            QueryKind::Pin => PinRequest { id: at.id, step: PinStep::Probe }.encode(),
            QueryKind::PinnedScan => PinnedScan { at, request }.encode(),
            QueryKind::Validate => validation::encode_request(&[(KEY.into(), Observation::Version(1))]),
            QueryKind::Transaction => transaction(map, &[("orders", Action::Get)]),
            QueryKind::Turn => ringkv_wire::transaction::turn::Reservation::default().encode(),
            QueryKind::Lock => LockRequest { place: 0, wait_ms: 0, owner: [0; 32], key: KEY.into() }.encode().into(),
            QueryKind::Watch => {
                encoded(|out| PollRequest { since_epoch: 0, from: 0, may_wait: false, range }.encode(out)).into()
            }
        };
        let header = header(map, "orders");
        let query = Query { shard: header.shard, keyspace: id(map, "orders"), kind, payload };
        let request = QueryRequest { header, level: ReadLevel::Linearizable, min_index: 0, query };
        (
            format!("{kind:?}"),
            encoded(|out| request.encode(out)),
            match kind {
                QueryKind::Lock | QueryKind::Turn => WRITE_ORDERS,
                QueryKind::Pin => "admin:orders read write admin",
                _ => READ_ORDERS,
            },
        )
    };
    use QueryKind::{Lock, Pin, PinnedScan as Pinned, Scan, Transaction, Turn, Validate, Watch};
    [Scan, Watch, Lock, Pin, Pinned, Validate, Transaction, Turn].map(sample).into()
}

/// Returns the payload of a transaction with one step per part.
fn transaction(map: &ClusterMap, parts: &[(&str, Action)]) -> Bytes {
    let command = |(keyspace, action): &(&str, Action)| {
        let steps = vec![Step { key: KEY.into(), action: action.clone(), ttl: TtlChange::Keep }];
        (id(map, keyspace), command::Command { conditions: Vec::new(), steps })
    };
    let client = ClientId(rand::random());
    let expiry_ms = (ringkv_pki::now_s() + 110) * 1000;
    let mut out = Vec::new();
    transaction::Token { client, first_open_seq: 1, seq: 1, expiry_ms, digest: [0; 8] }.encode(&mut out);
    transaction::Transaction { commands: parts.iter().map(command).collect(), ranges: Vec::new() }.encode(&mut out);
    out.into()
}

/// Returns transactions that write. [`queries`] has one that only reads.
fn transactions(map: &ClusterMap) -> Vec<(String, Vec<u8>, &'static str)> {
    let sample = |name: &str, parts: &[(&str, Action)], allowed| {
        let header = header(map, "orders");
        let kind = QueryKind::Transaction;
        let payload = transaction(map, parts);
        let query = Query { shard: header.shard, keyspace: id(map, "orders"), kind, payload };
        let request = QueryRequest { header, level: ReadLevel::Linearizable, min_index: 0, query };
        (name.to_owned(), encoded(|out| request.encode(out)), allowed)
    };
    let put = || Action::Put("changed!".into());
    vec![
        sample("transaction that writes", &[("orders", put())], WRITE_ORDERS),
        sample("transaction with a foreign write", &[("orders", Action::Get), ("default", put())], "write admin"),
        sample("transaction with a foreign read", &[("orders", put()), ("default", Action::Get)], "write admin"),
    ]
}

fn eventual(map: &ClusterMap) -> Vec<(String, Vec<u8>, &'static str)> {
    use request::Operations::{Get, Inspect, Scan, Update};
    let sample = |operations| {
        let (name, allowed) = match operations {
            Get(_) => ("eventual get", READ_CARTS),
            Inspect(_) => ("eventual inspection", READ_CARTS),
            Scan(_) => ("eventual scan", READ_CARTS),
            Update(_) => ("eventual update", "write:carts admin:carts write admin"),
        };
        let header = header(map, "carts");
        let keyspace = id(map, "carts");
        let request = request::Request { header, keyspace, quorum: None, is_strict: false, operations, attempts: None };
        (name.into(), encoded(|out| request.encode(out)), allowed)
    };
    let update = Update(vec![(KEY.into(), request::Update::Assign(Some("changed".into())))]);
    let with_ttl = Update(vec![(KEY.into(), request::Update::AssignWithTtl("changed".into(), 1 << 30))]);
    [Get(vec![KEY.into()]), Inspect(vec![KEY.into()]), Scan(Box::default()), update, with_ttl].map(sample).into()
}

/// Returns the messages of `kind` with which a store could take over or damage the cluster.
fn between_stores(map: &ClusterMap, kind: Kind) -> Vec<(String, Vec<u8>, &'static str)> {
    let shard = ShardId::META;
    let generation = Generation(1);
    let from = ReplicaId::INITIAL;
    let to = ReplicaId::INITIAL;
    let bodies = match kind {
        Kind::Peer => {
            let body = PeerBody::Heartbeat { round: 1, commit: 0 };
            vec![encoded(|out| PeerMessage { shard, generation, from, to, term: 1 << 30, body }.encode(out))]
        }
        Kind::Snapshot => {
            let body = SnapshotBody::Unavailable;
            vec![encoded(|out| SnapshotMessage { shard, generation, from, to, snapshot: 1, body }.encode(out))]
        }
        Kind::Greeting => vec![encoded(|out| ringkv_wire::msg::greeting::Greeting::default().encode(out))],
        Kind::Heartbeat => vec![encoded(|out| ringkv_wire::msg::heartbeat::StoreHeartbeat::default().encode(out))],
        Kind::Replication => {
            vec![encoded(|out| {
                peer::Message { shard, from, to, id: 1, body: peer::Body::Refused, stale_revision: 0 }.encode(out)
            })]
        }
        Kind::Meta => {
            let security = Some(Security::founding(Token::generate([6; 32]).hash()).into());
            let forged = MetaMessage::Map(ClusterMap { epoch: map.epoch + 1000, security, ..map.clone() }.into());
            let request = AdminRequest {
                id: 1,
                command: Command::DropKeyspace { name: "orders".into(), id: None },
                ticket: None,
            };
            [forged, MetaMessage::Request(request, None)].map(|message| encoded(|out| message.encode(out))).into()
        }
        _ => vec![Vec::new()],
    };
    bodies.into_iter().map(|body| (format!("{kind:?}"), body, "")).collect()
}

/// Returns the name of `command` in the protocol.
pub fn command_name(command: &Command) -> String {
    serde_json::to_string(command).expect("commands are JSON").split('"').nth(1).expect("a name comes first").into()
}

fn admin_request((command, allowed): (Command, &'static str)) -> (String, Vec<u8>, &'static str) {
    (
        command_name(&command),
        encoded(|out| AdminRequest { id: rand::random(), command, ticket: None }.encode(out)),
        allowed,
    )
}

/// Returns all admin commands, in an order in which the cluster survives them.
pub fn commands(map: &ClusterMap) -> Vec<(Command, &'static str)> {
    let orders = || "orders".to_owned();
    let node = NodeId(1);
    let routing = Routing::Whole;
    let replicas = None;
    let shards = None;
    let watch_ms = None;
    let eventual = None;
    let hash = Token::generate([6; 32]).hash();
    let grants = vec![Grant::cluster(Right::Admin)];
    let trust = map.security.as_ref().expect("the map of a node").trust.clone();
    let joiner = NodeInfo::new(NodeId(99), "127.0.0.1:1".parse().expect("a valid address"), 1).profile();
    let of_cluster = [
        Command::Init(InitOptions::default()),
        Command::Drain(node),
        Command::Activate(node),
        Command::Remove(node),
        Command::ForceRemove(node),
        Command::EvictLeaders { node, evicted: false },
        Command::AlterKeyspace { name: orders(), replicas: 1, whole_pool: true },
        Command::AlterKeyspace { name: orders(), replicas: 1, whole_pool: false },
        Command::CreateKeyspace { name: "new".into(), routing, replicas: Some(1), shards, watch_ms, eventual },
        Command::CreateKeyspace { name: "new".into(), routing, replicas, shards: Some(3), watch_ms, eventual },
        Command::LimitKeyspace { name: orders(), bytes: None },
        Command::Configure(SettingsChange { paused: Some(true), ..SettingsChange::default() }),
        Command::RaiseVersions { first_index: 1 << 40, next_keyspace: None },
        Command::RecordRestore(Default::default()),
        Command::Compact,
        Command::Repair,
        Command::Verify,
        Command::AcceptClock { step_ms: 0 },
        Command::LeaseRestart { holder: 1, ttl_ms: 0 },
        Command::CreateToken { name: "backdoor".into(), hash, grants, ttl_ms: None, joins: None, origin: None },
        Command::RevokeToken { name: "victim".into(), force: true },
        Command::ListTokens,
        Command::Evict { node, force: true, keep_tokens: false },
        Command::PlanRecovery { lost: vec![node] },
        Command::Recover { lost: vec![node], digest: 0 },
        Command::RecordRepin { hashes: Vec::new(), revision: 0 },
        Command::Rotate { force: false },
        Command::Split(header(map, "orders").shard),
    ];
    let others = [
        (Command::RecordBackup, "read write admin"),
        (Command::Plan(vec![Command::Activate(node)]), MONITOR),
        (
            Command::CreateKeyspace { name: "new".into(), routing, replicas, shards, watch_ms, eventual },
            "admin:new admin",
        ),
        (Command::EnsureKeyspace { name: orders(), routing, eventual }, "admin:orders admin"),
        (Command::SetQuorums { name: "carts".into(), read_quorum: Some(1), write_quorum: None }, "admin:carts admin"),
        (Command::WatchKeyspace { name: orders(), retention_ms: Some(60_000) }, "admin:orders admin"),
        (Command::DropKeyspace { name: "default".into(), id: None }, "admin:default admin"),
        (Command::ReplaceTrust { trust, authorities: Vec::new() }, ""),
        (Command::Join(NodeProfile { key: Some(NodeKey([9; 32])), ..joiner }), "join"),
    ];
    of_cluster.into_iter().map(|command| (command, "admin")).chain(others).collect()
}
