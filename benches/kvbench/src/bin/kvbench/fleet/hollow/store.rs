//! A hollow store's part in the cluster: its map, its reports and its greetings.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use ringkv_core::lineage::{Lineage, Local, Record, Verdict};
use ringkv_core::reporter::Reporter;
use ringkv_core::spreading::{SMALL_STORES_MAX, Spreading};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::greeting::Greeting;
use ringkv_wire::msg::meta::{ClockReading, MetaMessage, SpaceReport, StoreReport};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole, ShardInfo, ShardState};
use ringkv_wire::store_status::KeyspaceSize;
use tokio::sync::Notify;

use super::links::Links;
use super::node::Node;
use super::requests::HollowHold;
use super::{now, sleep_until};

/// The interval at which a real store looks for a newer map of its node.
const PERIODIC_NS: u64 = 500_000_000;
/// The speed of a move, about 1,000 times that of a real one.
const MOVE_BYTES_PER_NS: u64 = 64;

pub(super) struct Store {
    pub node: Rc<Node>,
    pub id: StoreId,
    pub links: Links,
    /// The last hold of each shard.
    pub holds: RefCell<BTreeMap<ShardId, HollowHold>>,
    state: RefCell<State>,
    wake: Notify,
}

struct State {
    map: Arc<ClusterMap>,
    reporter: Reporter,
    lineage: Lineage,
    spreading: Spreading,
    /// The time at which the store takes the newer map of its node.
    take_map_ns: Option<u64>,
    /// The time at which each unsettled revision of a shard has its data.
    copied_ns: BTreeMap<(ShardId, u64), u64>,
}

/// Returns the state of a store whose WAL is new.
fn local(map: &ClusterMap) -> Local<'_> {
    Local { now_ns: now().boot_ns, map, position: 1, awaits_reset: false }
}

impl Store {
    pub fn start(node: &Rc<Node>, number: u16) -> Rc<Store> {
        let id = StoreId { node: node.id, store: number };
        let map = node.map();
        let mut record = Record::default();
        record.begin_boot(id, &map, 0, rand::random());
        let mut lineage = Lineage::new(id, &node.profile.address, record);
        lineage.start(local(&map));
        let (reporter, spreading, copied_ns) = Default::default();
        let state = RefCell::new(State { map, reporter, lineage, spreading, take_map_ns: None, copied_ns });
        let (links, holds, wake) = Default::default();
        let store = Rc::new(Store { node: node.clone(), id, links, holds, state, wake });
        store.take_map();
        tokio::task::spawn_local(store.clone().run());
        store
    }

    pub fn map(&self) -> Arc<ClusterMap> {
        self.state.borrow().map.clone()
    }

    pub fn confirmed_leader(&self) -> Option<StoreId> {
        self.state.borrow().reporter.confirmed_leader()
    }

