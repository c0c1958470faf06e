//! Partitioned binary fuse filter, the SSTable's equivalent of a Bloom filter (`FORMAT.md` §2.3).
//!
//! The filter has 8-bit fingerprints (Graf and Lemire, "Binary Fuse Filters: Fast and Smaller Than Xor Filters", 2022).
//! Key hashes are split into partitions, each an independent filter, so that construction proceeds in short steps.
//! Lookups use the mapped section in place.

use ringkv_wire::prefetch::prefetch;
use std::collections::VecDeque;
use xorf::{BinaryFuse8, BinaryFuse8Ref, DmaSerializable, Filter as _, FilterRef as _};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Target number of keys per partition.
///
/// Smaller partitions need more bits per key (about 11 at 2,048 keys, 9.8 at 32,768). Larger ones delay requests,
/// because the construction of a partition cannot yield.
pub const PARTITION_KEYS: u64 = 2_048;
/// Number of hashes that one build step distributes to the partitions.
const CHUNK_KEYS: usize = 8_192;
/// Number of partitions whose memory one build step allocates and touches.
const ALLOCATIONS_PER_STEP: usize = 4;
/// Size of a partition's descriptor in bytes.
pub const DESCRIPTOR_BYTES: usize = size_of::<Partition>();

#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Partition {
    seed: U64,
    segment_bytes: U32,
    segment_mask: U32,
    segments_bytes: U32,
    bytes: U32,
    start: U64,
}

const _: () = assert!(size_of::<Partition>() == 32);
const _: () = assert!(BinaryFuse8::DESCRIPTOR_LEN == std::mem::offset_of!(Partition, bytes));

/// Maps a hash to its partition by its low 32 bits.
///
/// A shard is a hash range, so all its keys have nearly the same high bits.
fn partition_of(hash: u64, partitions: u32) -> usize {
    (((hash & 0xffff_ffff) * u64::from(partitions)) >> 32) as usize
}

impl Partition {
    /// Returns the positions of the 3 fingerprints of `hash`, as `xorf` computes them in private. They serve only for
    /// prefetching, so a wrong position cannot change a result.
    #[inline]
    fn positions(&self, hash: u64) -> [u64; 3] {
        // The finalizer of MurmurHash3.
        let fold = |word: u64| word ^ word >> 33;
        let mixed = fold(hash.wrapping_add(self.seed.get())).wrapping_mul(0xff51_afd7_ed55_8ccd);
        let mixed = fold(fold(mixed).wrapping_mul(0xc4ce_b9fe_1a85_ec53));
        let first = ((u128::from(mixed) * u128::from(self.segments_bytes.get())) >> 64) as u64;
        let segment = u64::from(self.segment_bytes.get());
        let mask = u64::from(self.segment_mask.get());
        [first, (first + segment) ^ (mixed >> 18 & mask), (first + 2 * segment) ^ (mixed & mask)]
    }
}

/// Checks for duplicate hashes with a small open-addressing table, which is much faster than sorting.
///
/// False positives are possible, but false negatives are not.
fn may_have_duplicates(hashes: &[u64]) -> bool {
    let bits = (3 * hashes.len()).max(2).next_power_of_two().trailing_zeros();
    let mut slots = vec![0_u32; 1 << bits];
    hashes.iter().any(|hash| {
        // Multiplying by an odd constant is a bijection, and it spreads the low bits into the high bits.
        let spread = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // A tag is never 0, which marks an empty slot.
        let tag = spread as u32 | 1;
        let mut at = (spread >> (u64::BITS - bits)) as usize;
        while slots[at] != 0 && slots[at] != tag {
            at = (at + 1) & (slots.len() - 1);
        }
        std::mem::replace(&mut slots[at], tag) == tag
    })
}

/// Returns an empty vector whose memory is touched. All partitions fill at the same rate, so one build step would
/// otherwise take a page fault for each of them.
fn touched_vec(capacity: usize) -> Vec<u64> {
    let mut hashes = std::hint::black_box(vec![u64::MAX; capacity]);
    hashes.clear();
    hashes
}

/// Collects key hashes, then builds the filter incrementally.
#[derive(Debug, Default)]
pub struct FilterBuilder {
    /// Hashes in insertion order. Chunks avoid reallocation, and each chunk is freed once it is distributed.
    hashes: VecDeque<Vec<u64>>,
    keys: usize,
    partitions: Vec<Vec<u64>>,
    built: Vec<Partition>,
    /// The fingerprints of each built partition that has any.
    fingerprints: Vec<Vec<u8>>,
    failed: bool,
}

impl FilterBuilder {
    /// Returns a builder whose construction fails. No real input is known to cause a failure.
    #[cfg(test)]
    pub fn failing() -> FilterBuilder {
        FilterBuilder { failed: true, ..FilterBuilder::default() }
    }

    /// Adds the hash of a key. All hashes must be added before the first [`FilterBuilder::step`].
    pub fn add(&mut self, hash: u64) {
        self.keys += 1;
        match self.hashes.back_mut() {
            Some(chunk) if chunk.len() < CHUNK_KEYS => chunk.push(hash),
            last => {
                // Grow the first chunk on demand, because many tables are small.
                let mut chunk = Vec::with_capacity(if last.is_some() { CHUNK_KEYS } else { 0 });
                chunk.push(hash);
                self.hashes.push_back(chunk);
            }
        }
    }

