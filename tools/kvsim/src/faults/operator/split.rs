//! The operator's procedure that splits a shard, and crashes that aim at the stages of a split.

use super::{Fault, MS};
use crate::checker::SplitStage;
use crate::plan::FaultKind;
use crate::world::cluster::KEYSPACE;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{META_POOL, ShardState};
use std::cell::Cell;
use std::rc::Rc;
use std::task::Poll;

/// The operator starts no split once the strong pools have this many shards.
const SHARDS_MAX: usize = 32;

impl Fault {
    /// Splits a random strong shard. The cluster may refuse, for example while a disk is full.
    pub(super) async fn split(&self) {
        // Without a delay, each split would start at the same moment as the fault that it accompanies.
        self.sleep_between_ms(0, *self.rng.pick(&[0, 100, 2_000])).await;
        let map = self.cluster().map();
        let strong = map.shards.iter().filter(|it| it.id.pool() != META_POOL && map.eventual_pool(it.id).is_none());
        let shards: Vec<ShardId> = strong.filter(|it| it.state != ShardState::Splitting).map(|it| it.id).collect();
        if shards.len() < SHARDS_MAX && !self.cluster().plan.static_map {
            let shard = *self.rng.pick(&shards);
            if self.aims_at_parts(5) {
                self.start_transactions(KEYSPACE, Some(shard)).await;
            }
            let is_done = self.injector.create(Command::Split(shard)).await;
            self.cluster().checker.count(if is_done { "splits_accepted" } else { "splits_refused" });
        }
    }

    /// Starts a split, and waits until a store reaches a random stage of any split. Then it crashes that store's node,
    /// the meta leader's node or all nodes, at once or during one of the next disk operations.
    pub(in crate::faults) async fn crash_in_split(&self) {
        let injector = self.injector.clone();
        let rng = self.rng.fork();
        let until_ns = self.until_ns;
        Fault { injector, kind: FaultKind::Split, rng, until_ns }.start_procedure();
        let cluster = self.injector.cluster.clone();
        let stage = *self.rng.pick(&SplitStage::ALL);
        let store = self.await_stage(stage).await;
        let Some(n) = cluster.index_of(store.node) else { return };
        let meta_leader = cluster.checker.last_leader(ShardId::META).and_then(|store| cluster.index_of(store.node));
        let victims = match self.rng.below(6) {
            0 => self.enabled_nodes(),
            1 => vec![meta_leader.unwrap_or(n)],
            _ => vec![n],
        };
        let power_loss = self.rng.ratio(1, 2);
        let targets = victims.clone();
        let crash = move || targets.iter().for_each(|&n| cluster.kill(n, power_loss));
        // The operations that follow a stage flush the parent, link its tables, or rewrite them.
        match *self.rng.pick(&[0, 10, 60]) {
            0 => crash(),
            skipped_max => {
                self.nodes()[n].latency.set_trigger(self.rng.below(skipped_max), crash);
                let deadline_ns = self.cluster().exec.now_ns() + 500 * MS;
                while self.nodes()[victims[0]].is_up() && self.cluster().exec.now_ns() < deadline_ns {
                    self.cluster().exec.sleep(5 * MS).await;
                }
                self.nodes()[n].latency.clear_trigger();
            }
        }
        if !self.nodes()[victims[0]].is_up() {
            self.cluster().checker.count(crash_counter(stage));
        }
        for n in victims {
            self.sleep_between_ms(20, *self.rng.pick(&[100, 500, 500, 3_000])).await;
            self.cluster().start(n);
        }
    }

    /// Returns one of the next three stores that reach `stage`. The first one is usually the parent's leader.
    async fn await_stage(&self, stage: SplitStage) -> StoreId {
        let reached = Rc::new(Cell::new(None));
        let skipped = Cell::new(self.rng.below(3));
        let waker = std::future::poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let seen = reached.clone();
        self.cluster().checker.watch_splits(Box::new(move |_, store, at| {
            let is_due = at == stage && skipped.replace(skipped.get().saturating_sub(1)) == 0;
            if is_due {
                seen.set(Some(store));
                waker.wake_by_ref();
            }
            is_due
        }));
        std::future::poll_fn(|_| reached.get().map_or(Poll::Pending, Poll::Ready)).await
    }
}

fn crash_counter(stage: SplitStage) -> &'static str {
    match stage {
        SplitStage::Listed => "crashes_after_listing",
        SplitStage::Sealed => "crashes_after_sealing",
        SplitStage::Flushed => "crashes_after_flushing",
        SplitStage::Linked => "crashes_after_linking",
        SplitStage::Unlisted => "crashes_after_unlisting",
    }
}
