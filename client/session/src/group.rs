//! The state that the sessions of one client share, so that they behave like one session.

use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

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

/// The highest applied index in any reply of a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeenIndex(Arc<AtomicU64>);

impl SeenIndex {
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    #[inline]
    pub fn raise(&self, index: u64) {
        if index > self.get() {
            self.0.fetch_max(index, Relaxed);
        }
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
            SeenIndex(Arc::new(ancestor.map_or(0, SeenIndex::get).into()))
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
