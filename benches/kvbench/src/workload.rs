//! Workload definitions: phases, operation mixes, load modes and their validation.

pub(crate) mod distribution;
pub(crate) mod keys;
pub(crate) mod values;

use std::path::PathBuf;
use std::time::Duration;

use crate::workload::distribution::Distribution;
use crate::workload::keys::PREFIX_BYTES_MAX;

/// The workload of one run.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Number of distinct keys, 1 to 100 million.
    pub keys: u64,
    /// Key prefix, at most 8 bytes. A whole key has 16 bytes.
    pub prefix: String,
    /// Size of each value.
    pub value_bytes: usize,
    /// Whether the values compress to about half. Otherwise they are random letters, which LZ4 cannot shrink.
    pub is_compressible: bool,
    /// Keys per call, 1 to 65,536: 1 uses `get` and `put`, more uses `get_many` and `put_many`.
    pub batch: usize,
    /// Number of concurrent callers across all clients, 1 to 65,536.
    pub tasks: usize,
    /// Key distribution. `None` uses each phase's default. Load and verify phases ignore it and visit each key once.
    pub distribution: Option<Distribution>,
    /// Seed for the random choice of keys and operations.
    pub seed: u64,
    /// Percentage of the write calls in a mixed phase that delete one key instead.
    pub deletes_percent: u8,
    /// Pause of each caller between two calls.
    pub think_time: Duration,
    /// Ends each phase except load and verify once this file exists. The workers look for it once per second.
    pub stop_file: Option<PathBuf>,
    /// Unmeasured warm-up before each phase except load and verify.
    pub warmup: Duration,
    /// Closed or open loop. Load and verify phases always use a closed loop.
    pub load_mode: LoadMode,
    /// Phases to run, in order.
    pub phases: Vec<Phase>,
}

impl Default for Workload {
    fn default() -> Self {
        Workload {
            keys: 100_000,
            prefix: "k".to_owned(),
            value_bytes: 100,
            is_compressible: false,
            batch: 1,
            tasks: 64,
            distribution: None,
            seed: 1,
            deletes_percent: 0,
            think_time: Duration::ZERO,
            stop_file: None,
            warmup: Duration::ZERO,
            load_mode: LoadMode::Closed,
            phases: Vec::new(),
        }
    }
}

/// Determines when calls start.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LoadMode {
    /// Closed loop: each caller starts its next call when the previous one completes.
    Closed,
    /// Open loop at this rate in keys/s, independent of earlier calls. Latency is measured from each call's scheduled
    /// start.
    Rate(f64),
    /// A series of open loops that searches for the highest sustainable rate.
    RateRamp(RateRamp),
}

/// Parameters of the search for the highest sustainable rate (the knee of the latency curve).
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RateRamp {
    /// First rate to try, in keys/s.
    pub start_rate: f64,
    /// Highest p99 latency at which a rate counts as sustained, in microseconds.
    pub p99_us: f64,
}

/// One phase of a workload.
#[derive(Debug, Clone, PartialEq)]
pub struct Phase {
    /// The operations to run.
    pub kind: PhaseKind,
    /// Total number of keys to read or write.
    pub keys: u64,
    /// Time limit in seconds, which can end the phase before `keys` is reached.
    pub seconds: Option<f64>,
}

/// The operation mix of a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PhaseKind {
    /// Writes every key once, in order.
    Load,
    /// Reads random keys.
    Get,
    /// Writes random keys.
    Put,
    /// Deletes random keys, one per call.
    Delete,
    /// Reads and writes random keys.
    Mixed {
        /// Percentage of calls that are reads.
        reads_percent: u8,
    },
    /// Replaces the values of random keys by compare-and-set, without a read. The condition is the version that the
    /// thread saw last, so its first write of an existing key is a conflict. Conflicts are retried.
    Cas,
    /// Adds 1 to random counters.
    Increment,
    /// Tries to acquire random locks. A holder makes one write on the condition that it still holds its lock, and
    /// releases the lock.
    Lock,
    /// Reads one batch of consecutive keys per call, from a random key on.
    Scan,
    /// Moves an amount between two random accounts in one transaction. An account is a decimal number that may be
    /// negative, and an absent one counts as 0. In a workload with accounts, a load phase sets each to 0.
    Transfer {
        /// Percentage of calls that instead check the total, as [`PhaseKind::Total`] does.
        totals_percent: u8,
    },
    /// Reads all accounts per call, and checks that their sum is 0. More than [`ACCOUNTS_PER_READ`] accounts take
    /// several transactions, so no transfer may run meanwhile.
    Total,
    /// Appends to and reads up to 4 lists in one transaction, or one list in a plain call (Kingsbury and Alvaro,
    /// "Elle", 2020). The calls choose among a few neighboring keys, and move on so that the lists stay short.
    ListAppend,
    /// One of YCSB's core workloads (Cooper et al. 2010).
    Ycsb(Ycsb),
    /// Reads every key once, in order.
    Verify,
}

