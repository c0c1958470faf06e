//! The checks, and their findings. The same problem on several nodes is one finding.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::Serialize;

use crate::NodeId;

/// A group of related questions, and one row of the table. `docs/operate/troubleshooting.md` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "the guide describes each check")]
pub enum Check {
    Reachability,
    Health,
    Versions,
    Kernel,
    IoUring,
    OpenFiles,
    LockedMemory,
    SizeLimits,
    Memory,
    Cpu,
    DataDir,
    DiskSpace,
    FileSystem,
    DirectIo,
    Fsync,
    Clock,
    Shards,
    Replicas,
    Leaders,
    Bytes,
    Compaction,
    Racks,
    Backup,
    Expiry,
    Trust,
}

/// How much a finding matters, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The state may be intended, or passes by itself. It does not affect the exit code.
    Note,
    /// The cluster works, but is slower or less safe than it should be.
    Warning,
    /// Something does not work, or is about to fail.
    Error,
}

/// One problem, with all the places that have it.
#[derive(Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The check that has found the problem.
    pub check: Check,
    /// How much the problem matters.
    pub severity: Severity,
    /// The problem and its consequence. The text names no node, so that several nodes can share the finding.
    pub problem: String,
    /// What the operator can do.
    pub remedy: String,
    /// What was observed, and where.
    pub evidence: Vec<Evidence>,
    /// The position of each observation in `evidence`, and its places. A finding may have thousands of either.
    #[serde(skip)]
    index: BTreeMap<String, (usize, BTreeSet<String>)>,
}

/// One observation, with all the places at which it was made.
#[derive(Debug, PartialEq, Serialize)]
pub struct Evidence {
    /// Node IDs such as `n1`, seeds, `this machine` or `cluster`.
    pub on: Vec<String>,
    /// The observation. It may quote text from another machine.
    pub observed: String,
}

impl Evidence {
    /// Returns the node of a place such as `n4` or `n4/2`.
    pub fn node_of(place: &str) -> Option<NodeId> {
        place.strip_prefix('n')?.split('/').next()?.parse().ok().map(NodeId)
    }
}

/// The checks that have run, and their findings.
#[derive(Debug, Default)]
pub struct Findings {
    /// The checks that have run.
    pub checked: BTreeSet<Check>,
    /// The findings, the most severe first.
    pub all: Vec<Finding>,
}

impl Findings {
    /// Records that `check` has run, and returns the handle through which it reports.
    pub(super) fn of(&mut self, check: Check) -> Reporter<'_> {
        self.checked.insert(check);
        Reporter { check, all: &mut self.all }
    }

    /// Returns the highest severity of any finding.
    pub fn worst(&self) -> Option<Severity> {
        self.all.first().map(|finding| finding.severity)
    }
}

/// Adds the findings of one check.
pub struct Reporter<'a> {
    check: Check,
    all: &'a mut Vec<Finding>,
}

impl Reporter<'_> {
    /// Returns the finding with these words, which is new unless another node has the same problem.
    pub fn add(&mut self, severity: Severity, problem: &str, remedy: &str) -> &mut Finding {
        let check = self.check;
        let all = &mut *self.all;
        let is_same =
            |f: &Finding| (f.check, f.severity, &*f.problem, &*f.remedy) == (check, severity, problem, remedy);
        let at = all.iter().position(is_same).unwrap_or_else(|| {
            let at = all.partition_point(|f| f.severity > severity || (f.severity == severity && f.check <= check));
            let problem = problem.to_owned();
            let remedy = remedy.to_owned();
            all.insert(at, Finding { check, severity, problem, remedy, evidence: Vec::new(), index: BTreeMap::new() });
            at
        });
        &mut all[at]
    }
}

impl Finding {
    /// Records that `observed` holds on `place`.
    pub(super) fn on(&mut self, place: impl Display, observed: impl Display) {
        let place = place.to_string();
        let observed = observed.to_string();
        let (at, places) = self.index.entry(observed.clone()).or_insert((self.evidence.len(), BTreeSet::new()));
        if !places.insert(place.clone()) {
            return;
        }
        match self.evidence.get_mut(*at) {
            Some(evidence) => evidence.on.push(place),
            None => self.evidence.push(Evidence { on: vec![place], observed }),
        }
    }

    pub(super) fn keep_places(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.index.clear();
        for Evidence { on, observed } in std::mem::take(&mut self.evidence) {
            on.iter().filter(|place| is_kept(place)).for_each(|place| self.on(place, &observed));
        }
    }
}
