//! Measures the free disk space, and admits or refuses writes. The policy is in [`ringkv_core::space`].
//!
//! The reserve does not stop another program from filling the disk. For that case the WAL has its preallocated
//! segments, and the store has two *ballast* files, which it deletes to gain space.

use crate::config::{StoreConfig, StoreLimits};
use crate::counters::StoreCounters;
use crate::host::StoreDisk;
use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::wal::WalState;
use crate::store::wal::split_space::SplitClaim;
use ringkv_core::eventual::DiskRoom;
use ringkv_core::space::{Level, Space, Watermark, default_reserve_bytes};
use ringkv_storage::disk::{ALIGN, Disk, OpenMode, remove_if_exists};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::meta::SpaceReport;
use ringkv_wire::store_status::{DiskItem, DiskUse};
use std::collections::BTreeMap;

/// Time for which the disk counts as full after a table did not fit, ns. Flushes and transfers are retried sooner.
const NO_SPACE_NS: u64 = 12_000_000_000;
/// The time between two attempts to create or delete the ballast, ns.
const BALLAST_RETRY_NS: u64 = 1_000_000_000;
/// The number of segments that a WAL needs under load: the current one, and two prepared ones.
const WORKING_SEGMENTS: u64 = 3;

/// Returns the paths of the store's ballast files. The first is for any work that finds no space. The second is only
/// for a restart, a split and the purge of a dropped keyspace, because a flush would use it up and free nothing.
pub(crate) fn ballast_paths(config: &StoreConfig) -> [String; 2] {
    ["ballast", "ballast.last"].map(|suffix| format!("{}.{suffix}", config.dir))
}

/// Returns the size by which the first ballast file grows, which is also the size of the second.
fn ballast_step_bytes(limits: &StoreLimits) -> u64 {
    (limits.segment_bytes / 8).next_multiple_of(ALIGN as u64)
}

/// The state of the store's file system.
#[derive(Default)]
pub(crate) struct DiskSpace {
    /// The last measurement, or `None` if the file system does not tell its free space.
    measured: Option<Space>,
    pub(crate) level: Level,
    /// The time since which the store has been low on space, boot ns.
    pub(crate) low_since_ns: Option<u64>,
    /// The index of an entry of each shard that the store has refused since then, and the time of that, boot ns.
    pub(crate) refused: BTreeMap<ShardId, (u64, u64)>,
    /// The bytes that the WAL has taken since the last measurement.
    unmeasured_bytes: u64,
    /// The WAL's present retention.
    pub(crate) retention_bytes: u64,
    /// The WAL could not allocate its next segment.
    is_wal_full: bool,
    /// The time until which the disk counts as full, because a table could not be written, boot ns.
    no_space_until_ns: u64,
    /// The size of the first ballast file, if that is known.
    pub(crate) ballast_bytes: Option<u64>,
    /// The ballast of the node's other stores, once all of them have told it.
    pub(crate) other_ballast_bytes: Option<u64>,
    /// The size of the store's tables at the last health tick.
    pub(crate) table_bytes: u64,
    /// The size of the entries that leaders have sent since the reserve was exhausted.
    pub(crate) overdrawn_bytes: u64,
    /// The size of the eventual entries since a voter began to need a longer WAL.
    pub(crate) eventual_bytes: u64,
    /// The earliest time of the next change to the ballast, boot ns.
    pub(super) change_ballast_ns: u64,
    /// The most that the memtables have held since the WAL was idle.
    memtable_peak_bytes: u64,
    pub(super) split: SplitClaim,
}

