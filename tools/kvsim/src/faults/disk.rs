//! Detectable disk faults: high latency, hangs, I/O errors and a full disk.

use super::{Fault, MS};
use crate::plan::FaultKind;
use crate::world::cluster::KEYSPACE;
use ringkv_storage::disk::fault::{Fault as DiskFault, FaultDisk, Injection};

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
            FaultKind::HangDisk => {
                let end_ns = self.cluster().exec.now_ns() + self.rng.between(500, 10_000) * MS;
                node.latency.hang_until(end_ns.min(self.until_ns));
            }
            FaultKind::DiskFull => {
                // A store must survive a full disk without a restart. The free space may be smaller than a WAL segment
                // or a table.
                let free = *self.rng.pick(&[0, 4 << 10, 300 << 10, 3 << 20]);
                if free == 0 && self.aims_at_parts(1) {
                    self.start_transactions(KEYSPACE, None).await;
                }
                let limit = Some(node.disk().used() + free);
                node.is_filled.set(true);
                self.cluster().has_filled_disk.set(true);
                if self.rng.ratio(1, 2) {
                    node.disk().set_size(limit)
                } else {
                    node.disk().set_capacity(limit)
                }
                let checker = &self.cluster().checker;
                let sequence = self.cluster().checker.model().sequence();
                self.sleep_between_ms(500, 10_000).await;
                node.disk().set_size(None);
                node.is_filled.set(false);
                if free == 0 && node.id().is_some_and(|id| checker.had_parts_since(id, sequence)) {
                    checker.count("parts_across_full_disks");
                }
            }
            // An error that passes may hit all replicas at once.
            _ if self.rng.ratio(1, 8) => self.inject_errors(self.enabled_nodes()).await,
            _ => self.inject_errors(vec![n]).await,
        }
    }

    async fn inject_errors(&self, nodes: Vec<usize>) {
        nodes.iter().for_each(|&n| self.nodes()[n].may_fail_until_ns.set(u64::MAX));
        let disks: Vec<_> = nodes.into_iter().map(|n| self.nodes()[n].disk()).collect();
        let fault = match self.kind {
            FaultKind::BadRange => return self.bad_ranges(&disks).await,
            FaultKind::FailedSync => DiskFault::FailedSync,
            FaultKind::TornWrite => *self.rng.pick(&[DiskFault::TornWrite, DiskFault::ShortWrite]),
            _ => DiskFault::Eio,
        };
        for disk in disks {
            let path = (*self.rng.pick(&["", "/log", "/tables", "MANIFEST"])).to_owned();
            disk.inject(Injection { path, skip: self.rng.below(50), fault });
        }
    }

    async fn bad_ranges(&self, disks: &[FaultDisk]) {
        let mut bad = Vec::new();
        for disk in disks.iter().filter(|disk| !disk.paths().is_empty()) {
            let path = self.rng.pick(&disk.paths()).clone();
            let first = self.rng.below(disk.used_by_prefix(&path) + 1);
            disk.set_bad_range(&path, first..first + self.rng.between(1, 100_000));
            bad.push((disk, path));
        }
        self.sleep_between_ms(500, 4_000).await;
        for (disk, path) in bad {
            if !disk.set_bad_range(&path, 0..0) {
                // The file was renamed or deleted, but it may live on under another name, such as a child's hard link.
                disk.paths().iter().for_each(|path| _ = disk.set_bad_range(path, 0..0));
            }
        }
    }
}