    /// Does one bounded step: allocates a few partitions, distributes one chunk of hashes, or builds one partition.
    ///
    /// Returns `false` when no work remains. If any partition fails to build, the table gets no filter.
    pub fn step(&mut self) -> bool {
        let count = (self.keys as u64).div_ceil(PARTITION_KEYS).clamp(1, 1 << 20) as usize;
        let allocated = count.min(self.partitions.len() + ALLOCATIONS_PER_STEP);
        let average = self.keys / count;
        self.partitions.resize_with(allocated, || touched_vec(average + average / 16));
        if allocated < count {
            return true;
        }
        let Some(chunk) = self.hashes.pop_front() else { return self.build_partition() };
        for hash in chunk {
            self.partitions[partition_of(hash, count as u32)].push(hash);
        }
        true
    }

    fn build_partition(&mut self) -> bool {
        if self.failed || self.built.len() == self.partitions.len() {
            return false;
        }
        let mut hashes = std::mem::take(&mut self.partitions[self.built.len()]);
        if may_have_duplicates(&hashes) {
            hashes.sort_unstable();
            hashes.dedup();
        }
        let directory_bytes = (self.partitions.len() * DESCRIPTOR_BYTES) as u64;
        let start = self.built.last().map_or(directory_bytes, |last| last.start.get() + u64::from(last.bytes.get()));
        let mut partition = Partition { start: U64::new(start), ..Partition::default() };
        if !hashes.is_empty() {
            let fuse = BinaryFuse8::try_from(&hashes).ok();
            // Check every key, because a false negative would hide that key from reads.
            let Some(fuse) = fuse.filter(|fuse| hashes.iter().all(|hash| fuse.contains(hash))) else {
                self.failed = true;
                return false;
            };
            let mut descriptor = [0; BinaryFuse8::DESCRIPTOR_LEN];
            fuse.dma_copy_descriptor_to(&mut descriptor);
            partition.as_mut_bytes()[..descriptor.len()].copy_from_slice(&descriptor);
            partition.bytes = U32::new(fuse.fingerprints.len() as u32);
            self.fingerprints.push(fuse.fingerprints.into_vec());
        }
        self.built.push(partition);
        true
    }

    /// Appends the filter section to `out`, and returns the number of partitions, or 0 if construction failed.
    ///
    /// # Panics
    /// If a partition is still unbuilt. Call [`FilterBuilder::step`] until it returns `false`.
    pub fn finish(self, out: &mut Vec<u8>) -> u32 {
        let partitions = self.partition_count();
        self.into_parts().for_each(|part| out.extend(part));
        partitions
    }

    /// Returns the number of built partitions, or 0 if construction failed.
    pub(super) fn partition_count(&self) -> u32 {
        if self.failed { 0 } else { self.built.len() as u32 }
    }

    /// Like [`FilterBuilder::finish`], but returns the section in small parts.
    pub(super) fn into_parts(self) -> impl Iterator<Item = Vec<u8>> {
        assert!(self.failed || self.built.len() == self.partitions.len(), "all partitions must be built before finish");
        let is_built = self.partition_count() > 0;
        std::iter::once(self.built.as_bytes().to_vec()).chain(self.fingerprints).filter(move |_| is_built)
    }
}

/// A zero-copy view of a filter section. It is cheap to create. Run [`Filter::verify`] once before any lookup.
#[derive(Clone, Copy, Debug)]
pub struct Filter<'m> {
    partitions: &'m [Partition],
    section: &'m [u8],
}

impl<'m> Filter<'m> {
    /// Creates a view of `section`. Returns `None` if `partitions` is 0 or the section is too short for the
    /// descriptors.
    pub fn new(section: &'m [u8], partitions: u32) -> Option<Filter<'m>> {
        let directory = section.get(..(partitions as usize).checked_mul(DESCRIPTOR_BYTES)?)?;
        let partitions = <[Partition]>::ref_from_bytes(directory).ok()?;
        (!partitions.is_empty()).then_some(Filter { partitions, section })
    }

    fn fingerprints(&self, partition: &Partition) -> Option<&'m [u8]> {
        let start = usize::try_from(partition.start.get()).ok()?;
        self.section.get(start..start.checked_add(partition.bytes.get() as usize)?)
    }

    /// Returns whether every possible lookup stays within its partition's fingerprints. `xorf` does not check this.
    pub fn verify(&self) -> bool {
        self.partitions.iter().all(|partition| {
            let Some(fingerprints) = self.fingerprints(partition) else { return false };
            let segment = u64::from(partition.segment_bytes.get());
            let segments = u64::from(partition.segments_bytes.get());
            fingerprints.is_empty()
                || (segment.is_power_of_two()
                    && u64::from(partition.segment_mask.get()) == segment - 1
                    && segments >= segment
                    && segments % segment == 0
                    && segments + 2 * segment <= fingerprints.len() as u64)
        })
    }

    /// Prefetches the fingerprints that [`Filter::may_contain`] reads for `hash`.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        if let Some(partition) = self.partitions.get(partition_of(hash, self.partitions.len() as u32)) {
            for position in partition.positions(hash) {
                prefetch(self.section.get(partition.start.get().wrapping_add(position) as usize));
            }
        }
    }

    /// Returns whether the table may contain a key with this hash.
    ///
    /// `false` is always correct. About 1 in 256 absent keys is a false positive.
    pub fn may_contain(&self, hash: u64) -> bool {
        let Some(partition) = self.partitions.get(partition_of(hash, self.partitions.len() as u32)) else {
            return true;
        };
        match self.fingerprints(partition) {
            Some([]) => false,
            Some(fingerprints) => {
                let descriptor = &partition.as_bytes()[..BinaryFuse8::DESCRIPTOR_LEN];
                BinaryFuse8Ref::from_dma(descriptor, fingerprints).contains(&hash)
            }
            None => true,
        }
    }
}

#[cfg(test)]
mod tests;
