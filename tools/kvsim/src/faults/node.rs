//! Process and machine faults: crashes, power loss, shutdowns, pauses and wiped disks.

use super::{Fault, MS};
use crate::plan::FaultKind;
use std::cell::Cell;
use std::rc::Rc;

impl Fault {
    pub(super) async fn inject_node_fault(&self) {
        let (cluster, n) = (self.cluster(), self.random_node());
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
            FaultKind::Wipe => {
                cluster.kill(n, true);
                cluster.wipe(n);
                self.sleep_between_ms(20, 2_000).await;
                cluster.start(n);
            }
            _ => self.client_kill().await,
        }
    }

    async fn client_kill(&self) {
        let clients = &self.injector.clients;
        let n = self.rng.below(self.cluster().plan.workload.clients as u64) as usize;
        clients.kill(n);
        self.sleep_between_ms(0, 1_000).await;
        clients.start(n);
    }

    async fn kill_all(&self, power_loss: bool) {
        let mut order: Vec<usize> = (0..self.nodes().len()).collect();
        order.iter().for_each(|&n| self.cluster().kill(n, power_loss));
        while !order.is_empty() {
            self.sleep_between_ms(0, 800).await;
            let n = order.swap_remove(self.rng.below(order.len() as u64) as usize);
            self.cluster().start(n);
        }
    }

    async fn kill_at_step(&self, n: usize) {
        let (cluster, power_loss, dead) =
            (self.injector.cluster.clone(), self.rng.ratio(1, 2), Rc::new(Cell::new(false)));
        let (exec, until_ns) = (cluster.exec.clone(), self.until_ns);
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

    /// Kills node `n`, then kills it up to three more times while it is replaying, rewriting or has just opened its
    /// WAL.
    async fn crash_in_recovery(&self, n: usize) {
        let exec = &self.cluster().exec;
        self.cluster().kill(n, self.rng.ratio(1, 2));
        for _ in 0..self.rng.between(1, 3) {
            self.sleep_between_ms(5, 200).await;
            let (cluster, power_loss, dead) =
                (self.injector.cluster.clone(), self.rng.ratio(1, 2), Rc::new(Cell::new(false)));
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
