mod large;
mod zones;

use ringkv_wire::ids::{ClusterId, KeyspaceId, ShardId};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{KeyspaceInfo, NodeState, ReplicaRole};
use ringkv_wire::store_status::{FollowerStatus, HotKey, ReplicaLoad, Role, StoreStatus, named_counters};
use serde_json::{Value, json};

use super::*;
use crate::monitor::dashboard::snapshot::EventKind::*;
use crate::monitor::dashboard::snapshot::Health::{Degraded, Healthy, Unavailable};
use crate::monitor::dashboard::snapshot::{Health, Totals};
use crate::scene::Scene;

const START_MS: u64 = 1_700_000_000_000;

/// A model, and the cluster that a test edits.
struct Harness {
    scene: Scene,
    model: Model,
    now_ms: u64,
    /// The stores whose last report stays in the model.
    unasked: Vec<StoreId>,
    last: Step,
    seen_events: u64,
}

impl Harness {
    fn new(scene: Scene) -> Harness {
        let last = Step { snapshot: Arc::default(), survey: None, urgent: BTreeSet::new() };
        let model = Model::new(START_MS);
        let now_ms = START_MS;
        let mut harness = Harness { scene, model, now_ms, unasked: Vec::new(), last, seen_events: 0 };
        assert_eq!(harness.step(0), [Cluster]);
        harness
    }

    /// Runs a round of the poller `ms` later, and returns the kinds of the new events.
    fn step(&mut self, ms: u64) -> Vec<EventKind> {
        self.now_ms += ms;
        self.model.offer_map(self.scene.map.clone());
        for (&store, reply) in self.scene.replies.iter().filter(|(store, _)| !self.unasked.contains(store)) {
            self.model.record(self.now_ms, store, reply.clone().map(Report::new));
        }
        self.last = self.model.step(self.now_ms);
        let events = &self.last.snapshot.events;
        let seen = std::mem::replace(&mut self.seen_events, events.last().unwrap().id);
        events.iter().filter(|event| event.id > seen).map(|event| event.kind).collect()
    }

    /// Makes `winner` the leader of `shard` in the next term, in the reports of all its stores but `unaware`.
    fn elect(&mut self, shard: ShardId, winner: StoreId, unaware: &[StoreId]) {
        let stores: Vec<StoreId> = self.scene.map.shard(shard).unwrap().stores().collect();
        for id in stores.iter().filter(|id| !unaware.contains(id)) {
            let Some(Ok(store)) = self.scene.replies.get_mut(id) else { continue };
            let Some(replica) = store.shards.iter_mut().find(|s| s.shard == shard) else { continue };
            let matched = replica.commit;
            let view = |id: &StoreId| FollowerStatus { store: *id, matched, silent_ms: 0, needs_snapshot: false };
            replica.followers = stores.iter().filter(|other| *id == winner && *other != id).map(view).collect();
            replica.role = if *id == winner { Role::Leader } else { Role::Follower };
            replica.term += 1;
            replica.leader = Some(winner);
        }
    }

    /// Returns the leader and the health of the first shard.
    fn shard(&self) -> (Option<String>, Health) {
        let shard = &self.last.snapshot.shards[0];
        (shard.leader.clone(), shard.health)
    }

    fn node(&self, replica: usize) -> Option<String> {
        Some(self.scene.id(replica).node.to_string())
    }

    fn last_text(&self) -> &str {
        &self.last.snapshot.events.last().unwrap().text
    }
}

fn keyspace(id: u32, name: &str, pool: u8) -> KeyspaceInfo {
    KeyspaceInfo {
        id: KeyspaceId(id),
        name: name.to_owned(),
        pool,
        routing: Routing::Whole,
        watch: None,
        eventual: None,
    }
}

fn one_shard() -> (Harness, ShardId, [StoreId; 3]) {
    let scene = Scene::new(3, 3, 0);
    let shard = scene.map.shards[0].id;
    let stores = [0, 1, 2].map(|at| scene.id(at));
    (Harness::new(scene), shard, stores)
}

#[test]
fn a_dead_leader_is_dropped_at_once_and_its_successor_is_announced_once() {
    let (mut h, shard, [old, new, _]) = one_shard();
    assert_eq!(h.shard(), (h.node(0), Healthy));
    h.scene.kill(old);
    assert_eq!((h.step(250), h.shard(), h.last.urgent.len()), (vec![NodeDown], (None, Degraded), 2));
    assert_eq!(h.last.snapshot.shards[0].replicas[0].role, "unknown");
    assert_eq!((h.step(500), h.shard()), (vec![Leaderless], (None, Unavailable)));
    assert_eq!(h.last.snapshot.cluster.as_ref().unwrap().health, Unavailable);
    h.elect(shard, new, &[]);
    assert_eq!((h.step(250), h.shard(), h.last.urgent.len()), (vec![Election], (h.node(1), Degraded), 0));
    assert_eq!(h.last_text(), format!("{} was elected leader of s1.0 in term 6.", new.node));
    assert_eq!(h.step(250), []);
}

