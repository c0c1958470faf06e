//! Keeps an attempt that got no reply from undoing a later update. See `docs/design/late-requests.md`.
//!
//! Each request expires on its connection's clock. An attempt may also have been applied in time, on a replica that is
//! cut off. The session therefore remembers it, and the updates that repeat or replace it cancel it.

use crate::call::eventual::EventualCall;
use ringkv_wire::eventual::request::{Attempt, Attempts, Update};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::CANCELS_MAX;
use ringkv_wire::ring::hash::key_hash;
use std::collections::{BTreeMap, VecDeque};

/// The number of unanswered attempts beyond which the session forgets the oldest. They take about 6 MiB.
const UNANSWERED_MAX: usize = 1 << 16;

/// An estimate of the time since a store has answered a connection's hello, by that store's boot clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConnClock {
    /// The time in the last reply, or 0.
    pub store_ms: u64,
    /// The local boot time at which that reply, or the store's hello, was read.
    pub received_ns: u64,
}

impl ConnClock {
    /// Returns the validity of a request that is sent at `now`. The reply's time in transit only shortens it.
    pub(super) fn validity(&self, now: Now, valid_ms: u64, each: Vec<Attempt>) -> Attempts {
        let elapsed_ms = now.boot_ns.saturating_sub(self.received_ns) / 1_000_000;
        // The lower bound allows for the drift of both clocks.
        let sent_ms = self.store_ms.saturating_add(elapsed_ms / 5 * 4);
        Attempts { sent_ms, expiry_ms: self.store_ms.saturating_add(elapsed_ms).saturating_add(valid_ms), each }
    }
}

/// The key, set element or sibling that an update writes. An update cancels the earlier attempts on its subject.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subject {
    /// The hash of the key and, in a set, of the element.
    hash: u64,
    /// The hash of a sibling's value and context. Such a put cancels only its own repetitions.
    sibling: Option<u64>,
    /// Whether the update adds an item. A late removal is harmless, because its context limits it.
    adds: bool,
}

impl Subject {
    /// Returns `None` for a read or an increment. `key` is the hash of the call's key.
    pub fn of(call: &EventualCall, key: u64) -> Option<Subject> {
        let (update, hash) = (call.update()?, |bytes: &[u8]| key_hash(call.keyspace, bytes));
        let combine = |a: u64, b: u64| hash([a, b].map(u64::to_le_bytes).as_flattened());
        let (hash, sibling) = match update {
            Update::Increment(_) => return None,
            Update::Add(element) | Update::Remove(element, _) => (combine(key, hash(element)), None),
            Update::Assign(_) | Update::AssignWithTtl(..) | Update::Replace(None, _) => (key, None),
            Update::Replace(Some(value), context) => {
                let dots = context.clock().dots().iter();
                (key, Some(dots.flat_map(|dot| [dot.actor.0, dot.counter]).fold(hash(value), combine)))
            }
        };
        Some(Subject { hash, sibling, adds: !matches!(update, Update::Remove(..) | Update::Replace(None, _)) })
    }

    /// Returns the ID of the attempt in the request with `salt`. Updates that replace each other share it.
    fn id(&self, salt: u64) -> u64 {
        if self.adds { salt ^ self.hash ^ self.sibling.unwrap_or(0).rotate_left(1) } else { 0 }
    }
}

/// The hash of a subject, the boot time by which the attempt has expired, and its ID.
type Entry = (u64, u64, u64);

/// The attempts that may have been applied, or may still arrive.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    /// Each attempt with its [`Subject::sibling`].
    entries: BTreeMap<Entry, Option<u64>>,
    /// The order of their insertion.
    order: VecDeque<Entry>,
}

impl Unanswered {
    /// Records that the attempt in the request with `salt` has an unknown outcome, and may arrive until `expiry_ns`.
    pub fn insert(&mut self, subject: Subject, salt: u64, expiry_ns: u64) {
        let entry = (subject.hash, expiry_ns, subject.id(salt));
        if subject.adds && self.entries.insert(entry, subject.sibling).is_none() {
            self.order.push_back(entry);
        }
        for oldest in self.order.drain(..self.order.len().saturating_sub(UNANSWERED_MAX)) {
            self.entries.remove(&oldest);
        }
    }

    fn replaced_by(&self, subject: Subject) -> impl Iterator<Item = Entry> {
        let entries = self.entries.range((subject.hash, 0, 0)..=(subject.hash, u64::MAX, u64::MAX)).rev();
        let replaced = entries.filter(move |(_, sibling)| subject.sibling.is_none() || subject.sibling == **sibling);
        replaced.map(|(entry, _)| *entry).take(CANCELS_MAX)
    }

    /// Returns the attempt of an update in the request with `salt`.
    pub fn attempt(&self, subject: Subject, salt: u64) -> Attempt {
        let replaced = || self.replaced_by(subject).map(|(.., id)| id).collect();
        Attempt { id: subject.id(salt), cancels: if self.entries.is_empty() { Vec::new() } else { replaced() } }
    }

    /// Forgets the attempts that an acknowledged update has cancelled, if they had expired when it was sent. Until
    /// then, every update cancels them again, because its coordinator may lack the marker.
    pub fn on_acknowledged(&mut self, subject: Subject, sent_ns: u64) {
        if self.entries.is_empty() {
            return;
        }
        for entry in self.replaced_by(subject).filter(|entry| entry.1 < sent_ns).collect::<Vec<_>>() {
            self.entries.remove(&entry);
        }
    }
}
