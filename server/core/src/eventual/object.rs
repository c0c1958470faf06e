//! The two operations on objects: a coordinator applies an update, and every replica merges.
//!
//! Siblings follow Preguiça et al., "Dotted Version Vectors" (2010), §5. Sets follow Bieniusa et al., "An Optimized
//! Conflict-free Replicated Set" (2012). Timestamps follow Kulkarni et al., "Logical Physical Clocks" (2014).

use super::Precedence;
use bytes::Bytes;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::{Dot, VersionVector};
use ringkv_wire::eventual::object::{Item, Marker, Object};
use ringkv_wire::eventual::request::{Attempt, Update};
use ringkv_wire::limits::{MARKERS_MAX, OBJECT_BYTES_MAX, SIBLINGS_MAX};
use ringkv_wire::status::Status;

/// The bytes that each item after the first counts toward [`OBJECT_BYTES_MAX`], besides its value.
const ITEM_OVERHEAD_BYTES: usize = 16;

/// Merges `incoming` into `local`, the object of a replica that reflects all writes in `seen`. Also returns the number
/// of items that only `seen` has shown to be outdated.
///
/// An item survives unless the other side covers its dot without holding it, which proves that a later write has
/// replaced it. With an empty `seen`, the function is commutative, associative and idempotent. The result is `None` if
/// the key has no object and needs none, because it was purged. An item also goes if either side cancels its attempt.
///
/// ```
/// use ringkv_core::eventual::{apply, merge};
/// use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
/// use ringkv_wire::eventual::{Resolve, context::Context, object::Object, request::Update};
///
/// let cart = |actor, value: &'static str| {
///     let (dot, update) = (Dot { actor: Actor(actor), counter: 1 }, Update::Replace(Some(value.into()),
/// Context::none()));
///     let empty = Object::new(Resolve::Siblings);
///     apply(&empty, (&update, &Default::default()), dot, Default::default(), &VersionVector::EMPTY).unwrap()
/// };
/// let (merged, _) = merge(Some(&cart(1, "milk")), &cart(2, "eggs"), &VersionVector::EMPTY);
/// assert_eq!(merged.unwrap().values(), ["eggs", "milk"]);
/// ```
pub fn merge(local: Option<&Object>, incoming: &Object, seen: &VersionVector) -> (Option<Object>, u64) {
    let empty = Object::new(incoming.resolve);
    let ours = local.unwrap_or(&empty);
    if ours.resolve != incoming.resolve {
        return (local.cloned(), 0);
    }
    let mut items = smallvec::SmallVec::<Item, 1>::with_capacity(ours.items.len().max(incoming.items.len()));
    let mut dropped = 0;
    for item in &ours.items {
        match incoming.items.binary_search_by_key(&item.dot, |theirs| theirs.dot) {
            // The items differ only if a replica was restored from an older copy. The replicas must still converge.
            Ok(at) => items.push(item.max(&incoming.items[at]).clone()),
            Err(_) if incoming.clock.covers(item.dot) => {}
            Err(_) => items.push(item.clone()),
        }
    }
    for item in incoming.items.iter().filter(|item| !ours.clock.covers(item.dot)) {
        if seen.covers(item.dot) {
            dropped += 1;
        } else {
            items.push(item.clone());
        }
    }
    items.sort_by_key(|item| item.dot);
    let mut clock = ours.clock.clone();
    clock.merge(&incoming.clock);
    // The clock tells nothing about markers, because a context can raise it without them.
    let new_markers = incoming.markers.iter().filter(|marker| !seen.covers(marker.dot));
    let mut merged = Object { resolve: ours.resolve, clock, items, markers: ours.markers.clone() };
    add_markers(&mut merged, new_markers.copied());
    let is_purged = local.is_none() && merged.items.is_empty() && seen.covers_all(&merged.clock);
    ((!is_purged).then_some(merged), dropped)
}

/// Adds `markers`, and drops the items that the object then cancels.
fn add_markers(object: &mut Object, markers: impl Iterator<Item = Marker>) {
    object.markers.extend(markers);
    if object.markers.is_empty() {
        return;
    }
    object.markers.sort_unstable();
    object.markers.dedup();
    let mut items = std::mem::take(&mut object.items);
    items.retain(|item| !object.cancels(item.attempt));
    object.items = items;
}