#[test]
fn full_disks_refuse_writes_and_are_not_unavailable() {
    let (mut h, ..) = one_shard();
    (0..3).for_each(|at| h.scene.store(at).disk_full = true);
    h.step(250);
    assert_eq!(h.shard(), (h.node(0), Health::RefusingWrites));
}

#[test]
fn the_stale_report_of_an_old_leader_does_not_hide_the_new_one() {
    let (mut h, shard, [old, new, other]) = one_shard();
    h.elect(shard, new, &[old]);
    // Only a follower has reported since the election. Its report suffices to drop the old leader.
    h.unasked = vec![old, new];
    assert_eq!((h.step(250), h.shard().0, h.last.urgent.contains(&new)), (vec![], None, true));
    h.unasked = vec![old, other];
    assert_eq!((h.step(250), h.shard().0), (vec![Election], h.node(1)));
    // The isolated old leader answers again, and still claims to lead.
    h.unasked.clear();
    assert_eq!((h.step(250), h.shard().0), (vec![], h.node(1)));
    h.scene.replies.extend([new, other].map(|store| (store, Err(NoStatus::NoAnswer("gone".to_owned())))));
    assert_eq!((h.step(250), h.shard().0), (vec![NodeDown, NodeDown], None));
}

#[test]
fn elections_of_one_node_and_moment_are_one_event() {
    let mut h = Harness::new(Scene::new(3, 3, 3));
    h.scene.map.shards.clone().iter().for_each(|shard| h.elect(shard.id, StoreId::new(2, 0), &[]));
    assert_eq!((h.step(250), h.last_text()), (vec![Election], "n2 was elected leader of 8 shards."));
    assert_eq!(h.last.snapshot.nodes.iter().map(|node| node.leaders).collect::<Vec<_>>(), [0, 8, 0]);
}

#[test]
fn the_loss_of_all_nodes_is_one_event_and_keeps_the_map() {
    let (mut h, _, stores) = one_shard();
    let healthy = h.scene.replies.clone();
    stores.into_iter().for_each(|store| h.scene.kill(store));
    assert_eq!((h.step(250), h.step(1000), h.shard()), (vec![Cluster], vec![], (None, Unavailable)));
    let snapshot = &h.last.snapshot;
    assert_eq!((snapshot.is_reachable, snapshot.age_ms, snapshot.nodes.len()), (false, 1250, 3));
    assert!(snapshot.error.as_ref().unwrap().contains("timed out"));
    h.scene.replies = healthy;
    assert_eq!((h.step(250), h.shard()), (vec![Cluster], (h.node(0), Healthy)));
}

#[test]
fn another_cluster_is_adopted_only_while_the_old_one_is_unreachable() {
    let (mut h, _, stores) = one_shard();
    let other = ClusterMap { cluster: ClusterId([2; 16]), ..h.scene.map.clone() };
    assert!(h.model.offer_map(other.clone()).is_none());
    stores.into_iter().for_each(|store| h.scene.kill(store));
    h.step(250);
    assert!(h.model.offer_map(other).is_some());
}

#[test]
fn totals_and_rates_survive_pauses_and_restarts() {
    let (mut h, shard, [.., store]) = one_shard();
    let report = |h: &mut Harness, ms, uptime_ms: u64, reads: u64| {
        // The other stores keep running.
        (0..2).for_each(|at| h.scene.store(at).uptime_ms += ms);
        let status = h.scene.store(2);
        status.uptime_ms = uptime_ms;
        status.load = vec![ReplicaLoad { shard, reads, writes: 0, keys: 7 }];
        status.counters = named_counters([("reads", reads), ("eventual_writes", reads / 10), ("elections_won", 1)]);
        (h.step(ms), h.last.snapshot.totals.reads, h.last.snapshot.shards[0].rates.reads_per_s)
    };
    let fall_silent = |h: &mut Harness| {
        let status = h.scene.replies.insert(store, Err(NoStatus::NoAnswer("gone".to_owned()))).unwrap();
        assert_eq!((h.step(1000), h.last.snapshot.shards[0].rates.reads_per_s), (vec![NodeDown], 0.0));
        h.scene.replies.insert(store, status);
    };
    assert_eq!(report(&mut h, 1000, 5_000, 100), (vec![], 100, 100.0));
    assert_eq!(report(&mut h, 1000, 6_000, 300), (vec![], 300, 200.0));
    // The counters decrease, only the uptime does, and neither does.
    assert_eq!(report(&mut h, 1000, 1_000, 50), (vec![NodeUp], 350, 50.0));
    assert_eq!(report(&mut h, 20_000, 500, 60).1, 410);
    fall_silent(&mut h);
    assert_eq!(
        (report(&mut h, 60_000, 10_000, 1000), h.last_text()),
        ((vec![NodeUp], 1410, 100.0), &*format!("{} has restarted.", store.node))
    );
    fall_silent(&mut h);
    assert_eq!(report(&mut h, 9_000, 20_000, 1100), (vec![NodeUp], 1510, 10.0));
    assert_eq!(h.last.snapshot.totals, Totals { reads: 1510, writes: 151, keys: 7, elections: 4 });
}

