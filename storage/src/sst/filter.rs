//! The filter: binary fuse with 8-bit fingerprints, in pieces, used where it is mapped (FORMAT.md §2.3; Graf, Lemire 2022).

use std::collections::VecDeque;
use xorf::{BinaryFuse8, BinaryFuse8Ref, DmaSerializable, Filter as _, FilterRef as _};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Keys of a piece. A small piece takes more bits a key (10.4 at 4,096 keys, 9.8 at this many), a large one longer to make.
pub const PARTITION_KEYS: u64 = 32_768;
/// Hashes sent to their pieces at once.
const CHUNK_KEYS: usize = 16_384;
/// Bytes of a piece's descriptor.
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

/// The piece a hash belongs to. Low bits: the high ones are the same all over a shard, which is an arc of the ring.
fn partition_of(hash: u64, partitions: u32) -> usize {
    (((hash & 0xffff_ffff) * u64::from(partitions)) >> 32) as usize
}

/// Whether two of these hashes are the same, which hardly ever happens: telling so takes a fifth of the time of sorting them. Of
/// others it may say so too.
fn may_have_duplicates(hashes: &[u64]) -> bool {
    let bits = (3 * hashes.len()).max(2).next_power_of_two().trailing_zeros();
    let mut slots = vec![0_u32; 1 << bits];
    hashes.iter().any(|hash| {
        // By an odd number: low bits move all others, and no two become the same.
        let spread = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let tag = spread as u32 | 1;
        let mut at = (spread >> (u64::BITS - bits)) as usize;
        while slots[at] != 0 && slots[at] != tag {
            at = (at + 1) & (slots.len() - 1);
        }
        std::mem::replace(&mut slots[at], tag) == tag
    })
}

/// Collects hashes, then makes the filter slice by slice.
#[derive(Debug, Default)]
pub struct FilterBuilder {
    /// As they came, in chunks: each gives its memory back when it went to the pieces, and none is moved when there are more.
    hashes: VecDeque<Vec<u64>>,
    partitions: Vec<Vec<u64>>,
    built: Vec<Partition>,
    fingerprints: Vec<u8>,
    failed: bool,
}

impl FilterBuilder {
    /// One that will fail: no hashes are known for which it would.
    #[cfg(test)]
    pub fn failing() -> FilterBuilder {
        FilterBuilder { failed: true, ..FilterBuilder::default() }
    }

    /// Adds the hash of a key.
    pub fn add(&mut self, hash: u64) {
        match self.hashes.back_mut() {
            Some(chunk) if chunk.len() < CHUNK_KEYS => chunk.push(hash),
            last => {
                // Small tables are many.
                let mut chunk = Vec::with_capacity(if last.is_some() { CHUNK_KEYS } else { 0 });
                chunk.push(hash);
                self.hashes.push_back(chunk);
            }
        }
    }

    /// A slice of the work: sends hashes to their pieces, then makes the next piece; false when all are made. A failure makes the
    /// whole filter fail.
    pub fn step(&mut self) -> bool {
        if self.partitions.is_empty() {
            let count: usize = self.hashes.iter().map(Vec::len).sum();
            let partitions = (count as u64).div_ceil(PARTITION_KEYS).clamp(1, 1 << 20) as usize;
            let capacity = count / partitions;
            self.partitions.resize_with(partitions, || Vec::with_capacity(capacity + capacity / 32));
        }
        let Some(chunk) = self.hashes.pop_front() else { return self.build_partition() };
        let count = self.partitions.len() as u32;
        for hash in chunk {
            self.partitions[partition_of(hash, count)].push(hash);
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
        let mut partition = Partition { start: U64::new(self.fingerprints.len() as u64), ..Partition::default() };
        if !hashes.is_empty() {
            let fuse = BinaryFuse8::try_from(&hashes).ok();
            // A filter that denies one of its keys would make that key vanish.
            let Some(fuse) = fuse.filter(|fuse| hashes.iter().all(|hash| fuse.contains(hash))) else {
                self.failed = true;
                return false;
            };
            let mut descriptor = [0; BinaryFuse8::DESCRIPTOR_LEN];
            fuse.dma_copy_descriptor_to(&mut descriptor);
            partition.as_mut_bytes()[..descriptor.len()].copy_from_slice(&descriptor);
            partition.bytes = U32::new(fuse.fingerprints.len() as u32);
            self.fingerprints.extend_from_slice(&fuse.fingerprints);
        }
        self.built.push(partition);
        true
    }

    /// Appends the section; answers the number of pieces, 0 when there is no filter. All steps must be done.
    pub fn finish(self, out: &mut Vec<u8>) -> u32 {
        if self.failed {
            return 0;
        }
        assert_eq!(self.built.len(), self.partitions.len(), "every piece is made before the section is written");
        let directory = (self.built.len() * DESCRIPTOR_BYTES) as u64;
        for mut partition in self.built.iter().copied() {
            partition.start = U64::new(partition.start.get() + directory);
            out.extend_from_slice(partition.as_bytes());
        }
        out.extend_from_slice(&self.fingerprints);
        self.built.len() as u32
    }
}

/// A filter in place. Cheap to make over a section that [`Filter::verify`] accepted.
#[derive(Clone, Copy, Debug)]
pub struct Filter<'m> {
    partitions: &'m [Partition],
    section: &'m [u8],
}

impl<'m> Filter<'m> {
    /// The filter of `pieces` pieces in `section`; none when it cannot hold them.
    pub fn new(section: &'m [u8], partitions: u32) -> Option<Filter<'m>> {
        let directory = section.get(..(partitions as usize).checked_mul(DESCRIPTOR_BYTES)?)?;
        let partitions = <[Partition]>::ref_from_bytes(directory).ok()?;
        (!partitions.is_empty()).then_some(Filter { partitions, section })
    }

    fn fingerprints(&self, partition: &Partition) -> Option<&'m [u8]> {
        let start = usize::try_from(partition.start.get()).ok()?;
        self.section.get(start..start.checked_add(partition.bytes.get() as usize)?)
    }

    /// Whether every piece's numbers keep every possible lookup inside its fingerprints: xorf does not look itself.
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

    /// Whether the table may hold a key of this hash. False is sure; true is wrong for about one absent key in 256.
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
