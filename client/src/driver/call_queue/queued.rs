//! The calls that wait for the driver, in the order of their submission.
//!
//! A [`Call`] is so large that each move of it is a `memcpy`. A single get therefore travels as a [`GetCall`].

use super::span::CallSpan;
use super::{KeyspaceNames, SlotId};
use ringkv_session::{Admission, Call, CallId, CallKind, Command, GetCall, GetMode, Now, Session, SessionConfig};
use ringkv_wire::prefetch::prefetch_ahead;
use std::collections::VecDeque;

/// A call in one of the forms that the queue accepts.
pub(crate) trait NewCall {
    /// Returns the command, or `None` for a single get.
    fn command(&self) -> Option<&Command>;

    /// Returns whether the call is the [first](Admission::First) of an operation.
    #[inline]
    fn begins_operation(&self) -> bool {
        false
    }

    fn timeout_ms(&self, config: &SessionConfig) -> u64;

    fn open_span(&self, names: &KeyspaceNames) -> Option<Box<CallSpan>>;

    fn push_to(self, queue: &mut QueuedCalls, slot: SlotId, submitted_ns: u64);
}

impl NewCall for Call {
    #[inline]
    fn command(&self) -> Option<&Command> {
        Some(&self.command)
    }

    #[inline]
    fn begins_operation(&self) -> bool {
        self.admission == Admission::First
    }

    #[inline]
    fn timeout_ms(&self, config: &SessionConfig) -> u64 {
        config.timeout_ms(self)
    }

    #[inline]
    fn open_span(&self, names: &KeyspaceNames) -> Option<Box<CallSpan>> {
        CallSpan::open(CallKind::of(&self.command)?, &self.command, names)
    }

    #[inline]
    fn push_to(self, queue: &mut QueuedCalls, slot: SlotId, submitted_ns: u64) {
        queue.others.push_back(self);
        queue.entries.push_back(Entry { slot, submitted_ns, get: None });
        prefetch_ahead(queue.others.back());
        prefetch_ahead(queue.entries.back());
    }
}

impl NewCall for GetCall {
    #[inline]
    fn command(&self) -> Option<&Command> {
        None
    }

    #[inline]
    fn timeout_ms(&self, config: &SessionConfig) -> u64 {
        self.timeout_ms.unwrap_or(config.call_timeout_ms)
    }

    #[inline]
    fn open_span(&self, names: &KeyspaceNames) -> Option<Box<CallSpan>> {
        let kind = match self.mode {
            GetMode::Strong(_) => CallKind::Get,
            GetMode::LastWrite { .. } => CallKind::EventualRead,
        };
        CallSpan::open(kind, &Command::Get { keyspace: self.keyspace, key: bytes::Bytes::new() }, names)
    }

    #[inline]
    fn push_to(self, queue: &mut QueuedCalls, slot: SlotId, submitted_ns: u64) {
        queue.entries.push_back(Entry { slot, submitted_ns, get: Some(self) });
        prefetch_ahead(queue.entries.back());
    }
}

struct Entry {
    slot: SlotId,
    /// The submission time on the coarse clock.
    submitted_ns: u64,
    /// `None` stands for the next call in [`QueuedCalls::others`].
    get: Option<GetCall>,
}

/// A call that has moved from the queue to the session.
pub(crate) struct Submitted {
    pub id: CallId,
    pub slot: SlotId,
    pub keys: usize,
}

#[derive(Default)]
pub(crate) struct QueuedCalls {
    entries: VecDeque<Entry>,
    others: VecDeque<Call>,
}

impl QueuedCalls {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn slots(&self) -> impl Iterator<Item = SlotId> {
        self.entries.iter().map(|entry| entry.slot)
    }

    pub fn append(&mut self, more: &mut QueuedCalls) {
        if more.is_empty() {
            return;
        }
        if self.is_empty() {
            return std::mem::swap(self, more);
        }
        self.entries.append(&mut more.entries);
        self.others.append(&mut more.others);
    }

    pub fn retain(&mut self, mut keep: impl FnMut(SlotId) -> bool) {
        self.entries.retain(|entry| {
            let is_kept = keep(entry.slot);
            if entry.get.is_none() {
                let call = self.others.pop_front();
                self.others.extend(call.filter(|_| is_kept));
            }
            is_kept
        });
    }

    /// Moves the oldest call to `session`. `coarse_ns` is `now` on the coarse clock.
    #[inline]
    pub fn submit_next(&mut self, session: &mut Session, now: Now, coarse_ns: u64) -> Option<Submitted> {
        prefetch_ahead(self.entries.front());
        let Entry { slot, submitted_ns, get } = self.entries.pop_front()?;
        // A call's timeout includes its wait for the driver.
        let boot_ns = now.boot_ns.saturating_sub(coarse_ns.saturating_sub(submitted_ns));
        let start = Now { boot_ns, ..now };
        if let Some(get) = get {
            return Some(Submitted { id: session.submit_get(start, get), slot, keys: 1 });
        }
        prefetch_ahead(self.others.front());
        let call = self.others.pop_front()?;
        let keys = call.command.key_count();
        Some(Submitted { id: session.submit(start, call), slot, keys })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::clock;
    use ringkv_session::{ClientId, KeyspaceId};

    #[test]
    fn calls_keep_their_order_and_slots_when_some_are_withdrawn() {
        let keyspace = KeyspaceId(1);
        let mut queue = QueuedCalls::default();
        for slot in 0..8 {
            let mut more = QueuedCalls::default();
            if slot % 3 == 0 {
                let get = GetCall {
                    keyspace,
                    key: bytes::Bytes::from("key").into(),
                    mode: GetMode::Strong(None),
                    timeout_ms: None,
                };
                get.push_to(&mut more, SlotId(slot), 0);
            } else {
                let keys = std::iter::repeat_n("key", 10 * slot).collect();
                Call::new(Command::GetMany { keyspace, keys }).push_to(&mut more, SlotId(slot), 0);
            }
            queue.append(&mut more);
        }
        queue.retain(|slot| ![2, 3, 5].contains(&slot.0));
        let mut session = Session::new(SessionConfig::new(Vec::new(), ClientId([1; 16])), clock::now(), 0);
        let calls = std::iter::from_fn(|| queue.submit_next(&mut session, clock::now(), 0));
        let keys_by_slot = Vec::from_iter(calls.map(|call| (call.slot.0, call.keys)));
        assert_eq!(keys_by_slot, [(0, 1), (1, 10), (4, 40), (6, 1), (7, 70)]);
    }
}
