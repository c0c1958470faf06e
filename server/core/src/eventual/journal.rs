//! The log of an eventual replica or of the hints. A replica numbers its own entries, and durable means committed.
//!
//! Changes reach the tree at once, and collect in an open entry until the caller seals it. Output that reveals a change
//! is held until that entry is durable. A crash could otherwise take back a dot that another node has seen, and the
//! next write would get the same dot.

use super::step::{Action, Effects};
use ringkv_wire::eventual::log::{Change, Changes, ReplicaState};
use ringkv_wire::limits::OPERATIONS_MAX;
use ringkv_wire::version;
use std::collections::BTreeMap;

/// Size at which an entry takes no further change.
const ENTRY_BYTES: usize = 512 << 10;
/// Number of held actions above which messages are dropped. The store's limits bound the replies.
const HELD_MAX: usize = 16_384;

/// The state of a replica, its open log entry, and the output that waits for the log.
#[derive(Debug)]
pub struct Journal<T> {
    /// The current state, and the changes since the last entry.
    open: Changes,
    open_bytes: usize,
    /// Whether `open` differs from the last entry.
    is_dirty: bool,
    sealed_index: u64,
    durable_index: u64,
    /// Actions by the index that they wait for.
    held: BTreeMap<u64, Vec<Action<T>>>,
    held_count: usize,
}

impl<T> Journal<T> {
    /// Continues a log that is durable up to `index`, with the state at that index.
    pub(super) fn new(state: ReplicaState, index: u64) -> Journal<T> {
        let open = Changes { state, changes: Vec::new() };
        let held = BTreeMap::new();
        Journal { open, open_bytes: 0, is_dirty: false, sealed_index: index, durable_index: index, held, held_count: 0 }
    }

    /// Returns the current state, which may not be durable yet.
    pub fn state(&self) -> &ReplicaState {
        &self.open.state
    }

    /// Returns the state for a change, which the open entry records.
    pub(super) fn state_mut(&mut self) -> &mut ReplicaState {
        self.is_dirty = true;
        &mut self.open.state
    }

    /// Returns the index of the entry that holds the latest change, even if that entry is still open.
    pub fn last_index(&self) -> u64 {
        self.sealed_index + u64::from(self.is_dirty)
    }

    /// Returns the index of the last entry that takes no further changes.
    pub fn sealed_index(&self) -> u64 {
        self.sealed_index
    }

    /// Returns whether there is an open entry.
    pub fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Returns the index up to which the log is durable.
    pub fn durable_index(&self) -> u64 {
        self.durable_index
    }

    /// Makes room for one change, and returns the version that it will get. Call this before changing the state.
    pub(super) fn reserve(&mut self, out: &mut Effects<T>) -> u64 {
        if self.open.changes.len() == OPERATIONS_MAX || self.open_bytes >= ENTRY_BYTES {
            self.seal(out);
        }
        version::new(self.sealed_index + 1, self.open.changes.len())
    }

    /// Records the change for which [`Journal::reserve`] has made room.
    pub(super) fn push(&mut self, change: Change, out: &mut Effects<T>) {
        let version = version::new(self.sealed_index + 1, self.open.changes.len());
        out.writes.push((version, change.key.clone(), change.value.clone()));
        self.open_bytes += 16 + change.key.len() + change.value.as_ref().map_or(0, |value| value.len());
        self.open.changes.push(change);
        self.is_dirty = true;
    }

    /// Closes the open entry, if there is one, and adds it to `out`.
    pub fn seal(&mut self, out: &mut Effects<T>) {
        if !std::mem::take(&mut self.is_dirty) {
            return;
        }
        let mut body = Vec::with_capacity(128 + std::mem::take(&mut self.open_bytes));
        self.open.encode(&mut body);
        self.open.changes.clear();
        self.sealed_index += 1;
        out.entries.push((self.sealed_index, body.into()));
    }

    /// Outputs `action` once the log is durable up to `index`.
    pub(super) fn after(&mut self, index: u64, action: Action<T>, out: &mut Effects<T>) {
        if index <= self.durable_index {
            out.actions.push(action);
        } else if self.held_count < HELD_MAX || !matches!(action, Action::Send(..)) {
            self.held_count += 1;
            self.held.entry(index).or_default().push(action);
        }
    }

    /// Outputs `action` once the current state and all objects are durable.
    pub(super) fn after_sync(&mut self, action: Action<T>, out: &mut Effects<T>) {
        self.after(self.last_index(), action, out);
    }

    /// Releases the actions that have waited for the entries up to `index`.
    pub(super) fn on_durable(&mut self, index: u64, out: &mut Effects<T>) {
        assert!(index <= self.sealed_index, "an entry became durable before it was sealed");
        self.durable_index = self.durable_index.max(index);
        while let Some(entry) = self.held.first_entry().filter(|entry| *entry.key() <= index) {
            self.held_count -= entry.get().len();
            out.actions.extend(entry.remove());
        }
    }

    /// Removes all held actions, and returns the requests among them.
    pub(super) fn take_requests(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.held_count = 0;
        let request = |action| if let Action::Reply(request, _) = action { Some(request) } else { None };
        std::mem::take(&mut self.held).into_values().flatten().filter_map(request)
    }
}