/// The YCSB core workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ycsb {
    /// 50% reads, 50% updates.
    A,
    /// 95% reads, 5% updates.
    B,
    /// 100% reads.
    C,
    /// 95% reads that favor the latest keys, 5% inserts.
    D,
    /// 95% scans of 1 to 100 keys, 5% inserts. A scan counts as one key.
    E,
    /// 50% reads, 50% read-modify-writes: a get and a compare-and-set, which are repeated after a conflict.
    F,
}

/// The operation of one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkloadOp {
    Get,
    Put,
    Delete,
    /// A put of new keys.
    Insert,
    /// A get followed by a compare-and-set.
    ReadModifyWrite,
    Cas,
    Increment,
    Lock,
    Scan,
    Transfer,
    Total,
    ListAppend,
}

impl PhaseKind {
    /// Returns the phase's name in tables and JSON.
    pub fn name(self) -> &'static str {
        match self {
            PhaseKind::Load => "load",
            PhaseKind::Get => "get",
            PhaseKind::Put => "put",
            PhaseKind::Delete => "delete",
            PhaseKind::Mixed { .. } => "mixed",
            PhaseKind::Cas => "cas",
            PhaseKind::Increment => "increment",
            PhaseKind::Lock => "lock",
            PhaseKind::Scan => "scan",
            PhaseKind::Transfer { .. } => "transfer",
            PhaseKind::Total => "total",
            PhaseKind::ListAppend => "list-append",
            PhaseKind::Ycsb(Ycsb::A) => "ycsb-a",
            PhaseKind::Ycsb(Ycsb::B) => "ycsb-b",
            PhaseKind::Ycsb(Ycsb::C) => "ycsb-c",
            PhaseKind::Ycsb(Ycsb::D) => "ycsb-d",
            PhaseKind::Ycsb(Ycsb::E) => "ycsb-e",
            PhaseKind::Ycsb(Ycsb::F) => "ycsb-f",
            PhaseKind::Verify => "verify",
        }
    }

    /// Returns whether the phase visits each key once, in order.
    pub fn is_sequential(self) -> bool {
        matches!(self, PhaseKind::Load | PhaseKind::Verify | PhaseKind::Total)
    }

    /// Returns whether the phase needs transactions over several keys.
    pub fn uses_transactions(self) -> bool {
        self.uses_accounts() || self == PhaseKind::ListAppend
    }

    /// Returns whether the phase's keys are accounts.
    pub fn uses_accounts(self) -> bool {
        matches!(self, PhaseKind::Transfer { .. } | PhaseKind::Total)
    }

    /// Returns whether the phase's calls take [`Workload::batch`] keys, instead of one.
    pub(crate) fn uses_batches(self) -> bool {
        use PhaseKind::{Cas, Delete, Increment, Lock};
        !matches!(self, Delete | Cas | Increment | Lock | PhaseKind::Ycsb(Ycsb::E | Ycsb::F))
            && !self.uses_transactions()
    }

    /// Returns whether the phase can write.
    pub fn writes(self) -> bool {
        // The highest draw selects a write if any draw does.
        !matches!(self.pick_op(0, || 99), WorkloadOp::Get | WorkloadOp::Scan | WorkloadOp::Total)
    }

    /// Returns the phase's default key distribution.
    pub fn distribution(self) -> Distribution {
        match self {
            PhaseKind::Ycsb(Ycsb::D) => Distribution::Latest { theta: 0.99 },
            PhaseKind::Ycsb(_) => Distribution::Zipfian { theta: 0.99 },
            _ => Distribution::Uniform,
        }
    }

    /// Chooses the operation of a call. `percent` returns a random number below 100 and is called at most twice.
    pub(crate) fn pick_op(self, deletes_percent: u8, mut percent: impl FnMut() -> u8) -> WorkloadOp {
        let reads = match self {
            PhaseKind::Load | PhaseKind::Put => return WorkloadOp::Put,
            PhaseKind::Get | PhaseKind::Verify | PhaseKind::Ycsb(Ycsb::C) => return WorkloadOp::Get,
            PhaseKind::Delete => return WorkloadOp::Delete,
            PhaseKind::Cas => return WorkloadOp::Cas,
            PhaseKind::Increment => return WorkloadOp::Increment,
            PhaseKind::Lock => return WorkloadOp::Lock,
            PhaseKind::Scan => return WorkloadOp::Scan,
            PhaseKind::Transfer { totals_percent } if percent() >= totals_percent => return WorkloadOp::Transfer,
            PhaseKind::Transfer { .. } | PhaseKind::Total => return WorkloadOp::Total,
            PhaseKind::ListAppend => return WorkloadOp::ListAppend,
            PhaseKind::Ycsb(Ycsb::E) => return if percent() < 95 { WorkloadOp::Scan } else { WorkloadOp::Insert },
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

/// The reason why a workload is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WorkloadError {
    /// The named parameter is 0.
    #[error("{0} must be at least 1")]
    Zero(&'static str),
    /// A parameter exceeds its limit.
    #[error("{name} is {got}, but the maximum is {max}")]
    TooLarge {
        /// Name of the parameter.
        name: &'static str,
        /// The given value.
        got: u64,
        /// The limit.
        max: u64,
    },
    /// The callers of a shared client cannot run the workload.
    #[error("a shared client runs only plain closed loops of single calls: load, verify, get, put, mixed, ycsb-a to c")]
    SharedClient,
    /// The Zipfian skew is out of range.
    #[error("theta must be a number above 0 and at most 10")]
    Theta,
    /// A hotspot fraction is out of range.
    #[error("hot-keys and hot-calls must be above 0 and below 1")]
    HotSpot,
    /// The rate is below 1 key/s or not finite, or the p99 limit is not positive.
    #[error("rates must be at least 1 and finite, and the p99 limit must be above 0")]
    Rate,
    /// The phases would use the same keys for different kinds of values.
    #[error(
        "`increment` combines only with `get` and `verify`, `list-append` only with `verify`, `transfer` only with \
         `load`, and `lock` with no other phase; use separate runs"
    )]
    Phases,
    /// There are fewer callers than worker threads.
    #[error("{tasks} tasks for {threads} threads: each thread needs at least one task")]
    TooFewTasks {
        /// Number of callers.
        tasks: usize,
        /// Number of worker threads.
        threads: usize,
    },
}

