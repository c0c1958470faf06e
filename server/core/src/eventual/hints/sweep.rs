//! Removes expired, deleted and overwritten values from the hints whose owner stays away.
//!
//! The holder can make no deletion of its own, so it compares its hints with a reachable owner, as a read does. If that
//! owner has replaced all values of a hint, its tombstone takes the hint's place. If it has a newer value instead, the
//! hint goes, because the newer write has had its own quorum and its own hint.

use super::{GROUP_BYTES, Hints, key_after, parse_group};
use crate::commit_time::Timeout;
use crate::eventual::object::value_bytes;
use crate::eventual::step::{Action, Step};
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::peer::{Body, HINT_HOLDER, Message, get_objects, put_objects};
use ringkv_wire::ids::{MemberId, ShardId};
use ringkv_wire::limits::{OPERATIONS_MAX, VALUE_BYTES_MAX};
use ringkv_wire::ring::topology::ReplicaInfo;
use std::collections::BTreeMap;

/// A hint with smaller values is hardly larger than a tombstone, and is not compared.
const VALUE_BYTES_MIN: usize = 64;
/// The pause for each byte of the hints that a sweep reads and keeps, ns. It allows 16 MiB/s.
const BYTE_NS: u64 = 60;
/// The further pause for each hint that an owner has looked up in vain, ns.
const LOOKUP_NS: u64 = 100_000;
/// Time to wait for an owner's reply.
const REPLY_WAIT: Timeout = Timeout { min_ms: 1_000, commits: 3 };

#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The boot time at which the deliveries continue, or `None` while they run. Only one of the two changes hints.
    pub until_ns: Option<u64>,
    /// The key at which the sweep continues.
    cursor: Bytes,
    comparison: Option<Comparison>,
}

/// Hints about which an owner was asked.
#[derive(Debug)]
struct Comparison {
    owner: MemberId,
    hints: Vec<Hint>,
    /// The size of all rows that the sweep has passed for them.
    read_bytes: u64,
}

#[derive(Debug)]
struct Hint {
    tree_key: Bytes,
    /// The size of the row.
    bytes: u64,
    key: ObjectKey,
    object: Object,
}

impl Sweep {
    /// Returns the start of the next scan, during the sweep's time slice.
    pub fn cursor(&self) -> Option<&Bytes> {
        self.until_ns.map(|_| &self.cursor)
    }

    /// Gives up an unanswered comparison, and ends the time slice if it is over.
    pub fn tick(&mut self, now_ns: u64) {
        self.comparison = None;
        self.until_ns.take_if(|until_ns| now_ns >= *until_ns);
    }
}

impl Hint {
    fn decode((tree_key, value): &(Bytes, Bytes)) -> Option<Hint> {
        let [(key, object)] = <[_; 1]>::try_from(get_objects(&mut Reader::new(value.clone())).ok()?).ok()?;
        Some(Hint { tree_key: tree_key.clone(), bytes: (tree_key.len() + value.len()) as u64, key, object })
    }

    /// Returns whether `current` reflects all of this hint, and has none of its values left.
    fn is_replaced_by(&self, current: &Object) -> bool {
        let is_held = |item: &Item| current.items.binary_search_by_key(&item.dot, |it| it.dot).is_ok();
        current.clock.covers_all(&self.object.clock)
            && self.object.markers.iter().all(|marker| current.cancels(marker.attempt))
            && !self.object.items.iter().any(|item| item.value.is_some() && is_held(item))
    }
}

/// Picks a live owner other than the one for which the hint at `tree_key` waits.
fn pick_owner<T>(cx: &Step<'_, T>, tree_key: &[u8]) -> Option<(MemberId, ShardId)> {
    let (absent, shard) = parse_group(tree_key)?;
    let owners = cx.map.shard(shard)?.previous().map(ReplicaInfo::member);
    let live = Vec::from_iter(owners.filter(|owner| *owner != absent && cx.is_live(owner.store)));
    Some((live[(cx.random as usize).checked_rem(live.len())?], shard))
}

