//! Keeps an attempt that got no reply from undoing a later update. See `docs/design/accidents.md`.
//!
//! Each request expires on its connection's clock. An attempt may also have been applied in time, on a replica that is
//! cut off. The session therefore remembers it, and the updates that repeat or replace it cancel it. A retry also
//! carries the stamp of its first attempt, so that it does not outrank the writes since then.

use crate::call::eventual::EventualCall;
use ringkv_wire::eventual::object::{ms_of, timestamp_at};
use ringkv_wire::eventual::request::{Attempt, Attempts, Stamp, Update};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::{CANCELS_MAX, CLOCK_SKEW_MS_MAX};
use ringkv_wire::ring::hash::key_hash;
use std::collections::{BTreeMap, VecDeque};

/// The number of unanswered attempts beyond which the session forgets the oldest. They take about 7 MiB.
const UNANSWERED_MAX: usize = 1 << 16;

/// An estimate of the time since a store has answered a connection's hello, by that store's boot clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConnClock {
    /// The time in the last reply, or 0.
    pub store_ms: u64,
    /// The local boot time at which that reply, or the store's hello, was read.
    pub received_ns: u64,
    /// The last reading of the store's steady clock.
    steady: Option<Reading>,
}

/// A time that a store's steady clock has reached.
#[derive(Clone, Copy, Debug)]
struct Reading {
    unix_ms: u64,
    /// The local boot time by which the clock has reached it.
    by_ns: u64,
    /// The most by which the reading may have been delayed.
    delay_ms: u64,
}

impl ConnClock {
    /// Starts the clock of a connection whose hello has the steady time `time_ms`, or 0.
    pub fn new(now: Now, dialed_ns: u64, time_ms: u64) -> ConnClock {
        let delay_ms = now.boot_ns.saturating_sub(dialed_ns) / 1_000_000;
        let steady = (time_ms > 0).then_some(Reading { unix_ms: time_ms, by_ns: now.boot_ns, delay_ms });
        ConnClock { store_ms: 0, received_ns: now.boot_ns, steady }
    }

    /// Estimates the store's steady time in Unix ms. The client's own wall clock plays no part.
    fn steady_ms(&self, now: Now) -> Option<u64> {
        self.steady.map(|reading| reading.unix_ms.saturating_add(now.boot_ns.saturating_sub(reading.by_ns) / 1_000_000))
    }

    /// Takes the steady time `unix_ms` from the reply to a request that left at `sent_ns`.
    pub(super) fn on_steady_time(&mut self, now: Now, sent_ns: u64, unix_ms: u64) {
        // The reply may have been delayed by up to its round trip, so an estimate within that range is the better one.
        // Lowering it by 1 ms per reply keeps a fast local clock from drifting to the end of the range.
        let delay_ms = now.boot_ns.saturating_sub(sent_ns) / 1_000_000;
        let latest_ms = unix_ms.saturating_add(delay_ms);
        let estimate_ms = self.steady_ms(now).unwrap_or(0).saturating_sub(1);
        let unix_ms = if (unix_ms..=latest_ms).contains(&estimate_ms) { estimate_ms } else { unix_ms };
        self.steady = Some(Reading { unix_ms, by_ns: now.boot_ns, delay_ms });
    }

    /// Returns the validity of a request that is sent at `now`. The reply's time in transit only shortens it.
    pub(super) fn validity(&self, now: Now, valid_ms: u64, each: Vec<Attempt>) -> Attempts {
        let elapsed_ms = now.boot_ns.saturating_sub(self.received_ns) / 1_000_000;
        // The lower bound allows for the drift of both clocks.
        let sent_ms = self.store_ms.saturating_add(elapsed_ms / 5 * 4);
        Attempts { sent_ms, expiry_ms: self.store_ms.saturating_add(elapsed_ms).saturating_add(valid_ms), each }
    }
}

/// The hybrid logical clock from which a session stamps its updates (Kulkarni et al., "Logical Physical Clocks", §3).
///
/// A retry thus wins against the values that its client has read or written before, even if their clock was faster.
#[derive(Debug, Default)]
pub(super) struct StampClock {
    newest: u64,
}

