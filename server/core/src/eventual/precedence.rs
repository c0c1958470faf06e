//! The order of an update among the other writes of its key. See `docs/design/accidents.md`.
//!
//! A first attempt wins against all that its coordinator holds, whatever the clocks say. A retry must not do that: its
//! first attempt may have been visible, and another client may have overwritten it since. All attempts therefore carry
//! one *stamp* from the client. The first attempt gets a timestamp at or above the stamp, and a retry gets the stamp
//! itself. Each write that has beaten the first attempt thus also beats the retry.

use ringkv_wire::eventual::object::{Item, Object, ms_of, timestamp_at};
use ringkv_wire::eventual::request::{Attempt, Stamp};
use ringkv_wire::limits::{ATTEMPT_MS_MAX, CLOCK_SKEW_MS_MAX};
use ringkv_wire::status::Status;
use smallvec::SmallVec;
use std::cmp::Reverse;

/// The most by which a stamp may lead its coordinator's clock, ms. It follows the fastest clock that its client has
/// seen, and the client's own clock may drift.
const STAMP_LEAD_MS_MAX: u64 = 2 * CLOCK_SKEW_MS_MAX;
/// A timestamp that leads a store's clock by more than this comes from a wrong clock, ms.
pub const LEAD_MS_MAX: u64 = STAMP_LEAD_MS_MAX + CLOCK_SKEW_MS_MAX;
/// The age up to which a retry finds the tombstone of each later delete, ms. It is a call's default timeout.
const RETRY_AGE_MS_MAX: u64 = 10_000;
/// The age that a last-writer-wins tombstone must have before it is purged, ms.
pub const GRACE_MS_MIN: u64 = RETRY_AGE_MS_MAX + CLOCK_SKEW_MS_MAX;
/// The number of later writes that a retry leaves in place at least: the winner, and the one that wins if that is
/// cancelled.
const KEPT_BY_RETRY_MIN: usize = 2;
/// The most writes that a late first attempt leaves in place. It bounds the size of an object.
const KEPT_BY_FIRST_MAX: usize = 8;

/// The place of one attempt among the writes of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Precedence {
    /// The timestamp of a last-writer-wins item.
    pub timestamp: u64,
    /// The lowest timestamp of the last-writer-wins items that the attempt leaves in place. `None` replaces all.
    pub keeps_from: Option<u64>,
    /// The Unix time from which a TTL counts, ms.
    pub start_ms: u64,
    /// Whether another write has deleted the value of an earlier attempt, so that this one adds no item.
    pub is_removed: bool,
}

impl Precedence {
    /// Places a last-writer-wins `attempt` on the coordinator's `object`, at the steady time `now_ms`.
    ///
    /// # Errors
    /// [`Status::Expired`] if the stamp of a first attempt is too far ahead. The reply corrects the client's estimate.
    /// Also if the attempt is so late that it would have to keep more than 8 later writes.
    /// [`Status::RetryUnsafe`] if a retry meets a write from a wrong clock, which may precede or follow its first
    /// attempt.
    pub fn of_assignment(object: Option<&Object>, attempt: &Attempt, now_ms: u64) -> Result<Precedence, Status> {
        // The updates of one key in one request share their ID, and replace each other in order.
        let is_own = |item: &&Item| item.attempt == attempt.id || attempt.repeated().contains(&item.attempt);
        let is_of_others = |item: &&Item| item.attempt != attempt.id && !attempt.cancels.contains(&item.attempt);
        let items = || object.into_iter().flat_map(|object| &object.items);
        let newest = items().map(|item| item.timestamp).max().unwrap_or(0);
        let above_all = newest.saturating_add(1).max(timestamp_at(now_ms));
        let replacing_all = Precedence { timestamp: above_all, start_ms: now_ms, ..Precedence::default() };
        let Some(stamp) = attempt.stamp else { return Ok(replacing_all) };
        let is_from_wrong_clock = |timestamp: u64| ms_of(timestamp) > now_ms.saturating_add(LEAD_MS_MAX);
        if stamp.age_ms > 0 {
            let inherited = items().filter(is_own).map(|item| item.timestamp).max().unwrap_or(0);
            let timestamp = plausible_timestamp(stamp, now_ms).max(inherited);
            let start_ms = now_ms.saturating_sub(stamp.age_ms);
            let later = to_keep(items().filter(is_of_others), timestamp, KEPT_BY_RETRY_MIN);
            if later.first().is_some_and(|winner| is_from_wrong_clock(winner.timestamp)) {
                return Err(Status::RetryUnsafe);
            }
            // Another owner may have purged the tombstone already, and a losing value would win there.
            let is_removed = later.first().is_some_and(|winner| winner.value.is_none());
            return Ok(Precedence {
                timestamp,
                keeps_from: later.last().map(|item| item.timestamp),
                start_ms,
                is_removed,
            });
        }
        if ms_of(stamp.timestamp) > now_ms.saturating_add(STAMP_LEAD_MS_MAX) {
            return Err(Status::Expired);
        }
        // This attempt may be late, and cancelled already. The writes since its stamp must then count again.
        let later = to_keep(items().filter(is_of_others), plausible_timestamp(stamp, now_ms), 1);
        let has_wrong_clock = later.first().is_some_and(|winner| is_from_wrong_clock(winner.timestamp));
        if later.len() > KEPT_BY_FIRST_MAX && !has_wrong_clock {
            return Err(Status::Expired);
        }
        let keeps_from = later.last().filter(|_| !has_wrong_clock).map(|item| item.timestamp);
        Ok(Precedence { timestamp: above_all.max(stamp.timestamp), keeps_from, ..replacing_all })
    }

