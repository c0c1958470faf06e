//! One production store on an in-memory disk, without a network. The test plays the leader of the store's only shard.

use crate::config::{StoreConfig, StoreLimits};
use crate::handle::StoreHandle;
use crate::host::{ConnId, Host, NetEvent, SharedHost, StoreDisk, Task, Wait};
use crate::store::shard_state::{ShardState, Slot};
use crate::store::{Store, open};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_wire::address::Address;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClusterId, Generation, MemberId, Now, Position, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo, ShardInfo};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

pub const SHARD: ShardId = ShardId::new(1, 0);
/// The shard's replicas. The first is the store under test, and the test sends the messages of the second.
pub const STORES: [StoreId; 3] = [StoreId::new(1, 0), StoreId::new(2, 0), StoreId::new(3, 0)];

pub const fn member(node: u32) -> MemberId {
    MemberId::initial(StoreId::new(node, 0))
}

#[derive(Clone)]
pub struct ManualHost {
    disk: FaultDisk,
    now_ns: Rc<Cell<u64>>,
    tasks: Rc<RefCell<Vec<Task>>>,
}

impl Host for ManualHost {
    fn disk(&self) -> StoreDisk {
        StoreDisk::boxed(self.disk.clone())
    }
    fn now(&self) -> Now {
        Now { boot_ns: self.now_ns.get(), wall_ms: 0 }
    }
    fn random(&self) -> u64 {
        self.now_ns.get()
    }
    fn spawn_boxed(&self, task: Task) {
        self.tasks.borrow_mut().push(task);
    }
    fn connect(&self, _: &Address, _: Hello) -> ConnId {
        ConnId(0)
    }
    fn send(&self, _: ConnId, _: Bytes) {}
    fn backlog_bytes(&self, _: ConnId) -> usize {
        0
    }
    fn close(&self, _: ConnId) {}
    fn wake(&self) {}
    fn poll_wait(&self, _: &mut Context<'_>, _: &mut Wait) -> Poll<()> {
        Poll::Ready(())
    }
    fn take_events(&self, _: &mut Vec<NetEvent>) {}
}

pub struct Harness {
    pub store: Store,
    host: ManualHost,
}

impl Harness {
    pub fn new() -> Harness {
        Harness::open(FaultDisk::new(1))
    }

    fn open(disk: FaultDisk) -> Harness {
        let address: Address = "127.0.0.1:7400".parse().expect("a valid address");
        let nodes = STORES.map(|store| NodeInfo::new(store.node, address.clone(), 1));
        let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual: None };
        let shards = vec![ShardInfo::new(SHARD, Position(0), 1, STORES)];
        let map = ClusterMap { shards, ..ClusterMap::from_members(ClusterId([7; 16]), &nodes, &[], &[pool]) };
        let config = StoreConfig {
            id: STORES[0],
            profile: nodes[0].profile(),
            local_address: address,
            map: Arc::new(map),
            dir: "store".into(),
            initialized: false,
            limits: StoreLimits { segment_bytes: 256 << 10, wal_retention_bytes: 0, ..StoreLimits::default() },
        };
        let host = ManualHost { disk, now_ns: Rc::new(Cell::new(1_000_000_000)), tasks: Rc::default() };
        let shared: SharedHost = Rc::new(host.clone());
        let opened = block_on(open::open(&shared, &config, &StoreHandle::new(), &Default::default()));
        let mut harness = Harness { host, store: opened.expect("the store opens").expect("no shutdown was requested") };
        harness.run();
        harness
    }

    /// Cuts the power, and opens the store again.
    pub fn restart(self) -> Harness {
        let host = self.host.clone();
        let disk = host.disk.crash_power();
        drop((host.tasks.take(), self));
        Harness::open(disk)
    }

    pub fn shard(&self) -> &ShardState {
        &self.store.shards[Slot::FIRST]
    }

    /// Runs the event loop and the spawned tasks for 50 ms of the host's time.
    pub fn run(&mut self) {
        let host = self.host.clone();
        for _ in 0..50 {
            host.now_ns.set(host.now_ns.get() + 1_000_000);
            self.store.run_once();
            self.store.wal.poll_durable(&mut Context::from_waker(Waker::noop()));
            let mut tasks = host.tasks.take();
            tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            host.tasks.borrow_mut().append(&mut tasks);
        }
    }

    /// Returns an append of one entry in term 1. With `committed`, the append also commits the entry.
    pub fn next_append(&self, kind: EntryKind, body: Vec<u8>, committed: bool) -> PeerMessage {
        let prev_index = self.shard().replica.raft.last_index();
        let shard = SHARD;
        let generation = Generation(1);
        let index = prev_index + 1;
        let body_crc = ringkv_wire::checksum(&body);
        let body = Bytes::from(body);
        let entries = vec![Entry { shard, generation, term: 1, index, log_time_ms: 0, kind, body, body_crc }];
        let commit = if committed { index } else { prev_index };
        let body = PeerBody::Append { round: 1, prev_index, prev_term: prev_index.min(1), commit, entries };
        PeerMessage { shard, generation, from: ReplicaId::INITIAL, to: ReplicaId::INITIAL, term: 1, body }
    }

    /// Delivers a message from the leader, and runs the store.
    pub fn deliver(&mut self, message: &PeerMessage) {
        self.store.on_peer_messages(self.store.env.host.now(), STORES[1], vec![message.clone()]);
        self.run();
    }

    /// Appends a configuration entry, and returns the configuration with its index.
    pub fn append_config(&mut self, config: Configuration, committed: bool) -> (u64, Configuration) {
        let mut body = Vec::new();
        config.encode(&mut body);
        self.deliver(&self.next_append(EntryKind::Configuration, body, committed));
        let active = self.shard().replica.raft.config().clone();
        assert_eq!(active.1, config, "the replica must accept the entry");
        active
    }

    /// Appends committed entries until the WAL has recycled the segment that holds the entry at `index`.
    pub fn recycle_wal_past(&mut self, index: u64) {
        for _ in 0..200 {
            self.deliver(&self.next_append(EntryKind::Empty, vec![0; 30_000], true));
            if self.shard().replica.raft.compacted().0 > index {
                return self.run();
            }
        }
        panic!("the WAL still holds entry {index}");
    }

    /// Flushes the tree, and returns the configuration that a snapshot of it would carry.
    pub fn flush(&mut self) -> (u64, Configuration) {
        let now = self.store.env.host.now();
        self.store.flushes().flush_for_peer(now, Slot::FIRST);
        self.run();
        let at = self.shard().tree.flushed().expect("the tree was flushed");
        assert_eq!(at.index, self.shard().replica.applied, "the flush must have finished");
        (at.config_index, Configuration::decode(at.config).expect("a valid configuration"))
    }
}
