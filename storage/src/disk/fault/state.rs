//! The visible and durable state of a fault disk, and the effect of changes and crashes on it.

use super::content::{Content, SECTOR_BYTES};
use super::knobs::{Fault, Knobs};
use super::{LatencyModel, SyncObserver};
use crate::error::DiskError;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;
use std::rc::Rc;

/// A file. It outlives its directory entry, so that open handles can still read it.
#[derive(Clone, Default)]
pub(super) struct Inode {
    /// The content that reads see.
    pub(super) visible: Content,
    /// The content on stable storage.
    durable: Content,
    /// Offset and data of the completed writes since the last sync, oldest first.
    unsynced: Vec<(u64, Rc<[u8]>)>,
    pub(super) bad_range: Range<u64>,
}

/// A modifying operation that has not taken effect yet.
#[derive(Clone)]
pub(super) enum Change {
    Write { inode: u64, offset: u64, data: Rc<[u8]> },
    Grow { inode: u64, bytes: u64 },
    Sync { inode: u64 },
    Create { path: String, inode: u64 },
    Link { path: String, inode: u64 },
    Rename { from: String, to: String },
    Remove { path: String },
    CreateDir { path: String },
    RemoveDir { path: String },
    SyncDir { path: String },
}

/// A directory change that is visible but not yet durable.
#[derive(Clone)]
enum NameChange {
    Set { path: String, inode: u64 },
    Link { path: String, inode: u64 },
    Move { from: String, to: String, inode: u64 },
    Unset { path: String },
    Dir { path: String },
    UnsetDir { path: String },
}

pub(super) struct State {
    rng: ChaCha8Rng,
    /// Number of crashes so far. A handle works only while its own `boot` equals this.
    pub(super) boot: u64,
    pub(super) inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    pub(super) names: BTreeMap<String, u64>,
    pub(super) dirs: BTreeSet<String>,
    durable_names: BTreeMap<String, u64>,
    durable_dirs: BTreeSet<String>,
    unsynced_names: Vec<NameChange>,
    /// Changes that have started but not taken effect, by ID. Includes the abandoned ones.
    in_flight: BTreeMap<u64, Change>,
    /// IDs of the changes in flight whose future was dropped.
    abandoned: BTreeSet<u64>,
    next_change_id: u64,
    pub(super) knobs: Knobs,
    /// How often each fault has occurred.
    pub(super) fault_counts: BTreeMap<Fault, u64>,
    pub(super) latency: Option<LatencyModel>,
    pub(super) sync_observer: Option<SyncObserver>,
    pub(super) yields: u32,
    pub(super) least_free_bytes: u64,
    pub(super) changes: u64,
    /// The number of reads, and their bytes.
    pub(super) reads: (u64, u64),
    pub(super) crash_at: Option<u64>,
    pub(super) fail_at: Option<u64>,
    pub(super) down: bool,
}

/// Returns the directory that contains `path`. `""` is the root.
pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl NameChange {
    fn in_dir(&self, dir: &str) -> bool {
        match self {
            NameChange::Set { path, .. }
            | NameChange::Link { path, .. }
            | NameChange::Unset { path }
            | NameChange::Dir { path }
            | NameChange::UnsetDir { path } => parent(path) == dir,
            NameChange::Move { from, to, .. } => parent(from) == dir || parent(to) == dir,
        }
    }
}

impl State {
    pub(super) fn new(seed: u64) -> State {
        State {
            rng: ChaCha8Rng::seed_from_u64(seed),
            boot: 0,
            inodes: BTreeMap::new(),
            next_inode: 1,
            names: BTreeMap::new(),
            dirs: BTreeSet::new(),
            durable_names: BTreeMap::new(),
            durable_dirs: BTreeSet::new(),
            unsynced_names: Vec::new(),
            in_flight: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            next_change_id: 1,
            knobs: Knobs::default(),
            fault_counts: BTreeMap::new(),
            latency: None,
            sync_observer: None,
            yields: 0,
            least_free_bytes: u64::MAX,
            changes: 0,
            reads: (0, 0),
            crash_at: None,
            fail_at: None,
            down: false,
        }
    }

    pub(super) fn fork(&self, seed: u64) -> State {
        State {
            rng: ChaCha8Rng::seed_from_u64(seed),
            inodes: self.inodes.clone(),
            names: self.names.clone(),
            dirs: self.dirs.clone(),
            durable_names: self.durable_names.clone(),
            durable_dirs: self.durable_dirs.clone(),
            unsynced_names: self.unsynced_names.clone(),
            in_flight: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            knobs: self.knobs.clone(),
            fault_counts: self.fault_counts.clone(),
            latency: self.latency.clone(),
            sync_observer: None,
            ..*self
        }
    }

