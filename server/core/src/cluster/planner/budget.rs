//! Limits the work of one plan, because the meta leader plans on its event loop.
//!
//! The planner has no clock, so it counts *steps*. One step is the check of one node, which takes a few nanoseconds.
//! Reading the input is not counted: every plan has to do it.

use std::cell::Cell;

/// The steps after which a plan leaves further work to the next one. They suffice for about 10,000 moves.
pub const STEPS_PER_PLAN: usize = 4_500_000;

/// The cost of examining one replica in a search.
pub const STEPS_PER_REPLICA: usize = 8;

/// The cost of recording and listing one move.
pub const STEPS_PER_MOVE: usize = 300;

/// The number of shards of each [`Urgency`] that may change after the steps are spent.
const URGENT_SHARDS: usize = 1_024;

/// Why a shard must not wait behind a large change, such as the drain of a rack.
#[derive(Clone, Copy)]
pub enum Urgency {
    /// It has a replica above the high watermark.
    Crowded,
    OneLost,
    SeveralLost,
}

/// The work that a plan has done and may still do. All pools share it.
pub struct Budget {
    steps_per_plan: usize,
    steps: Cell<usize>,
    steps_max: Cell<usize>,
    /// The shards that have changed beyond `steps_max`, by urgency.
    urgent_shards: [Cell<usize>; 3],
    listed_removals: Cell<usize>,
    has_refused: Cell<bool>,
}

impl Budget {
    pub fn new(steps_per_plan: usize) -> Budget {
        Budget {
            steps_per_plan,
            steps: 0.into(),
            steps_max: steps_per_plan.into(),
            urgent_shards: Default::default(),
            listed_removals: 0.into(),
            has_refused: false.into(),
        }
    }

    pub fn steps(&self) -> usize {
        self.steps.get()
    }

    /// Returns whether any work was left to the next plan.
    pub fn has_refused(&self) -> bool {
        self.has_refused.get()
    }

    pub fn spend(&self, steps: usize) {
        self.steps.update(|sum| sum.saturating_add(steps));
    }

    /// Grants the next phase of the plan a minimum of steps, whatever the earlier phases have spent.
    pub fn start_phase(&self) {
        self.steps_max.update(|limit| limit.max(self.steps().saturating_add(self.steps_per_plan / 3)));
    }

    fn is_spent(&self) -> bool {
        self.steps() >= self.steps_max.get()
    }

    /// Returns whether a piece of work may start. Otherwise the plan becomes partial.
    pub fn admits(&self) -> bool {
        self.has_refused.update(|earlier| earlier || self.is_spent());
        !self.is_spent()
    }

    /// Like [`Budget::admits`], for the required changes of one shard.
    pub fn admits_shard(&self, urgency: Option<Urgency>) -> bool {
        urgency.is_some_and(|it| self.urgent_shards[it as usize].get() < URGENT_SHARDS) || self.admits()
    }

    /// Returns whether `count` more removals of surplus replicas may be listed. Otherwise the plan becomes partial.
    pub fn admits_removals(&self, count: usize) -> bool {
        let is_admitted = self.listed_removals.get() <= self.steps_per_plan / STEPS_PER_MOVE;
        self.listed_removals.update(|sum| sum + count);
        self.has_refused.update(|earlier| earlier || !is_admitted);
        is_admitted
    }

    /// Counts a shard that has changed. One that finds no node does not count, so it cannot hide the others.
    pub fn count_shard(&self, urgency: Option<Urgency>) {
        if let Some(urgency) = urgency.filter(|_| self.is_spent()) {
            self.urgent_shards[urgency as usize].update(|count| count + 1);
        }
    }
}
