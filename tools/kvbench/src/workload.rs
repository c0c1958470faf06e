//! What a run does.

pub(crate) mod distribution;
pub(crate) mod keys;
pub(crate) mod values;

use std::time::Duration;

use crate::workload::distribution::Distribution;
use crate::workload::keys::PREFIX_BYTES_MAX;

/// The work of one run.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Number of distinct keys.
    pub keys: u64,
    /// First bytes of every key, at most 8; a key has 16 bytes in all.
    pub prefix: String,
    /// Bytes of every value.
    pub value_bytes: usize,
    /// Keys in one call: 1 is `get` and `put`, more is `get_many` and `put_many`.
    pub batch: usize,
    /// Callers at the same time, over all clients.
    pub tasks: usize,
    /// How keys are chosen; when not said, as each kind of work has it. Loading and verifying take each key once.
    pub distribution: Option<Distribution>,
    /// Seed of all choices.
    pub seed: u64,
    /// Of 100 writing calls of mixed work so many delete one key instead.
    pub deletes_percent: u8,
    /// How long a caller rests between two calls.
    pub think_time: Duration,
    /// How long each phase but load and verify runs before it counts.
    pub warmup: Duration,
    /// When calls are made. Load and verify always go as fast as they are answered.
    pub load_mode: LoadMode,
    /// What is done, in this order.
    pub phases: Vec<Phase>,
}

impl Default for Workload {
    fn default() -> Self {
        Workload {
            keys: 100_000,
            prefix: "k".to_owned(),
            value_bytes: 100,
            batch: 1,
            tasks: 64,
            distribution: None,
            seed: 1,
            deletes_percent: 0,
            think_time: Duration::ZERO,
            warmup: Duration::ZERO,
            load_mode: LoadMode::Closed,
            phases: Vec::new(),
        }
    }
}

/// When calls are made.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LoadMode {
    /// A closed loop: each caller asks again when it has its answer.
    Closed,
    /// An open loop: so many keys a second, whatever becomes of the calls before. A latency counts from when its call was
    /// meant to be made.
    Rate(f64),
    /// Open loops of rising rates.
    RateRamp(RateRamp),
}

/// How far rates rise, see [`crate::runner::knee`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RateRamp {
    /// The first rate, keys a second.
    pub start_rate: f64,
    /// A rate is too much when its 99th percentile is beyond this, microseconds.
    pub p99_us: f64,
}

/// One phase.
#[derive(Debug, Clone, PartialEq)]
pub struct Phase {
    /// What is asked.
    pub kind: PhaseKind,
    /// Keys asked for in all.
    pub keys: u64,
    /// Ends earlier when this many seconds have passed.
    pub seconds: Option<f64>,
}

/// What is asked in a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PhaseKind {
    /// Writes every key once, in order.
    Load,
    /// Reads of chosen keys.
    Get,
    /// Writes of chosen keys.
    Put,
    /// Removals of chosen keys, one a call.
    Delete,
    /// Reads and writes of chosen keys.
    Mixed {
        /// Of 100 calls so many are reads.
        reads_percent: u8,
    },
    /// One of YCSB's core workloads (Cooper et al. 2010).
    Ycsb(Ycsb),
    /// Reads of every key once, in order.
    Verify,
}

/// YCSB's core workloads but E, which scans.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ycsb {
    /// Half reads, half writes.
    A,
    /// 95 of 100 are reads.
    B,
    /// Reads.
    C,
    /// 95 of 100 read the latest keys, the others insert new ones.
    D,
    /// Half reads; half read a key and write it.
    F,
}

/// What one call does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkloadOp {
    Get,
    Put,
    Delete,
    /// A put of keys that were never written.
    Insert,
    /// A get, and a put of the same keys.
    ReadModifyWrite,
}

