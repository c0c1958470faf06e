//! One store on a virtual host whose peers never answer. The test sends the frames of its only shard's leader.

use bytes::Bytes;
use kvsim::world::clock::MachineClock;
use kvsim::world::executor::Executor;
use kvsim::world::host::{HostParts, VirtualHost};
use kvsim::world::net::{EventSink, LinkQuality, Net};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_core::raft::Raft;
use ringkv_shard::config::{StoreConfig, StoreLimits};
use ringkv_shard::handle::{StoreHandle, StoreView};
use ringkv_shard::host::{ConnId, HostExt, NetEvent, StoreDisk};
use ringkv_shard::observer::StoreObserver;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_wire::address::Address;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{Hello, Link, Role};
use ringkv_wire::ids::{ClientId, ClusterId, Generation, MemberId, Position, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminRequest, Command};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::greeting::{Boot, Greeting, History};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo, ShardInfo};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

pub const SHARD: ShardId = ShardId::new(1, 0);
pub const GENERATION: Generation = Generation(1);
pub const LEADER: StoreId = StoreId::new(2, 0);
const FOLLOWER: StoreId = StoreId::new(1, 0);
const CLUSTER: ClusterId = ClusterId([7; 16]);
const DIR: &str = "store-0000";
/// The connections of the test. The network does not know them, so it drops the store's replies.
const LEADER_CONN: ConnId = ConnId(1 << 40);
const OPERATOR_CONN: ConnId = ConnId(1 << 41);
/// Enough time to handle a message, even after the host's longest scheduling delay.
const STEP_MS: u64 = 50;

/// The part of a replica's Raft state that a [`StoreView`] omits.
#[derive(Clone)]
pub struct RaftState {
    pub hard_state: (u64, Option<MemberId>),
    /// The active configuration, with the index of its entry.
    pub config: (u64, Configuration),
    pub compacted_index: u64,
    pub is_stopped: bool,
}

#[derive(Default)]
struct Observer {
    raft: RefCell<Option<RaftState>>,
    flushed_index: Cell<u64>,
}

impl StoreObserver for Observer {
    fn on_open(&self, raft: &Raft) {
        self.on_step(raft);
    }
    fn on_step(&self, raft: &Raft) {
        *self.raft.borrow_mut() = Some(RaftState {
            hard_state: raft.hard_state(),
            config: raft.config().clone(),
            compacted_index: raft.compacted().0,
            is_stopped: raft.is_stopped(),
        });
    }
    fn on_flush(&self, _: ShardId, index: u64) {
        self.flushed_index.set(index);
    }
    fn on_apply(&self, _: &Entry, _: &[WriteResult]) {}
    fn on_map(&self, _: &ClusterMap) {}
    fn on_delete(&self, _: ShardId, _: ReplicaId) {}
}

fn address(store: StoreId) -> Address {
    format!("10.0.0.{}:7400", store.node.0).parse().expect("a valid address")
}

fn store_config() -> StoreConfig {
    let stores = [FOLLOWER, LEADER, StoreId::new(3, 0)];
    let nodes = stores.map(|store| NodeInfo::new(store.node, address(store), 1));
    let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual: None };
    let shards = vec![ShardInfo::new(SHARD, Position(0), 1, stores)].into();
    StoreConfig {
        id: FOLLOWER,
        profile: nodes[0].profile(),
        local_address: address(FOLLOWER),
        map: Arc::new(ClusterMap { shards, ..ClusterMap::from_members(CLUSTER, &nodes, &[], &[pool]) }),
        dir: DIR.into(),
        initialized: false,
        limits: StoreLimits { segment_bytes: 256 << 10, wal_retention_bytes: 0, ..StoreLimits::default() },
    }
}

/// One process lifetime of the store.
pub struct Follower {
    pub handle: StoreHandle,
    host: VirtualHost,
    observer: Rc<Observer>,
    /// The number of restarts so far.
    restarts: u64,
}

impl Follower {
    pub fn new() -> Follower {
        Follower::open(FaultDisk::new(1), 0)
    }

    fn open(disk: FaultDisk, restarts: u64) -> Follower {
        let exec = Executor::new(1);
        let net = Net::new(exec.clone(), 1, LinkQuality::LAN);
        let host = VirtualHost::new(HostParts {
            machine: net.add_machine(),
            group: exec.new_group(),
            clock: Rc::new(MachineClock::new(1_000_000_000, 0, 0)),
            rng: SimRng::new(1, Stream::Store, restarts),
            exec,
            net,
            disk,
        });
        let handle = StoreHandle::new();
        let observer = Rc::new(Observer::default());
        handle.set_observer(observer.clone());
        let config = StoreConfig { initialized: restarts > 0, ..store_config() };
        let store = ringkv_shard::store::run(Rc::new(host.clone()), config, handle.clone());
        host.spawn(async move { store.await.expect("the store must keep running") });
        let follower = Follower { handle, host, observer, restarts };
        follower.run(STEP_MS);
        follower.connect();
        follower
    }

