//! Adds the largest items of each full disk, and their remedies, to the assessment.

use super::{Cause, Health};
use crate::disk::NodeDisk;
use crate::{ClusterMap, Replies};

pub(super) fn add(map: &ClusterMap, replies: &Replies, health: &mut Health) {
    let Some(problem) = health.problems.get_mut(&Cause::DiskFull) else { return };
    for node in map.nodes.iter().filter(|node| node.store_ids().any(|store| problem.stores.contains(&store))) {
        let disk = NodeDisk::of(node, replies);
        problem.details.extend(disk.iter().map(|disk| format!("{}: {}", node.id, disk.summary())));
        let general = || vec![Cause::DiskFull.explain().remedy.to_owned()];
        for remedy in disk.map_or_else(general, |disk| disk.remedies()) {
            if !problem.remedies.contains(&remedy) {
                problem.remedies.push(remedy);
            }
        }
    }
}
