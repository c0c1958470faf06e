//! The goals that the meta leader reports on: the end of replica moves, and a node's readiness for removal.

use std::time::Duration;

use ringkv_wire::msg::admin::{Command, PlanReport};
use ringkv_wire::ring::topology::NodeState;

use super::{Goal, Step};
use crate::text::count;
use crate::{Admin, AdminError, NodeId};

/// The condition that ends a wait for [`Moves`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// No move and no split is running or pending.
    AtRest,
    /// The node has no replicas. The wait is refused if the node becomes active again.
    Drained(NodeId),
    /// Only the time limit or a cancellation ends the wait.
    Cancelled,
}

/// Follows the replica moves of a cluster. The output is the plan in which the condition holds.
#[derive(Debug)]
pub struct Moves<'a> {
    admin: &'a mut Admin,
    until: Until,
    /// The plan of the last pending poll, unless the meta leader has not answered it.
    pub plan: Option<PlanReport>,
}

impl Moves<'_> {
    /// Returns the goal that `until` holds.
    pub fn new(admin: &mut Admin, until: Until) -> Moves<'_> {
        Moves { admin, until, plan: None }
    }
}

impl Goal for Moves<'_> {
    type Output = PlanReport;

    fn interval(&self) -> Duration {
        self.admin.poll_interval(super::INTERVAL)
    }

    async fn poll(&mut self) -> Result<Step<PlanReport>, AdminError> {
        self.plan = None;
        let (plan, map) = match self.admin.plan(Vec::new()).await {
            Ok(plan) => (plan, &self.admin.map),
            Err(error) => return Step::retry(error),
        };
        match self.until {
            Until::AtRest if plan.is_at_rest() => Ok(Step::Done(plan)),
            Until::Drained(node) if map.replica_count(node) == 0 => Ok(Step::Done(plan)),
            Until::Drained(node) if map.node(node).is_none_or(|node| node.state == NodeState::Active) => {
                Err(AdminError::Refused("the node is no longer draining; see `kvctl node list`".to_owned()))
            }
            _ => {
                let mut state = vec![count(plan.moves().count(), "move") + " left"];
                state.extend(plan.paused.then(|| "moves are paused".to_owned()));
                state.extend(plan.obstacles.iter().cloned());
                self.plan = Some(plan);
                Ok(Step::Pending(state.join("; ")))
            }
        }
    }
}

/// Waits until a node without replicas has delivered the writes to eventual keyspaces that only it holds.
///
/// The wait fails with [`AdminError::Refused`] if the cluster would refuse to remove the node.
#[derive(Debug)]
pub struct Delivery<'a> {
    admin: &'a Admin,
    node: NodeId,
}

impl Delivery<'_> {
    /// Returns the goal that the cluster would remove `node`.
    pub fn new(admin: &Admin, node: NodeId) -> Delivery<'_> {
        Delivery { admin, node }
    }
}

impl Goal for Delivery<'_> {
    type Output = ();

    fn interval(&self) -> Duration {
        self.admin.poll_interval(super::INTERVAL)
    }

    async fn poll(&mut self) -> Result<Step<()>, AdminError> {
        match self.admin.call(Command::Plan(vec![Command::Remove(self.node)])).await {
            Ok(_) => Ok(Step::Done(())),
            // The meta leader defers its answer until the node has reported.
            Err(AdminError::OutcomeUnknown(cause)) => Ok(Step::Pending(cause)),
            Err(error) => Step::retry(error),
        }
    }
}
