//! The state that the sessions of one client share, so that they behave like one session.

use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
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
    /// An entry for each serving shard of `map` that a session has used, itself or as an ancestor.
    seen: BTreeMap<ShardId, SeenIndex>,
}

impl SessionGroup {
    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the index of `shard` that all sessions share.
    pub(crate) fn seen_index(&self, shard: ShardId) -> SeenIndex {
        let mut view = self.view();
        let View { map, seen } = &mut *view;
        let Some(newer) = map.as_ref().filter(|map| !is_serving(map, shard)) else {
            return seen.entry(shard).or_default().clone();
        };
        // The caller's map is outdated. Each descendant has inherited all that was seen of the shard.
        newer.serving_within(shard).find_map(|it| seen.get(&it.id)).map(SeenIndex::copy).unwrap_or_default()
    }
}

fn is_serving(map: &ClusterMap, shard: ShardId) -> bool {
    map.shard(shard).is_some_and(ShardInfo::is_serving)
}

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
    /// Returns the group's map if its epoch is above `epoch`.
    #[inline]
    pub fn map_after(&self, epoch: u64) -> Option<Arc<ClusterMap>> {
        if self.group.epoch.load(Relaxed) > epoch { self.group.view().map.clone() } else { None }
    }

    /// Offers `map` to the group. Returns the newest map.
    pub fn publish(&self, map: Arc<ClusterMap>) -> Arc<ClusterMap> {
        let mut view = self.group.view();
        if let Some(known) = view.map.as_ref().filter(|known| known.cluster != map.cluster || known.epoch >= map.epoch)
        {
            return known.clone();
        }
        // A new shard goes on from the index of the ancestor that has served until now.
        let ended = Vec::from_iter(view.seen.extract_if(.., |&shard, _| !is_serving(&map, shard)));
        for (shard, seen) in ended {
            view.seen.extend(map.serving_within(shard).map(|it| (it.id, seen.copy())));
        }
        view.map = Some(map.clone());
        self.group.epoch.store(map.epoch, Relaxed);
        map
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
