//! Call schedules for closed and open loops. A schedule determines each call's key range and start time.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// One call to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduledCall {
    /// Index of the call's first key in the phase.
    pub first: u64,
    /// Number of keys.
    pub count: u64,
    /// Scheduled start time. `None` in a closed loop, where a call starts as soon as a caller is free.
    pub scheduled: Option<Instant>,
}

/// The source of calls for the callers of one worker.
pub enum Schedule {
    /// Closed loop: a call starts as soon as a caller is free.
    Closed(Quota),
    /// Open loop: calls start at fixed times.
    Open(RateSchedule),
}

impl Schedule {
    /// Returns the next call, or `None` at the end. `now` is the caller's latest clock reading.
    pub async fn next(&self, now: Instant) -> Option<ScheduledCall> {
        match self {
            Schedule::Closed(quota) => quota.take(now),
            Schedule::Open(schedule) => schedule.next().await,
        }
    }

    /// Ends the schedule before its deadline.
    pub fn stop(&self) {
        match self {
            Schedule::Closed(quota) => quota.next.set(quota.end),
            Schedule::Open(schedule) => schedule.close(),
        }
    }
}

/// A worker's range of keys, handed out one batch at a time.
pub struct Quota {
    next: Cell<u64>,
    end: u64,
    batch: u64,
    deadline: Option<Instant>,
}

impl Quota {
    /// Creates a quota of `keys` keys from index `first`, in calls of `batch` keys, that ends at `deadline` at the
    /// latest.
    pub fn new(first: u64, keys: u64, batch: u64, deadline: Option<Instant>) -> Quota {
        Quota { next: Cell::new(first), end: first.saturating_add(keys), batch, deadline }
    }

    #[inline]
    fn take(&self, now: Instant) -> Option<ScheduledCall> {
        let first = self.next.get();
        if first >= self.end || self.deadline.is_some_and(|deadline| now >= deadline) {
            return None;
        }
        let count = self.batch.min(self.end - first);
        self.next.set(first + count);
        Some(ScheduledCall { first, count, scheduled: None })
    }
}

/// Calls at fixed intervals. The pacer releases the calls that are due, and callers take them oldest first.
pub struct RateSchedule {
    quota: Quota,
    started: Instant,
    /// Nanoseconds between two calls.
    interval_ns: f64,
    due: Cell<u64>,
    taken: Cell<u64>,
    closed: Cell<bool>,
    waiters: RefCell<Vec<Waker>>,
}

impl RateSchedule {
    /// Schedules the calls of `quota` `interval_ns` apart, the first at `started`.
    pub fn new(quota: Quota, started: Instant, interval_ns: f64) -> RateSchedule {
        assert!(interval_ns > 0.0, "the interval between calls must be positive");
        let due = Cell::new(0);
        let taken = Cell::new(0);
        RateSchedule { quota, started, interval_ns, due, taken, closed: Cell::new(false), waiters: RefCell::default() }
    }

    fn scheduled_time(&self, call: u64) -> Instant {
        self.started + Duration::from_nanos((call as f64 * self.interval_ns) as u64)
    }

    /// Returns the total number of calls, limited by the quota and by the deadline.
    fn total_calls(&self) -> u64 {
        let by_keys = (self.quota.end - self.quota.next.get()).div_ceil(self.quota.batch) + self.taken.get();
        let Some(deadline) = self.quota.deadline else { return by_keys };
        let span = deadline.saturating_duration_since(self.started);
        by_keys.min((span.as_nanos() as f64 / self.interval_ns).ceil() as u64)
    }

    /// Releases the calls that are due at `now` and wakes one waiting caller for each. Returns the time of the next
    /// call, or `None` if all calls are released.
    pub fn release_due(&self, now: Instant) -> Option<Instant> {
        if now < self.started {
            return Some(self.started);
        }
        let calls = self.total_calls();
        let passed = now.saturating_duration_since(self.started).as_nanos() as f64 / self.interval_ns;
        let due = calls.min(passed as u64 + 1);
        let newly_due = due.saturating_sub(self.due.get());
        self.due.set(due.max(self.due.get()));
        let mut waiters = self.waiters.borrow_mut();
        let left = waiters.len().saturating_sub(usize::try_from(newly_due).unwrap_or(usize::MAX));
        waiters.drain(left..).for_each(Waker::wake);
        (due < calls).then(|| self.scheduled_time(due))
    }

