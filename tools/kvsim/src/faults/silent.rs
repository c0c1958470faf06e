//! Faults of disks that say nothing.
//!
//! They hit fewer nodes of a run than a majority of a shard's replicas. A store that finds the damage stops with what it
//! found, or fails reads: an end that is expected there, and nowhere else. No write of the log is lost or misdirected: one
//! copy cannot notice that of its last batch (`storage::disk::fault`, the fault model).

use super::Fault;
use crate::plan::FaultKind;
use ringkv_storage::disk::fault::{Fault as Strike, Injection};

/// The manifest and the file that names it.
const MANIFEST: [&str; 2] = ["MANIFEST", "CURRENT"];

impl Fault {
    pub(super) fn inject_silent_fault(&self) {
        let n = self.random_node();
        // Not before the cluster has formed: its first boot needs every member.
        let admitted = self.cluster().views().iter().filter(|view| view.admitted).count();
        if !self.cluster().may_corrupt(n) || admitted < self.cluster().plan.stores * self.nodes().len() {
            return;
        }
        match self.kind {
            FaultKind::CorruptWal => self.flip_bits(n, "/log/"),
            FaultKind::CorruptTable => self.flip_bits(n, "/tables/"),
            FaultKind::CorruptManifest => self.flip_bits(n, MANIFEST[self.rng.below(2) as usize]),
            FaultKind::LostWrite => self.inject_silent_io(n, Strike::LostWrite),
            FaultKind::MisdirectedWrite => self.inject_silent_io(n, Strike::MisdirectedWrite),
            _ => self.inject_silent_io(n, Strike::MisdirectedRead),
        }
    }

    /// Flips a bit, or one in each of several bytes side by side, of something that was written.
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
        let tables = self.kind == FaultKind::CorruptTable;
        self.cluster().mark_corrupt(n, tables, !tables);
        for byte in 0..*self.rng.pick(&[1, 1, 8, 600]) {
            disk.flip_bit(path, at as u64 + byte, self.rng.below(8) as u8);
        }
    }

    fn inject_silent_io(&self, n: usize, fault: Strike) {
        let path = (*self.rng.pick(&["/tables/", "/tables/", "MANIFEST"])).to_owned();
        self.cluster().mark_corrupt(n, true, path == "MANIFEST");
        self.nodes()[n].disk().inject(Injection { path, skip: self.rng.below(5), fault });
    }
}