impl StampClock {
    /// Takes a `timestamp` that a store has sent at its time `now_ms`. One from a wrong clock must stay with its key.
    #[inline]
    pub fn observe(&mut self, timestamp: u64, now_ms: u64) {
        if ms_of(timestamp) <= now_ms.saturating_add(CLOCK_SKEW_MS_MAX) {
            self.newest = self.newest.max(timestamp);
        }
    }

    /// Returns the next timestamp for the coordinator with `clock`, or 0 if its time is unknown.
    pub fn next(&mut self, now: Now, clock: &ConnClock) -> u64 {
        let Some((reading, now_ms)) = clock.steady.zip(clock.steady_ms(now)) else { return 0 };
        let last = std::mem::replace(&mut self.newest, timestamp_at(now_ms));
        self.observe(last.saturating_add(1), now_ms.saturating_add(reading.delay_ms));
        self.newest
    }
}

/// The first attempt of an update that may have been applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FirstAttempt {
    pub timestamp: u64,
    pub sent_ns: u64,
    /// Whether the attempt has ended with an unknown outcome. Until then, each transmission counts as the first.
    pub is_unanswered: bool,
}

impl FirstAttempt {
    /// Returns the stamp of an attempt that leaves at `now`.
    pub fn stamp(&self, now: Now) -> Stamp {
        let age_ms = if self.is_unanswered { now.boot_ns.saturating_sub(self.sent_ns) / 1_000_000 + 1 } else { 0 };
        Stamp { timestamp: self.timestamp, age_ms, repeats: 0 }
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
        let update = call.update()?;
        let hash = |bytes: &[u8]| key_hash(call.keyspace, bytes);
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

/// The update to which an attempt belongs.
#[derive(Clone, Copy, Debug)]
struct Origin {
    /// The update's position in the order of submission.
    number: u64,
    /// See [`Subject::sibling`].
    sibling: Option<u64>,
}

/// The attempts that may have been applied, or may still arrive.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    entries: BTreeMap<Entry, Origin>,
    /// The order of their insertion.
    order: VecDeque<Entry>,
}

impl Unanswered {
    /// Records that the attempt of the update `number` in the request with `salt` has an unknown outcome, and may
    /// arrive until `expiry_ns`.
    pub fn insert(&mut self, subject: Subject, number: u64, salt: u64, expiry_ns: u64) {
        let entry = (subject.hash, expiry_ns, subject.id(salt));
        if subject.adds && self.entries.insert(entry, Origin { number, sibling: subject.sibling }).is_none() {
            self.order.push_back(entry);
        }
        for oldest in self.order.drain(..self.order.len().saturating_sub(UNANSWERED_MAX)) {
            self.entries.remove(&oldest);
        }
    }

    fn replaced_by(&self, subject: Subject) -> impl Iterator<Item = Entry> {
        let entries = self.entries.range((subject.hash, 0, 0)..=(subject.hash, u64::MAX, u64::MAX)).rev();
        let replaced =
            entries.filter(move |(_, origin)| subject.sibling.is_none() || subject.sibling == origin.sibling);
        replaced.map(|(entry, _)| *entry).take(CANCELS_MAX)
    }

    /// Returns the attempt of the update `number` in the request with `salt`.
    pub fn attempt(&self, subject: Subject, number: u64, salt: u64, stamp: Stamp) -> Attempt {
        let id = subject.id(salt);
        if self.entries.is_empty() {
            return Attempt { id, cancels: Vec::new(), stamp: Some(stamp) };
        }
        let is_repeated = |entry: &Entry| self.entries[entry].number == number;
        let (repeated, replaced): (Vec<_>, Vec<_>) = self.replaced_by(subject).partition(is_repeated);
        let stamp = Some(Stamp { repeats: repeated.len() as u8, ..stamp });
        Attempt { id, cancels: repeated.into_iter().chain(replaced).map(|(.., id)| id).collect(), stamp }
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
