//! An exhaustive search over the restarts, rollbacks and contacts of three stores that share one shard.

use super::*;
use ringkv_wire::ids::{ClusterId, NodeId, ReplicaId, ShardId};
use ringkv_wire::msg::admin::InitOptions;
use ringkv_wire::msg::greeting::Greeting;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaInfo, ReplicaRole};

const REPLICA: ReplicaName = (ShardId::META, ReplicaId::INITIAL);

/// A directory. The log stands for all acknowledged writes.
#[derive(Clone, Default)]
struct Directory {
    record: Record,
    position: u64,
    log: Vec<u64>,
    is_given_up: bool,
}

#[derive(Clone, Default)]
struct World {
    dirs: [Directory; 3],
    /// The copy of the first directory, and whether it was put back.
    copy: Option<Directory>,
    is_rolled_back: bool,
    counter: u64,
}

fn id(n: usize) -> StoreId {
    StoreId::new(n as u32 + 1, 0)
}

impl World {
    /// Starts the stores `pair`, lets them commit a write if they accept each other, and kills them.
    fn meet(&mut self, map: &ClusterMap, pair: [usize; 2], verdicts: &mut Vec<Verdict>) {
        let local = |dir: &Directory| Local { now_ns: 2, map, position: dir.position, awaits_reset: false };
        let mut stores = pair.map(|n| {
            let dir = &mut self.dirs[n];
            self.counter += 1;
            dir.record.begin_boot(id(n), map, dir.position, self.counter);
            dir.position += 2;
            Lineage::new(id(n), &map.nodes[n].address, dir.record.clone())
        });
        let mut is_linked = true;
        // A rollback that has served takes one greeting to find, and one to admit.
        for (from, to) in [(0, 1), (1, 0), (0, 1)] {
            let greeting = stores[from].greeting(local(&self.dirs[pair[from]]), id(pair[to]));
            let verdict = stores[to].on_greeting(local(&self.dirs[pair[to]]), id(pair[from]), 2, &greeting);
            is_linked &= matches!(verdict, Verdict::Accept { .. });
            let is_stopped = stores[to].record().stopped().any(|name| name == REPLICA);
            self.dirs[pair[to]].is_given_up |= is_stopped || verdict == Verdict::RolledBack;
            verdicts.extend((!verdicts.contains(&verdict)).then_some(verdict));
        }
        assert!(is_linked || self.is_rolled_back, "only a rollback may cause a refusal");
        let mut logs = pair.map(|n| self.dirs[n].log.clone());
        logs.sort_by_key(Vec::len);
        for (at, store) in stores.iter_mut().enumerate() {
            let other = pair[1 - at];
            let position = self.dirs[pair[1 - at]].position;
            let dir = &mut self.dirs[pair[at]];
            if is_linked {
                assert!(logs[1].starts_with(&logs[0]), "conflicting logs must never meet");
                dir.log = [&logs[1][..], &[self.counter]].concat();
                store.tick(local(dir), [LiveReplica { name: REPLICA, has_written: true }].into_iter());
                assert!(store.on_heartbeat(2, id(other), 0, position));
            }
            dir.record = store.record().clone();
        }
        assert!(self.dirs.iter().filter(|dir| dir.is_given_up).count() <= 1, "a majority must remain");
    }

    fn search(&self, map: &ClusterMap, depth: usize, verdicts: &mut Vec<Verdict>) {
        let Some(depth) = depth.checked_sub(1) else { return };
        for pair in [[0, 1], [0, 2], [1, 2]].into_iter().filter(|it| it.iter().all(|&n| !self.dirs[n].is_given_up)) {
            let mut next = self.clone();
            next.meet(map, pair, verdicts);
            next.search(map, depth, verdicts);
        }
        let mut next = self.clone();
        match next.copy.take() {
            Some(copy) => (next.dirs[0], next.is_rolled_back) = (copy, true),
            None if self.is_rolled_back => return,
            None => next.copy = Some(self.dirs[0].clone()),
        }
        next.search(map, depth, verdicts);
    }
}

