//! Confirms a step of the nodes' system clocks.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use ringkv_net::admin::call_store;
use ringkv_wire::access::Right;
use ringkv_wire::msg::admin::Command;

use crate::{Admin, AdminError, StoreId};

/// The number of stores that are asked at once. All must accept within 30 s, or the first ones follow the others again.
const REQUESTS_MAX: usize = 64;

/// The stores that ignore their system clock, each with the ms by which that clock is ahead.
pub type ClockSteps = BTreeMap<StoreId, i64>;

impl Admin {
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
            let stores = crate::text::names(&steps.keys().collect::<std::collections::BTreeSet<_>>());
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
        let accept = |(&store, &step_ms)| {
            let command = Command::AcceptClock { step_ms };
            self.ask_store(&self.map, store, move |to| call_store(&self.dialer, to, self.map.cluster, store, command))
        };
        let requests: Vec<_> = steps.iter().map(accept).collect();
        let results: Vec<_> = stream::iter(requests).buffer_unordered(REQUESTS_MAX).collect().await;
        results.into_iter().collect::<Result<(), _>>().map_err(AdminError::OutcomeUnknown)
    }
}
