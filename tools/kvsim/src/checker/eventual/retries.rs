//! Checks the place of each last-writer-wins attempt among the other writes of its key.

use super::entries::Finding;
use super::history::{KeyHistory, Write};
use super::write_set::WriteSet;
use ringkv_core::eventual::Coordinated;
use ringkv_wire::eventual::object::Item;

/// The most by which a timestamp may lead its coordinator's clock, unless its key has had a higher one, ms.
const LEAD_MS_MAX: u64 = 6_000;

/// Returns the time since the first attempt of the write left its client, or 0 if the write is that attempt.
pub(super) fn age_ms(made: &Coordinated) -> u64 {
    made.attempt.stamp.map_or(0, |stamp| stamp.age_ms)
}

/// Returns whether `old` is an earlier attempt of the same call. A value that only one call has sent tells that without
/// the client's word.
pub(super) fn is_repeated_by(history: &KeyHistory, old: &Write, made: &Coordinated) -> bool {
    let has_one_call = history.calls.iter().any(|calls| calls.update == made.update && calls.admitted == 1);
    let candidates = if has_one_call { &made.attempt.cancels[..] } else { made.attempt.repeated() };
    // The deletion of an expired value has the attempt ID of its put, which a client's later delete may cancel.
    let has_same_update = old.is_from_call && old.update == made.update;
    has_same_update && old.item.as_ref().is_some_and(|item| candidates.contains(&item.attempt))
}

/// Checks the new `item` of a client's write. The coordinator has reflected the writes `reflected` before.
pub(super) fn check(
    history: &KeyHistory,
    made: &Coordinated,
    item: &Item,
    reflected: &WriteSet,
    has_right_clocks: bool,
) -> Result<(), Finding> {
    let timestamp_of = |n: usize| history.writes[n].item.as_ref().map_or(0, |old| old.timestamp);
    let before = || made.before.iter().flat_map(|object| &object.items);
    let newest = before().map(|old| old.timestamp).max().unwrap_or(0);
    let latest = (made.now_ms + LEAD_MS_MAX + 1) << 16;
    if item.timestamp > latest.max(newest + 1) {
        return Err(("Wrong write", "has a timestamp from neither its clock nor its key".to_owned()));
    }

    let earlier = history.select(|old| is_repeated_by(history, old, made));
    let first = earlier.iter().max_by_key(|&n| timestamp_of(n));
    if let Some(first) = first.filter(|&n| has_right_clocks && item.timestamp > timestamp_of(n)) {
        return Err(("Late attempt", format!("outranks its earlier attempt {}", history.describe(first))));
    }
    let of_others =
        || before().filter(|old| old.attempt != item.attempt && !made.attempt.cancels.contains(&old.attempt));
    let is_kept = |old: &Item| made.after.items.contains(old);
    let is_among_newest = |old: &Item| of_others().filter(|other| other.timestamp > old.timestamp).count() < 2;
    if let Some(later) = of_others().find(|old| old.timestamp > item.timestamp && is_among_newest(old) && !is_kept(old))
    {
        return Err(("Late attempt", format!("replaces the later write {}", later.dot)));
    }

    // A cancelled write never wins again, and neither does a replaced one.
    let rivals = reflected.clone().without(&history.superseded_by(reflected)).without(&history.cancelled_by(reflected));
    let rivals = if has_right_clocks { rivals } else { rivals.without(&history.purged) };
    let later = rivals.iter().find(|&n| timestamp_of(n) >= item.timestamp).map(|n| history.describe(n));
    if age_ms(made) > 0 {
        let undone = later.filter(|_| made.before.is_none() && item.value.is_some());
        return undone.map_or(Ok(()), |later| Err(("Late attempt", format!("undoes the purged {later}"))));
    }
    if let Some(later) = later {
        return Err(("Wrong write", format!("has no higher timestamp than the earlier {later}")));
    }
    let stamp = made.attempt.stamp.map_or(u64::MAX, |stamp| stamp.timestamp);
    match of_others().max_by_key(|old| old.timestamp) {
        Some(newest) if has_right_clocks && newest.timestamp > stamp && !is_kept(newest) => {
            Err(("Late attempt", format!("replaces {}, which must win if the attempt is cancelled", newest.dot)))
        }
        _ => Ok(()),
    }
}
