//! Software-pipelined multi-get: the fast path for batches whose keys are all in the active memtable.
//!
//! Groups of keys pass through three stages: prefetch the index slots, probe the index and prefetch the records, and
//! read the records. The cache misses of later groups overlap with delivering the results of an earlier group.

use super::version::LOOKUP_BATCH_KEYS;
use super::{Lookup, LookupKey, Reader};
use crate::disk::Disk;
use crate::memtable::{Memtable, Probe};

/// Keys per group. The CPU overlaps the address translations of consecutive prefetches, but a larger group would only
/// wait for memory.
const GROUP_KEYS: usize = 8;

/// Keys that are in the same pipeline stage.
#[derive(Clone, Copy, Default)]
struct Group<'k> {
    keys: [LookupKey<'k>; GROUP_KEYS],
    probes: [Probe; GROUP_KEYS],
    count: usize,
}

impl<'k> Group<'k> {
    fn fill(&mut self, keys: &mut impl Iterator<Item = LookupKey<'k>>) {
        self.count = 0;
        for (slot, key) in self.keys.iter_mut().zip(keys) {
            *slot = key;
            self.count += 1;
        }
    }

    fn keys(&self) -> &[LookupKey<'k>] {
        &self.keys[..self.count]
    }

    fn prefetch(&self, memtable: &Memtable) {
        self.keys().iter().for_each(|key| memtable.prefetch_slot(key.hash));
    }

    fn probe(&mut self, memtable: &Memtable) {
        let keys = self.keys[..self.count].iter();
        keys.zip(&mut self.probes).for_each(|(key, probe)| *probe = memtable.probe(key.hash));
    }
}

impl<D: Disk> Reader<'_, D> {
    /// Pipelined form of [`Reader::multi_get_cached`]. At the first key that is not in the active memtable, it hands
    /// all remaining keys to the batched path.
    ///
    /// The tree must have no key filter, because this path does not check it.
    pub(super) fn multi_get_pipelined<'k>(
        &self,
        mut keys: impl Iterator<Item = LookupKey<'k>>,
        mut on_result: impl FnMut(Lookup<'_>),
    ) {
        let memtables = self.memtables.borrow();
        let active = &*memtables.active;
        let log_time_ms = self.visibility.log_time_ms();
        // The three groups rotate through the three stages.
        let mut groups = [Group::default(); 3];
        for round in 0.. {
            let [first, second, last] = [0, 2, 1].map(|step| (round + step) % 3);
            groups[first].fill(&mut keys);
            groups[first].prefetch(active);
            groups[second].probe(active);
            let read = &groups[last];
            for (at, (key, probe)) in read.keys().iter().zip(&read.probes).enumerate() {
                let Some(record) = active.get_probed(key.tree_key(), *probe) else {
                    let left = [&read.keys()[at..], groups[second].keys(), groups[first].keys()];
                    return self.multi_get_batched::<LOOKUP_BATCH_KEYS>(
                        left.into_iter().flatten().copied().chain(keys),
                        on_result,
                    );
                };
                on_result(Lookup::of(record, log_time_ms, || memtables.large_value(key)));
            }
            if groups[first].count + groups[second].count == 0 {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{FaultDisk, block_on};
    use crate::engine::{Engine, EngineOptions};
    use bytes::Bytes;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    #[test]
    fn pipelined_path_is_used_while_all_keys_hit_the_memtable() {
        let opened = Engine::open(FaultDisk::new(1), "store-0000", EngineOptions::default());
        let tree = block_on(opened).expect("opens").tree(ShardId(1));
        let keys: Vec<[u8; 1]> = (0..40).map(|n| [n]).collect();
        keys.iter().zip(1..).for_each(|(key, index)| tree.put(index, KeyspaceId(1), key, Bytes::new()));
        let all_hit = |keys: &[[u8; 1]]| {
            tree.reader().multi_get_cached(keys.iter().map(|key| LookupKey::new(KeyspaceId(1), key)), |_| {});
            tree.reader().all_hit_memtable.get()
        };
        assert!(all_hit(&keys));
        assert!(!all_hit(&[[1], [99]]), "one key is absent");
        let absent: Vec<[u8; 1]> = (100..132).map(|n| [n]).collect();
        assert!(!all_hit(&absent), "exactly one full batch of absent keys");
        assert!(all_hit(&keys[..32]));
    }
}
