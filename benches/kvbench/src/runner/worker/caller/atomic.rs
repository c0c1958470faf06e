//! The calls that depend on a key's current state: compare-and-set, increment and locks.

use std::time::{Duration, Instant};

use super::Caller;
use crate::target::{CasResult, Expected, Target, VersionedValue};

/// The TTL of a lock. It is shorter than many failovers, so some holders lose their locks in a chaos run.
const LOCK_TTL: Duration = Duration::from_secs(1);

impl<T: Target> Caller<T> {
    /// Reads key `number` and replaces what it read, until no other write comes between. Returns the completion time.
    pub(super) async fn read_modify_write(&mut self, number: u64, mut now: Instant) -> Instant {
        loop {
            let reply = self.target.get(self.key(number)).await;
            let read = Instant::now();
            let result = reply.as_ref().map(|value| value.as_ref().map(VersionedValue::borrowed));
            self.check_read(number, self.span(now, read), &result.map_err(|failure| *failure));
            let expected = match reply {
                Err(_) => return read,
                Ok(None) => Expected::Absent,
                // The values of a history are unique, so it can cover both kinds of condition.
                Ok(Some(found)) if self.is_recording() && self.writes % 2 == 1 => Expected::Value(found.bytes),
                Ok(Some(found)) => Expected::Version(found.version),
            };
            let (reply, completed) = self.compare_and_set(number, expected, read).await;
            if !matches!(reply, Ok(Err(_))) {
                return completed;
            }
            now = completed;
        }
    }

    /// Replaces the version of key `number` that this worker saw last, without a read. After a conflict, it tries again
    /// with the version that the target reported. Returns the completion time.
    pub(super) async fn replace_last_seen(&mut self, number: u64, mut now: Instant) -> Instant {
        loop {
            let last_seen = self.state.versions.borrow().get(&number).copied().flatten();
            let expected = last_seen.map_or(Expected::Absent, Expected::Version);
            let (reply, completed) = self.compare_and_set(number, expected, now).await;
            let Ok(reply) = reply else { return completed };
            self.state.versions.borrow_mut().insert(number, reply.map_or_else(|current| current, Some));
            if reply.is_ok() {
                return completed;
            }
            now = completed;
        }
    }

    async fn compare_and_set(&mut self, number: u64, expected: Expected, invoked: Instant) -> (CasResult, Instant) {
        let key = self.key(number);
        let tag = self.is_recording().then(|| self.next_tag());
        let values = &self.state.values;
        let value = tag.as_ref().map_or_else(|| values.for_key(number), |tag| values.tagged(tag, &key));
        let reply = self.target.compare_and_set(key, &expected, value).await;
        let completed = Instant::now();
        self.count_failed(&reply);
        self.state.counters.borrow_mut().conflicts += u64::from(matches!(reply, Ok(Err(_))));
        if let Some(history) = &self.state.history {
            history.record_cas(&key, &expected, tag, self.span(invoked, completed), &reply);
        }
        (reply, completed)
    }

    /// Adds 1 to counter `number` and returns the completion time.
    pub(super) async fn increment(&mut self, number: u64, invoked: Instant) -> Instant {
        let key = self.key(number);
        let reply = self.target.increment(key).await;
        let completed = Instant::now();
        self.count_failed(&reply);
        if let Some(history) = &self.state.history {
            history.record_increment(&key, self.span(invoked, completed), &reply);
        }
        completed
    }

    /// Tries once to acquire lock `number`, write under it and release it. Returns the completion time.
    pub(super) async fn lock(&mut self, number: u64, invoked: Instant) -> Instant {
        let key = self.key(number);
        let reply = self.target.write_under_lock(key, LOCK_TTL).await;
        let completed = Instant::now();
        self.count_failed(&reply);
        self.state.counters.borrow_mut().conflicts += u64::from(matches!(reply, Ok(None)));
        // A lock that was held by another, or has expired before the write, is no error. It adds no goodput either.
        let has_written = matches!(&reply, Ok(Some(held)) if matches!(held.write, Ok(Ok(_))));
        self.has_failed.update(|has_failed| has_failed || !has_written);
        // An attempt that did not get the lock promises nothing, so the history leaves it out.
        let Ok(Some(held)) = reply else { return completed };
        self.count_failed(&held.write);
        self.count_failed(&held.release);
        let owner = self.next_tag();
        if let Some(history) = &self.state.history {
            history.record_lock(&key, &owner, LOCK_TTL, self.span(invoked, completed), &held);
        }
        completed
    }
}