/// Returns `object` after `update`, as the write `dot` with `precedence`, on a replica that reflects `seen`.
///
/// The update must fit the object's type, and `dot` must be the next one of its actor, and beyond the object's clock.
///
/// # Errors
/// - [`Status::Expired`] if the client has cancelled the attempt.
/// - [`Status::ObjectFull`] if the write grows the object beyond [`SIBLINGS_MAX`] siblings or [`OBJECT_BYTES_MAX`].
/// - [`Status::ContextAhead`] if the context covers writes that the replica lacks.
/// - [`Status::Overflow`] if the counter would leave the range of an `i64`.
pub fn apply(
    object: &Object,
    (update, attempt): (&Update, &Attempt),
    dot: Dot,
    precedence: Precedence,
    seen: &VersionVector,
) -> Result<Object, Status> {
    // A context that the replica cannot verify may be forged. In the clock, it would cover writes that are yet to come.
    let is_known = |dot: &Dot| object.clock.covers(*dot) || seen.covers(*dot);
    if update.context().is_some_and(|context| !context.clock().dots().iter().all(is_known)) {
        return Err(Status::ContextAhead);
    }
    let mut next = object.clone();
    // The item of a counter also holds earlier increments, so it cannot be cancelled.
    let cancels =
        attempt.cancels.iter().filter(|&&id| id != 0 && !object.cancels(id) && object.resolve != Resolve::Counter);
    let room = MARKERS_MAX.saturating_sub(object.markers.len());
    add_markers(&mut next, cancels.take(room).map(|&attempt| Marker { attempt, dot }));
    if next.cancels(attempt.id) {
        return Err(Status::Expired);
    }
    let item =
        |value: &Bytes| Item { dot, timestamp: 0, value: Some(value.clone()), attempt: attempt.id, expiry_ms: None };
    let added = match update {
        Update::Replace(value, context) => {
            next.items.retain(|item| !context.clock().covers(item.dot));
            next.clock.merge(context.clock());
            value.as_ref().filter(|_| !precedence.is_removed).map(item)
        }
        Update::Assign(_) | Update::AssignWithTtl(..) => {
            let Precedence { timestamp, keeps_from, start_ms, is_removed } = precedence;
            next.items
                .retain(|item| item.attempt != attempt.id && keeps_from.is_some_and(|from| item.timestamp >= from));
            let expiry_ms = update.ttl_ms().and_then(|ttl_ms| start_ms.saturating_add(ttl_ms).try_into().ok());
            let own = Item { dot, timestamp, value: update.value().cloned(), attempt: attempt.id, expiry_ms };
            // Two retried deletes could otherwise cancel all tombstones of the key.
            (!is_removed || own.value.is_none()).then_some(own)
        }
        Update::Add(_) if precedence.is_removed => None,
        Update::Add(element) => {
            next.items.retain(|item| item.value.as_ref() != Some(element));
            Some(item(element))
        }
        // The context must not enter the clock, because it also covers the other elements.
        Update::Remove(element, context) => {
            next.items.retain(|item| item.value.as_ref() != Some(element) || !context.clock().covers(item.dot));
            None
        }
        Update::Increment(amount) => {
            let own = object.items.iter().find(|item| item.dot.actor == dot.actor).map_or(0, Item::total);
            let before = object.sum();
            let after = object.sum() + i128::from(*amount);
            let fits = i64::try_from(after).is_ok() || after.abs() < before.abs();
            let total = own.checked_add(*amount).filter(|_| fits).ok_or(Status::Overflow)?;
            next.items.retain(|item| item.dot.actor != dot.actor);
            Some(item(&Bytes::copy_from_slice(&total.to_le_bytes())))
        }
    };
    next.clock.add(dot);
    if let Some(added) = added {
        next.items.insert(next.items.partition_point(|item| item.dot < dot), added);
    }
    let has_too_many = matches!(update, Update::Replace(..)) && next.items.len() > SIBLINGS_MAX.max(object.items.len());
    // The losing values of last-writer-wins go with a later write, so they must not prevent one.
    let is_too_large = next.resolve != Resolve::Lww && size(&next) > OBJECT_BYTES_MAX.max(size(object));
    if has_too_many || is_too_large { Err(Status::ObjectFull) } else { Ok(next) }
}

/// Returns the size of all values of `object`, including those that have lost or expired.
pub(super) fn value_bytes(object: &Object) -> usize {
    object.items.iter().map(|item| item.value.as_ref().map_or(0, Bytes::len)).sum()
}

fn size(object: &Object) -> usize {
    value_bytes(object) + ITEM_OVERHEAD_BYTES * object.items.len().saturating_sub(1)
}
