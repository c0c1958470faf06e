//! The last check of a run with [`Feature::Overload`](crate::plan::Feature::Overload).

use super::{MS, Simulation};
use crate::workload::overload::Overload;
use crate::world::rng::{SimRng, Stream};
use std::cell::Cell;
use std::rc::Rc;

impl Simulation {
    /// Returns whether the run may go on.
    pub(super) fn check_overload(&self) -> bool {
        let cluster = self.cluster.clone();
        let exec = &self.cluster.exec;
        let overload = Overload::draw(&SimRng::new(cluster.plan.seed, Stream::Plan, 12));
        let has_ended = Rc::new(Cell::new(false));
        let ended = has_ended.clone();
        exec.spawn(self.harness_group, async move {
            overload.run(cluster).await;
            ended.set(true);
        });
        let find_problem = || (!has_ended.get()).then(|| format!("Overload: the calls do not end; {overload:?}"));
        self.expect_by(exec.now_ns() + 120_000 * MS, 100 * MS, find_problem)
    }
}