    /// Opens the connections of an operator and of the leader.
    fn connect(&self) {
        let hello = Hello::client(ClientId([1; 16]), FOLLOWER);
        self.host.event(NetEvent::Opened { conn: OPERATOR_CONN, hello, inbound: true });
        let epoch = self.view().map.epoch;
        let hello = Hello { cluster: CLUSTER, role: Role::Store, link: Link::Append, from: LEADER, epoch, ..hello };
        self.host.event(NetEvent::Opened { conn: LEADER_CONN, hello, inbound: true });
        let greeting = Greeting {
            epoch,
            address: address(LEADER).fingerprint(),
            receiver_address: address(FOLLOWER).fingerprint(),
            is_listed: true,
            history: History { reset_epoch: 0, boots: vec![Boot { id: 1, start: 1 }], position: 1 },
            ..Greeting::default()
        };
        self.deliver_frame(Kind::Greeting, |out| greeting.encode(out));
    }

    /// Cuts the power, and opens the store again.
    pub fn restart(self) -> Follower {
        let disk = self.host.fault_disk().crash_power();
        self.host.exec().clear();
        Follower::open(disk, self.restarts + 1)
    }

    pub fn view(&self) -> StoreView {
        self.handle.observe().expect("the store must be open")
    }

    pub fn raft(&self) -> RaftState {
        self.observer.raft.borrow().clone().expect("the store must have a replica")
    }

    pub fn last_index(&self) -> u64 {
        self.view().shards[0].last_index
    }

    /// Runs the store for `ms` of virtual time.
    pub fn run(&self, ms: u64) {
        let exec = self.host.exec();
        let until_ns = exec.now_ns() + ms * 1_000_000;
        exec.run_ready();
        while exec.advance(until_ns) {
            exec.run_ready();
        }
    }

    /// Delivers one message, runs the store, and checks that the message was not dropped before its handler.
    pub fn deliver_frame(&self, kind: Kind, encode: impl FnOnce(&mut Vec<u8>)) {
        let conn = if kind.is_between_stores() { LEADER_CONN } else { OPERATOR_CONN };
        let mut bytes = Vec::new();
        frame::encode_with(kind, 0, &mut bytes, encode);
        self.host.event(NetEvent::Received { conn, bytes: bytes.into() });
        self.run(STEP_MS);
        let counters = self.handle.counters();
        for name in ["bad_frames", "received_after_close"] {
            assert_eq!(counters[name], 0, "{name} after a message of kind {kind:?}");
        }
    }

    /// Delivers a Raft message from the leader's store.
    pub fn deliver(&self, message: &PeerMessage) {
        self.deliver_frame(Kind::Peer, |out| message.encode(out));
    }

    /// Returns an append of one entry in term 1. With `committed`, the append also commits the entry.
    pub fn next_append(&self, kind: EntryKind, body: Vec<u8>, committed: bool) -> PeerMessage {
        let prev_index = self.last_index();
        let index = prev_index + 1;
        let body_crc = ringkv_wire::checksum(&body);
        let body = Bytes::from(body);
        let entry =
            Entry { shard: SHARD, generation: GENERATION, term: 1, index, log_time_ms: 0, kind, body, body_crc };
        let commit = if committed { index } else { prev_index };
        message(PeerBody::Append { round: 1, prev_index, prev_term: prev_index.min(1), commit, entries: vec![entry] })
    }

    /// Appends a configuration entry, and returns the configuration with its index.
    pub fn append_config(&self, config: Configuration, committed: bool) -> (u64, Configuration) {
        let mut body = Vec::new();
        config.encode(&mut body);
        self.deliver(&self.next_append(EntryKind::Configuration, body, committed));
        let active = self.raft().config;
        assert_eq!(active, (self.last_index(), config), "the replica must accept the entry");
        active
    }

    /// Appends committed entries until the WAL has recycled the segment that holds the entry at `index`.
    pub fn recycle_wal_past(&self, index: u64) {
        for _ in 0..200 {
            self.deliver(&self.next_append(EntryKind::Empty, vec![0; 30_000], true));
            if self.raft().compacted_index > index {
                return self.run(STEP_MS);
            }
        }
        panic!("the WAL still holds entry {index}");
    }

    /// Flushes the tree while its last entry is uncommitted, and returns the configuration that the manifest records.
    pub fn flush_before_last_entry(&self) -> (u64, Configuration) {
        let index = self.last_index() - 1;
        assert!(self.observer.flushed_index.get() < index, "the flush must follow the last append");
        // A requested compaction waits some seconds for the commit, and then flushes the applied entries.
        let request = AdminRequest { id: index, command: Command::Compact, ticket: None };
        self.deliver_frame(Kind::Admin, |out| request.encode(out));
        self.run(30_000);
        assert_eq!(self.view().shards[0].applied, index, "only the last entry must be unapplied");
        let copy = StoreDisk::boxed(self.host.fault_disk().fork(1));
        let engine = block_on(Engine::open(copy, DIR, EngineOptions::default())).expect("the copy must open");
        let at = engine.tree(SHARD).levels().flushed().expect("the tree must be flushed");
        assert_eq!(at.index, index, "the flush must have finished");
        (at.config_index, Configuration::decode(at.config).expect("a valid configuration"))
    }
}

/// Returns a message of term 1 between two of the shard's first replicas.
pub fn message(body: PeerBody) -> PeerMessage {
    PeerMessage {
        shard: SHARD,
        generation: GENERATION,
        from: ReplicaId::INITIAL,
        to: ReplicaId::INITIAL,
        term: 1,
        body,
    }
}