impl PhaseKind {
    /// Its name in tables and JSON.
    pub fn name(self) -> &'static str {
        match self {
            PhaseKind::Load => "load",
            PhaseKind::Get => "get",
            PhaseKind::Put => "put",
            PhaseKind::Delete => "delete",
            PhaseKind::Mixed { .. } => "mixed",
            PhaseKind::Ycsb(Ycsb::A) => "ycsb-a",
            PhaseKind::Ycsb(Ycsb::B) => "ycsb-b",
            PhaseKind::Ycsb(Ycsb::C) => "ycsb-c",
            PhaseKind::Ycsb(Ycsb::D) => "ycsb-d",
            PhaseKind::Ycsb(Ycsb::F) => "ycsb-f",
            PhaseKind::Verify => "verify",
        }
    }

    /// Whether it takes each key once, in order.
    pub fn is_sequential(self) -> bool {
        matches!(self, PhaseKind::Load | PhaseKind::Verify)
    }

    /// Whether any of its calls may write.
    pub fn writes(self) -> bool {
        // The last of a hundred calls does, if any.
        self.pick_op(0, || 99) != WorkloadOp::Get
    }

    /// How keys are chosen when the workload does not say.
    pub fn distribution(self) -> Distribution {
        match self {
            PhaseKind::Ycsb(Ycsb::D) => Distribution::Latest { theta: 0.99 },
            PhaseKind::Ycsb(_) => Distribution::Zipfian { theta: 0.99 },
            _ => Distribution::Uniform,
        }
    }

    /// What a call does, by two numbers below 100 that chance gives.
    pub(crate) fn pick_op(self, deletes_percent: u8, mut percent: impl FnMut() -> u8) -> WorkloadOp {
        let reads = match self {
            PhaseKind::Load | PhaseKind::Put => return WorkloadOp::Put,
            PhaseKind::Get | PhaseKind::Verify | PhaseKind::Ycsb(Ycsb::C) => return WorkloadOp::Get,
            PhaseKind::Delete => return WorkloadOp::Delete,
            PhaseKind::Mixed { reads_percent } => reads_percent,
            PhaseKind::Ycsb(Ycsb::A | Ycsb::F) => 50,
            PhaseKind::Ycsb(Ycsb::B | Ycsb::D) => 95,
        };
        match self {
            _ if percent() < reads => WorkloadOp::Get,
            PhaseKind::Mixed { .. } if percent() < deletes_percent => WorkloadOp::Delete,
            PhaseKind::Ycsb(Ycsb::D) => WorkloadOp::Insert,
            PhaseKind::Ycsb(Ycsb::F) => WorkloadOp::ReadModifyWrite,
            _ => WorkloadOp::Put,
        }
    }
}

/// A workload that cannot be run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WorkloadError {
    /// A number that must be at least 1.
    #[error("{0} must be at least 1")]
    Zero(&'static str),
    /// A number beyond its limit.
    #[error("{what} is {got}, at most {max}")]
    TooLarge {
        /// Which.
        what: &'static str,
        /// The number.
        got: u64,
        /// Its limit.
        max: u64,
    },
    /// The skew of a Zipfian distribution.
    #[error("theta must be a number above 0 and at most 10")]
    Theta,
    /// The shares of a hot spot.
    #[error("hot-keys and hot-calls must be above 0 and below 1")]
    HotSpot,
    /// A rate that is none, or so low that nothing happens.
    #[error("rates must be at least 1 and finite, and limits above 0")]
    Rate,
    /// Fewer callers than threads.
    #[error("{tasks} tasks for {threads} threads: each thread needs one")]
    TooFewTasks {
        /// Callers.
        tasks: usize,
        /// Threads.
        threads: usize,
    },
}

/// Keys in one call, at most.
const BATCH_MAX: u64 = 65_536;
/// Callers, at most.
const TASKS_MAX: u64 = 65_536;
/// Keys of a run, at most: numbers of 8 digits and more must stay distinct within a key.
const KEYS_MAX: u64 = 100_000_000;

impl Workload {
    /// How `kind` chooses keys here.
    pub fn distribution_of(&self, kind: PhaseKind) -> Distribution {
        self.distribution.unwrap_or(kind.distribution())
    }

    /// Whether keys are deleted, so that one that is absent is no error.
    pub fn has_deletes(&self) -> bool {
        self.phases.iter().any(|phase| match phase.kind {
            PhaseKind::Delete => true,
            PhaseKind::Mixed { .. } => self.deletes_percent > 0,
            _ => false,
        })
    }

