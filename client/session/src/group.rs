//! The state that the sessions of one client share, so that they behave like one session.

use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A session reports its memory in multiples of this size, so a light load writes no shared cache line.
const REPORT_BYTES: usize = 64 << 10;

/// The newest cluster map, the highest index seen of each shard, and the memory limits of several sessions.
///
/// A session records a map or an index before it completes a call. Relaxed atomics are enough, because the delivery of
/// that completion precedes each call that must observe them.
#[derive(Debug, Default)]
pub struct SessionGroup {
    view: Mutex<View>,
    epoch: AtomicU64,
    /// The memory of the small calls and of the large calls.
    pending_bytes: [AtomicUsize; 2],
}

#[derive(Debug, Default)]
struct View {
    map: Option<Arc<ClusterMap>>,
    /// An entry for each serving shard of `map`.
    seen: Arc<SeenIndexes>,
}

pub(crate) type SeenIndexes = BTreeMap<ShardId, SeenIndex>;

/// The newest state of a shard that the client has seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeenIndex(Arc<Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// The highest applied index in any reply.
    index: AtomicU64,
    /// The time at which the last transaction on the shard's keys has ended, boot ns; 0 if there was none.
    transaction_ns: AtomicU64,
}

impl SeenIndex {
    #[inline]
    fn get(&self) -> u64 {
        self.0.index.load(Relaxed)
    }

    #[inline]
    pub fn raise(&self, index: u64) {
        if index > self.get() {
            self.0.index.fetch_max(index, Relaxed);
        }
    }

    pub fn on_transaction(&self, now: Now) {
        self.0.transaction_ns.fetch_max(now.boot_ns.max(1), Relaxed);
    }

    /// Returns the level and the minimum index with which a read includes all that the client has seen.
    ///
    /// A bound must not reach back to the last transaction. Half of the time since then allows for clock drift. No
    /// replica has the index `u64::MAX`, so it serves such a read only from a state that is current.
    #[inline]
    pub fn constrain(&self, now: Now, level: ReadLevel) -> (ReadLevel, u64) {
        let ReadLevel::Bounded(bound) = level else { return (level, 0) };
        match self.0.transaction_ns.load(Relaxed) {
            0 => (level, self.get()),
            ended_ns => match now.boot_ns.saturating_sub(ended_ns) / 2_000_000 {
                0 => (level, u64::MAX),
                ms => (ReadLevel::Bounded(bound.min(Duration::from_millis(ms))), self.get()),
            },
        }
    }

    fn copy(&self) -> SeenIndex {
        SeenIndex(Arc::new(Seen {
            index: self.get().into(),
            transaction_ns: self.0.transaction_ns.load(Relaxed).into(),
        }))
    }
}

/// One session's handle to its group.
#[derive(Debug, Default)]
pub(crate) struct Member {
    pub group: Arc<SessionGroup>,
    /// Whether another session has founded the group.
    pub has_joined: bool,
    reported_bytes: [usize; 2],
}

impl Member {
    fn view(&self) -> MutexGuard<'_, View> {
        self.group.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the group's map if its epoch is above `epoch`.
    #[inline]
    pub fn map_after(&self, epoch: u64) -> Option<Arc<ClusterMap>> {
        if self.group.epoch.load(Relaxed) > epoch { self.view().map.clone() } else { None }
    }

    /// Offers `map` to the group. Returns the newest map, with the indexes of its shards.
    pub fn publish(&self, map: Arc<ClusterMap>) -> (Arc<ClusterMap>, Arc<SeenIndexes>) {
        let mut view = self.view();
        if let Some(known) = view.map.as_ref().filter(|known| known.cluster != map.cluster || known.epoch >= map.epoch)
        {
            return (known.clone(), view.seen.clone());
        }
        // A new shard goes on from the index of the ancestor that has served until now.
        let inherit = |id: ShardId| {
            let ancestor = id.ancestors(map.shard_bits(id)).find_map(|id| view.seen.get(&id));
            ancestor.map(SeenIndex::copy).unwrap_or_default()
        };
        let serving = map.shards.iter().filter(|shard| shard.is_serving()).map(|shard| shard.id);
        let seen = serving.map(|id| (id, view.seen.get(&id).cloned().unwrap_or_else(|| inherit(id)))).collect();
        *view = View { map: Some(map.clone()), seen: Arc::new(seen) };
        self.group.epoch.store(map.epoch, Relaxed);
        (map, view.seen.clone())
    }

    /// Tells the group the memory of this session's small and large calls.
    #[inline]
    pub fn report(&mut self, pending_bytes: [usize; 2]) {
        for ((total, reported), bytes) in
            self.group.pending_bytes.iter().zip(&mut self.reported_bytes).zip(pending_bytes)
        {
            let bytes = bytes - bytes % REPORT_BYTES;
            if bytes != *reported {
                total.fetch_add(bytes.wrapping_sub(std::mem::replace(reported, bytes)), Relaxed);
            }
        }
    }

    /// Returns the memory of the other sessions' large or small calls.
    #[inline]
    pub fn others_bytes(&self, is_large: bool) -> usize {
        let class = usize::from(is_large);
        self.group.pending_bytes[class].load(Relaxed).saturating_sub(self.reported_bytes[class])
    }
}