fn founded() -> ClusterMap {
    let nodes = [1, 2, 3].map(|n| NodeInfo::new(NodeId(n), format!("kv-{n}:7400").parse().unwrap(), 1).profile());
    let options = InitOptions { shards: Some(1), ..InitOptions::default() };
    crate::meta::found(ClusterId([7; 16]), &nodes, &options).expect("the options are valid")
}

#[test]
fn replica_serves_with_a_majority_of_the_voters_after_its_move() {
    let mut map = founded();
    let replicas = &mut map.shards[0].replicas;
    replicas.iter_mut().filter(|it| it.store == id(0)).for_each(|it| it.role = ReplicaRole::Joining);
    replicas.push(ReplicaInfo { store: id(3), id: ReplicaId::INITIAL, role: ReplicaRole::Leaving });
    let local = Local { now_ns: 3 * SECOND_NS, map: &map, position: 9, awaits_reset: false };
    let [mut store, mut peer] = [0, 1].map(|n| Lineage::new(id(n), &map.nodes[n].address, Record::default()));
    peer.tick(local, std::iter::empty());
    let verdict = store.on_greeting(local, id(1), local.now_ns, &peer.greeting(local, id(0)));
    assert_eq!(verdict, Verdict::Accept { is_new_boot: false });
    store.tick(local, [LiveReplica { name: REPLICA, has_written: true }].into_iter());
    assert_eq!(store.record().served_since(0), [REPLICA]);
}

#[test]
fn store_without_replicas_moves_only_after_its_reports_have_ended() {
    let mut map = founded();
    map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.store != id(1)));
    let at = |second: u64| Local { now_ns: second * SECOND_NS, map: &map, position: 9, awaits_reset: false };
    let mut record = Record::default();
    let [first, second] = [(1, "kv-2:7400"), (2, "other:7400")].map(|(boot, address)| {
        record.begin_boot(id(1), &map, boot, boot);
        Lineage::new(id(1), &address.parse().unwrap(), record.clone()).greeting(at(0), id(0))
    });
    let mut leader = Lineage::new(id(0), &map.nodes[0].address, Record::default());
    assert_eq!(leader.on_greeting(at(0), id(1), 0, &first), Verdict::Accept { is_new_boot: false });
    leader.on_meta_message(10 * SECOND_NS, id(1));
    assert_eq!(leader.on_greeting(at(12), id(1), 0, &second), Verdict::Wait);
    assert_eq!(leader.on_greeting(at(14), id(1), 0, &second), Verdict::Accept { is_new_boot: true });
    // Positions that were credited to the first boot would make the moved directory look like an older copy.
    assert_eq!(leader.boot_of(id(1)), 2);
}

#[test]
fn copy_of_a_store_that_gets_its_first_replica_waits_for_the_original() {
    let mut map = founded();
    let replicas = map.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
    replicas.filter(|replica| replica.store == id(1)).for_each(|replica| replica.role = ReplicaRole::Joining);
    let at = |now_ns| Local { now_ns, map: &map, position: 9, awaits_reset: false };
    let copy = Lineage::new(id(1), &"other:7400".parse().unwrap(), Record::default()).greeting(at(0), id(0));
    let mut store = Lineage::new(id(0), &map.nodes[0].address, Record::default());
    store.start(at(0));
    assert!(!store.is_starting());
    assert_eq!(store.on_greeting(at(SECOND_NS), id(1), 0, &copy), Verdict::Wait);
    assert_eq!(store.on_greeting(at(START_WAIT_NS), id(1), 0, &copy), Verdict::Accept { is_new_boot: false });
}

