//! Divides the free disk space of a node among the kinds of work. See `docs/design/space.md`.
//!
//! New replicas and a long WAL leave twice the *reserve* free, and writes that add data leave the reserve. Everything
//! that a full cluster needs in order to recover may use it: deletes, elections, commands, flushes and compactions.

/// The most WAL that a store keeps for absent voters, beyond its usual retention.
const EXTENSION_BYTES_MAX: u64 = 16 << 30;
/// The most tables into which the limit on their size cuts the data of a store.
const LIMITED_TABLES_MAX: u64 = 1024;

/// The free space in relation to the reserve, from most to least.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The reserve is untouched.
    #[default]
    Enough,
    /// The store proposes no writes that add data.
    Low,
    /// Half of the reserve is gone. The store no longer replicates such writes either.
    Critical,
    /// Three quarters are gone. The store fetches no tables, even if its shard needs it for a majority.
    Exhausted,
}

/// The levels of disk use that guide the placement of replicas, from the emptiest to the fullest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Watermark {
    /// A node receives a replica only if it then stays below this level, except for the repair of a small one.
    Low,
    /// Above this level, replicas leave the node.
    High,
}

impl Watermark {
    /// Returns the usable space that is left at this level.
    pub fn free_bytes(self, reserve_bytes: u64) -> u64 {
        reserve_bytes.saturating_add(match self {
            Watermark::Low => reserve_bytes,
            Watermark::High => reserve_bytes / 2,
        })
    }
}

/// Returns the default reserve of a file system: 5% of it or `working_bytes`, whichever is more, but at most 25%.
pub fn default_reserve_bytes(total_bytes: u64, working_bytes: u64) -> u64 {
    working_bytes.clamp(total_bytes / 20, total_bytes / 4)
}

/// A snapshot for a voter that is short of space.
///
/// ```
/// use ringkv_core::space::{CatchUp, Replacement};
///
/// let full = Replacement { tree_bytes: 90, free_bytes: 10, reserve_bytes: 20, ..Replacement::default() };
/// let plans = [4, 60, 95].map(|snapshot_bytes| Replacement { snapshot_bytes, ..full }.plan());
/// assert_eq!(plans, [CatchUp::Fetch, CatchUp::Discard, CatchUp::Wait]);
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Replacement {
    /// The size of the offered tables.
    pub snapshot_bytes: u64,
    /// The size of the tables that they replace.
    pub tree_bytes: u64,
    /// The size of the tables that are in both sets.
    pub shared_bytes: u64,
    /// The free space, and that of the tables which the voter has received earlier.
    pub free_bytes: u64,
    /// The size of the store's ballast.
    pub ballast_bytes: u64,
    /// The reserve.
    pub reserve_bytes: u64,
    /// Whether the shard has no majority of voters with space.
    pub is_needed: bool,
    /// Whether the voter has discarded its tree for an earlier offer.
    pub is_discarded: bool,
    /// The size of that tree, or 0 after a restart.
    pub discarded_bytes: u64,
    /// Whether another replica of the store counts on the free space for its own snapshot.
    pub is_contended: bool,
}

/// The next step of a [`Replacement`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// The snapshot would leave the disk full.
    Wait,
    /// The snapshot fits beside the tree, and may use the reserve meanwhile.
    Fetch,
    /// The snapshot fits only in place of the tree.
    Discard,
}

impl Replacement {
    /// Decides whether and how the voter takes the snapshot.
    pub fn plan(&self) -> CatchUp {
        let floor_bytes = self.reserve_bytes / 4;
        let kept_bytes = if self.is_needed { self.reserve_bytes / 2 } else { self.reserve_bytes };
        let usable_bytes = self.free_bytes.saturating_add(self.ballast_bytes).saturating_add(self.tree_bytes);
        let needed_bytes = self.snapshot_bytes.saturating_add(kept_bytes);
        let fits = !self.is_contended && needed_bytes <= self.free_bytes.saturating_add(self.tree_bytes);
        // Without a clear gain, a disk that stays full would fetch one snapshot after another.
        let shrinks = self.snapshot_bytes < self.tree_bytes - self.tree_bytes / 16;
        let missing_bytes = self.snapshot_bytes.saturating_sub(self.shared_bytes);
        let fits_beside = missing_bytes.saturating_add(floor_bytes) <= self.free_bytes;
        if self.is_discarded {
            let is_last_resort = self.is_needed && missing_bytes < usable_bytes.min(self.discarded_bytes);
            return if fits_beside || is_last_resort { CatchUp::Fetch } else { CatchUp::Wait };
        }
        match (fits || shrinks, fits_beside) {
            (false, _) => CatchUp::Wait,
            (true, true) => CatchUp::Fetch,
            (true, false) if self.tree_bytes == 0 => CatchUp::Wait,
            (true, false) => CatchUp::Discard,
        }
    }
}

