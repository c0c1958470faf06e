//! The checks of reachability, health and versions: pure functions of the stores' reports.

use std::collections::BTreeSet;

use ringkv_wire::ring::topology::{NodeInfo, NodeState};
use ringkv_wire::store_status::{GossipState, StoreStatus};

use super::finding::Severity::{Error, Note, Warning};
use super::finding::{Check, Findings};
use super::machine::Subject;
use crate::health::{Cause, REACH_REMEDY, ShardState, answers, notes};
use crate::overview::places;
use crate::text::names;
use crate::{NoStatus, Survey};

const SAME_RELEASE: &str = "Run the same ringkv release on all nodes, and use its kvctl. See docs/operate/upgrades.md.";
/// The fewest WAL syncs whose median says something about a disk.
const FSYNC_SAMPLES_MIN: u64 = 8;

/// Returns the reports of the stores of `node` that have answered.
pub fn reports<'a>(survey: &'a Survey, node: &NodeInfo) -> impl Iterator<Item = &'a StoreStatus> {
    node.store_ids().filter_map(|store| survey.status(store))
}

/// Returns the nodes that have reported their facts.
pub fn subjects(survey: &Survey) -> Vec<Subject> {
    let subject = |node: &NodeInfo| {
        let mut facts = reports(survey, node).find_map(|report| report.host.clone())?;
        facts.disk.fsync_us = reports(survey, node).filter_map(median_fsync_us).max();
        let sizes = reports(survey, node).flat_map(super::balance::replica_sizes);
        let data_bytes = sizes.map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
        Some(Subject { node: Some(node.id), name: node.name.clone(), facts, data_bytes, ..Subject::default() })
    };
    let mut subjects: Vec<Subject> = survey.map.nodes.iter().filter_map(subject).collect();
    let is_only_machine = machine_count(&subjects) == 1;
    let is_trial = is_only_machine && survey.map.nodes.len() > 1;
    subjects.iter_mut().for_each(|subject| (subject.is_only_machine, subject.is_trial) = (is_only_machine, is_trial));
    subjects
}

/// Returns the number of machines on which the nodes among `subjects` run. An unknown machine counts as another one.
pub fn machine_count(subjects: &[Subject]) -> usize {
    let machines = subjects.iter().filter_map(|subject| Some(subject.facts.boot_id.as_ref().ok_or(subject.node?)));
    machines.collect::<BTreeSet<_>>().len()
}

/// Returns the median of a store's histogram of WAL syncs, as the middle of the bucket that holds it.
fn median_fsync_us(report: &StoreStatus) -> Option<u64> {
    let bounds = &report.latency.bounds_us;
    let counts = &report.latency.wal_fsync.counts;
    let total = counts.iter().copied().fold(0, u64::saturating_add);
    let mut seen = 0u64;
    let bucket = counts.iter().position(|&count| {
        seen = seen.saturating_add(count);
        total >= FSYNC_SAMPLES_MIN && seen > total / 2
    })?;
    let low = bucket.checked_sub(1).map_or(Some(0), |below| bounds.get(below).copied())?;
    Some(bounds.get(bucket).map_or(low, |&high| low.midpoint(high)))
}

/// Reports an error of a connection as a difference in versions, if it is one. Returns whether it is.
fn other_protocol(place: &str, error: &str, findings: &mut Findings) -> bool {
    // Both sides of a handshake use these words, and the error reaches kvctl only as text.
    let is_other = error.contains("protocol version");
    if is_other {
        let problem =
            "A node uses another protocol version, so it cannot talk to this kvctl or to nodes of its release.";
        findings.of(Check::Versions).add(Error, problem, SAME_RELEASE).on(place, error);
    }
    is_other
}

/// Reports that the cluster cannot be checked, because connecting to it has failed with `error`.
pub fn no_seed_answers(error: &str, findings: &mut Findings) {
    other_protocol("seeds", error, findings);
    let remedy = "Start the nodes, or give their addresses with --seeds. A secured cluster also needs \
                  --credential-file. To check only this machine, pass --local.";
    findings
        .of(Check::Reachability)
        .add(Error, "No seed leads to a cluster, so no node was checked.", remedy)
        .on("seeds", error);
}

/// Reports a seed that does not lead to the cluster, although another one does.
pub fn bad_seed(seed: &str, error: &str, findings: &mut Findings) {
    if !other_protocol(seed, error, findings) {
        let remedy = "Start the node at this address, or take it out of the seed lists.";
        findings.of(Check::Reachability).add(Warning, "A seed does not lead to the cluster.", remedy).on(seed, error);
    }
}

/// Checks the reachability and the versions of the nodes, and the health of the shards.
pub fn check(survey: &Survey, subjects: &[Subject], findings: &mut Findings) {
    reachability(survey, findings);
    gossip(survey, findings);
    versions(survey, subjects, findings);
    health(survey, findings);
}