    pub(super) fn random_u64(&mut self) -> u64 {
        self.rng.next_u64()
    }

    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.rng.next_u64() % n.max(1)
    }

    pub(super) fn new_inode(&mut self) -> u64 {
        let inode = self.next_inode;
        self.next_inode += 1;
        self.inodes.insert(inode, Inode::default());
        inode
    }

    pub(super) fn has_dir(&self, path: &str) -> bool {
        path.is_empty() || self.dirs.contains(path)
    }

    pub(super) fn has_entries(&self, dir: &str) -> bool {
        self.names.keys().chain(&self.dirs).any(|name| parent(name) == dir)
    }

    pub(super) fn used_by_prefix(&self, path: &str) -> u64 {
        let below = self.names.range(path.to_owned()..).take_while(|(name, _)| name.starts_with(path));
        // A small disk asks at each write, and a set would cost several times as much. Hard links count once.
        let mut inodes = Vec::from_iter(below.map(|(_, inode)| *inode));
        inodes.sort_unstable();
        inodes.dedup();
        inodes.iter().filter_map(|i| self.inodes.get(i)).map(|i| i.visible.size).sum()
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.knobs.capacity.map_or(u64::MAX, |bytes| bytes.saturating_sub(self.used_by_prefix("")))
    }

    fn inode_mut(&mut self, path: &str) -> Option<&mut Inode> {
        self.names.get(path).and_then(|i| self.inodes.get_mut(i))
    }

    pub(super) fn set_bad_range(&mut self, path: &str, range: Range<u64>) -> bool {
        self.inode_mut(path).map(|inode| inode.bad_range = range).is_some()
    }

    pub(super) fn flip_bit(&mut self, path: &str, offset: u64, bit: u8) -> bool {
        self.inode_mut(path).is_some_and(|inode| inode.flip(offset, bit))
    }

    pub(super) fn poke(&mut self, path: &str, offset: u64, bytes: &[u8]) -> bool {
        let Some(inode) = self.inode_mut(path) else { return false };
        inode.visible.write(offset, bytes);
        inode.durable.write(offset, bytes);
        true
    }

    pub(super) fn peek(&self, path: &str) -> Option<Vec<u8>> {
        let inode = self.inodes.get(self.names.get(path)?)?;
        let mut out = vec![0; inode.visible.size as usize];
        inode.visible.read(0, &mut out);
        Some(out)
    }

    pub(super) fn heal(&mut self) {
        self.knobs = Knobs::default();
        self.inodes.values_mut().for_each(|inode| inode.bad_range = 0..0);
        self.crash_at = None;
        self.fail_at = None;
    }

    /// Registers a change as in flight and returns its ID.
    pub(super) fn begin(&mut self, change: Change) -> u64 {
        let change_id = self.next_change_id;
        self.next_change_id += 1;
        self.in_flight.insert(change_id, change);
        change_id
    }

    /// Handles a dropped future. A write, allocation or sync may take effect at any later time. A directory change
    /// takes effect now or never.
    pub(super) fn abandon(&mut self, change_id: u64) {
        match self.in_flight.get(&change_id) {
            Some(Change::Write { .. } | Change::Grow { .. } | Change::Sync { .. }) => {
                self.abandoned.insert(change_id);
            }
            Some(_) if !self.down => {
                if let Some(change) = self.in_flight.remove(&change_id) {
                    self.apply_partially(change);
                }
            }
            _ => {}
        }
    }

    /// Resolves each abandoned change with probability 25%.
    fn apply_abandoned(&mut self) {
        for change_id in mem::take(&mut self.abandoned) {
            if self.below(4) != 0 {
                self.abandoned.insert(change_id);
            } else if let Some(change) = self.in_flight.remove(&change_id) {
                self.apply_partially(change);
            }
        }
    }

    /// Removes and returns a change that is due. Returns `None` and halts the disk if the crash point is reached.
    pub(super) fn take_change(&mut self, change_id: u64) -> Option<Change> {
        if self.crash_at.is_some_and(|at| self.changes >= at) {
            self.down = true;
            self.crash_at = None;
            return None;
        }
        self.apply_abandoned();
        self.changes += 1;
        self.in_flight.remove(&change_id)
    }

    /// Applies a change. `path` is used only in errors.
    pub(super) fn apply(&mut self, change: Change, path: &str) -> Result<(), DiskError> {
        match change {
            Change::Write { inode, offset, data } => self.write(inode, offset, data, path)?,
            Change::Grow { inode, bytes } => return self.grow(inode, bytes, path),
            Change::Sync { inode } => {
                self.notify_observer(inode);
                self.inodes.entry(inode).or_default().sync();
            }
            Change::Create { path, inode } => {
                self.names.insert(path.clone(), inode);
                self.unsynced_names.push(NameChange::Set { path, inode });
            }
            Change::Link { path, inode } => {
                self.names.insert(path.clone(), inode);
                self.unsynced_names.push(NameChange::Link { path, inode });
            }
            Change::Rename { from, to } => {
                let Some(inode) = self.names.remove(&from) else { return Err(DiskError::NotFound { path: from }) };
                self.names.insert(to.clone(), inode);
                self.unsynced_names.push(NameChange::Move { from, to, inode });
            }
            Change::Remove { path } => {
                if self.names.remove(&path).is_none() {
                    return Err(DiskError::NotFound { path });
                }
                self.unsynced_names.push(NameChange::Unset { path });
            }
            Change::CreateDir { path } => self.make_dir(&path),
            Change::RemoveDir { path } => {
                if !self.dirs.remove(&path) {
                    return Err(DiskError::NotFound { path });
                }
                self.unsynced_names.push(NameChange::UnsetDir { path });
            }
            Change::SyncDir { path } => {
                let (now, later): (Vec<_>, Vec<_>) =
                    mem::take(&mut self.unsynced_names).into_iter().partition(|change| change.in_dir(&path));
                self.unsynced_names = later;
                now.into_iter().for_each(|change| self.persist_name(change));
            }
        }
        Ok(())
    }

    /// Reports the file's unsynced writes to the sync observer. Called just before a sync takes effect.
    fn notify_observer(&self, inode: u64) {
        let Some(observer) = &self.sync_observer else { return };
        let Some(file) = self.inodes.get(&inode).filter(|file| !file.unsynced.is_empty()) else { return };
        let Some((path, _)) = self.names.iter().find(|(_, named)| **named == inode) else { return };
        file.unsynced.iter().for_each(|(offset, data)| observer(path, *offset, data));
    }

    fn write(&mut self, inode: u64, offset: u64, data: Rc<[u8]>, path: &str) -> Result<(), DiskError> {
        let free = self.free_bytes();
        let file = self.inodes.entry(inode).or_default();
        let growth = (offset + data.len() as u64).saturating_sub(file.visible.size);
        if growth > free {
            return Err(DiskError::NoSpace { path: path.to_owned() });
        }
        file.visible.write(offset, &data);
        file.unsynced.push((offset, data));
        Ok(())
    }

    /// Extends the file with zeros. If space runs out, the file takes the whole pages that are free and the call fails.
    fn grow(&mut self, inode: u64, bytes: u64, path: &str) -> Result<(), DiskError> {
        let free = self.free_bytes();
        let file = self.inodes.entry(inode).or_default();
        let growth = bytes.saturating_sub(file.visible.size);
        file.visible.size += growth.min(free / 4096 * 4096);
        if growth > free { Err(DiskError::NoSpace { path: path.to_owned() }) } else { Ok(()) }
    }

    fn make_dir(&mut self, path: &str) {
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        for end in ends {
            let dir = &path[..end];
            if !dir.is_empty() && self.dirs.insert(dir.to_owned()) {
                self.unsynced_names.push(NameChange::Dir { path: dir.to_owned() });
            }
        }
    }

    /// Makes a directory change durable. Only a link keeps the other durable names of its file.
    fn persist_name(&mut self, change: NameChange) {
        let (path, inode) = match change {
            NameChange::Set { path, inode } => (path, inode),
            NameChange::Link { path, inode } => {
                self.durable_names.insert(path, inode);
                return;
            }
            NameChange::Move { from, to, inode } => {
                self.durable_names.remove(&from);
                (to, inode)
            }
            NameChange::Unset { path } => {
                self.durable_names.remove(&path);
                return;
            }
            NameChange::Dir { path } => {
                self.durable_dirs.insert(path);
                return;
            }
            NameChange::UnsetDir { path } => {
                // The entries go with their directory, so a new directory of the same name starts empty.
                let prefix = format!("{path}/");
                self.durable_names.retain(|name, _| !name.starts_with(&prefix));
                self.durable_dirs.retain(|dir| *dir != path && !dir.starts_with(&prefix));
                return;
            }
        };
        self.durable_names.retain(|_, i| *i != inode);
        self.durable_names.insert(path, inode);
    }

    /// Applies an unacknowledged change entirely, in part (writes only) or not at all.
    fn apply_partially(&mut self, change: Change) {
        let outcome = self.below(3);
        if outcome == 0 {
            return;
        }
        match change {
            Change::Write { inode, offset, data } if outcome == 1 => self.torn_write(inode, offset, &data),
            // No caller is waiting for the result.
            other => drop(self.apply(other, "")),
        }
    }

    /// Applies each sector of a write with probability 50%.
    pub(super) fn torn_write(&mut self, inode: u64, offset: u64, data: &[u8]) {
        for (at, sector) in data.chunks(SECTOR_BYTES as usize).enumerate() {
            let at = offset + at as u64 * SECTOR_BYTES;
            // A torn write never extends the file: only a complete write changes the size.
            let inside = self.inodes.get(&inode).is_some_and(|file| at + SECTOR_BYTES <= file.visible.size);
            if inside && self.below(2) == 0 {
                let file = self.inodes.entry(inode).or_default();
                file.visible.write(at, sector);
                file.unsynced.push((at, sector.into()));
            }
        }
    }

    pub(super) fn crash_process(&mut self) {
        for (_, change) in mem::take(&mut self.in_flight) {
            self.apply_partially(change);
        }
        self.abandoned.clear();
        self.down = false;
        self.crash_at = None;
        self.boot += 1;
        let named: BTreeSet<u64> = self.names.values().chain(self.durable_names.values()).copied().collect();
        self.inodes.retain(|inode, _| named.contains(inode));
    }

    pub(super) fn crash_power(&mut self) {
        self.crash_process();
        // Share of the unsynced state that survives. The extremes are the most likely to expose recovery bugs.
        let percent = [0, 10, 50, 90, 100][self.below(5) as usize];
        self.lose_names(percent);
        let State { inodes, rng, names, .. } = self;
        let named: BTreeSet<u64> = names.values().copied().collect();
        inodes.retain(|inode, _| named.contains(inode));
        inodes.values_mut().for_each(|inode| inode.lose_power(percent, || rng.next_u64()));
    }

    fn lose_names(&mut self, percent: u64) {
        let unsynced = mem::take(&mut self.unsynced_names);
        // A journaling file system keeps a prefix of the changes. Others keep an arbitrary subset.
        let journal = self.below(2) == 0;
        let mut alive = true;
        for change in unsynced {
            let survives = self.below(100) < percent;
            alive = alive && survives;
            if if journal { alive } else { survives } {
                self.persist_name(change);
            }
        }
        let dirs = mem::take(&mut self.durable_dirs);
        // A directory is lost with its parent. The sorted order visits parents first.
        for dir in dirs {
            if parent(&dir).is_empty() || self.durable_dirs.contains(parent(&dir)) {
                self.durable_dirs.insert(dir);
            }
        }
        let dirs = &self.durable_dirs;
        self.durable_names.retain(|path, _| parent(path).is_empty() || dirs.contains(parent(path)));
        self.names = self.durable_names.clone();
        self.dirs = self.durable_dirs.clone();
    }

    /// Applies the effect of [`Fault::FailedSync`].
    pub(super) fn fail_sync(&mut self, inode: u64) {
        let mut file = self.inodes.remove(&inode).unwrap_or_default();
        let unsynced = mem::take(&mut file.unsynced);
        file.persist_random_sectors(unsynced, 50, || self.rng.next_u64());
        self.inodes.insert(inode, file);
    }

    /// Picks and counts the fault for an operation, if any.
    pub(super) fn pick_fault(&mut self, kind: super::OpKind, path: &str) -> Option<Fault> {
        let rng = &mut self.rng;
        let fault = self.knobs.pick_fault(kind, path, || rng.next_u64())?;
        *self.fault_counts.entry(fault).or_default() += 1;
        Some(fault)
    }
}

