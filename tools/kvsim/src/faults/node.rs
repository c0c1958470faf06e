//! Process and machine faults: crashes, power loss, shutdowns and pauses.

use super::lasting::{LastingFault, Reach};
use super::{Fault, MS};
use crate::plan::FaultKind;
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::rc::Rc;
use std::task::Poll;

impl Fault {
    pub(super) async fn inject_node_fault(&self) {
        let cluster = self.cluster();
        let n = self.random_node();
        match self.kind {
            FaultKind::KillProcess | FaultKind::PowerLoss => {
                cluster.kill(n, self.kind == FaultKind::PowerLoss);
                self.sleep_between_ms(20, 3_000).await;
                cluster.start(n);
            }
            FaultKind::Blackout | FaultKind::KillAll => self.kill_all(self.kind == FaultKind::Blackout).await,
            FaultKind::KillAtStep => self.kill_at_step(n).await,
            FaultKind::CrashInRecovery => self.crash_in_recovery(n).await,
            FaultKind::Shutdown => {
                cluster.shutdown(n).await;
                self.sleep_between_ms(20, 2_000).await;
                cluster.start(n);
            }
            FaultKind::Pause => {
                cluster.pause(n, true);
                self.sleep_between_ms(20, *self.rng.pick(&[200, 1_000, 5_000])).await;
                cluster.pause(n, false);
            }
            FaultKind::AddStores => {
                let node = &self.nodes()[n];
                // A silent fault that is still pending could hit a store that the checker takes for intact.
                let may_grow = usize::from(node.store_count()) < cluster.plan.stores + 3 && !node.is_corrupt();
                cluster.add_stores(n, may_grow.into());
                self.sleep_between_ms(20, 3_000).await;
                cluster.start(n);
            }
            FaultKind::CrashInMove => self.crash_in_move().await,
            _ => self.gray_failure(n).await,
        }
    }

    pub(super) async fn inject_client_fault(&self) {
        let clients = &self.injector.clients;
        let n = self.rng.below(self.cluster().plan.workload.clients as u64) as usize;
        match self.kind {
            FaultKind::ClientKill => {
                clients.kill(n);
                self.sleep_between_ms(0, 1_000).await;
                clients.start(n);
            }
            FaultKind::ClientPause => {
                clients.pause(n, true);
                self.sleep_between_ms(20, *self.rng.pick(&[200, 2_000, 10_000])).await;
                clients.pause(n, false);
            }
            _ => clients.running(n).into_iter().for_each(|it| it.client.host().clock().set_wall_offset(self.jump_ms())),
        }
    }

    /// Gives node `n` one of the lasting faults for a few seconds.
    async fn gray_failure(&self, n: usize) {
        let cluster = self.injector.cluster.clone();
        let end_ns = cluster.exec.now_ns() + self.rng.between(500, 10_000) * MS;
        let reach = *self.rng.pick(&[Reach::Peers, Reach::Everyone]);
        LastingFault::for_minority(&self.rng).inject_reaching(reach, cluster, n, end_ns.min(self.until_ns + MS)).await;
    }

    async fn kill_all(&self, power_loss: bool) {
        let mut order: Vec<usize> = self.enabled_nodes();
        order.iter().for_each(|&n| self.cluster().kill(n, power_loss));
        while !order.is_empty() {
            self.sleep_between_ms(0, 800).await;
            let n = order.swap_remove(self.rng.below(order.len() as u64) as usize);
            self.cluster().start(n);
        }
    }

    async fn kill_at_step(&self, n: usize) {
        let cluster = self.injector.cluster.clone();
        let power_loss = self.rng.ratio(1, 2);
        let dead = Rc::new(Cell::new(false));
        let exec = cluster.exec.clone();
        let until_ns = self.until_ns;
        let killed = dead.clone();
        exec.after_polls(self.rng.below(5_000), move || {
            // Skip the kill if the fault phase has ended, because nothing would restart the node.
            if cluster.exec.now_ns() < until_ns {
                cluster.kill(n, power_loss);
                killed.set(true);
            }
        });
        while !dead.get() && exec.now_ns() < self.until_ns {
            exec.sleep(5 * MS).await;
        }
        self.sleep_between_ms(20, 2_000).await;
        self.cluster().start(n);
    }

    /// Waits until a leader proposes a configuration, and kills one of the nodes involved shortly afterward.
    async fn crash_in_move(&self) {
        let cluster = self.cluster();
        let proposal = Rc::new(Cell::new(None));
        let waker = std::future::poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let seen = proposal.clone();
        let wants_joint = self.rng.ratio(1, 2);
        cluster.checker.watch_configs(Box::new(move |leader, config| {
            let is_wanted = !wants_joint || !config.outgoing.is_empty();
            let added = config.voters.iter().find(|voter| !config.outgoing.contains(voter));
            let new_replica = config.learners.first().or(added).map_or(leader, |member| member.store);
            seen.set(is_wanted.then_some((leader, new_replica)));
            waker.wake_by_ref();
            is_wanted
        }));
        let (leader, new_replica) = std::future::poll_fn(|_| proposal.get().map_or(Poll::Pending, Poll::Ready)).await;
        let meta_leader = cluster.checker.last_leader(ShardId::META).unwrap_or(leader);
        let Some(n) = cluster.index_of(self.rng.pick(&[leader, new_replica, meta_leader]).node) else { return };
        self.sleep_between_ms(0, *self.rng.pick(&[0, 3, 100])).await;
        cluster.kill(n, self.rng.ratio(1, 2));
        self.sleep_between_ms(20, *self.rng.pick(&[500, 3_000, 15_000])).await;
        cluster.start(n);
    }

    /// Kills node `n`, then kills it up to three more times while it is replaying, rewriting or has just opened its
    /// WAL.
    async fn crash_in_recovery(&self, n: usize) {
        let exec = &self.cluster().exec;
        self.cluster().kill(n, self.rng.ratio(1, 2));
        for _ in 0..self.rng.between(1, 3) {
            self.sleep_between_ms(5, 200).await;
            let cluster = self.injector.cluster.clone();
            let power_loss = self.rng.ratio(1, 2);
            let dead = Rc::new(Cell::new(false));
            let killed = dead.clone();
            self.nodes()[n].latency.set_trigger(self.rng.below(60), move || {
                cluster.kill(n, power_loss);
                killed.set(true);
            });
            self.cluster().start(n);
            let deadline_ns = (exec.now_ns() + 500 * MS).min(self.until_ns);
            while !dead.get() && exec.now_ns() < deadline_ns {
                exec.sleep(5 * MS).await;
            }
        }
        self.nodes()[n].latency.clear_trigger();
        self.sleep_between_ms(5, 1_000).await;
        self.cluster().start(n);
    }
}
