//! The source's side of a pull. Each request stands alone, so the source keeps almost no state.

use super::Replica;
use crate::eventual::merkle::leaves_below;
use crate::eventual::step::{Action, Rows, Scan, ScanPurpose, Step};
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::peer::{Body, Summary};
use ringkv_wire::ids::{MemberId, StoreId};
use ringkv_wire::ring::topology::ReplicaRole;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct Source {
    /// The pullers for which a scan is running.
    scanning: BTreeSet<StoreId>,
}

impl<T> Replica<T> {
    pub(super) fn on_pull_request(&mut self, cx: &mut Step<'_, T>, from: (MemberId, u64), request: Body) {
        let (Body::Begin { revision, .. } | Body::GetLeaves { revision, .. } | Body::Fetch { revision, .. }) = request
        else {
            return;
        };
        let (puller, id) = from;
        let is_owner = self.membership.owner_mut(puller).is_some();
        if revision != self.membership.revision || !is_owner || self.state().phase == Phase::Copying {
            return self.refuse(cx, from);
        }
        match request {
            Body::Begin { root, seen, hand_over, .. } => self.on_begin(cx, from, (root, &seen), hand_over),
            // A pull that does not know of the damage would add writes to its `seen` that it has not received.
            Body::Fetch { is_salvage: false, .. } if self.is_damaged() => self.refuse(cx, from),
            Body::GetLeaves { .. } if self.state().has_lost_data => self.refuse(cx, from),
            Body::GetLeaves { inner, .. } => {
                let hashes = leaves_below(inner).map(|leaf| self.merkle.leaf(leaf)).collect();
                cx.out.actions.push(self.message(from, Body::Leaves(hashes)));
            }
            Body::Fetch { mut leaves, start, seen, is_salvage, .. } if self.source.scanning.insert(puller.store) => {
                // Each leaf in the range of a corrupt block costs a failed read, even if it is empty.
                leaves.retain(|&leaf| !is_salvage || self.state().has_lost_data || self.merkle.leaf(leaf) != 0);
                // A salvage loses the rest of a range after a corrupt block, so its ranges are single leaves.
                let runs = leaves.chunks(if is_salvage { 1 } else { leaves.len().max(1) });
                let ranges = runs.flat_map(|leaves| self.merkle.key_ranges(leaves, &start)).collect();
                let purpose = ScanPurpose::Page { puller, id, seen, is_salvage };
                cx.out.actions.push(Action::Scan(Scan { ranges, is_salvage, purpose }));
            }
            _ => {}
        }
    }

    fn on_begin(
        &mut self,
        cx: &mut Step<'_, T>,
        from: (MemberId, u64),
        (root, seen): (u64, &VersionVector),
        hand_over: bool,
    ) {
        seen.dots().iter().for_each(|&dot| self.check_own_dot(cx, dot));
        let is_leaving = self.membership.role == Some(ReplicaRole::Leaving) && !self.is_damaged();
        if hand_over && is_leaving && self.state().phase == Phase::Established {
            self.stop();
        }
        if hand_over && self.state().phase != Phase::Stopped {
            return self.refuse(cx, from);
        }
        let summary = Summary {
            seen: self.state().seen.clone(),
            timestamp: self.state().timestamp,
            wall_ms: cx.now.wall_ms,
            is_damaged: self.is_damaged(),
            inner: if root == self.merkle.root() { Vec::new() } else { self.merkle.inner().to_vec() },
        };
        // If a crash took back this report, a tombstone could be purged while this replica has the old value again.
        self.send_after_sync(cx, from, Body::Summary(summary));
    }

    pub(super) fn send_page(
        &mut self,
        cx: &mut Step<'_, T>,
        (puller, id): (MemberId, u64),
        (seen, is_salvage): (&VersionVector, bool),
        rows: Option<Rows>,
    ) {
        self.source.scanning.remove(&puller.store);
        let Some(Rows { rows, next, read_bytes }) = rows else { return self.refuse(cx, (puller, id)) };
        let mut objects = Vec::new();
        for (key, value) in rows {
            match (ObjectKey::from_bytes(key), Object::decode(value)) {
                (Ok(key), Ok(object)) if seen.covers_all(&object.clock) || cx.map.is_dropped(key.keyspace()) => {}
                (Ok(key), Ok(object)) => objects.push((key, object)),
                _ => self.on_data_lost(cx),
            }
        }
        if self.is_damaged() && !is_salvage {
            return self.refuse(cx, (puller, id));
        }
        let read_bytes = u32::try_from(read_bytes).unwrap_or(u32::MAX);
        self.send_after_sync(cx, (puller, id), Body::Page { objects, next, read_bytes });
    }
}
