//! Reads the cluster's time, and confirms a step of the nodes' system clocks.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use ringkv_net::unique_id;
use ringkv_wire::access::Right;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::NodeState;
use ringkv_wire::store_status::StoreStatus;
use tokio::time::Instant;

use crate::{Admin, AdminError, Replies, StoreId};

/// The number of stores that are asked at once. All must accept within 30 s, or the first ones follow the others again.
const REQUESTS_MAX: usize = 64;

/// The stores that ignore their system clock, each with the ms by which that clock is ahead.
pub type ClockSteps = BTreeMap<StoreId, i64>;

/// A reading of the cluster's steady time, which advances with this machine's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct ClusterClock {
    read_ms: u64,
    read_at: Instant,
}

impl ClusterClock {
    /// Returns the cluster's time in Unix ms. It does not depend on this machine's date.
    pub fn now_ms(&self) -> u64 {
        self.read_ms.saturating_add(self.read_at.elapsed().as_millis() as u64)
    }
}

/// Returns the steady time at which a store made its report, Unix ms.
pub(crate) fn steady_ms(status: &StoreStatus) -> Option<u64> {
    Some(status.host.as_ref()?.clock.wall_ms.saturating_sub_signed(status.clock_step_ms))
}

/// Returns the median, or the earlier of two, so that a clock which is ahead expires nothing.
pub(crate) fn median_ms(times: impl Iterator<Item = u64>) -> Option<u64> {
    let mut times = Vec::from_iter(times);
    times.sort_unstable();
    times.get(times.len().saturating_sub(1) / 2).copied()
}

impl Admin {
    /// Asks one store of each node, and returns the median of their steady clocks. [`Admin::map`] becomes the newest
    /// map that any of them has. The call needs no leader and no majority.
    ///
    /// # Errors
    /// [`AdminError::Denied`] without the right `monitor`, and [`AdminError::Unavailable`] if no node answers.
    pub async fn synchronize(&mut self) -> Result<ClusterClock, AdminError> {
        self.require(Right::Monitor)?;
        let admin = &*self;
        let mut replies = Replies::new();
        let mut clocks = Vec::new();
        let nodes = admin.map.nodes.iter().filter(|node| matches!(node.state, NodeState::Active | NodeState::Draining));
        let requests =
            Vec::from_iter(nodes.map(|node| admin.short_statuses(&admin.map, vec![StoreId::new(node.id.0, 0)])));
        let mut arrivals = stream::iter(requests).buffer_unordered(REQUESTS_MAX);
        while let Some(reply) = arrivals.next().await {
            let times = reply.values().flatten().filter_map(steady_ms);
            clocks.extend(times.map(|read_ms| ClusterClock { read_ms, read_at: Instant::now() }));
            replies.extend(reply);
        }
        drop(arrivals);
        if let Some(newer) = self.newer_map(&self.map, &replies).await {
            self.map = newer;
        }
        let silent = || AdminError::Unavailable("no node has reported its time; check `kvctl status`".into());
        let read_ms = median_ms(clocks.iter().map(ClusterClock::now_ms)).ok_or_else(silent)?;
        Ok(ClusterClock { read_ms, read_at: Instant::now() })
    }

    /// Returns the steps that the answering stores have not taken.
    ///
    /// # Errors
    /// Those of [`Admin::survey`]. [`AdminError::Refused`] if no more than half of the nodes that answer have a step,
    /// and their system clocks differ from the others. They would return to the others' time, after expiring the keys
    /// that only they hold.
    pub async fn clock_steps(&mut self) -> Result<ClockSteps, AdminError> {
        let survey = self.survey().await?;
        let statuses = || survey.replies.values().flatten();
        let steps: ClockSteps = statuses().map(|it| (it.store, it.clock_step_ms)).filter(|it| it.1 != 0).collect();
        let nodes: BTreeMap<_, _> = statuses().map(|it| (it.node, it.clock_step_ms != 0)).collect();
        // A node that has started with a wrong clock takes the correction for a jump.
        let times = || statuses().filter_map(|it| Some(it.host.as_ref()?.clock.wall_ms));
        let spread_ms = times().max().zip(times().min()).map_or(u64::MAX, |(latest, earliest)| latest - earliest);
        let are_corrections = steps.values().all(|step_ms| spread_ms < step_ms.unsigned_abs() / 2);
        if !are_corrections && 2 * nodes.values().filter(|has_step| **has_step).count() <= nodes.len() {
            let stores = crate::text::names(steps.keys());
            return Err(AdminError::Refused(format!(
                "only the clocks of {stores} have jumped; correct them, or set the other nodes' clocks if those are wrong"
            )));
        }
        Ok(steps)
    }

    /// Makes the stores take their `steps`. After a step forward, the keys whose TTLs it passes expire for good.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// let steps = admin.clock_steps().await?;
    /// admin.accept_clock(&steps).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Denied`] without the right to administer the cluster. [`AdminError::OutcomeUnknown`] if a store
    /// has not confirmed, or its clock has changed again. That store takes the time of the others if they are a
    /// majority.
    pub async fn accept_clock(&self, steps: &ClockSteps) -> Result<(), AdminError> {
        self.require(Right::Admin)?;
        let accept = |(&store, &step_ms): (&StoreId, _)| {
            self.command_store(&self.map, store, unique_id(), Command::AcceptClock { step_ms })
        };
        let requests: Vec<_> = steps.iter().map(accept).collect();
        let results: Vec<_> = stream::iter(requests).buffer_unordered(REQUESTS_MAX).collect().await;
        results.into_iter().try_for_each(|result| result.map(drop)).map_err(AdminError::OutcomeUnknown)
    }
}
