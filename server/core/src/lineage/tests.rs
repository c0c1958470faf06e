//! An exhaustive search over the restarts, rollbacks and contacts of three stores that share one shard.

use super::*;
use ringkv_wire::ids::{ClusterId, NodeId, ReplicaId, ShardId};
use ringkv_wire::msg::admin::InitOptions;
use ringkv_wire::ring::topology::NodeInfo;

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
            let (other, position) = (pair[1 - at], self.dirs[pair[1 - at]].position);
            let dir = &mut self.dirs[pair[at]];
            if is_linked {
                assert!(logs[1].starts_with(&logs[0]), "conflicting logs must never meet");
                dir.log = [&logs[1][..], &[self.counter]].concat();
                store.tick(local(dir), [(REPLICA, true)].into_iter());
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

#[test]
fn conflicting_logs_never_meet_and_a_majority_remains() {
    let nodes = [1, 2, 3].map(|n| NodeInfo::new(NodeId(n), format!("kv-{n}:7400").parse().unwrap(), 1).profile());
    let options = InitOptions { shards: Some(1), ..InitOptions::default() };
    let (map, mut verdicts) = (crate::meta::found(ClusterId([7; 16]), &nodes, &options).unwrap(), Vec::new());
    World::default().search(&map, 8, &mut verdicts);
    for verdict in [Verdict::RolledBack, Verdict::Resolved(id(0)), Verdict::Conflict(id(0))] {
        assert!(verdicts.contains(&verdict), "{verdict:?}");
    }
}