    /// Returns the shards of which this store has a replica. It takes no part in the meta group.
    pub fn shards<'m>(&self, map: &'m ClusterMap) -> impl Iterator<Item = &'m ShardInfo> + use<'m> {
        map.shards_on(self.id).filter(|shard| shard.id != ShardId::META)
    }

    /// Schedules the moment at which the store notices the new map of its node.
    pub fn on_map_of_node(&self) {
        self.state.borrow_mut().take_map_ns.get_or_insert(now().boot_ns + rand::random_range(0..PERIODIC_NS));
        self.wake.notify_one();
    }

    fn take_map(&self) {
        let now_ns = now().boot_ns;
        let map = self.node.map();
        let state = &mut *self.state.borrow_mut();
        let earlier = std::mem::take(&mut state.copied_ns);
        for shard in self.shards(&map).filter(|shard| shard.is_serving() && shard.state != ShardState::Settled) {
            let key = (shard.id, shard.revision);
            let bytes =
                if shard.state == ShardState::Moving { self.node.shared.shard_bytes(&map, shard.id) } else { 0 };
            state.copied_ns.insert(key, earlier.get(&key).copied().unwrap_or(now_ns + bytes / MOVE_BYTES_PER_NS));
        }
        state.spreading = Spreading::new(&map, SMALL_STORES_MAX, self.id.node, now_ns);
        state.map = map;
        state.take_map_ns = None;
        state.reporter.report_now();
        self.wake.notify_one();
    }

    async fn run(self: Rc<Store>) {
        loop {
            let deadline_ns = self.tick();
            tokio::select! {
                () = sleep_until(deadline_ns) => {}
                () = self.wake.notified() => {}
            }
        }
    }

    /// Does what is due, and returns the time of the next call.
    fn tick(self: &Rc<Store>) -> u64 {
        let now_ns = now().boot_ns;
        let is_map_due = self.state.borrow().take_map_ns.is_some_and(|at_ns| now_ns >= at_ns);
        if is_map_due {
            self.take_map();
        }
        self.settle(now_ns);
        let map = self.map();
        let is_large = self.state.borrow().spreading.is_large();
        let receivers = self.state.borrow_mut().reporter.tick(now_ns, &map, is_large, rand::random::<u64>);
        for to in receivers {
            self.send(to, &MetaMessage::Report(self.report(&map, to)));
        }
        let state = self.state.borrow();
        let copies = state.copied_ns.values().copied().filter(|&at_ns| at_ns > now_ns);
        copies.chain(state.take_map_ns).fold(state.reporter.next_report_ns(), u64::min)
    }

    /// Settles the shards that this store leads, once their new replicas have the data.
    fn settle(&self, now_ns: u64) {
        let State { map, reporter, copied_ns, .. } = &mut *self.state.borrow_mut();
        for (&(id, revision), _) in copied_ns.iter().filter(|(_, at_ns)| now_ns >= **at_ns) {
            let Some(shard) = map.shard(id) else { continue };
            let mut joining = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Joining);
            let is_stuck = joining.any(|replica| self.node.is_down(replica.store.node));
            if !is_stuck && self.node.leader_of(shard) == Some(self.id) {
                reporter.on_settled(id, revision);
            }
        }
    }

    fn report(&self, map: &ClusterMap, to: StoreId) -> StoreReport {
        let mut state = self.state.borrow_mut();
        let led = self.shards(map).filter(|shard| self.node.leader_of(shard) == Some(self.id));
        let free_bytes = self.node.free_bytes();
        let reserve_bytes = self.node.reserve_bytes();
        let now = now();
        let sizes = Vec::from_iter(led.map(|shard| (shard.id, self.node.shared.shard_bytes(map, shard.id))));
        let takes_sizes = state.reporter.takes_sizes(now.boot_ns, map, to, rand::random::<u64>);
        let limited = map.keyspaces.iter().filter(|info| takes_sizes && map.size_limit(info).is_some());
        let keyspace_sizes = limited.flat_map(|info| {
            let share = |bytes| bytes / map.keyspaces.len() as u64;
            sizes.iter().map(move |&(shard, bytes)| KeyspaceSize { keyspace: info.id, shard, bytes: share(bytes) })
        });
        StoreReport {
            epoch: map.epoch,
            settled: state.reporter.settled(map),
            keyspace_sizes: keyspace_sizes.collect(),
            sizes,
            space: Some(SpaceReport { free_bytes, reserve_bytes, ..SpaceReport::default() }),
            awaits_redundancy: !state.reporter.is_redundant,
            clock: Some(ClockReading { boot_ns: now.boot_ns, wall_ms: now.wall_ms }),
            ..StoreReport::default()
        }
    }

    pub fn on_meta_message(self: &Rc<Store>, from: StoreId, body: Bytes) -> anyhow::Result<()> {
        if let Some(epoch) = MetaMessage::map_epoch(&body) {
            self.node.shared.receive_map(body)?;
            if epoch > self.map().epoch {
                self.node.take_newest_map();
                self.take_map();
            }
            return Ok(());
        }
        match MetaMessage::decode(body)? {
            MetaMessage::Leader(leader) => self.on_leader_hint(from, leader),
            MetaMessage::Epoch(epoch) => self.compare_epochs(from, epoch),
            MetaMessage::Report(_) => self.send(from, &MetaMessage::Leader(self.confirmed_leader())),
            MetaMessage::Redundant => self.state.borrow_mut().reporter.is_redundant = true,
            MetaMessage::RollCall => {
                self.state.borrow_mut().reporter.report_now();
                self.wake.notify_one();
            }
            _ => {}
        }
        Ok(())
    }

    pub fn on_leader_hint(&self, from: StoreId, leader: Option<StoreId>) {
        let map = self.map();
        let is_new = self.state.borrow_mut().reporter.on_leader_hint(now().boot_ns, &map, from, leader);
        if is_new {
            self.wake.notify_one();
        }
    }

    /// Asks `peer` for its map of `epoch`, unless the node has that.
    fn compare_epochs(self: &Rc<Store>, peer: StoreId, epoch: u64) {
        let should_ask = epoch > self.node.map().epoch && self.state.borrow_mut().spreading.take_request(now().boot_ns);
        if should_ask {
            self.send(peer, &MetaMessage::Epoch(self.map().epoch));
        }
    }

    pub fn greeting(&self, peer: StoreId) -> Greeting {
        let state = self.state.borrow();
        state.lineage.greeting(local(&state.map), peer)
    }

    /// Fails unless the link with `peer`, which began at `asked_ns`, may open.
    pub fn on_greeting(self: &Rc<Store>, peer: StoreId, asked_ns: u64, greeting: &Greeting) -> anyhow::Result<()> {
        let map = self.map();
        let verdict = self.state.borrow_mut().lineage.on_greeting(local(&map), peer, asked_ns, greeting);
        ensure!(matches!(verdict, Verdict::Accept { .. }), "the greeting of {peer} is refused: {verdict:?}");
        self.compare_epochs(peer, greeting.epoch);
        Ok(())
    }
}