impl<T> Hints<T> {
    /// Asks an owner about the first group of hints in `rows`. The scan has ended before the key `next`.
    pub(super) fn sweep_rows(&mut self, cx: &mut Step<'_, T>, rows: &[(Bytes, Bytes)], next: Option<Bytes>) {
        let Some((first, _)) = rows.first() else {
            self.due_ns = self.sweep.until_ns.filter(|_| next.is_none()).unwrap_or(0);
            return self.sweep.cursor = next.unwrap_or_default();
        };
        let group = rows.iter().take_while(|(key, _)| key.get(..GROUP_BYTES) == first.get(..GROUP_BYTES));
        let (rows, rest) = rows.split_at(group.take(OPERATIONS_MAX).count());
        let last = rows.last().map_or(first, |(key, _)| key);
        // A hint that arrives meanwhile must not keep the sweep at the end of its group.
        let is_group_done = (next.is_none() || !rest.is_empty()) && rows.len() < OPERATIONS_MAX;
        self.sweep.cursor = key_after(last, if is_group_done { GROUP_BYTES } else { last.len() });
        let read_bytes: u64 = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        self.due_ns = cx.now.boot_ns + read_bytes * BYTE_NS;
        let mut hints = Vec::new();
        for hint in rows.iter().filter_map(Hint::decode) {
            if cx.map.is_dropped(hint.key.keyspace()) {
                self.replace(cx, hint.tree_key, Some(hint.bytes), None);
            } else if value_bytes(&hint.object) >= VALUE_BYTES_MIN {
                hints.push(hint);
            }
        }
        let Some((owner, shard)) = pick_owner(cx, first).filter(|_| !hints.is_empty()) else { return };
        let keys = hints.iter().map(|hint| (hint.key.clone(), hint.key.hash_with(&hint.object.to_bytes())));
        let body = Body::Compare(keys.collect());
        self.last_id += 1;
        let message =
            Message { shard, from: HINT_HOLDER, to: owner.replica, id: self.last_id, body, stale_revision: 0 };
        cx.out.actions.push(Action::Send(owner.store, message));
        self.due_ns = cx.now.boot_ns + REPLY_WAIT.ns(cx.commit_time);
        self.sweep.comparison = Some(Comparison { owner, hints, read_bytes });
    }

    /// Handles the objects in which `sender` differs from the first `compared` hints.
    pub(super) fn on_differences(
        &mut self,
        cx: &mut Step<'_, T>,
        sender: MemberId,
        compared: u16,
        objects: Vec<(u16, Option<Object>)>,
    ) {
        let comparison = self.sweep.comparison.take_if(|it| it.owner == sender && cx.has_room);
        let Some(Comparison { hints, read_bytes, .. }) = comparison else { return };
        if let Some(uncompared) = hints.get(usize::from(compared.max(1))) {
            self.sweep.cursor = uncompared.tree_key.clone();
        }
        let mut pause_ns = read_bytes * BYTE_NS + hints.len() as u64 * LOOKUP_NS;
        let mut differences = BTreeMap::from_iter(objects);
        for (position, hint) in (0..).zip(hints) {
            let Some(current) = differences.remove(&position).flatten().filter(|it| hint.is_replaced_by(it)) else {
                continue;
            };
            pause_ns -= hint.bytes * BYTE_NS + LOOKUP_NS;
            let tombstone = current.items.iter().all(|item| item.value.is_none()).then(|| {
                let mut value = Vec::new();
                put_objects(&[(hint.key, current)], &mut value);
                Bytes::from(value)
            });
            if tombstone.as_ref().is_none_or(|value| value.len() <= VALUE_BYTES_MAX) {
                self.replace(cx, hint.tree_key, Some(hint.bytes), tombstone);
            }
        }
        self.due_ns = cx.now.boot_ns + pause_ns;
    }
}
