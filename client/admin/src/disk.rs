//! What holds the disk space of each node, and what frees it: pure functions of the stores' reports.
//!
//! ```no_run
//! # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
//! for (node, disk) in admin.survey().await?.disks() {
//!     println!("{node} has {}. {}", disk.summary(), disk.remedies().join(" "));
//! }
//! # Ok(()) }
//! ```

use std::collections::BTreeMap;

use bytesize::ByteSize;
use ringkv_wire::ring::topology::NodeInfo;
pub use ringkv_wire::store_status::{DiskItem, DiskUse};
use serde::Serialize;

use crate::{NodeId, Replies, Survey};

/// The number of items that a summary names.
const SUMMARY_ITEMS: usize = 3;

/// How full a disk is, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskState {
    /// The node can receive replicas.
    Ok,
    /// The use is above the low watermark, so the node receives no replicas.
    AboveLow,
    /// The use is above the high watermark, so the replicas that fit elsewhere leave.
    AboveHigh,
    /// A store refuses writes that add data.
    Full,
}

/// The file system of one node.
#[derive(Clone, Debug)]
pub struct NodeDisk {
    /// How full it is.
    pub state: DiskState,
    /// The sum over all stores.
    pub usage: DiskUse,
}

impl NodeDisk {
    /// Returns `None` unless all stores of `node` have reported, or their data would count as that of other programs.
    pub(crate) fn of(node: &NodeInfo, replies: &Replies) -> Option<NodeDisk> {
        let stores: Vec<_> = node.store_ids().map(|id| replies.get(&id)?.as_ref().ok()).collect::<Option<_>>()?;
        let reports: Vec<_> = stores.iter().map(|status| status.disk.clone()).collect::<Option<_>>()?;
        let usage = reports.into_iter().reduce(DiskUse::merge)?;
        let state = match usage.usable_bytes() {
            _ if stores.iter().any(|status| status.disk_full) => DiskState::Full,
            bytes if bytes < usage.high_watermark_bytes => DiskState::AboveHigh,
            bytes if bytes < usage.low_watermark_bytes => DiskState::AboveLow,
            _ => DiskState::Ok,
        };
        Some(NodeDisk { state, usage })
    }

    /// Describes the free space and the largest items in one line.
    pub fn summary(&self) -> String {
        let largest = self.usage.largest_first().into_iter().take(SUMMARY_ITEMS);
        let items = Vec::from_iter(largest.map(|(item, bytes)| format!("{} {}", item.label(), ByteSize(bytes))));
        let free = ByteSize(self.usage.free_bytes);
        format!("{free} of {} free; largest items: {}", ByteSize(self.usage.total_bytes), items.join(", "))
    }

    /// Returns the sentences that say how to free the most space.
    pub fn remedies(&self) -> Vec<String> {
        let sentence = |(item, _): (DiskItem, u64)| format!("For the {}, {}.", item.label(), item.remedy());
        let unclaimed_bytes = self.usage.free_bytes.saturating_sub(self.usage.pending_bytes);
        let has_other_limit = self.state == DiskState::Full && unclaimed_bytes > self.usage.high_watermark_bytes;
        let check = "If a disk with free space stays full, check its inodes, its quota and the node's log.";
        let first = has_other_limit.then(|| check.to_owned());
        first.into_iter().chain(self.usage.items_to_free().into_iter().map(sentence)).collect()
    }
}

impl Survey {
    /// Returns the disk of each node. A node is missing if one of its stores has not answered, or if its file system
    /// does not tell its size.
    pub fn disks(&self) -> BTreeMap<NodeId, NodeDisk> {
        self.map.nodes.iter().filter_map(|node| Some((node.id, NodeDisk::of(node, &self.replies)?))).collect()
    }
}