/// One store's view of the file system that the stores of its node share.
///
/// ```
/// use ringkv_core::space::{Level, Space};
///
/// let space = Space { free_bytes: 105, reserve_bytes: 100, stores: 1, ..Space::default() };
/// assert_eq!((space.level(Level::Enough), space.level(Level::Low)), (Level::Enough, Level::Low));
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// The free space, less what the flushes of all memtables and the next WAL segments will take.
    pub free_bytes: u64,
    /// The reserve.
    pub reserve_bytes: u64,
    /// The number of stores on the file system, at least 1.
    pub stores: u64,
    /// The size of this store's WAL segments before the current one.
    pub retained_bytes: u64,
    /// The size of this store's WAL segments, present and expected, beyond the number needed under load.
    pub surplus_wal_bytes: u64,
    /// The size of this store's ballast file, which holds a part of the reserve.
    pub ballast_bytes: u64,
}

impl Space {
    /// Returns the level. Leaving the `previous` one takes an extra eighth of the reserve, so that leaders do not move
    /// back and forth.
    pub fn level(&self, previous: Level) -> Level {
        let reserve_bytes =
            self.reserve_bytes - self.ballast_bytes.saturating_mul(self.stores).min(self.reserve_bytes / 2);
        let is_reached = |&(level, divisor): &(Level, u64)| {
            self.free_bytes < reserve_bytes / divisor + if previous >= level { reserve_bytes / 8 } else { 0 }
        };
        let levels = [(Level::Exhausted, 4), (Level::Critical, 2), (Level::Low, 1)];
        levels.into_iter().find(is_reached).map_or(Level::Enough, |(level, _)| level)
    }

    /// Returns the size of the ballast for a store with `data_bytes`, whose flushes and compactions need up to
    /// `working_bytes` before they free any space. It covers a flush of all memtables, `flush_bytes`, which lets the
    /// WAL recycle its segments and a split end.
    pub fn wanted_ballast_bytes(&self, data_bytes: u64, flush_bytes: u64, working_bytes: u64) -> u64 {
        flush_bytes.max(data_bytes / 2).min(working_bytes).min(self.ballast_bytes_max())
    }

    /// Returns the largest size of a store's ballast.
    pub fn ballast_bytes_max(&self) -> u64 {
        self.reserve_bytes / 2 / self.stores
    }

    /// Returns the size at which a store with `data_bytes` ends a table. The ballast then has room to rewrite any table
    /// without its dead data. A reserve that is tiny beside the data does not lead to countless files.
    pub fn table_bytes_max(&self, data_bytes: u64) -> u64 {
        (self.ballast_bytes_max() / 2).max(data_bytes / LIMITED_TABLES_MAX)
    }

    /// Returns the space of this store that counts as usable although it is not free: the surplus WAL segments, which
    /// shrink as the data grows, and the ballast, which is a part of the reserve.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.surplus_wal_bytes.saturating_add(self.ballast_bytes)
    }

    /// Returns the room below the low watermark, as far as this store can tell.
    pub fn spare_bytes(&self) -> u64 {
        let usable_bytes = self.free_bytes.saturating_add(self.reclaimable_bytes());
        usable_bytes.saturating_sub(Watermark::Low.free_bytes(self.reserve_bytes))
    }

    /// Returns how much of `usual_bytes` plus `extension_bytes` the WAL may retain. It is down to 0 before the level
    /// becomes low.
    pub fn retention_bytes(&self, usual_bytes: u64, extension_bytes: u64) -> u64 {
        let leaving = |bytes: u64| {
            (self.free_bytes / self.stores).saturating_add(self.retained_bytes).saturating_sub(bytes / self.stores)
        };
        let extended_bytes = usual_bytes.saturating_add(extension_bytes.min(EXTENSION_BYTES_MAX));
        usual_bytes.min(leaving(self.reserve_bytes / 4 * 5)).max(extended_bytes.min(leaving(2 * self.reserve_bytes)))
    }
}
