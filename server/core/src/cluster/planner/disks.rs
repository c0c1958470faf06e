//! The disk space of the nodes, with the changes that a plan makes to it.

use super::{Disk, Node};
use crate::space::Watermark;
use std::cell::Cell;

/// The space of each node, by index. All pools of a plan share it.
pub struct Disks(Vec<Planned>);

struct Planned {
    disk: Option<Disk>,
    /// The sizes of the replicas that the plan copies to the node, and of those that it takes off.
    added_bytes: Cell<i128>,
    removed_bytes: Cell<i128>,
}

/// The room of a node that does not tell its space.
const UNLIMITED_BYTES: i128 = i128::MAX / 2;

impl Disks {
    pub fn new(nodes: &[&Node]) -> Disks {
        let planned = |node: &&Node| Planned { disk: node.disk, added_bytes: 0.into(), removed_bytes: 0.into() };
        Disks(nodes.iter().map(planned).collect())
    }

    /// Returns the bytes that `node` can take before it reaches `mark`.
    ///
    /// The replicas that leave still count. Two moves could otherwise wait for each other's space.
    pub fn room(&self, node: usize, mark: Watermark) -> i128 {
        let planned = &self.0[node];
        let room = |disk: Disk| i128::from(disk.usable_bytes) - i128::from(mark.free_bytes(disk.reserve_bytes));
        planned.disk.map_or(UNLIMITED_BYTES, room) - planned.added_bytes.get()
    }

    /// Returns the room of `node` once all moves have ended. It is negative if the node is then above `mark`.
    pub fn final_room(&self, node: usize, mark: Watermark) -> i128 {
        let planned = &self.0[node];
        let leaving_bytes = planned.disk.map_or(0, |disk| disk.leaving_bytes);
        self.room(node, mark) + i128::from(leaving_bytes) + planned.removed_bytes.get()
    }

    /// Counts a copy to `node`. Negative `bytes` undo that.
    pub fn add(&self, node: usize, bytes: i128) {
        self.0[node].added_bytes.update(|sum| sum + bytes);
    }

    /// Counts a replica that leaves `node`. Negative `bytes` undo that.
    pub fn remove(&self, node: usize, bytes: i128) {
        self.0[node].removed_bytes.update(|sum| sum + bytes);
    }
}