#[test]
fn unknown_store_at_another_address_waits_while_another_store_of_its_node_runs() {
    let mut map = founded();
    map.nodes[1].stores = 2;
    let at = |now_ns| Local { now_ns, map: &map, position: 9, awaits_reset: false };
    let sibling = StoreId { store: 1, ..id(1) };
    let [original, copy] = [(id(1), "kv-2:7400"), (sibling, "other:7400")].map(|(store, address)| {
        Lineage::new(store, &address.parse().unwrap(), Record::default()).greeting(at(0), id(0))
    });
    let mut store = Lineage::new(id(0), &map.nodes[0].address, Record::default());
    assert_eq!(store.on_greeting(at(0), id(1), 0, &original), Verdict::Accept { is_new_boot: false });
    assert_eq!(store.on_greeting(at(1), sibling, 0, &copy), Verdict::Wait);
    assert_eq!(store.on_greeting(at(2 * SECOND_NS), sibling, 0, &copy), Verdict::Accept { is_new_boot: false });
}

#[test]
fn copy_without_a_common_shard_keeps_no_link_while_the_meta_leader_answers() {
    assert_copy_keeps_no_link_without(id(1));
}

#[test]
fn copy_whose_common_shards_have_no_third_store_keeps_no_link_while_the_meta_leader_answers() {
    assert_copy_keeps_no_link_without(id(2));
}

/// Lets a copy of the second store greet the first one, in a cluster in which `empty` has no replica.
fn assert_copy_keeps_no_link_without(empty: StoreId) {
    let mut map = founded();
    map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.store != empty));
    let mut copied_map = ClusterMap { epoch: map.epoch + 1, ..map.clone() };
    copied_map.nodes[1].address = "other:7400".parse().unwrap();
    let local = |map| Local { now_ns: 0, map, position: 9, awaits_reset: false };
    let copy = Lineage::new(id(1), &copied_map.nodes[1].address, Record::default());
    let greeting = copy.greeting(local(&copied_map), id(0));
    let mut store = Lineage::new(id(0), &map.nodes[0].address, Record::default());
    assert_eq!(store.on_greeting(local(&map), id(1), 0, &greeting), Verdict::Accept { is_new_boot: false });
    assert_eq!(store.follow_meta_leader(&map, true), BTreeSet::from([id(1)]));
    assert_eq!(store.on_greeting(local(&map), id(1), 0, &greeting), Verdict::Wait);
    // If the leader sends the same map, the move was real.
    assert_eq!(store.on_greeting(local(&copied_map), id(1), 0, &greeting), Verdict::Accept { is_new_boot: false });
}

#[test]
fn conflicting_logs_never_meet_and_a_majority_remains() {
    let map = founded();
    let mut verdicts = Vec::new();
    World::default().search(&map, 8, &mut verdicts);
    for verdict in [Verdict::RolledBack, Verdict::Resolved(id(0)), Verdict::Conflict(id(0))] {
        assert!(verdicts.contains(&verdict), "{verdict:?}");
    }
}

#[test]
fn actors_are_kept_only_after_a_shutdown_that_no_other_boot_has_followed() {
    let mut map = founded();
    map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.store != id(2)));
    let local = Local { now_ns: 0, map: &map, position: 9, awaits_reset: false };
    let peer = Lineage::new(id(1), &map.nodes[1].address, Record::default()).greeting(local, id(0));
    let is_confirmed = |(shutdown_position, accepted_boot)| {
        let mut record = Record::default();
        record.begin_boot(id(0), &map, 0, 71);
        record.shutdown_position = shutdown_position;
        record.begin_boot(id(0), &map, 8, 72);
        let mut store = Lineage::new(id(0), &map.nodes[0].address, record);
        store.start(local);
        store.on_greeting(local, id(1), 0, &Greeting { accepted_boot, ..peer.clone() });
        store.is_confirmed()
    };
    assert!(is_confirmed((Some(8), 71)));
    assert_eq!([(None, 71), (Some(9), 71), (Some(8), 0), (Some(8), 99)].map(is_confirmed), [false; 4]);
}
