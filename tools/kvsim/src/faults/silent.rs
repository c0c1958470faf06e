//! Silent disk faults: bit flips, lost writes, and misdirected reads and writes.
//!
//! These faults affect only a minority of each shard's replicas. An affected store may stop, ask for a reset or fail
//! reads; on any other store that is a violation. WAL writes are never lost or misdirected, because a single replica
//! cannot detect the loss of its last batch (see [`ringkv_storage::disk::fault`]).

use super::Fault;
use crate::plan::FaultKind;
use ringkv_storage::disk::fault::{Fault as DiskFault, Injection};

/// Path fragments that match the manifest and the file that points to it.
const MANIFEST: [&str; 2] = ["MANIFEST", "CURRENT"];

impl Fault {
    pub(super) fn inject_silent_fault(&self) {
        // The frequent kinds often miss a node that is already damaged, and so leave it time to be repaired.
        let nodes = if self.kind.is_membership() { self.enabled_nodes() } else { vec![self.random_node()] };
        let Some(n) = self.pick_node(nodes.into_iter().filter(|&n| self.cluster().may_damage(n))) else { return };
        let has_commands = self.cluster().plan.workload.mix_percent > 0;
        match self.kind {
            FaultKind::CorruptWal => self.flip_bits(n, "/log/"),
            // A single flip is rarely first found by a command that is being applied.
            FaultKind::CorruptTable if self.chooses_eventual(1, 2) || (has_commands && self.rng.ratio(1, 3)) => {
                self.flip_bits_in_all_blocks(n)
            }
            FaultKind::CorruptTable => self.flip_bits(n, "/tables/"),
            FaultKind::CorruptManifest => self.flip_bits(n, MANIFEST[self.rng.below(2) as usize]),
            FaultKind::CorruptStore => {
                let (path_part, flips) = *self.rng.pick(&[("/log/", 8), (MANIFEST[0], 2), (MANIFEST[1], 2)]);
                (0..flips).for_each(|_| self.flip_bits(n, path_part));
                self.restart(n);
            }
            FaultKind::CorruptMap => {
                let copies: [&[&str]; 3] = [&[".map.0"], &[".map.1"], &[".map.0", ".map.1"]];
                self.rng.pick(&copies).iter().for_each(|copy| self.flip_bits(n, copy));
                self.restart(n);
            }
            FaultKind::DeleteStore => {
                let store = self.rng.below(self.nodes()[n].store_count().into()) as u16;
                self.cluster().delete_store(n, store, self.rng.ratio(1, 2));
                self.cluster().start(n);
            }
            FaultKind::LostWrite => self.inject_silent_io(n, DiskFault::LostWrite),
            FaultKind::MisdirectedWrite => self.inject_silent_io(n, DiskFault::MisdirectedWrite),
            _ => self.inject_silent_io(n, DiskFault::MisdirectedRead),
        }
    }

    fn restart(&self, n: usize) {
        self.cluster().kill(n, self.rng.ratio(1, 2));
        self.cluster().start(n);
    }

    /// Flips one bit in each of 1, 8 or 600 consecutive bytes of a random file whose path contains `path_part`. The
    /// range starts at a nonzero byte, so that it hits written data and not preallocated space.
    fn flip_bits(&self, n: usize, path_part: &str) {
        let disk = self.nodes()[n].disk();
        let paths: Vec<String> = disk.paths().into_iter().filter(|path| path.contains(path_part)).collect();
        if paths.is_empty() {
            return;
        }
        let path = self.rng.pick(&paths);
        let Some(bytes) = disk.peek(path).filter(|bytes| !bytes.is_empty()) else { return };
        let from = self.rng.below(bytes.len() as u64) as usize;
        let written = |at: &usize| bytes[*at] != 0;
        let Some(at) = (from..bytes.len()).find(written).or_else(|| (0..from).find(written)) else { return };
        self.cluster().mark_corrupt(n, path);
        for byte in 0..*self.rng.pick(&[1, 1, 8, 600]) {
            disk.flip_bit(path, at as u64 + byte, self.rng.below(8) as u8);
        }
    }

    /// Flips one bit in every KiB of the first half of each table of node `n`. That half holds mostly data blocks.
    fn flip_bits_in_all_blocks(&self, n: usize) {
        let disk = self.nodes()[n].disk();
        for path in disk.paths().into_iter().filter(|path| path.contains("/tables/")) {
            self.cluster().mark_corrupt(n, &path);
            for at in (0..disk.peek(&path).map_or(0, |bytes| bytes.len() as u64 / 2)).step_by(1 << 10) {
                disk.flip_bit(&path, at, self.rng.below(8) as u8);
            }
        }
    }

    fn inject_silent_io(&self, n: usize, fault: DiskFault) {
        let path = (*self.rng.pick(&["/tables/", "/tables/", "MANIFEST"])).to_owned();
        tracing::info!(target: "kvsim", "{fault:?} awaits {path} on machine {n}");
        self.cluster().mark_unreliable(n, path == "MANIFEST");
        self.nodes()[n].disk().inject(Injection { path, skip: self.rng.below(5), fault });
    }
}
