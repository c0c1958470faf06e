//! Inspection and corruption of the nodes' files.

use super::{CALL_MS, Harness};
use ringkv_shard::host::StoreDisk;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use std::rc::Rc;

impl Harness {
    /// Writes until every node has at least `tables` tables, then waits until all table files are complete.
    pub fn fill_tables(&self, tables: usize) {
        let too_few = |n: usize| self.tables(n).len() < tables;
        for _ in 0..20 {
            self.fill(700);
            if !(0..self.cluster.nodes.len()).any(too_few) {
                let complete = |n: usize| self.tables(n).iter().all(|path| self.footer(n, path).is_some());
                assert!(
                    self.run_until(CALL_MS, || (0..self.cluster.nodes.len()).all(complete)),
                    "table files were not completed in time"
                );
                return;
            }
        }
        panic!("too few tables after 20 rounds of writes");
    }

    pub fn disk(&self, n: usize) -> FaultDisk {
        self.cluster.nodes[n].disk()
    }

    /// Returns the paths of node `n`'s tables, oldest first.
    pub fn tables(&self, n: usize) -> Vec<String> {
        self.disk(n).paths().into_iter().filter(|path| path.ends_with(".sst")).collect()
    }

    /// Returns a table's footer, or `None` while the table is being written.
    pub fn footer(&self, n: usize, path: &str) -> Option<Footer> {
        let bytes = self.disk(n).peek(path)?;
        Footer::decode(&bytes[bytes.len().checked_sub(FOOTER_BYTES)?..], bytes.len() as u64, path).ok()
    }

    /// Flips one bit in every 512 bytes of a table's data blocks.
    pub fn corrupt_blocks(&self, n: usize, path: &str) {
        let footer = self.footer(n, path).expect("the table must be complete");
        (0..footer.blocks_bytes).step_by(512).for_each(|offset| assert!(self.disk(n).flip_bit(path, offset, 3)));
    }

    /// Flips a bit in a table's footer, so that the table can no longer be opened.
    pub fn corrupt_footer(&self, n: usize, path: &str) {
        let bytes = self.disk(n).peek(path).expect("the table must exist").len() as u64;
        assert!(self.disk(n).flip_bit(path, bytes - 100, 3));
    }

    /// Opens the engine on a copy of node `n`'s disk.
    pub fn open_copy(&self, n: usize) -> Result<Engine<StoreDisk>, StorageError> {
        let disk = self.disk(n).fork(1);
        disk.set_latency_model(Rc::new(|_| Box::pin(std::future::ready(()))));
        block_on(Engine::open(StoreDisk::boxed(disk.live_handle()), "store-0000", EngineOptions::default()))
    }

    /// Scans a copy of node `n`'s live tables and returns the first error, if any.
    pub fn find_corruption(&self, n: usize) -> Option<StorageError> {
        let scan = |engine: Engine<StoreDisk>| {
            for shard in engine.shards() {
                let mut iter = engine.tree(shard).iter();
                while block_on(iter.next())?.is_some() {}
            }
            Ok(())
        };
        self.open_copy(n).and_then(scan).err()
    }

    /// Waits until node `n`'s tables are intact.
    pub fn wait_for_repair(&self, n: usize) {
        for _ in 0..CALL_MS / 100 {
            if self.find_corruption(n).is_none() {
                return;
            }
            self.sleep(100);
        }
        panic!("node {} is not repaired after {CALL_MS} ms: {:?}", n + 1, self.find_corruption(n));
    }

    /// Returns the size of the largest WAL in bytes.
    pub fn max_wal_bytes(&self) -> u64 {
        self.cluster.views().iter().map(|view| view.queues.wal_bytes).max().unwrap_or(0)
    }
}
