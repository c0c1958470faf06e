//! Arena allocator for memtable records.
//!
//! Records are appended to chunks of up to 2 MiB and aligned to 8-byte words. A record is a header, the key, an
//! optional expiry and the value. Its 32-bit *offset* (chunk number and word index) stays valid for the lifetime of the
//! memtable. Offset 0 is never used, so it can mean "no record".

use crate::key::{NEVER_MS, TreeKey};
use crate::util::pages::Pages;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::prefetch::prefetch;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Base-2 logarithm of the words per chunk. A chunk is 2 MiB, one huge page.
const CHUNK_BITS: u32 = 18;
/// Initial size of the first chunk, in words. The chunk starts small and doubles, because most trees are small.
const INITIAL_WORDS: usize = 64;
/// Base-2 logarithm of the words up to which the first chunk grows. A longer copy would stall a write.
const FIRST_CHUNK_BITS: u32 = 15;

/// Number of cache lines prefetched per record.
const PREFETCH_LINES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    Value = 1,
    /// The value is stored in a separate buffer, and the record holds that buffer's index.
    Large = 2,
    Tombstone = 3,
    /// A newer record of the same key is stored at another offset.
    Superseded = 4,
}

/// Fixed-size header that precedes the key and the value.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RecordHeader {
    pub version: U64,
    pub keyspace: U32,
    /// Value length in bytes, or the buffer index of a `Large` record.
    pub value: U32,
    /// Bytes available for the expiry and the value.
    pub capacity: U32,
    pub key_bytes: U16,
    /// Encoded [`RecordKind`], or 0 in unwritten memory.
    kind: u8,
    /// Nonzero if an expiry precedes the value.
    expires: u8,
}
const EXPIRY_BYTES: usize = size_of::<u64>();
const HEADER_BYTES: usize = size_of::<RecordHeader>();
const _: () = assert!(HEADER_BYTES == 24);

impl RecordHeader {
    pub fn kind(&self) -> RecordKind {
        match self.kind {
            1 => RecordKind::Value,
            2 => RecordKind::Large,
            3 => RecordKind::Tombstone,
            _ => RecordKind::Superseded,
        }
    }

    fn expiry_bytes(&self) -> usize {
        if self.expires == 0 { 0 } else { EXPIRY_BYTES }
    }

    fn words(&self) -> usize {
        record_words(usize::from(self.key_bytes.get()), self.capacity.get() as usize)
    }
}

/// The part of a record that an overwrite replaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Payload<'w> {
    pub version: u64,
    /// The inline value. It is empty for a tombstone or a large value.
    pub value: &'w [u8],
    pub expiry_ms: u64,
}

impl Payload<'_> {
    fn expires(&self) -> bool {
        self.expiry_ms != NEVER_MS
    }

    /// Returns the bytes stored after the key: the expiry, if any, and the value.
    pub fn encoded_bytes(&self) -> usize {
        self.value.len() + if self.expires() { EXPIRY_BYTES } else { 0 }
    }

    fn encode(&self, mut to: &mut [u8]) {
        if self.expires() {
            let (expiry, rest) = to.split_at_mut(EXPIRY_BYTES);
            expiry.copy_from_slice(&self.expiry_ms.to_le_bytes());
            to = rest;
        }
        to[..self.value.len()].copy_from_slice(self.value);
    }
}

/// A view of a record in the arena.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredRecord<'m> {
    pub header: &'m RecordHeader,
    /// The bytes from the record's key to the end of the chunk.
    rest: &'m [u8],
}

impl<'m> StoredRecord<'m> {
    pub fn key(&self) -> TreeKey<'m> {
        (KeyspaceId(self.header.keyspace.get()), &self.rest[..usize::from(self.header.key_bytes.get())])
    }

    /// Returns the inline value. Must not be called on a `Large` record.
    pub fn value(&self) -> &'m [u8] {
        let from = usize::from(self.header.key_bytes.get()) + self.header.expiry_bytes();
        &self.rest[from..from + self.header.value.get() as usize]
    }

    /// Returns the expiry in log time, in milliseconds, or [`NEVER_MS`].
    #[inline]
    pub fn expiry_ms(&self) -> u64 {
        if self.header.expires == 0 {
            return NEVER_MS;
        }
        let from = usize::from(self.header.key_bytes.get());
        U64::read_from_prefix(&self.rest[from..]).map_or(NEVER_MS, |(expiry_ms, _)| expiry_ms.get())
    }
}

/// The records of one memtable.
#[derive(Clone, Debug, Default)]
pub(super) struct Arena {
    chunks: Vec<Pages>,
    /// Words used in the last chunk.
    used: usize,
    records: usize,
}

fn record_words(key_bytes: usize, capacity: usize) -> usize {
    (HEADER_BYTES + key_bytes + capacity).div_ceil(8)
}

/// Returns the size of a record in bytes, including header and padding.
pub(super) fn record_bytes(key_bytes: usize, capacity: usize) -> usize {
    record_words(key_bytes, capacity) * 8
}

impl Arena {
    /// Appends a record and returns its offset, which is never 0. `large_index` is the buffer index of a large value.
    pub fn push(&mut self, kind: RecordKind, key: TreeKey<'_>, payload: &Payload<'_>, large_index: Option<u32>) -> u32 {
        let Payload { version, value, .. } = *payload;
        let capacity = payload.encoded_bytes();
        let words = record_words(key.1.len(), capacity);
        let offset = self.allocate(words);
        self.records += 1;
        let header = RecordHeader {
            version: U64::new(version),
            keyspace: U32::new(key.0.0),
            value: U32::new(large_index.unwrap_or(value.len() as u32)),
            capacity: U32::new(capacity as u32),
            key_bytes: U16::new(u16::try_from(key.1.len()).expect("keys are at most KEY_BYTES_MAX long")),
            kind: kind as u8,
            expires: u8::from(payload.expires()),
        };
        let bytes = &mut self.tail_mut(offset)[..words * 8];
        let (header_bytes, rest) = bytes.split_at_mut(HEADER_BYTES);
        header_bytes.copy_from_slice(header.as_bytes());
        rest[..key.1.len()].copy_from_slice(key.1);
        payload.encode(&mut rest[key.1.len()..]);
        offset
    }

