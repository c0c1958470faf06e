//! The FIFO queues in which a shard's leader keeps the waiters of locks (`docs/design/requests.md`).
//!
//! A queue only tells a waiter when to send its put-if-absent, so mutual exclusion does not depend on it. It is not
//! replicated and reads no key: it takes a lock for free until an applied entry shows otherwise. Times are boot ns.

use crate::commit_time::{CommitTime, Timeout};
use crate::share::Shares;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::lock::{LockRequest, OwnerId, QueueReply};
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::version;
use std::collections::{BTreeMap, BTreeSet};

/// A waiter leaves its queue if it neither acquires the lock nor asks again within this time of a reply, ns.
pub const GRACE_NS: u64 = 2_000_000_000;
/// On a slow cluster, a waiter needs the time for a read and a write.
pub(crate) const GRACE: Timeout = Timeout { min_ms: GRACE_NS / 1_000_000, commits: 6 };
/// Maximum number of waiters of one lock.
const WAITERS_MAX: usize = 1024;

/// A keyspace and the hash of a key, so that the memory of a queue does not depend on the key's length.
type LockId = (KeyspaceId, u64);

/// The queues of one shard. `R` is the destination of a reply.
#[derive(Debug)]
pub struct LockQueues<R> {
    queues: BTreeMap<LockId, Queue<R>>,
    /// Each queue under its `due_ns`.
    timers: BTreeSet<(u64, LockId)>,
    replies: Vec<(R, QueueReply)>,
    last_place: u64,
    waiters: Shares<KeyspaceId>,
}

#[derive(Debug)]
struct Queue<R> {
    /// Sorted by place.
    waiters: Vec<Waiter<R>>,
    held_until_ns: u64,
    due_ns: u64,
}

#[derive(Debug)]
struct Waiter<R> {
    place: u64,
    owner: OwnerId,
    request: Option<R>,
    /// The time at which the request gets its reply. Without a request, the start of the grace period.
    until_ns: u64,
}

impl<R> Waiter<R> {
    fn reply(&mut self, may_proceed: bool) -> Option<(R, QueueReply)> {
        Some((self.request.take()?, QueueReply { place: self.place, may_proceed }))
    }
}

impl<R> Default for LockQueues<R> {
    fn default() -> Self {
        let (queues, timers, replies, last_place, waiters) = Default::default();
        LockQueues { queues, timers, replies, last_place, waiters }
    }
}

impl<R> LockQueues<R> {
    /// Returns the number of waiters in each keyspace.
    pub fn waiters(&self) -> &Shares<KeyspaceId> {
        &self.waiters
    }

    /// Returns whether the lock at `key` has waiters.
    pub fn contains(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        self.queues.contains_key(&lock_id(keyspace, key))
    }

    /// Returns the time of the next [`LockQueues::take_replies`].
    pub fn next_deadline_ns(&self) -> u64 {
        if self.replies.is_empty() { self.timers.first().map_or(u64::MAX, |timer| timer.0) } else { 0 }
    }

    /// Takes a request at the shard's `applied` index. Returns false if the waiter is new, and its queue is full or the
    /// store has no room.
    pub fn wait(
        &mut self,
        now_ns: u64,
        (keyspace, request): (KeyspaceId, &LockRequest),
        reply_to: R,
        applied: u64,
        has_room: bool,
    ) -> bool {
        let id = lock_id(keyspace, &request.key);
        let queue = self.queues.entry(id).or_insert(Queue { waiters: Vec::new(), held_until_ns: 0, due_ns: 0 });
        queue.schedule(id, 0, &mut self.timers);
        let until_ns = now_ns + u64::from(request.wait_ms) * 1_000_000;
        if let Some(waiter) = queue.waiters.iter_mut().find(|waiter| waiter.owner == request.owner) {
            self.replies.extend(waiter.reply(false));
            waiter.request = Some(reply_to);
            waiter.until_ns = until_ns;
            return true;
        }
        if !has_room || queue.waiters.len() >= WAITERS_MAX {
            return false;
        }
        // The index puts a new waiter behind those that return with the places of an earlier leader.
        self.last_place = version::new(applied, 0).max(self.last_place + 1);
        let place = if request.place == 0 { self.last_place } else { request.place };
        let at = queue.waiters.partition_point(|waiter| waiter.place <= place);
        queue.waiters.insert(at, Waiter { place, owner: request.owner, request: Some(reply_to), until_ns });
        self.waiters.add(keyspace, 1);
        true
    }