fn reachability(survey: &Survey, findings: &mut Findings) {
    // `notes` explains a node that has left, and only waits for its removal.
    let is_needed = |node: &&NodeInfo| node.state == NodeState::Active || survey.map.replica_count(node.id) > 0;
    for store in survey.map.nodes.iter().filter(is_needed).flat_map(NodeInfo::store_ids) {
        if let Some(Err(NoStatus::NoAnswer(error))) = survey.replies.get(&store)
            && !other_protocol(&store.node.to_string(), error, findings)
        {
            let problem = "A node or one of its stores does not answer, so it was not checked.";
            let is_running = survey.health.out_of_reach.contains(&store.node);
            let remedy = if is_running { REACH_REMEDY } else { Cause::NoAnswer.explain().remedy };
            findings.of(Check::Reachability).add(Warning, problem, remedy).on(store.node, error);
        }
    }
}

fn gossip(survey: &Survey, findings: &mut Findings) {
    let mut out = findings.of(Check::Reachability);
    let problem = "A node answers over TCP, but its gossip does not reach the other nodes.";
    let remedy = "Allow UDP between the nodes on their ports, and see the node's log. This passes by itself if the node \
                  has just started.";
    let views = survey.map.nodes.iter().filter(|_| survey.map.nodes.len() > 1);
    let views = views.filter_map(|node| Some((node.id, reports(survey, node).find_map(|r| r.gossip.as_ref())?)));
    for (viewer, view) in views {
        if let Some(reason) = &view.stopped {
            out.add(Warning, problem, remedy).on(viewer, reason);
            continue;
        }
        let down = view.nodes.iter().filter(|seen| seen.state == GossipState::Down);
        for node in down.filter_map(|seen| survey.map.node(seen.node)) {
            if answers(node, &survey.replies) {
                out.add(Warning, problem, remedy).on(node.id, "another node sees it as down");
            }
        }
    }
}

fn versions(survey: &Survey, subjects: &[Subject], findings: &mut Findings) {
    let mut out = findings.of(Check::Versions);
    let other_build = "A node is of another build, so its machine was not checked.";
    for (store, reply) in &survey.replies {
        if let Err(NoStatus::Unreadable(cause)) = reply {
            out.add(Warning, other_build, SAME_RELEASE).on(store.node, cause);
        }
    }
    let has_facts = |node: &NodeInfo| subjects.iter().any(|subject| subject.node == Some(node.id));
    for node in survey.map.nodes.iter().filter(|node| answers(node, &survey.replies) && !has_facts(node)) {
        out.add(Warning, other_build, SAME_RELEASE)
            .on(node.id, "its status has no `host` field that this kvctl can read");
    }
    let releases = || subjects.iter().filter_map(|subject| Some((subject, &subject.facts.node.as_ref()?.release)));
    let is_mixed = releases().map(|(_, release)| release).collect::<BTreeSet<_>>().len() > 1;
    let own = env!("CARGO_PKG_VERSION");
    for (subject, release) in releases() {
        if is_mixed {
            out.add(Warning, "The nodes run different releases.", SAME_RELEASE).on(subject, release);
        } else if release != own {
            out.add(Note, &format!("The nodes run another release than this kvctl, which is {own}."), SAME_RELEASE)
                .on(subject, release);
        }
    }
}

/// Repeats the problems and the notes of `kvctl status`.
fn health(survey: &Survey, findings: &mut Findings) {
    let mut out = findings.of(Check::Health);
    let is_failing = |state| state > ShardState::UnderReplicated;
    let failing: BTreeSet<_> = survey.health.groups().filter(|s| is_failing(s.state)).map(|shard| shard.id).collect();
    for (&cause, problem) in survey.health.worst_first() {
        let severity = if problem.shards.is_disjoint(&failing) { Warning } else { Error };
        let (description, remedy) = match cause {
            // The check of reachability names the nodes, and a cause of its own names the shards without a quorum.
            Cause::NoAnswer if problem.shards.is_empty() => continue,
            Cause::NoAnswer if !survey.health.out_of_reach.is_empty() => {
                ("This machine cannot reach running nodes, so their shards were not checked.", REACH_REMEDY.to_owned())
            }
            Cause::NoAnswer => ("Shards have replicas that do not answer.", "Bring their nodes back.".to_owned()),
            _ => (cause.explain().description, problem.remedy(cause)),
        };
        let finding = out.add(severity, description, &remedy);
        for (noun, list) in [("stores", places(&survey.map, &problem.stores)), ("shards", names(&problem.shards))] {
            if !list.is_empty() {
                finding.on("cluster", format!("{noun} {list}"));
            }
        }
        if cause != Cause::NoAnswer {
            problem.details.iter().take(3).for_each(|detail| finding.on("cluster", detail));
        }
    }
    for note in notes(&survey.map, &survey.replies) {
        out.add(Note, "`kvctl status` has a remark.", "Follow the remark if the state is not intended.")
            .on("cluster", note);
    }
}
