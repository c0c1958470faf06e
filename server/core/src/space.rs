//! Divides the free disk space of a node among the kinds of work. See `docs/design/space.md`.
//!
//! New replicas and a long WAL leave twice the *reserve* free, and writes that add data leave the reserve. Everything
//! that a full cluster needs in order to recover may use it: deletes, elections, commands, flushes and compactions.

/// The most WAL that a store keeps for absent voters, beyond its usual retention.
const EXTENSION_BYTES_MAX: u64 = 16 << 30;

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
    /// A node receives a replica only if it then stays below this level, or if the replica is urgent.
    Low,
    /// Above this level, replicas leave the node.
    High,
    /// Above this level, a node that has reached its reserve goes on refusing writes.
    Reserve,
}

impl Watermark {
    /// Returns the usable space that is left at this level.
    pub fn free_bytes(self, reserve_bytes: u64) -> u64 {
        reserve_bytes.saturating_add(match self {
            Watermark::Low => reserve_bytes,
            Watermark::High => reserve_bytes / 2,
            Watermark::Reserve => reserve_bytes / 8,
        })
    }
}

/// Returns the default reserve of a file system: 5% of it or `working_bytes`, whichever is more, but at most 25%.
pub fn default_reserve_bytes(total_bytes: u64, working_bytes: u64) -> u64 {
    working_bytes.clamp(total_bytes / 20, total_bytes / 4)
}

/// One store's view of the file system that the stores of its node share.
///
/// ```
/// use ringkv_core::space::{Level, Space};
///
/// let space = Space { free_bytes: 105, reserve_bytes: 100, stores: 1, retained_bytes: 0, ballast_bytes: 0 };
/// assert_eq!((space.level(Level::Enough), space.level(Level::Low)), (Level::Enough, Level::Low));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The free space, less what the flushes of all memtables and the next WAL segments will take.
    pub free_bytes: u64,
    /// The reserve.
    pub reserve_bytes: u64,
    /// The number of stores on the file system, at least 1.
    pub stores: u64,
    /// The size of this store's WAL segments before the current one.
    pub retained_bytes: u64,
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

    /// Returns the space of this store that counts as usable although it is not free: the old WAL segments, which
    /// shrink as the data grows, and the ballast, which is a part of the reserve.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.retained_bytes.saturating_add(self.ballast_bytes)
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
