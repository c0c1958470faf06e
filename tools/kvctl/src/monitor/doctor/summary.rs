//! The text of `kvctl doctor` for a large cluster: the findings first, and then the machines in groups.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_admin::doctor::{Evidence, Report};
use ringkv_admin::{ClusterMap, NodeId, StoreId, overview};

use super::render::{describe, headline};
use crate::monitor::scope::{HINT, node_places, short_table};
use crate::output::{count, escaped, names, or_dash};

/// The most observations that are shown for one finding.
const EVIDENCE_MAX: usize = 3;

pub(super) fn text(report: &Report, map: &ClusterMap) -> String {
    let mut parts = vec![headline(report)];
    let mut passed = report.findings.checked.clone();
    for finding in &report.findings.all {
        passed.remove(&finding.check);
        let mut text = describe(finding, EVIDENCE_MAX, |seen| places(map, &seen.on));
        if finding.evidence.len() > EVIDENCE_MAX {
            let all = places(map, finding.evidence.iter().flat_map(|seen| &seen.on));
            text += &format!("\n  found on: {}", escaped(all.as_bytes()));
        }
        parts.push(text);
    }
    parts.push(format!("{} found nothing.", count(passed.len(), "check")));
    parts.extend([machines_table(report, map), HINT.to_owned()]);
    parts.join("\n\n")
}

/// Names the places of some observations. A whole rack or node stands for its stores.
fn places<'a>(map: &ClusterMap, places: impl IntoIterator<Item = &'a String>) -> String {
    let mut stores = BTreeSet::new();
    let mut others = BTreeSet::new();
    for place in places {
        if let Ok(store) = place.parse::<StoreId>() {
            stores.insert(store);
        } else if let Some(node) = Evidence::node_of(place).and_then(|id| map.node(id)) {
            stores.extend(node.store_ids());
        } else {
            others.insert(place);
        }
    }
    format!("{} {}", overview::places(map, &stores), names(others)).trim().to_owned()
}

/// Returns one row for each kind of machine, the rarest first.
fn machines_table(report: &Report, map: &ClusterMap) -> String {
    let mut kinds: BTreeMap<[String; 5], Vec<NodeId>> = BTreeMap::new();
    for subject in &report.subjects {
        let facts = &subject.facts;
        let Some((id, node)) = subject.node.zip(facts.node.as_ref()) else { continue };
        let kind = [
            node.release.clone(),
            or_dash(facts.kernel.as_ref()),
            if node.io_backend == "epoll" { "epoll" } else { "io_uring" }.to_owned(),
            or_dash(facts.cpus),
            or_dash(facts.disk.file_system.as_ref()),
        ];
        kinds.entry(kind).or_default().push(id);
    }
    let mut kinds = Vec::from_iter(kinds);
    kinds.sort_by_key(|(_, nodes)| nodes.len());
    let rows = kinds.into_iter().map(|(kind, nodes)| {
        Vec::from_iter(kind.into_iter().chain([node_places(map, nodes)]).map(|cell| escaped(cell.as_bytes())))
    });
    short_table(["release", "kernel", "I/O", "CPUs", "file system", "nodes"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;

    #[test]
    fn a_finding_of_a_whole_rack_names_the_rack_and_can_be_narrowed_to_a_node() {
        let mut survey = Scene::with_racks(60, 2, 3, 8).survey();
        for status in survey.replies.values_mut().flatten().filter(|status| status.node.0 % 3 == 1) {
            status.host.as_mut().unwrap().kernel = Some("5.4".to_owned());
        }
        let mut report = Report::default();
        report.check_cluster(&survey, None);
        let whole = text(&report, &survey.map);
        assert!(whole.contains("rack z1 (20 nodes): Linux 5.4") && whole.lines().count() < 40, "{whole}");
        report.keep_nodes(&[NodeId(4), NodeId(5)].into());
        assert!(text(&report, &survey.map).contains("  n4: Linux 5.4"));
    }
}