    /// Returns whether a delete that beats this attempt may have been purged. `deleted` is the highest timestamp of any
    /// delete on the replica.
    pub fn may_miss_a_delete(&self, deleted: u64, now_ms: u64) -> bool {
        self.timestamp < deleted && ms_of(self.timestamp) + RETRY_AGE_MS_MAX < now_ms
    }
}

/// Returns the `items` above `timestamp` that an attempt leaves in place, the newest first: at least `count_min`, and
/// all that are later by more than the clock skew. Any of the newer ones may be a late attempt that gets cancelled.
fn to_keep<'a>(items: impl Iterator<Item = &'a Item>, timestamp: u64, count_min: usize) -> SmallVec<&'a Item, 4> {
    let mut later: SmallVec<&Item, 4> = items.filter(|item| item.timestamp > timestamp).collect();
    later.sort_by_key(|item| Reverse((item.timestamp, item.dot)));
    let beyond_skew = later.partition_point(|item| ms_of(item.timestamp) > ms_of(timestamp) + CLOCK_SKEW_MS_MAX);
    later.truncate(beyond_skew.max(count_min));
    later
}

/// Returns the timestamp of `stamp`, or the coordinator's own estimate of it if one of the two clocks is wrong.
fn plausible_timestamp(stamp: Stamp, now_ms: u64) -> u64 {
    let estimate_ms = now_ms.saturating_sub(stamp.age_ms);
    // The estimate is too high by the request's time in transit, and the client's clock may drift.
    let earliest_ms = estimate_ms.saturating_sub(ATTEMPT_MS_MAX + LEAD_MS_MAX + stamp.age_ms / 8);
    let latest_ms = estimate_ms.saturating_add(LEAD_MS_MAX);
    let is_plausible = (earliest_ms..=latest_ms).contains(&ms_of(stamp.timestamp));
    if is_plausible { stamp.timestamp } else { timestamp_at(estimate_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eventual::apply;
    use ringkv_wire::eventual::Resolve;
    use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
    use ringkv_wire::eventual::request::Update;

    const NOW_MS: u64 = 1_000_000;

    /// Applies the first attempt `id`, which its client has sent `delay_ms` ago.
    fn put(object: &Object, id: u64, delay_ms: u64) -> Result<Object, Status> {
        let stamp = Stamp { timestamp: timestamp_at(NOW_MS - delay_ms), ..Stamp::default() };
        let attempt = Attempt { id, stamp: Some(stamp), ..Attempt::default() };
        let precedence = Precedence::of_assignment(Some(object), &attempt, NOW_MS)?;
        let dot = Dot { actor: Actor(1), counter: id };
        apply(object, (&Update::Assign(Some("v".into())), &attempt), dot, precedence, &VersionVector::EMPTY)
    }

    #[test]
    fn late_attempts_do_not_replace_a_later_write() {
        let late_ms = 3 * CLOCK_SKEW_MS_MAX;
        let mut object = put(&Object::new(Resolve::Lww), 1, 0).unwrap();
        for id in 2..10 {
            object = put(&object, id, late_ms).unwrap();
            assert!(object.items.iter().any(|item| item.attempt == 1), "attempt {id} has replaced the write");
        }
        assert_eq!(put(&object, 10, late_ms), Err(Status::Expired));
        assert_eq!(put(&object, 10, 0).unwrap().items.len(), 2);
    }
}