#[test]
fn the_series_has_the_percentiles_of_each_second_over_all_stores() {
    let (mut h, ..) = one_shard();
    let mut report = |ms, counts: [[u64; 3]; 2]| {
        for (at, counts) in counts.into_iter().enumerate() {
            let StoreStatus { latency, counters, .. } = h.scene.store(at);
            latency.bounds_us = vec![100, 200];
            [&mut latency.read, &mut latency.eventual_read][at].counts = counts.to_vec();
            *counters = named_counters([("reads", counts.iter().sum())]);
        }
        h.step(ms);
        h.last.snapshot.series.iter().map(|p| (p.rates.reads_per_s, p.read_p50_us, p.read_p99_us)).collect::<Vec<_>>()
    };
    assert_eq!(report(500, [[50, 0, 0], [0, 0, 0]]), []);
    assert_eq!(report(500, [[50, 0, 0], [0, 50, 0]]), [(100.0, Some(100), Some(198))]);
    assert_eq!(report(2000, [[50, 20, 0], [0, 50, 0]])[1..], [(10.0, Some(150), Some(199)); 2]);
    assert_eq!(report(1000, [[50, 20, 0], [0, 50, 0]])[3], (0.0, None, None));
}

#[test]
fn moves_and_membership_changes_have_events() {
    let mut h = Harness::new(Scene::new(4, 3, 0));
    let from = h.scene.id(2);
    let to = *h.scene.replies.keys().find(|id| h.scene.map.shards_on(**id).count() == 0).unwrap();
    let mut change = |edit: &dyn Fn(&mut Scene)| {
        edit(&mut h.scene);
        h.scene.map.epoch += 1;
        (h.step(250), json!(h.last.snapshot.moves), h.last_text().to_owned())
    };
    let settle = |scene: &mut Scene, gone: StoreId| {
        scene.map.shards[0].replicas.retain(|replica| replica.store != gone);
        scene.map.shards[0].replicas.iter_mut().for_each(|replica| replica.role = ReplicaRole::Staying);
    };
    let listed = json!([{"shard": "s1.0", "from": from.node.to_string(), "to": to.node.to_string()}]);
    let text = format!("{} is receiving a replica of s1.0.", to.node);
    assert_eq!(change(&|scene| scene.start_move(2, to)), (vec![MoveStarted], listed, text));
    assert!(change(&|scene| settle(scene, to)).2.contains("reversed"));
    change(&|scene| scene.start_move(2, to));
    let text = format!("{} now has a replica of s1.0.", to.node);
    assert_eq!(change(&|scene| settle(scene, from)), (vec![MoveFinished], json!([]), text));

    let at = from.node.0 as usize - 1;
    assert_eq!(change(&|scene| scene.map.nodes[at].state = NodeState::Draining).0, [Cluster]);
    assert_eq!(change(&|scene| drop(scene.map.nodes.remove(at))).0, [NodeLeft]);
    let joined = ringkv_wire::ring::topology::NodeInfo::new(NodeId(5), "db5:1".parse().unwrap(), 1);
    assert_eq!(change(&|scene| scene.map.nodes.push(joined.clone())).0, [NodeJoined]);
    assert_eq!(change(&|scene| drop(scene.replies.insert(StoreId::new(5, 0), Ok(StoreStatus::default())))).0, []);
}

#[test]
fn hot_keys_are_merged_and_odd_reports_are_harmless() {
    let mut scene = Scene::new(3, 3, 0);
    scene.map.keyspaces.push(keyspace(1, "default", 1));
    let key = |keyspace, hex: &str, reads_per_s| {
        let keyspace = KeyspaceId(keyspace);
        let shard = ShardId::new(1, 0);
        HotKey { keyspace, shard, key_hex: hex.to_owned(), key_bytes: 2, reads_per_s, writes_per_s: 0.0 }
    };
    scene.store(0).hot_keys = vec![key(1, "6162", 3.0), key(1, "ff00", 2.0), key(9, "€z", 9.0)];
    scene.store(1).hot_keys = vec![key(1, "ff00", 2.0)];
    (1..3).for_each(|at| scene.store(at).counters = named_counters([("reads", u64::MAX)]));
    scene.store(2).latency.bounds_us = vec![9, 9, 0, u64::MAX];
    scene.store(2).latency.read.counts = vec![1, u64::MAX, 3, 4, 5, 6];
    let h = Harness::new(scene);
    let keys = h.last.snapshot.hot_keys.iter().map(|hot| (&*hot.key.text, hot.rates.reads_per_s));
    assert_eq!(keys.collect::<Vec<_>>(), [(r"\xff\x00", 4.0), ("ab", 3.0)]);
}

#[test]
fn the_event_log_keeps_the_newest_events() {
    let (mut h, ..) = one_shard();
    (0..500).for_each(|_| h.model.add_event(h.now_ms, Action, Severity::Info, String::new(), None));
    assert_eq!((h.step(250).len(), h.seen_events), (200, 501));
}