impl Inode {
    fn sync(&mut self) {
        for (offset, data) in mem::take(&mut self.unsynced) {
            self.durable.write_shared(&self.visible, offset, &data);
        }
        self.durable.size = self.visible.size;
    }

    /// Makes each sector of `writes` durable with probability `percent`, within the durable size. Later writes win.
    fn persist_random_sectors(&mut self, writes: Vec<(u64, Rc<[u8]>)>, percent: u64, mut random: impl FnMut() -> u64) {
        let size = self.durable.size;
        for (offset, data) in writes {
            for (at, sector) in data.chunks(SECTOR_BYTES as usize).enumerate() {
                let at = offset + at as u64 * SECTOR_BYTES;
                if random() % 100 < percent && at < size {
                    self.durable.write(at, &sector[..sector.len().min((size - at) as usize)]);
                }
            }
        }
    }

    fn lose_power(&mut self, percent: u64, mut random: impl FnMut() -> u64) {
        if random() % 100 < percent {
            self.durable.size = self.durable.size.max(self.visible.size);
        }
        let unsynced = mem::take(&mut self.unsynced);
        self.persist_random_sectors(unsynced, percent, random);
        self.visible = self.durable.clone();
    }

    pub(super) fn flip(&mut self, offset: u64, bit: u8) -> bool {
        self.durable.flip(offset, bit);
        self.visible.flip(offset, bit)
    }
}
