//! Detectable disk faults: high latency, hangs, I/O errors and a full disk.

use super::{Fault, MS};
use crate::plan::FaultKind;
use crate::world::cluster::parse_store_path;
use ringkv_storage::disk::fault::{Fault as DiskFault, Injection};
use ringkv_wire::ids::StoreId;

impl Fault {
    pub(super) async fn inject_disk_fault(&self) {
        let n = self.random_node();
        let node = &self.nodes()[n];
        match self.kind {
            FaultKind::SlowDisk => {
                node.latency.set_slow(*self.rng.pick(&[(5 * MS, 20 * MS), (100 * MS, 500 * MS)]));
                self.sleep_between_ms(200, 5_000).await;
                node.latency.set_slow((0, 0));
            }
            FaultKind::SlowReads => {
                // A flush can then overtake the reads that a queued command waits for.
                node.latency.set_slow_reads(30, self.rng.between(30, 400) * MS);
                self.sleep_between_ms(1_000, 6_000).await;
                node.latency.set_slow_reads(0, 0);
            }
            FaultKind::HangDisk => self.hang(n).await,
            FaultKind::DiskFull => {
                // A store must survive a full disk without a restart. The free space may be smaller than a WAL segment
                // or a table.
                let free = *self.rng.pick(&[0, 4 << 10, 300 << 10, 3 << 20]);
                node.disk().set_capacity(Some(node.disk().used() + free));
                self.sleep_between_ms(500, 10_000).await;
                node.disk().set_capacity(None);
            }
            FaultKind::BadRange => self.bad_range(n).await,
            FaultKind::FailedSync => self.inject_disk_error(n, DiskFault::FailedSync).await,
            FaultKind::TornWrite => {
                self.inject_disk_error(n, *self.rng.pick(&[DiskFault::TornWrite, DiskFault::ShortWrite])).await
            }
            _ => self.inject_disk_error(n, DiskFault::Eio).await,
        }
    }

    async fn inject_disk_error(&self, n: usize, fault: DiskFault) {
        self.cluster().disk_errors_expected.set(true);
        let path = (*self.rng.pick(&["", "/log", "/tables", "MANIFEST"])).to_owned();
        self.nodes()[n].disk().inject(Injection { path, skip: self.rng.below(50), fault });
        self.sleep_between_ms(500, 4_000).await;
        self.restart_if_failed(n);
    }

    /// Hangs node `n`'s disk, either temporarily or until this fault restarts the node.
    async fn hang(&self, n: usize) {
        let (cluster, node) = (self.cluster(), &self.nodes()[n]);
        let (permanent, ms) = (self.rng.ratio(1, 2), self.rng.between(500, 5_000));
        let now = cluster.exec.now_ns();
        node.latency.hang_until(if permanent { self.until_ns + 1_000_000 * MS } else { now + ms * MS });
        self.sleep_between_ms(ms, ms).await;
        node.latency.hang_until(0);
        if permanent {
            cluster.kill(n, false);
            self.sleep_between_ms(20, 500).await;
            cluster.start(n);
        }
    }

    async fn bad_range(&self, n: usize) {
        self.cluster().disk_errors_expected.set(true);
        let disk = self.nodes()[n].disk();
        let paths = disk.paths();
        if paths.is_empty() {
            return;
        }
        let path = self.rng.pick(&paths);
        let first = self.rng.below(disk.peek(path).map_or(1, |bytes| bytes.len() as u64 + 1));
        // A store treats an unreadable block as corruption, and discards the eventual replica or the hints that own it.
        let table = parse_store_path(path).filter(|(_, _, rest)| rest.starts_with("tables/"));
        let store = self.nodes()[n].id().zip(table).map(|(node, (store, ..))| StoreId { node, store });
        if let Some(store) = store {
            if !self.cluster().may_make_unreadable(n, store) && !self.cluster().plan.beyond_fault_model {
                return;
            }
            self.cluster().checker.mark_tables_corrupt(store, false);
            self.cluster().set_unreadable(n, store, true);
        }
        disk.set_bad_range(path, first..first + self.rng.between(1, 100_000));
        self.sleep_between_ms(500, 4_000).await;
        if !disk.set_bad_range(path, 0..0) {
            // The file was renamed or deleted, but it may live on under another name, such as a child's hard link.
            disk.paths().iter().for_each(|path| _ = disk.set_bad_range(path, 0..0));
        }
        store.into_iter().for_each(|store| self.cluster().set_unreadable(n, store, false));
        self.restart_if_failed(n);
    }
}
