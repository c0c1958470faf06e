//! SSTable properties: the key range and summary statistics of a table (`FORMAT.md` §2.4).

mod expiry;

pub(crate) use expiry::ExpirySampler;
pub use expiry::{ExpiryStats, QUANTILES};

use crate::key::{NEVER_MS, Record, TreeKey};
use ringkv_wire::ids::KeyspaceId;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Layout {
    entries: U64,
    tombstones: U64,
    version_min: U64,
    version_max: U64,
    key_bytes: U64,
    value_bytes: U64,
    smallest_keyspace: U32,
    largest_keyspace: U32,
    smallest_bytes: U16,
    largest_bytes: U16,
    zero: U32,
}

const _: () = assert!(size_of::<Layout>() == 64);

/// On-disk expiry statistics. They follow the two boundary keys, and are present only if some entry expires.
/// From version 4 on, the quantiles follow them.
///
/// The fields are `entries`, `first_ms` and `last_ms` of [`ExpiryStats`].
type ExpiryLayout = [U64; 3];

const _: () = assert!(size_of::<ExpiryLayout>() == 24);

/// The key range and summary statistics of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// Number of entries, including tombstones.
    pub entries: u64,
    /// Number of tombstones.
    pub tombstones: u64,
    /// Lowest version of any entry.
    pub version_min: u64,
    /// Highest version of any entry.
    pub version_max: u64,
    /// Total length of all keys in bytes.
    pub key_bytes: u64,
    /// Total length of all values in bytes, before compression.
    pub value_bytes: u64,
    /// Expiry statistics, or `None` if no entry expires.
    pub expiring: Option<ExpiryStats>,
    smallest: (KeyspaceId, Vec<u8>),
    largest: (KeyspaceId, Vec<u8>),
}

/// Decodes the expiry statistics of a table with `table_entries` entries.
fn decode_expiry(section: &[u8], table_entries: u64) -> Option<ExpiryStats> {
    let (layout, rest) = ExpiryLayout::read_from_prefix(section).ok()?;
    let [entries, first_ms, last_ms] = layout.map(U64::get);
    let stats = ExpiryStats { entries, first_ms, last_ms, quantiles_ms: [NEVER_MS; QUANTILES] };
    let quantiles_ms = match rest {
        [] => stats.interpolated_quantiles(table_entries),
        _ => <[U64; QUANTILES]>::read_from_bytes(rest).ok()?.map(U64::get),
    };
    Some(ExpiryStats { quantiles_ms, ..stats })
}

impl Properties {
    /// Returns the number of tombstones minus the number of values, or 0 if that is negative.
    ///
    /// This estimates how many entries a compaction frees: a table that adds as many keys as it deletes frees nothing.
    pub fn surplus_tombstones(&self) -> u64 {
        (2 * self.tombstones).saturating_sub(self.entries)
    }

    /// Accounts for one entry, except in the expiry quantiles. The caller must add keys in ascending order.
    pub fn add(&mut self, key: TreeKey<'_>, record: &Record<'_>) {
        self.add_deferring_largest(key, record);
        self.set_largest(key);
    }

    /// Like [`Properties::add`], but does not copy the key as the new largest key.
    ///
    /// The caller must pass the last key to [`Properties::set_largest`] before the largest key is read.
    #[inline]
    pub(super) fn add_deferring_largest(&mut self, key: TreeKey<'_>, record: &Record<'_>) {
        let Record { version, value, expiry_ms } = *record;
        if self.entries == 0 {
            self.smallest = (key.0, key.1.to_vec());
            self.version_min = version;
        }
        self.entries += 1;
        self.tombstones += u64::from(value.is_none());
        self.version_min = self.version_min.min(version);
        self.version_max = self.version_max.max(version);
        self.key_bytes += key.1.len() as u64;
        self.value_bytes += value.map_or(0, <[u8]>::len) as u64;
        if record.expires() {
            let all = self.expiring.get_or_insert(ExpiryStats {
                entries: 0,
                first_ms: expiry_ms,
                last_ms: expiry_ms,
                quantiles_ms: [NEVER_MS; QUANTILES],
            });
            all.entries += 1;
            all.first_ms = all.first_ms.min(expiry_ms);
            all.last_ms = all.last_ms.max(expiry_ms);
        }
    }

    /// Records `key` as the largest key so far.
    pub(super) fn set_largest(&mut self, key: TreeKey<'_>) {
        self.largest.0 = key.0;
        self.largest.1.clear();
        self.largest.1.extend_from_slice(key.1);
    }

    /// Returns the smallest key.
    pub fn smallest(&self) -> TreeKey<'_> {
        (self.smallest.0, &self.smallest.1)
    }

    /// Returns the largest key.
    pub fn largest(&self) -> TreeKey<'_> {
        (self.largest.0, &self.largest.1)
    }

    /// Returns whether `key` lies between the smallest and the largest key, inclusive.
    pub fn covers(&self, key: TreeKey<'_>) -> bool {
        self.smallest() <= key && key <= self.largest()
    }

    /// Appends the properties section to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let layout = Layout {
            entries: U64::new(self.entries),
            tombstones: U64::new(self.tombstones),
            version_min: U64::new(self.version_min),
            version_max: U64::new(self.version_max),
            key_bytes: U64::new(self.key_bytes),
            value_bytes: U64::new(self.value_bytes),
            smallest_keyspace: U32::new(self.smallest.0.0),
            largest_keyspace: U32::new(self.largest.0.0),
            smallest_bytes: U16::new(self.smallest.1.len() as u16),
            largest_bytes: U16::new(self.largest.1.len() as u16),
            zero: U32::new(0),
        };
        out.extend_from_slice(layout.as_bytes());
        out.extend_from_slice(&self.smallest.1);
        out.extend_from_slice(&self.largest.1);
        if let Some(ExpiryStats { entries, first_ms, last_ms, quantiles_ms }) = self.expiring {
            let layout: ExpiryLayout = [entries, first_ms, last_ms].map(U64::new);
            out.extend_from_slice(layout.as_bytes());
            out.extend_from_slice(quantiles_ms.map(U64::new).as_bytes());
        }
    }

    /// Decodes a properties section. Returns `None` if it is malformed or inconsistent. The caller verifies the
    /// checksum.
    pub fn decode(section: &[u8]) -> Option<Properties> {
        let (layout, keys) = Layout::read_from_prefix(section).ok()?;
        let (smallest, rest) = keys.split_at_checked(usize::from(layout.smallest_bytes.get()))?;
        let (largest, rest) = rest.split_at_checked(usize::from(layout.largest_bytes.get()))?;
        let expiring = if rest.is_empty() { None } else { Some(decode_expiry(rest, layout.entries.get())?) };
        let properties = Properties {
            entries: layout.entries.get(),
            tombstones: layout.tombstones.get(),
            version_min: layout.version_min.get(),
            version_max: layout.version_max.get(),
            key_bytes: layout.key_bytes.get(),
            value_bytes: layout.value_bytes.get(),
            expiring,
            smallest: (KeyspaceId(layout.smallest_keyspace.get()), smallest.to_vec()),
            largest: (KeyspaceId(layout.largest_keyspace.get()), largest.to_vec()),
        };
        let is_valid =
            |all: ExpiryStats| (1..=properties.entries).contains(&all.entries) && all.first_ms <= all.last_ms;
        let in_order = properties.entries > 0 && properties.smallest() <= properties.largest();
        (in_order && expiring.is_none_or(is_valid)).then_some(properties)
    }
}
