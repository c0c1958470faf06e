//! Seed inputs for the cluster map, and for the admin and meta messages.

use crate::seeds::encoded;
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ids::{ClusterId, KeyspaceId, NodeId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions, MoveReport, PlanReport, SettingsChange};
use ringkv_wire::msg::greeting::{Boot, Greeting, History, Rollback};
use ringkv_wire::msg::heartbeat::{StoreHeartbeat, StoreState};
use ringkv_wire::msg::meta::{ClockReading, MetaMessage, StoreReport};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{
    ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo, ReplicaInfo, ReplicaRole, ShardState, StoreReset,
};

const EVENTUAL: EventualSetting = EventualSetting { resolve: Resolve::Set, read_quorum: None, write_quorum: Some(1) };

fn node(id: u32) -> NodeInfo {
    let address = std::net::SocketAddr::from(([127, 0, 0, id as u8], 7400)).into();
    let client_address = format!("db{id}.example.com:7400").parse().ok();
    NodeInfo { rack: "r".into(), client_address, ..NodeInfo::new(NodeId(id), address, 1) }
}

/// Returns a map in which a store that was reset replaces its lost replica of the meta shard.
pub fn cluster_map() -> ClusterMap {
    let keyspace = KeyspaceInfo {
        id: KeyspaceId(1),
        name: "default".into(),
        pool: 1,
        routing: Routing::Prefix(b'/'),
        watch: None,
        eventual: None,
    };
    let pools = [0, 1].map(|id| PoolInfo { id, replicas: 3, shard_bits: id, eventual: None });
    let mut map = ClusterMap::from_members(ClusterId([1; 16]), &[1, 2, 3].map(node), &[keyspace], &pools);
    map.epoch = 3;
    map.requests = vec![7];
    let meta = &mut map.shards[0];
    let store = meta.replicas[0].store;
    meta.state = ShardState::Moving;
    meta.replicas[0].role = ReplicaRole::Leaving;
    meta.replicas.push(ReplicaInfo { store, id: ReplicaId(3), role: ReplicaRole::Joining });
    map.nodes[store.node.0 as usize - 1].resets.push(StoreReset { store: 0, epoch: 2, token: 5 });
    map
}

/// Returns the same map, but with an eventual pool and keyspace.
pub fn eventual_map() -> ClusterMap {
    let mut map = cluster_map();
    map.keyspaces[0].routing = Routing::Whole;
    map.keyspaces[0].eventual = Some(EVENTUAL);
    map.pools[1].eventual = Some(EventualPool { created_epoch: 1, owners: 3 });
    map
}

fn requests() -> [AdminRequest; 9] {
    let name = || "users".to_owned();
    let settings = SettingsChange { paused: Some(true), ..SettingsChange::default() };
    let commands = [
        Command::Init(InitOptions { nodes: Some(3), replicas: Some(3), shards: Some(16), settings, admin_token: None }),
        Command::Join(node(4).profile()),
        Command::CreateKeyspace {
            name: name(),
            routing: Routing::Prefix(b'/'),
            replicas: Some(5),
            shards: None,
            watch_ms: None,
            eventual: Some(EVENTUAL),
        },
        Command::SetQuorums { name: name(), read_quorum: Some(3), write_quorum: None },
        Command::Plan(vec![Command::ForceRemove(NodeId(3)), Command::Repair]),
        Command::AlterKeyspace { name: name(), replicas: 5, whole_pool: true },
        Command::DropKeyspace { name: name(), id: None },
        Command::Configure(settings),
        Command::Plan(vec![Command::Drain(NodeId(1)), Command::Activate(NodeId(2)), Command::Remove(NodeId(3))]),
    ];
    commands.map(|command| AdminRequest { id: 7, command, ticket: None })
}

fn replies() -> [AdminReply; 5] {
    let shard = ShardId::META;
    let to = Some(StoreId::new(4, 0));
    let running = vec![MoveReport { shard, from: None, to, reason: "missing".into(), bytes: 9, copied_bytes: 3 }];
    [
        AdminReply::Done { epoch: 9 },
        AdminReply::Plan(PlanReport { running, down: vec![NodeId(2)], ..PlanReport::default() }),
        AdminReply::Refused("no".into()),
        AdminReply::Unavailable("later".into()),
        AdminReply::NoCluster,
    ]
}

pub fn admin() -> Vec<Vec<u8>> {
    let requests = requests().map(|request| encoded(|out| request.encode(out)));
    requests.into_iter().chain(replies().map(|reply| encoded(|out| reply.encode(out)))).collect()
}

pub fn meta() -> Vec<Vec<u8>> {
    let shard = ShardId::META;
    let clock = ClockReading { boot_ns: 4, wall_ms: 5 };
    let report = StoreReport {
        doubts_map: true,
        doubts_ids: false,
        epoch: 3,
        profile: Some(node(1).profile()),
        reset_token: Some(5),
        settled: vec![(shard, 3)],
        sizes: vec![(shard, 100)],
        change_log_sizes: Vec::new(),
        keyspace_sizes: vec![ringkv_wire::store_status::KeyspaceSize { keyspace: KeyspaceId(1), shard, bytes: 50 }],
        incoming: vec![(shard, 1, 2)],
        damaged: vec![(shard, ReplicaId(3))],
        has_undelivered: true,
        pulls: None,
        space: Some(ringkv_wire::msg::meta::SpaceReport { free_bytes: 1 << 30, ..Default::default() }),
        awaits_redundancy: true,
        is_unreliable: true,
        is_unfit: true,
        lost_peers: Vec::new(),
        is_unreachable: false,
        rewriting: vec![shard],
        clock: Some(clock),
    };
    let messages = [
        MetaMessage::Map(cluster_map().into()),
        MetaMessage::Epoch(3),
        MetaMessage::Time(clock),
        MetaMessage::Report(report),
        MetaMessage::Leader(Some(StoreId::new(1, 0))),
    ];
    let forwarded = requests().map(|request| MetaMessage::Request(request, None)).into_iter();
    let messages = messages.into_iter().chain(forwarded).chain(replies().map(|reply| MetaMessage::Reply(7, reply)));
    messages.map(|message| encoded(|out| message.encode(out))).collect()
}

pub fn heartbeat() -> Vec<Vec<u8>> {
    let state = StoreState { sync_ns: 3, delay_ns: 4, unable: vec![ShardId::META], ..StoreState::default() };
    let full = StoreHeartbeat {
        commit_ns: Some(7),
        machine_ns: Some(8),
        position: 4,
        sent_ns: 1,
        echo_ns: 2,
        wall_ms: 3,
        is_link_stalled: true,
        is_behind: true,
        state,
    };
    [StoreHeartbeat::default(), full].map(|heartbeat| encoded(|out| heartbeat.encode(out))).into()
}

pub fn greeting() -> Vec<Vec<u8>> {
    let history =
        History { reset_epoch: 2, boots: vec![Boot { id: 7, start: 1 }, Boot { id: 9, start: 40 }], position: 90 };
    let rollback = Some(Rollback { position: 40, continued: vec![(ShardId::META, ReplicaId::INITIAL)] });
    let full = Greeting { seen: vec![(StoreId::new(2, 0), history.clone())], history, rollback, ..Greeting::default() };
    [Greeting::default(), full].map(|greeting| encoded(|out| greeting.encode(out))).into()
}