    /// Ends the schedule. Without a deadline, callers can still take the calls that were already released.
    pub fn close(&self) {
        self.closed.set(true);
        self.waiters.take().into_iter().for_each(Waker::wake);
    }

    /// Returns the time at which the interval ends, if it has a time limit.
    pub fn deadline(&self) -> Option<Instant> {
        self.quota.deadline
    }

    /// Yields the scheduled times of the calls that were released but never taken.
    pub fn unsent(&self) -> impl Iterator<Item = Instant> {
        (self.taken.get()..self.due.get()).map(|call| self.scheduled_time(call))
    }

    async fn next(&self) -> Option<ScheduledCall> {
        poll_fn(|context| {
            if self.closed.get() && self.quota.deadline.is_some() {
                return Poll::Ready(None);
            }
            if self.taken.get() < self.due.get()
                && let Some(slot) = self.quota.take(self.started)
            {
                let scheduled = self.scheduled_time(self.taken.get());
                self.taken.set(self.taken.get() + 1);
                return Poll::Ready(Some(ScheduledCall { scheduled: Some(scheduled), ..slot }));
            }
            if self.closed.get() {
                return Poll::Ready(None);
            }
            self.waiters.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::Context;

    const MS: Duration = Duration::from_millis(1);

    fn next(schedule: &RateSchedule) -> Poll<Option<ScheduledCall>> {
        pin!(schedule.next()).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn quota_hands_out_every_key() {
        let now = Instant::now();
        let quota = Quota::new(10, 5, 2, Some(now + MS));
        let slots: Vec<_> = std::iter::from_fn(|| quota.take(now)).map(|slot| (slot.first, slot.count)).collect();
        assert_eq!(slots, [(10, 2), (12, 2), (14, 1)]);
        assert_eq!(Quota::new(0, 5, 1, Some(now + MS)).take(now + MS), None);
    }

    #[test]
    fn stopped_schedule_hands_out_no_more_calls() {
        let start = Instant::now();
        let quota = || Quota::new(0, 100, 1, Some(start + 100 * MS));
        for schedule in [Schedule::Closed(quota()), Schedule::Open(RateSchedule::new(quota(), start, 1e6))] {
            schedule.stop();
            assert_eq!(pin!(schedule.next(start)).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(None));
        }
    }

    #[test]
    fn late_calls_keep_their_scheduled_time() {
        let start = Instant::now();
        let schedule = RateSchedule::new(Quota::new(0, 3, 1, None), start, 1e6);
        assert!(next(&schedule).is_pending());
        assert_eq!(schedule.release_due(start), Some(start + MS));
        assert_eq!(next(&schedule), Poll::Ready(Some(ScheduledCall { first: 0, count: 1, scheduled: Some(start) })));
        assert!(next(&schedule).is_pending());
        assert_eq!(schedule.release_due(start + 9 * MS), None, "the quota has only 3 calls");
        schedule.close();
        assert_eq!(
            next(&schedule),
            Poll::Ready(Some(ScheduledCall { first: 1, count: 1, scheduled: Some(start + MS) }))
        );
        assert_eq!(
            next(&schedule),
            Poll::Ready(Some(ScheduledCall { first: 2, count: 1, scheduled: Some(start + 2 * MS) }))
        );
        assert_eq!(next(&schedule), Poll::Ready(None));
        assert_eq!(schedule.unsent().count(), 0);
    }

    #[test]
    fn calls_missed_by_the_deadline_count_as_unsent() {
        let start = Instant::now();
        let schedule = RateSchedule::new(Quota::new(0, u64::MAX / 2, 1, Some(start + 10 * MS)), start, 1e6);
        assert_eq!(schedule.release_due(start + 4 * MS), Some(start + 5 * MS));
        assert!(next(&schedule).is_ready());
        assert_eq!(schedule.release_due(start + 50 * MS), None);
        schedule.close();
        assert_eq!(next(&schedule), Poll::Ready(None));
        assert_eq!(schedule.unsent().collect::<Vec<_>>().len(), 9);
        assert_eq!(schedule.unsent().next(), Some(start + MS));
    }
}