impl WalState {
    /// Returns whether the WAL could not allocate its next segment.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.space.is_wal_full
    }

    /// Returns whether the store refuses the writes of clients that add data.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.space.is_wal_full || self.space.level >= Level::Low
    }

    /// Returns whether the store is low on space, or a table did not fit, as under a quota.
    pub(crate) fn lacks_space(&self, env: &Env) -> bool {
        self.is_low_on_space() || env.timing.iteration_start().boot_ns < self.space.no_space_until_ns
    }

    /// Returns whether the WAL can take `bytes` of entries. The entries of clients leave room for the internal ones,
    /// and those leave room for the first entries of new leaders.
    pub(crate) fn has_room(&self, limits: &StoreLimits, bytes: usize, is_internal: bool) -> bool {
        let margin_bytes = limits.segment_bytes / if is_internal { 32 } else { 8 };
        !self.space.is_wal_full || self.storage.room_bytes() >= (self.unsubmitted_bytes + bytes) as u64 + margin_bytes
    }

    /// Returns how many of a leader's `entries` a follower considers at once, at least 1. A large append could
    /// otherwise take a small disk past the critical level, from which on the follower refuses new data.
    pub(crate) fn count_fitting(&self, entries: &[Entry]) -> usize {
        let is_limited = |it: &Space| it.reserve_bytes > 0 && self.space.level < Level::Critical;
        let Some(space) = self.space.measured.filter(is_limited) else { return entries.len() };
        // Each byte goes to the WAL, and then to a table.
        let room_bytes = space.free_bytes.saturating_sub(space.reserve_bytes / 2) / 2;
        let limit_bytes = room_bytes.max(space.reserve_bytes / 16) / space.stores;
        let mut total_bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            total_bytes += entry.encoded_bytes() as u64;
            total_bytes <= limit_bytes
        });
        fitting.count().max(1)
    }

    /// Returns the space for new replicas and splits, if it is known. It measures anew, because a report combines the
    /// result with the progress of the transfers.
    pub(crate) fn spare_bytes(&self, env: &Env) -> Option<u64> {
        Some(self.current_space(env)?.spare_bytes())
    }

    /// Describes the file system to an operator, with the WAL and the ballast as its only items.
    pub(crate) fn disk_use(&self, env: &Env) -> Option<DiskUse> {
        let space = self.current_space(env)?;
        let free_bytes = env.host.disk().free_bytes()?;
        let mut disk = DiskUse {
            total_bytes: env.host.disk().total_bytes()?,
            free_bytes,
            pending_bytes: free_bytes.saturating_sub(space.free_bytes),
            reclaimable_bytes: space.reclaimable_bytes(),
            reserve_bytes: space.reserve_bytes,
            low_watermark_bytes: Watermark::Low.free_bytes(space.reserve_bytes),
            high_watermark_bytes: Watermark::High.free_bytes(space.reserve_bytes),
            ..DiskUse::default()
        };
        let wal_bytes = self.storage.stats().bytes + self.storage.preallocating_bytes();
        disk.add(DiskItem::RetainedWal, space.retained_bytes.min(wal_bytes));
        disk.add(DiskItem::PreallocatedWal, wal_bytes.saturating_sub(space.retained_bytes));
        // The second file is created before the first, and deleted after it.
        if space.ballast_bytes > 0 {
            disk.add(DiskItem::Ballast, space.ballast_bytes + ballast_step_bytes(&env.config.limits));
        }
        Some(disk)
    }

    /// Describes the file system to the meta leader. It measures anew, like [`WalState::spare_bytes`].
    pub(crate) fn space_report(&self, env: &Env, unlisted_bytes: u64) -> Option<SpaceReport> {
        let space = self.current_space(env)?;
        Some(SpaceReport {
            free_bytes: space.free_bytes,
            reclaimable_bytes: space.reclaimable_bytes(),
            reserve_bytes: space.reserve_bytes,
            unlisted_bytes,
            is_full: self.lacks_space(env),
        })
    }

    /// Returns the space for eventual replicas and hints. The pulls of a node may take an eighth of its reserve.
    #[inline]
    pub(crate) fn disk_room(&self) -> DiskRoom {
        let level = if self.space.is_wal_full { Level::Exhausted } else { self.space.level };
        let share = |bytes: fn(Space) -> u64| self.space.measured.map(|it| bytes(it) / it.stores);
        if level == Level::Enough {
            // Each byte goes to the WAL, and then to a table.
            let merge_bytes = share(|it| it.free_bytes.saturating_sub(it.reserve_bytes / 4) / 2).unwrap_or(u64::MAX);
            let spare_bytes = share(|it| it.spare_bytes()).unwrap_or(u64::MAX);
            return DiskRoom { spare_bytes, merge_bytes, ..DiskRoom::UNLIMITED };
        }
        DiskRoom {
            level,
            overdraft_bytes: share(|it| it.reserve_bytes / 8).unwrap_or(0),
            spare_bytes: 0,
            merge_bytes: u64::MAX,
        }
    }

    /// Returns the quarter of the reserve that compactions and transfers leave to the WAL and to flushes.
    pub(crate) fn floor_bytes(&self) -> Option<u64> {
        self.space.measured.map(|it| it.reserve_bytes / 4)
    }

    /// Returns the size of the memtables above which the store flushes. On a small disk, it is less than their budget,
    /// so that they fit into the ballast.
    pub(crate) fn memtable_limit_bytes(&self, limits: &StoreLimits) -> u64 {
        let space = self.space.measured.filter(|it| it.reserve_bytes > 0);
        let ballast_bytes = space.map_or(u64::MAX, |it| it.ballast_bytes_max());
        ballast_bytes.max(limits.segment_bytes).min(limits.memtable_bytes as u64)
    }

    /// Returns the space for the output of compactions.
    pub(crate) fn compaction_bytes(&self) -> u64 {
        self.space.measured.zip(self.floor_bytes()).map_or(u64::MAX, |(it, floor)| it.free_bytes.saturating_sub(floor))
    }

    /// Returns the reserve, or 0 if the file system does not tell its free space.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.space.measured.map_or(0, |it| it.reserve_bytes)
    }

    /// Records that a table or a map could not be written to the WAL's disk.
    pub(crate) fn on_table_error(&mut self, now: Now, error: &StorageError) {
        if matches!(error, StorageError::Disk(DiskError::NoSpace { .. })) {
            self.space.no_space_until_ns = now.boot_ns + NO_SPACE_NS;
        }
    }

    /// Records that a table was written or a tree was deleted, so that an earlier lack of space no longer counts.
    pub(crate) fn on_space_available(&mut self) {
        self.space.no_space_until_ns = 0;
    }

    /// Refreshes the disk-full flag. This runs in every iteration, because entries accepted after the disk has filled
    /// up must fit into the WAL's remaining space.
    pub(crate) fn update_disk_full(&mut self, counters: &mut StoreCounters) {
        let is_full = self.storage.is_full();
        let was_full = self.space.is_wal_full;
        counters.disk_full += u64::from(is_full && !was_full);
        counters.disk_full_cleared += u64::from(!is_full && was_full);
        self.space.is_wal_full = is_full;
    }

    fn current_space(&self, env: &Env) -> Option<Space> {
        let disk = env.host.disk();
        let limits = &env.config.limits;
        let stores = u64::from(env.config.profile.stores.max(1));
        let working_bytes = stores * limits.working_disk_bytes();
        let default_bytes = || Some(default_reserve_bytes(disk.total_bytes()?, working_bytes));
        let reserve_bytes = limits.disk_reserve_bytes.or_else(default_bytes).unwrap_or(0);
        let wal = self.storage.stats();
        let retained_bytes = wal.segments.saturating_sub(1) * limits.segment_bytes;
        // A WAL without an old segment to recycle takes a whole new one at once.
        let segment_bytes = (stores * limits.segment_bytes.saturating_sub(retained_bytes)).min(reserve_bytes / 4);
        // Old and prepared segments count alike. The recycling of a segment would otherwise change the usable space,
        // on a small disk by more than the gap between the watermarks.
        let wal_bytes = (wal.segments + wal.prepared) * limits.segment_bytes + segment_bytes / stores;
        Some(Space {
            free_bytes: disk.free_bytes()?.saturating_sub(stores * env.engine.memtable_bytes() as u64 + segment_bytes),
            reserve_bytes,
            retained_bytes,
            surplus_wal_bytes: wal_bytes.saturating_sub(WORKING_SEGMENTS * limits.segment_bytes),
            ballast_bytes: self.space.ballast_bytes.unwrap_or(0),
            stores,
        })
    }

    /// Counts a WAL write. A fast writer could use up a small reserve between two health ticks, so it may measure.
    pub(super) fn count_written(&mut self, env: &Env, bytes: usize) {
        self.space.unmeasured_bytes += bytes as u64;
        let is_due =
            |it: Space| it.reserve_bytes > 0 && 16 * it.stores * self.space.unmeasured_bytes > it.reserve_bytes;
        if self.space.measured.is_some_and(is_due) {
            self.measure_space(env, env.timing.iteration_start());
        }
    }

    /// Keeps new tables so small that a full disk can still rewrite each of them.
    fn limit_table_size(&self, env: &Env) {
        let space = self.space.measured.filter(|it| it.reserve_bytes > 0);
        let bytes = space.map_or(u64::MAX, |it| it.table_bytes_max(self.space.table_bytes));
        env.engine.set_table_bytes_max(bytes.max(ballast_step_bytes(&env.config.limits) / 2));
    }

    /// Measures the file system, and creates or deletes the ballast if that is due.
    pub(crate) fn measure_space(&mut self, env: &Env, now: Now) {
        self.space.measured = self.current_space(env);
        self.limit_table_size(env);
        env.engine.set_compaction_space(self.compaction_bytes());
        let is_congested = self.is_congested(now);
        let disk = env.host.disk();
        let limits = &env.config.limits;
        let space = &mut self.space;
        // A store with little data has little ballast, and would otherwise refuse writes before the node's reserve.
        let of_node = |own: Space| match space.other_ballast_bytes {
            Some(other_bytes) => Space { ballast_bytes: (own.ballast_bytes + other_bytes) / own.stores, ..own },
            None => own,
        };
        space.level = space.measured.map_or(Level::Enough, |measured| of_node(measured).level(space.level));
        let is_low = space.is_wal_full || space.level >= Level::Low;
        space.low_since_ns = is_low.then(|| space.low_since_ns.unwrap_or(now.boot_ns));
        space.refused.retain(|_, _| is_low);
        space.unmeasured_bytes = 0;
        space.overdrawn_bytes *= u64::from(space.level == Level::Exhausted);
        let is_needed = now.boot_ns < space.no_space_until_ns;
        let measured = space.measured.filter(|it| it.reserve_bytes > 0 && space.level == Level::Enough && !is_needed);
        let step_bytes = ballast_step_bytes(limits);
        let data_bytes = space.table_bytes + env.engine.memtable_bytes() as u64;
        let working_bytes = limits.memtable_bytes as u64 + limits.segment_bytes;
        space.memtable_peak_bytes = space.memtable_peak_bytes.max(env.engine.memtable_bytes() as u64);
        let flush_bytes = space.memtable_peak_bytes.next_multiple_of(step_bytes);
        let wanted_bytes =
            measured.map(|it| it.wanted_ballast_bytes(data_bytes, flush_bytes, working_bytes).max(step_bytes));
        // The file grows in steps, because the WAL would otherwise wait behind the zeros.
        let bytes = match (space.ballast_bytes, wanted_bytes) {
            // A split deletes the file when it needs the space.
            _ if is_needed && now.boot_ns < space.split.until_ns => return,
            (present, _) if is_needed && present != Some(0) => 0,
            (Some(present), Some(wanted)) if present > 2 * wanted => 0,
            (present, Some(wanted)) if present.unwrap_or(0) + step_bytes <= wanted => present.unwrap_or(0) + step_bytes,
            // After a restart on a full disk, this only finds the size.
            (None, None) => ALIGN as u64,
            _ => return,
        };
        if now.boot_ns >= space.change_ballast_ns
            && (is_needed || (!is_congested && space.measured.is_some_and(|it| it.reserve_bytes > 0)))
        {
            space.change_ballast_ns = u64::MAX;
            let [first, last] = ballast_paths(&env.config);
            env.spawn(async move {
                let last = if wanted_bytes.is_some() { set_ballast(&disk, &last, step_bytes).await } else { Ok(0) };
                TaskResult::BallastChanged { bytes: last.and(set_ballast(&disk, &first, bytes).await).ok() }
            });
        }
    }

    pub(crate) fn on_ballast_changed(&mut self, now: Now, bytes: Option<u64>) {
        self.space.ballast_bytes = bytes;
        let is_behind = bytes.is_some_and(|bytes| (1..self.space.memtable_peak_bytes).contains(&bytes));
        self.space.change_ballast_ns = now.boot_ns + if is_behind { 0 } else { BALLAST_RETRY_NS };
    }

    /// Lets the WAL retire all segments whose entries are flushed.
    pub(crate) fn end_retention(&mut self) {
        self.space.retention_bytes = 0;
        self.space.memtable_peak_bytes = 0;
        self.storage.set_retention(0);
    }

    /// Lets the WAL keep `extension_bytes` beyond its usual retention, as far as the free space allows.
    pub(crate) fn set_retention(&mut self, env: &Env, extension_bytes: u64) {
        let unlimited = Space { free_bytes: u64::MAX, reserve_bytes: 0, stores: 1, ..Space::default() };
        let space = self.space.measured.unwrap_or(unlimited);
        self.space.retention_bytes = space.retention_bytes(env.config.limits.wal_retention_bytes, extension_bytes);
        self.storage.set_retention(self.space.retention_bytes);
    }
}

/// Grows a ballast file to at least `bytes`, or deletes it if that is 0. Returns its size.
async fn set_ballast(disk: &StoreDisk, path: &str, bytes: u64) -> Result<u64, DiskError> {
    if bytes == 0 {
        remove_if_exists(disk, path).await?;
        return Ok(0);
    }
    let file = match disk.open(path, OpenMode::Write).await {
        Err(DiskError::NotFound { .. }) if bytes == ALIGN as u64 => return Ok(0),
        Err(DiskError::NotFound { .. }) => disk.open(path, OpenMode::Create).await?,
        file => file?,
    };
    disk.allocate(&file, bytes).await?;
    Ok(disk.size(&file).await?.next_multiple_of(ALIGN as u64))
}
