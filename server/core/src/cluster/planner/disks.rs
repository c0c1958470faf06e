//! The disk space of the nodes, with the changes that a plan makes to it.

use super::{Disk, Node};
use crate::space::Watermark;
use ringkv_wire::ring::placement::Racks;
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;

/// The space of each node, by index. All pools of a plan share it.
pub struct Disks {
    nodes: Vec<Planned>,
    /// For each watermark, the rooms of the racks at the last search that found no node, the largest first. They rule
    /// out a replica without a pass over the nodes, and are dropped when a room grows.
    bounds: RefCell<[Option<Vec<RackRoom>>; 2]>,
    /// For each watermark, whether no room has changed since that search.
    is_exact: Cell<[bool; 2]>,
}

/// An upper bound for the room of a node in one rack.
struct RackRoom {
    /// Any node of the rack.
    node: usize,
    bytes: i128,
}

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
        Disks { nodes: nodes.iter().map(planned).collect(), bounds: RefCell::default(), is_exact: Cell::default() }
    }

    /// Returns false if `bytes` are known to fit below `mark` on no open node of an allowed rack.
    /// `is_in_allowed_rack` is asked about one node of each rack.
    pub fn may_fit(&self, bytes: i128, mark: Watermark, is_in_allowed_rack: impl Fn(usize) -> bool) -> bool {
        let Some(rooms) = &self.bounds.borrow()[mark as usize] else { return true };
        rooms.iter().take_while(|rack| rack.bytes > bytes).any(|rack| is_in_allowed_rack(rack.node))
    }

    /// Records the present rooms of the nodes that are `open`, for [`Disks::may_fit`].
    pub fn update_bounds(&self, mark: Watermark, racks: &Racks, open: &[bool]) {
        let mut is_exact = self.is_exact.get();
        if std::mem::replace(&mut is_exact[mark as usize], true) {
            return;
        }
        self.is_exact.set(is_exact);
        let mut rooms = Vec::from_iter((0..open.len()).map(|node| RackRoom { node, bytes: 0 }));
        for node in (0..open.len()).filter(|&node| open[node]) {
            let rack = &mut rooms[racks.of(node)];
            *rack = RackRoom { node, bytes: rack.bytes.max(self.room(node, mark)) };
        }
        rooms.retain(|rack| rack.bytes > 0);
        rooms.sort_unstable_by_key(|rack| Reverse(rack.bytes));
        self.bounds.borrow_mut()[mark as usize] = Some(rooms);
    }

    /// Returns the bytes that `node` can take before it reaches `mark`.
    ///
    /// The replicas that leave still count. Two moves could otherwise wait for each other's space.
    pub fn room(&self, node: usize, mark: Watermark) -> i128 {
        let planned = &self.nodes[node];
        let room = |disk: Disk| i128::from(disk.usable_bytes) - i128::from(mark.free_bytes(disk.reserve_bytes));
        planned.disk.map_or(UNLIMITED_BYTES, room) - planned.added_bytes.get()
    }

    /// Returns the room of `node` once all moves have ended. It is negative above the high watermark.
    pub fn final_room(&self, node: usize) -> i128 {
        let planned = &self.nodes[node];
        let leaving_bytes = planned.disk.map_or(0, |disk| disk.leaving_bytes);
        self.room(node, Watermark::High) + i128::from(leaving_bytes) + planned.removed_bytes.get()
    }

    /// Counts a copy to `node`. Negative `bytes` undo that.
    pub fn add(&self, node: usize, bytes: i128) {
        self.nodes[node].added_bytes.update(|sum| sum + bytes);
        self.is_exact.take();
        if bytes < 0 {
            self.bounds.take();
        }
    }

    /// Counts a replica that leaves `node`. Negative `bytes` undo that.
    pub fn remove(&self, node: usize, bytes: i128) {
        self.nodes[node].removed_bytes.update(|sum| sum + bytes);
    }
}
