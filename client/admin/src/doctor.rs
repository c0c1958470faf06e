//! The checks of `kvctl doctor`: kernels, limits, disks, clocks, versions, balance, backups and health.
//!
//! Only [`Admin::diagnose`] does I/O. The checks are pure functions: `machine` checks one machine, whether it runs a
//! node or not, `cluster`, `clocks`, `balance` and `space` compare the nodes, and `shards` judges the shard counts.

mod backup;
mod balance;
mod clocks;
mod cluster;
mod finding;
mod machine;
mod security;
mod shards;
mod space;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use ringkv_net::admin::fetch_map;
use ringkv_wire::access::Right;
use ringkv_wire::address::Address;
use ringkv_wire::msg::admin::PlanReport;
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::ring::topology::NodeInfo;
use ringkv_wire::store_status::host::Facts;
use tokio::time::timeout;

use crate::admin::usage::near_limit;
use crate::health::ShardState;
use crate::{Admin, AdminError, ClusterMap, NodeId, StoreId, Survey, parse_status};
use clocks::Offset;
pub use finding::{Check, Evidence, Finding, Findings, Severity};
pub use machine::Subject;

/// The readings of each node's clock. The one with the shortest round trip is used.
const CLOCK_SAMPLES: usize = 3;
/// The most nodes whose clocks are read at a time. More would lengthen the round trips.
const CLOCK_READERS_MAX: usize = 8;

/// The result of the checks. The default is a report in which nothing has been checked.
#[derive(Debug, Default)]
pub struct Report {
    /// The machines that were examined.
    pub subjects: Vec<Subject>,
    /// The findings.
    pub findings: Findings,
    /// Whether a seed was asked, and none has answered.
    pub is_unreachable: bool,
}

impl Report {
    /// Returns the report on a cluster that cannot be checked, because connecting to it has failed with `error`.
    pub fn unreachable(error: &str) -> Report {
        let mut report = Report { is_unreachable: true, ..Report::default() };
        cluster::no_seed_answers(error, &mut report.findings);
        report
    }

    /// Checks the nodes and shards of `survey`. `plan` is `None` if the meta leader did not answer.
    pub fn check_cluster(&mut self, survey: &Survey, plan: Option<&PlanReport>) {
        let subjects = cluster::subjects(survey);
        let findings = &mut self.findings;
        cluster::check(survey, &subjects, findings);
        balance::check(survey, plan, &subjects, findings);
        shards::check(&survey.map, findings.of(Check::Shards));
        backup::check(survey, findings.of(Check::Backup));
        space::check(survey, findings.of(Check::DiskSpace));
        stalls::check(survey, findings);
        check_size_limits(survey, findings);
        subjects.iter().for_each(|subject| machine::check(subject, findings));
        self.subjects.extend(subjects);
    }

    /// Checks the caller's own machine, as a node that starts there would find it.
    pub fn check_this_machine(&mut self, facts: Facts) {
        let subject = Subject::this_machine(facts);
        machine::check(&subject, &mut self.findings);
        self.subjects.push(subject);
    }

    /// Removes the machines and the observations of all nodes except `nodes`. Findings about shards, racks and the
    /// whole cluster stay.
    pub fn keep_nodes(&mut self, nodes: &BTreeSet<NodeId>) {
        self.subjects.retain(|subject| subject.node.is_none_or(|node| nodes.contains(&node)));
        for finding in &mut self.findings.all {
            finding.keep_places(|place| Evidence::node_of(place).is_none_or(|node| nodes.contains(&node)));
        }
        self.findings.all.retain(|finding| !finding.evidence.is_empty());
        // Nodes that have not answered have passed no check.
        if self.subjects.is_empty() {
            self.findings.checked = self.findings.all.iter().map(|finding| finding.check).collect();
        }
    }

    /// Returns the number of machines on which the examined nodes run.
    pub fn machine_count(&self) -> usize {
        cluster::machine_count(&self.subjects)
    }
}

