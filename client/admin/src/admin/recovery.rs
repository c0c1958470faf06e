//! The recovery of the shards that have lost their majority, while the cluster serves.

use std::time::Duration;

use futures_util::future::join_all;
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::msg::recovery::RecoveryReport;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaRole};

use super::unexpected;
use crate::wait::repeat;
use crate::{Admin, AdminError, NodeId, ShardId};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Admin {
    /// Returns the shards that cannot repair themselves if the `lost` nodes never return, and what [`Admin::recover`]
    /// would make of each. Nothing changes. Evicted nodes and corrupt stores count as lost too. Any other node that is
    /// down counts as a survivor, and the report lists the shards that wait for it.
    ///
    /// # Errors
    /// - [`AdminError::Refused`] if a lost node answers, or if another node that is down has a replica of such a shard.
    /// - [`AdminError::Unavailable`] if the meta group has no majority, or still waits for a store.
    pub async fn plan_recovery(&mut self, lost: &[NodeId]) -> Result<RecoveryReport, AdminError> {
        self.check_lost(lost).await?;
        let others = self.without(lost);
        self.contact = others.contact.clone();
        match others.call(Command::PlanRecovery { lost: lost.to_vec() }).await {
            Ok(AdminReply::Recovery(report)) => self.refresh(report.epoch).await.map(|()| report),
            Ok(other) => Err(unexpected(&other)),
            Err(AdminError::OutcomeUnknown(cause)) => Err(AdminError::Unavailable(format!(
                "cannot plan the recovery ({cause}); a cluster whose meta group is lost needs `kvctl recover survey`"
            ))),
            Err(error) => Err(error),
        }
    }

    /// Evicts the `lost` nodes, and lets each shard of the `accepted` report continue from one replica, or empty.
    /// **This can lose acknowledged writes, and cannot be undone.** All other shards go on serving. Returns the epoch.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// let lost = [admin.node("db3")?.id, admin.node("db6")?.id];
    /// let report = admin.plan_recovery(&lost).await?;
    /// admin.recover(&lost, &report).await?;
    /// let unfinished = admin.await_recovery(std::time::Duration::from_secs(60)).await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Admin::apply`]. The command is refused if the recovery would now differ from `accepted`.
    pub async fn recover(&mut self, lost: &[NodeId], accepted: &RecoveryReport) -> Result<u64, AdminError> {
        let epoch =
            self.without(lost).apply(Command::Recover { lost: lost.to_vec(), digest: accepted.digest() }).await?;
        self.refresh(epoch).await.map(|()| epoch).map_err(|error| {
            AdminError::OutcomeUnknown(format!("the recovery has started in epoch {epoch}, but {error}"))
        })
    }

    /// Waits for up to `timeout` until the recovered shards serve again. Returns those that do not.
    pub async fn await_recovery(&mut self, timeout: Duration) -> Vec<ShardId> {
        let interval = self.poll_interval(POLL_INTERVAL);
        let unfinished = async || {
            self.try_refresh().await;
            let shards = self.map.serving_shards();
            let recovering = shards.filter(|shard| shard.replicas.iter().any(|it| it.role == ReplicaRole::Survivor));
            Vec::from_iter(recovering.map(|shard| shard.id))
        };
        repeat(timeout, interval, unfinished, Vec::is_empty).await
    }

    /// The cluster only knows that it does not hear from a node. That node may still serve clients behind a partition.
    async fn check_lost(&self, lost: &[NodeId]) -> Result<(), AdminError> {
        let label_if_running = async |node: &NodeInfo| {
            self.store_map(&self.map, node.store_ids().next()?).await.ok().map(|_| node.label())
        };
        let answers = join_all(lost.iter().filter_map(|&id| self.map.node(id)).map(label_if_running)).await;
        match answers.into_iter().flatten().next() {
            Some(node) => Err(AdminError::Refused(format!(
                "{node} answers, so it is not lost, and may still accept writes; repair its network, or stop it for \
                 good. If it is `awaiting reset`, recover offline with all nodes instead"
            ))),
            None => Ok(()),
        }
    }

    /// Returns a handle that does not contact the `lost` nodes. Each attempt there could cost a whole timeout.
    fn without(&self, lost: &[NodeId]) -> Admin {
        lost.iter().fold(self.clone(), |admin, &node| admin.avoiding(node))
    }
}
