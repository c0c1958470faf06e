//! New tables come into the block cache before reads go there. Until then memory answered, or the blocks that they replace: each of theirs
//! would be read from the disk by itself, just when the disk has the most to write.

use crate::cache::Blocks;
use crate::compaction::job::Made;
use crate::disk::Disk;
use crate::gate::{Pace, Work};
use crate::sst::ahead::Reading;
use crate::sst::scan::TableScan;
use crate::tree::Tree;
use crate::tree::run::Run;
use std::sync::Arc;

impl<D: Disk> Tree<D> {
    /// Brings the blocks of tables that no version has yet into the cache, as many as there is room for. What cannot be read is left to
    /// whoever needs it.
    pub(super) async fn bring_near(&self, made: &Made<D>, work: Work) {
        let (cache, mut pace) = (&self.engine.cache, Pace::beside(&self.engine.share, work));
        for table in made.members().into_iter().filter_map(|member| member.table.ok()) {
            let mut scan = TableScan::<D, Reading>::from_block(table.clone(), 0);
            while cache.has_room() {
                let Ok(Some((place, block))) = scan.next_block().await else { break };
                cache.insert(table.kept_as(), place.number, &scan.by_itself(place, block));
                pace.step(place.bytes as usize).await;
            }
        }
    }
}

/// Whether most blocks of these runs are in the cache: what is made of them belongs there too.
pub(super) fn are_near<D: Disk>(runs: &[Arc<Run<D>>]) -> bool {
    let (mut near, mut all) = (0, 0);
    for table in runs.iter().flat_map(|run| run.members()).filter_map(|member| member.table.as_ref().ok()) {
        let (blocks, (_, places)) = (table.footer().blocks as usize, table.in_cache());
        near += (0..blocks).filter(|block| places.have(*block)).count();
        all += blocks;
    }
    2 * near > all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::tree::{Flushed, Lookup, Sought};
    use bytes::Bytes;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    const OWN: KeyspaceId = KeyspaceId(1);

    fn keys() -> Vec<[u8; 8]> {
        (0..2_000u64).map(u64::to_be_bytes).collect()
    }

    /// How many of the keys need the disk.
    fn far(tree: &Tree<FaultDisk>) -> usize {
        let (keys, mut far) = (keys(), 0);
        tree.look(keys.iter().map(|key| Sought::new(OWN, key)), |found| far += usize::from(found == Lookup::Disk));
        far
    }

    fn write_and_flush(tree: &Tree<FaultDisk>, index: u64) {
        keys().iter().for_each(|key| tree.put(index, OWN, key, Bytes::from(vec![index as u8; 50])));
        block_on(tree.flush(Flushed { index, ..Flushed::default() }, Vec::new())).expect("flushes");
    }

    #[test]
    fn what_is_read_stays_in_memory_through_flushes_and_merges() {
        let (disk, options) = (FaultDisk::new(3), EngineOptions::default());
        let engine = block_on(Engine::open(disk.clone(), "e", options)).expect("opens");
        let (read, hardly_read) = (engine.tree(ShardId(1)), engine.tree(ShardId(2)));
        assert_eq!(far(&read), 0);
        hardly_read.look([Sought::new(OWN, b"one")], |_| {});
        write_and_flush(&read, 1);
        write_and_flush(&hardly_read, 1);
        assert_eq!((far(&read), far(&hardly_read)), (0, 2_000));
        write_and_flush(&read, 2);
        block_on(read.settle()).expect("merges");
        assert!(engine.stats().merges > 0);
        assert_eq!(far(&read), 0);
    }

    #[test]
    fn a_block_that_cannot_be_read_is_no_error_of_the_flush() {
        let mut harmless = 0;
        for skip in 0..40 {
            let disk = FaultDisk::new(4);
            let engine = block_on(Engine::open(disk.clone(), "e", EngineOptions::default())).expect("opens");
            let tree = engine.tree(ShardId(1));
            assert_eq!(far(&tree), 0);
            disk.inject(Injection { path: ".sst".into(), skip, fault: Fault::Eio });
            keys().iter().for_each(|key| tree.put(1, OWN, key, Bytes::from(vec![1; 50])));
            let flushed = block_on(tree.flush(Flushed { index: 1, ..Flushed::default() }, Vec::new()));
            harmless += usize::from(flushed.is_ok() && disk.pending_injections() == 0);
            let found = block_on(tree.get(OWN, &keys()[7])).expect("memory or a sound disk has it");
            assert_eq!(found.map(|value| value.version), Some(1));
        }
        assert!(harmless > 0, "some were reads for the cache");
    }
}