    /// Refuses what cannot be run.
    pub fn validate(&self) -> Result<(), WorkloadError> {
        let at_least_one = [("keys", self.keys), ("batch", self.batch as u64), ("tasks", self.tasks as u64)];
        for (what, number) in at_least_one {
            if number == 0 {
                return Err(WorkloadError::Zero(what));
            }
        }
        let value_max = ringkv_wire::limits::VALUE_BYTES_MAX as u64;
        let bounded = [
            ("keys", self.keys, KEYS_MAX),
            ("batch", self.batch as u64, BATCH_MAX),
            ("tasks", self.tasks as u64, TASKS_MAX),
            ("value-bytes", self.value_bytes as u64, value_max),
            ("the length of the prefix", self.prefix.len() as u64, PREFIX_BYTES_MAX as u64),
        ];
        for (what, got, max) in bounded {
            if got > max {
                return Err(WorkloadError::TooLarge { what, got, max });
            }
        }
        let share = |share: f64| share > 0.0 && share < 1.0;
        match self.distribution {
            Some(Distribution::Zipfian { theta } | Distribution::Latest { theta })
                if !(theta > 0.0 && theta <= 10.0) =>
            {
                return Err(WorkloadError::Theta);
            }
            Some(Distribution::HotSpot { keys, calls }) if !(share(keys) && share(calls)) => {
                return Err(WorkloadError::HotSpot);
            }
            _ => {}
        }
        match self.load_mode {
            LoadMode::Rate(rate) | LoadMode::RateRamp(RateRamp { start_rate: rate, .. })
                if !(rate >= 1.0 && rate.is_finite()) =>
            {
                Err(WorkloadError::Rate)
            }
            LoadMode::RateRamp(RateRamp { p99_us, .. }) if p99_us.is_nan() || p99_us <= 0.0 => Err(WorkloadError::Rate),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_workloads_are_rejected() {
        let small = || Workload { keys: 100, ..Workload::default() };
        assert_eq!(small().validate(), Ok(()));
        assert_eq!(Workload { batch: 0, ..small() }.validate(), Err(WorkloadError::Zero("batch")));
        assert_eq!(Workload { tasks: 0, ..small() }.validate(), Err(WorkloadError::Zero("tasks")));
        let theta = Some(Distribution::Zipfian { theta: f64::NAN });
        assert_eq!(Workload { distribution: theta, ..small() }.validate(), Err(WorkloadError::Theta));
        let hot = Some(Distribution::HotSpot { keys: 0.1, calls: 1.0 });
        assert_eq!(Workload { distribution: hot, ..small() }.validate(), Err(WorkloadError::HotSpot));
        let long = Workload { prefix: "123456789".into(), ..small() }.validate();
        assert!(matches!(long, Err(WorkloadError::TooLarge { got: 9, max: 8, .. })), "{long:?}");
        for rate in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            assert_eq!(Workload { load_mode: LoadMode::Rate(rate), ..small() }.validate(), Err(WorkloadError::Rate));
        }
        let ramp = RateRamp { start_rate: 1_000.0, p99_us: f64::NAN };
        assert_eq!(Workload { load_mode: LoadMode::RateRamp(ramp), ..small() }.validate(), Err(WorkloadError::Rate));
    }

    #[test]
    fn phase_writes_unless_it_is_read_only() {
        let mixed = |reads_percent| PhaseKind::Mixed { reads_percent };
        assert!(
            ![PhaseKind::Get, PhaseKind::Verify, PhaseKind::Ycsb(Ycsb::C), mixed(100)]
                .into_iter()
                .any(PhaseKind::writes)
        );
        assert!(
            [PhaseKind::Load, PhaseKind::Put, PhaseKind::Delete, PhaseKind::Ycsb(Ycsb::D), mixed(99)]
                .into_iter()
                .all(PhaseKind::writes)
        );
    }

    #[test]
    fn phase_kinds_have_the_expected_operation_mix() {
        let shares = |kind: PhaseKind| {
            let ops: Vec<WorkloadOp> = (0..100).map(|percent| kind.pick_op(20, || percent)).collect();
            let count = |op| ops.iter().filter(|one| **one == op).count();
            [WorkloadOp::Get, WorkloadOp::Put, WorkloadOp::Delete, WorkloadOp::Insert, WorkloadOp::ReadModifyWrite]
                .map(count)
        };
        assert_eq!(shares(PhaseKind::Mixed { reads_percent: 10 }), [10, 80, 10, 0, 0]);
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::A)), [50, 50, 0, 0, 0]);
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::B)), [95, 5, 0, 0, 0]);
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::C)), [100, 0, 0, 0, 0]);
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::D)), [95, 0, 0, 5, 0]);
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::F)), [50, 0, 0, 0, 50]);
    }
}