    /// Records the time until which `key` exists, according to an entry that has read or written it.
    pub fn set_held(&mut self, keyspace: KeyspaceId, key: &[u8], until_ns: u64) {
        let id = lock_id(keyspace, key);
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.held_until_ns = until_ns;
            queue.schedule(id, 0, &mut self.timers);
        }
    }

    /// Removes the waiter `owner`, which has acquired the lock or has given up.
    pub fn leave(&mut self, keyspace: KeyspaceId, key: &[u8], owner: &[u8]) {
        let id = lock_id(keyspace, key);
        if let Some(queue) = self.queues.get_mut(&id)
            && let Some(at) = queue.waiters.iter().position(|waiter| waiter.owner == owner)
        {
            self.replies.extend(queue.waiters.remove(at).reply(false));
            self.waiters.remove(id.0, 1);
            queue.schedule(id, 0, &mut self.timers);
        }
    }

    /// Removes the silent waiters, and returns the replies that are due.
    pub fn take_replies(&mut self, now_ns: u64, commit_time: CommitTime) -> Vec<(R, QueueReply)> {
        // The grace period follows the present commit time, or a dead waiter would keep that of a past stall.
        let due_ns = |it: &Waiter<R>| it.until_ns + if it.request.is_none() { GRACE.ns(commit_time) } else { 0 };
        while self.timers.first().is_some_and(|timer| timer.0 <= now_ns)
            && let Some((_, id)) = self.timers.pop_first()
            && let Some(queue) = self.queues.get_mut(&id)
        {
            let silent = queue.waiters.extract_if(.., |it| it.request.is_none() && due_ns(it) <= now_ns).count();
            self.waiters.remove(id.0, silent);
            let expiry_ns = Some(queue.held_until_ns).filter(|&until_ns| until_ns > now_ns);
            for (at, waiter) in queue.waiters.iter_mut().enumerate().filter(|(_, it)| it.request.is_some()) {
                let may_proceed = at == 0 && expiry_ns.is_none();
                if may_proceed || waiter.until_ns <= now_ns {
                    self.replies.extend(waiter.reply(may_proceed));
                    waiter.until_ns = now_ns;
                }
            }
            queue.waiters.shrink_to(4 * queue.waiters.len());
            match queue.waiters.iter().map(due_ns).min() {
                Some(due_ns) => {
                    let next_ns = expiry_ns.unwrap_or(u64::MAX).min(now_ns + GRACE_NS);
                    queue.schedule(id, due_ns.min(next_ns), &mut self.timers)
                }
                None => drop(self.queues.remove(&id)),
            }
        }
        std::mem::take(&mut self.replies)
    }

    /// Returns the requests without a reply, which a leader rejects when it steps down.
    pub fn into_requests(self) -> impl Iterator<Item = R> {
        let held = self.queues.into_values().flat_map(|queue| queue.waiters).filter_map(|waiter| waiter.request);
        self.replies.into_iter().map(|(request, _)| request).chain(held)
    }
}

impl<R> Queue<R> {
    fn schedule(&mut self, id: LockId, due_ns: u64, timers: &mut BTreeSet<(u64, LockId)>) {
        timers.remove(&(std::mem::replace(&mut self.due_ns, due_ns), id));
        timers.insert((due_ns, id));
    }
}

fn lock_id(keyspace: KeyspaceId, key: &[u8]) -> LockId {
    (keyspace, key_hash(keyspace, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_bounded_and_all_dead_waiters_leave_together() {
        let mut queues = LockQueues::default();
        let mut wait = |number: usize, has_room| {
            let owner = format!("{number:032}").into_bytes().try_into().unwrap();
            let request = LockRequest { place: 0, wait_ms: 1, owner, key: "lock".into() };
            queues.wait(0, (KeyspaceId(1), &request), number, 7, has_room)
        };
        assert!(!wait(0, false));
        assert_eq!((0..2 * WAITERS_MAX).filter(|&number| wait(number, true)).count(), WAITERS_MAX);
        assert!(wait(5, false), "a waiter may stay in a full queue");
        let replies = queues.take_replies(1_000_000, CommitTime::default());
        assert_eq!(replies.len(), WAITERS_MAX + 1);
        assert!(replies.iter().all(|(number, reply)| reply.may_proceed == (*number == 0)));
        assert_eq!(queues.take_replies(1_000_000 + GRACE_NS, CommitTime::default()), []);
        assert_eq!((queues.waiters().total(), queues.next_deadline_ns()), (0, u64::MAX));
    }

    #[test]
    fn dead_waiter_does_not_keep_the_grace_period_of_a_past_stall() {
        let mut queues = LockQueues::default();
        let request = LockRequest { place: 0, wait_ms: 1, owner: [0; 32], key: "lock".into() };
        let slow = CommitTime::from_ns(3_000_000_000);
        queues.wait(0, (KeyspaceId(1), &request), (), 7, true);
        assert_eq!(queues.take_replies(0, slow).len(), 1);
        queues.take_replies(GRACE_NS, slow);
        assert_eq!(queues.waiters().total(), 1, "a slow cluster has a longer grace period");
        queues.take_replies(2 * GRACE_NS, CommitTime::default());
        assert_eq!(queues.waiters().total(), 0);
    }
}