/// The most accounts that one transaction reads. It is etcd's default limit.
pub const ACCOUNTS_PER_READ: u64 = 128;
/// Maximum keys per call.
const BATCH_MAX: u64 = 65_536;
/// Maximum number of callers.
const TASKS_MAX: u64 = 65_536;
/// Maximum number of distinct keys. The longest prefix leaves 8 digits for the key number.
const KEYS_MAX: u64 = 100_000_000;

impl Workload {
    /// Returns the key distribution that phases of `kind` use in this workload.
    pub fn distribution_of(&self, kind: PhaseKind) -> Distribution {
        self.distribution.unwrap_or(kind.distribution())
    }

    /// Returns whether any phase deletes keys, in which case an absent key is not an error.
    pub fn has_deletes(&self) -> bool {
        self.phases.iter().any(|phase| match phase.kind {
            PhaseKind::Delete => true,
            PhaseKind::Mixed { .. } => self.deletes_percent > 0,
            _ => false,
        })
    }

    /// Returns whether any phase is of this kind.
    pub(crate) fn has_phase(&self, kind: PhaseKind) -> bool {
        self.phases.iter().any(|phase| phase.kind == kind)
    }

    /// Returns whether the keys are accounts.
    pub(crate) fn has_accounts(&self) -> bool {
        self.phases.iter().any(|phase| phase.kind.uses_accounts())
    }

    /// Checks that all phases expect the same kind of value, and that a total during transfers takes one read.
    fn validate_phases(&self) -> Result<(), WorkloadError> {
        use PhaseKind::{Get, Increment, ListAppend, Load, Lock, Transfer, Verify};
        let kinds = || self.phases.iter().map(|phase| phase.kind);
        let groups: [&[PhaseKind]; 3] = [&[Increment, Get, Verify], &[ListAppend, Verify], &[Lock]];
        let is_mixed = |group: &&[PhaseKind]| self.has_phase(group[0]) && !kinds().all(|kind| group.contains(&kind));
        let has_only_accounts = kinds().all(|kind| kind.uses_accounts() || kind == Load);
        if groups.iter().any(is_mixed) || (self.has_accounts() && !has_only_accounts) {
            return Err(WorkloadError::Phases);
        }
        if self.keys > ACCOUNTS_PER_READ && kinds().any(|kind| matches!(kind, Transfer { totals_percent: 1.. })) {
            let name = "keys, with totals-percent,";
            return Err(WorkloadError::TooLarge { name, got: self.keys, max: ACCOUNTS_PER_READ });
        }
        Ok(())
    }

    /// Checks the parameters against their limits.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn validate(&self) -> Result<(), WorkloadError> {
        let at_least_one = [("keys", self.keys), ("batch", self.batch as u64), ("tasks", self.tasks as u64)];
        for (name, number) in at_least_one {
            if number == 0 {
                return Err(WorkloadError::Zero(name));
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
        for (name, got, max) in bounded {
            if got > max {
                return Err(WorkloadError::TooLarge { name, got, max });
            }
        }
        self.validate_phases()?;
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
        std::assert_matches!(long, Err(WorkloadError::TooLarge { got: 9, max: 8, .. }));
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
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::E)), [0, 0, 0, 5, 0], "the other 95 are scans");
        assert_eq!(shares(PhaseKind::Ycsb(Ycsb::F)), [50, 0, 0, 0, 50]);
    }
}