impl Admin {
    /// Surveys the cluster, reads the nodes' clocks, tries the seeds, and runs all checks. Nothing changes.
    ///
    /// # Errors
    /// Those of [`Admin::survey`].
    pub async fn diagnose(&mut self) -> Result<Report, AdminError> {
        self.require(Right::Monitor)?;
        let (survey, bad_seeds) = tokio::join!(Survey::take(self), bad_seeds(self));
        let offsets = read_clocks(self, &survey).await;
        // Only the meta leader plans. Without one, the request would wait for its whole timeout.
        let can_plan = survey.health.meta.as_ref().is_some_and(|meta| meta.state <= ShardState::UnderReplicated);
        let plan = if can_plan { self.plan(Vec::new()).await.ok() } else { None };

        let mut report = Report::default();
        bad_seeds.iter().for_each(|(seed, error)| cluster::bad_seed(seed, error, &mut report.findings));
        clocks::check(&offsets, &mut report.findings);
        report.check_cluster(&survey, plan.as_ref());
        if let Some(security) = &survey.map.security {
            // Only an administrator may list the tokens. The map has the caller's own.
            let all = if can_plan && self.require(Right::Admin).is_ok() { self.tokens().await.ok() } else { None };
            security::check(
                &survey.map,
                &report.subjects,
                all.as_ref().unwrap_or(&security.tokens),
                &mut report.findings,
            );
        }
        Ok(report)
    }
}

/// Reports the keyspaces that are at or near their size limit.
fn check_size_limits(survey: &Survey, findings: &mut Findings) {
    for (info, size) in near_limit(&survey.map, &survey.replies) {
        let (severity, problem) = match survey.map.is_full(info.id) {
            true => (Severity::Warning, "A keyspace has reached its size limit, and refuses writes that add data."),
            false => (Severity::Note, "A keyspace is near its size limit."),
        };
        let remedy = "Delete keys, or raise the limit with `kvctl keyspace alter NAME --size-limit SIZE`.";
        findings.of(Check::DiskSpace).add(severity, problem, remedy).on(format!("keyspace {}", info.name), size);
    }
}

/// Returns each seed that is not the address of a member and does not answer, with its error.
async fn bad_seeds(admin: &Admin) -> Vec<(String, String)> {
    let mut seeds = admin.seeds.clone();
    seeds.retain(|seed| admin.map.nodes.iter().all(|node| node.address_for_clients() != seed));
    let ask = |seed: Address| async move {
        let error = match timeout(admin.store_timeout, fetch_map(&admin.dialer, &seed, admin.map.cluster)).await {
            Ok(result) => result.err()?.into_cause(),
            Err(_) => "no reply within the timeout".to_owned(),
        };
        Some((seed.to_string(), error))
    };
    join_all(seeds.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Measures how far the clock of each node that has answered is ahead of this machine's.
async fn read_clocks(admin: &Admin, survey: &Survey) -> BTreeMap<NodeId, Offset> {
    let read = |store: StoreId| async move {
        let mut samples = Vec::new();
        while samples.len() < CLOCK_SAMPLES
            && let Some(sample) = read_clock(admin, &survey.map, store).await
        {
            samples.push(sample);
        }
        Some((store.node, samples.into_iter().min_by_key(Offset::width_ms)?))
    };
    let answering = |node: &NodeInfo| node.store_ids().find(|&id| survey.status(id).is_some());
    let readings: Vec<_> = survey.map.nodes.iter().filter_map(answering).map(read).collect();
    stream::iter(readings).buffer_unordered(CLOCK_READERS_MAX).filter_map(std::future::ready).collect().await
}

async fn read_clock(admin: &Admin, map: &ClusterMap, store: StoreId) -> Option<Offset> {
    let wall_ms = || UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
    let sent_ms = wall_ms();
    let json = admin.status_json(map, store, StatusRequest::ShortWithNode).await.ok()?;
    let received_ms = wall_ms();
    Offset::new(sent_ms, parse_status(&json).ok()?.host?.clock.wall_ms, received_ms)
}

#[cfg(test)]
mod tests;