    /// Overwrites a record in place. The payload must fit the record's capacity.
    pub fn overwrite(&mut self, offset: u32, kind: RecordKind, payload: &Payload<'_>) {
        let (header, rest) = RecordHeader::mut_from_prefix(self.tail_mut(offset)).expect("offset points to a record");
        assert!(
            payload.encoded_bytes() <= header.capacity.get() as usize,
            "payload of {} bytes exceeds the record capacity of {}",
            payload.encoded_bytes(),
            header.capacity
        );
        header.version = U64::new(payload.version);
        header.value = U32::new(payload.value.len() as u32);
        header.expires = u8::from(payload.expires());
        header.kind = kind as u8;
        payload.encode(&mut rest[usize::from(header.key_bytes.get())..]);
    }

    /// Marks a record as replaced by a newer one at another offset.
    pub fn mark_superseded(&mut self, offset: u32) {
        let (header, _) = RecordHeader::mut_from_prefix(self.tail_mut(offset)).expect("offset points to a record");
        header.kind = RecordKind::Superseded as u8;
    }

    /// Returns the record at an offset that [`Arena::push`] returned.
    #[inline]
    pub fn at(&self, offset: u32) -> StoredRecord<'_> {
        let (chunk, word) = split_offset(offset);
        let (header, rest) =
            RecordHeader::ref_from_prefix(&self.chunks[chunk].bytes()[word * 8..]).expect("offset points to a record");
        StoredRecord { header, rest }
    }

    /// Prefetches the first cache lines of a record, which cover all of a small record.
    pub fn prefetch(&self, offset: u32) {
        let (chunk, word) = split_offset(offset);
        let words = self.chunks.get(chunk).map_or(&[][..], Pages::words);
        for line in 0..PREFETCH_LINES {
            prefetch(words.get(word + 8 * line));
        }
    }

    /// Returns the offset of the record after `offset` (the first record for `None`), or `None` at the end. Superseded
    /// records are included.
    pub fn next_offset(&self, offset: Option<u32>) -> Option<u32> {
        let (mut chunk, mut word) = offset.map_or((0, 1), |offset| {
            let (chunk, word) = split_offset(offset);
            (chunk, word + self.at(offset).header.words())
        });
        loop {
            let words = self.chunks.get(chunk)?.words().len();
            let taken = if chunk + 1 == self.chunks.len() { self.used } else { words };
            let offset = join_offset(chunk, word);
            // The unused tail of a chunk is zeroed, so its `kind` reads as 0.
            if word + record_words(0, 0) <= taken && self.at(offset).header.kind != 0 {
                return Some(offset);
            }
            chunk += 1;
            word = 0;
        }
    }

    /// Returns the number of records, including superseded ones.
    pub fn records(&self) -> usize {
        self.records
    }

    /// Returns the chunks, so that the caller can free them one at a time.
    pub fn into_chunks(self) -> Vec<Pages> {
        self.chunks
    }

    fn tail_mut(&mut self, offset: u32) -> &mut [u8] {
        let (chunk, word) = split_offset(offset);
        &mut self.chunks[chunk].bytes_mut()[word * 8..]
    }

    /// Allocates `words` in the last chunk, or in a new chunk if they do not fit. Returns their offset.
    fn allocate(&mut self, words: usize) -> u32 {
        assert!(words < 1 << CHUNK_BITS, "record of {words} words does not fit in a chunk");
        if self.chunks.is_empty() {
            self.chunks.push(Pages::zeroed(INITIAL_WORDS.max((words + 1).next_power_of_two())));
            // Offset 0 is reserved.
            self.used = 1;
        }
        let last = self.chunks.len() - 1;
        let size = self.chunks[last].words().len();
        if self.used + words > size {
            let wanted = (self.used + words).next_power_of_two().max(2 * size);
            // Only the first chunk grows by copying. Offsets are relative to the chunk, so they stay valid.
            if last == 0 && wanted <= 1 << FIRST_CHUNK_BITS {
                let mut grown = Pages::zeroed(wanted);
                grown.words_mut()[..self.used].copy_from_slice(&self.chunks[0].words()[..self.used]);
                self.chunks[0] = grown;
            } else {
                assert!(last + 1 < 1 << (32 - CHUNK_BITS), "memtable of {last} chunks exceeds 32-bit offsets");
                // Each new chunk doubles the arena, until the chunks have their full size.
                let bits = CHUNK_BITS.min(FIRST_CHUNK_BITS + last as u32);
                self.chunks.push(Pages::zeroed(words.next_power_of_two().max(1 << bits)));
                self.used = 0;
            }
        }
        let offset = join_offset(self.chunks.len() - 1, self.used);
        self.used += words;
        offset
    }
}

fn split_offset(offset: u32) -> (usize, usize) {
    ((offset >> CHUNK_BITS) as usize, (offset & ((1 << CHUNK_BITS) - 1)) as usize)
}

fn join_offset(chunk: usize, word: usize) -> u32 {
    (chunk as u32) << CHUNK_BITS | word as u32
}
