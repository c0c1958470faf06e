//! Records one behind the other, in chunks; a place names one for as long as the memtable lives.

use crate::key::{NEVER_MS, TreeKey};
use crate::util::pages::{PagePool, Pages};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::prefetch::prefetch;
use std::rc::Rc;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// log2 of a chunk's words: 2 MiB, one huge page.
const CHUNK_BITS: u32 = 18;
/// The first chunk begins with so many words, and doubles: most trees are small.
const INITIAL_WORDS: usize = 64;

/// Cache lines of a record that are fetched ahead of its reading.
const PREFETCH_LINES: usize = 3;

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    Value,
    /// The value is a block of its own; the record holds its number.
    Large,
    Tombstone,
    /// A newer record of the key stands elsewhere.
    Superseded,
}

/// In front of key and value.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RecordHeader {
    pub version: U64,
    pub keyspace: U32,
    /// Bytes of the value, or the number of the block it is.
    pub value: U32,
    /// Bytes there is room for.
    pub capacity: U32,
    pub key_bytes: U16,
    /// 0: here nothing was written yet.
    kind: u8,
    /// Whether an expiry stands in front of the value.
    expires: u8,
}
/// Bytes of an expiry.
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

    fn set_kind(&mut self, kind: RecordKind) {
        self.kind = match kind {
            RecordKind::Value => 1,
            RecordKind::Large => 2,
            RecordKind::Tombstone => 3,
            RecordKind::Superseded => 4,
        };
    }

    fn expiry_bytes(&self) -> usize {
        if self.expires == 0 { 0 } else { EXPIRY_BYTES }
    }

    fn words(&self) -> usize {
        record_words(usize::from(self.key_bytes.get()), self.capacity.get() as usize)
    }
}

/// What a record says.
#[derive(Clone, Copy, Debug)]
pub(super) struct Payload<'w> {
    pub version: u64,
    /// The bytes that stand in the record.
    pub value: &'w [u8],
    pub expiry_ms: u64,
}

impl Payload<'_> {
    fn expires(&self) -> bool {
        self.expiry_ms != NEVER_MS
    }

    /// Bytes behind the key.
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

/// A record where it stands.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredRecord<'m> {
    pub header: &'m RecordHeader,
    /// Key, value, and what room is left.
    rest: &'m [u8],
}

impl<'m> StoredRecord<'m> {
    pub fn key(&self) -> TreeKey<'m> {
        (KeyspaceId(self.header.keyspace.get()), &self.rest[..usize::from(self.header.key_bytes.get())])
    }

    /// The value's bytes, of a record that holds them.
    pub fn value(&self) -> &'m [u8] {
        let from = usize::from(self.header.key_bytes.get()) + self.header.expiry_bytes();
        &self.rest[from..from + self.header.value.get() as usize]
    }

    /// When it expires, log time, ms.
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
    /// Words of the last chunk that are taken.
    used: usize,
    /// What the first chunk lacks of a whole one, words.
    stagger_words: usize,
    /// Where chunks come from.
    pool: Rc<PagePool>,
}

fn record_words(key_bytes: usize, capacity: usize) -> usize {
    (HEADER_BYTES + key_bytes + capacity).div_ceil(8)
}

/// What a record takes, bytes.
pub(super) fn record_bytes(key_bytes: usize, capacity: usize) -> usize {
    record_words(key_bytes, capacity) * 8
}

impl Arena {
    /// Empty. The system clears a huge page at its first touch, which takes up to milliseconds, and the trees of a store grow
    /// side by side: so that they do not come to a fresh chunk in the same turn, each begins with a chunk of another length.
    pub fn new(number: u32, pool: Rc<PagePool>) -> Arena {
        let stagger = number.wrapping_mul(0x9e37_79b9) >> (33 - CHUNK_BITS);
        Arena { stagger_words: stagger as usize, pool, ..Arena::default() }
    }

    /// Writes a record; its place is never 0. `what.value` are its bytes, `number` stands for them when they are a block of its own.
    pub fn push(&mut self, kind: RecordKind, key: TreeKey<'_>, payload: &Payload<'_>, large_index: Option<u32>) -> u32 {
        let Payload { version, value, .. } = *payload;
        let capacity = payload.encoded_bytes();
        let words = record_words(key.1.len(), capacity);
        let offset = self.allocate(words);
        let mut header = RecordHeader {
            version: U64::new(version),
            keyspace: U32::new(key.0.0),
            value: U32::new(large_index.unwrap_or(value.len() as u32)),
            capacity: U32::new(capacity as u32),
            key_bytes: U16::new(u16::try_from(key.1.len()).expect("a key is no longer than KEY_BYTES_MAX")),
            kind: 0,
            expires: u8::from(payload.expires()),
        };
        header.set_kind(kind);
        let bytes = &mut self.tail_mut(offset)[..words * 8];
        let (front, rest) = bytes.split_at_mut(HEADER_BYTES);
        front.copy_from_slice(header.as_bytes());
        rest[..key.1.len()].copy_from_slice(key.1);
        payload.encode(&mut rest[key.1.len()..]);
        offset
    }

    /// Writes another version into a record that has the room.
    pub fn overwrite(&mut self, offset: u32, kind: RecordKind, payload: &Payload<'_>) {
        let (header, rest) = RecordHeader::mut_from_prefix(self.tail_mut(offset)).expect("a place is a record's");
        assert!(
            payload.encoded_bytes() <= header.capacity.get() as usize,
            "{} bytes into {}",
            payload.encoded_bytes(),
            header.capacity
        );
        header.version = U64::new(payload.version);
        header.value = U32::new(payload.value.len() as u32);
        header.expires = u8::from(payload.expires());
        header.set_kind(kind);
        payload.encode(&mut rest[usize::from(header.key_bytes.get())..]);
    }

    /// A newer record stands elsewhere.
    pub fn mark_superseded(&mut self, offset: u32) {
        RecordHeader::mut_from_prefix(self.tail_mut(offset))
            .expect("a place is a record's")
            .0
            .set_kind(RecordKind::Superseded);
    }

    /// The record at a place that [`Arena::push`] gave.
    pub fn at(&self, offset: u32) -> StoredRecord<'_> {
        let (chunk, word) = split_offset(offset);
        let (header, rest) =
            RecordHeader::ref_from_prefix(&self.chunks[chunk].bytes()[word * 8..]).expect("a place is a record's");
        StoredRecord { header, rest }
    }

    /// Fetches a record's first lines: all of one with a small value.
    pub fn prefetch(&self, offset: u32) {
        let (chunk, word) = split_offset(offset);
        let words = self.chunks.get(chunk).map_or(&[][..], Pages::words);
        for line in 0..PREFETCH_LINES {
            prefetch(words.get(word + 8 * line));
        }
    }

    /// The place behind `place`, or the first; none at the end. Void records too.
    pub fn next_offset(&self, offset: Option<u32>) -> Option<u32> {
        let (mut chunk, mut word) = offset.map_or((0, 1), |offset| {
            let (chunk, word) = split_offset(offset);
            (chunk, word + self.at(offset).header.words())
        });
        loop {
            let words = self.chunks.get(chunk)?.words().len();
            let taken = if chunk + 1 == self.chunks.len() { self.used } else { words };
            let offset = join_offset(chunk, word);
            // What a chunk's end was too small for is zeros.
            if word + record_words(0, 0) <= taken && self.at(offset).header.kind != 0 {
                return Some(offset);
            }
            (chunk, word) = (chunk + 1, 0);
        }
    }

    /// Gives the chunks away, to be freed one by one, and the pool they came from.
    pub fn into_chunks(self) -> (Vec<Pages>, Rc<PagePool>) {
        (self.chunks, self.pool)
    }

    fn tail_mut(&mut self, offset: u32) -> &mut [u8] {
        let (chunk, word) = split_offset(offset);
        &mut self.chunks[chunk].bytes_mut()[word * 8..]
    }

    /// Takes words in the last chunk, or in another one.
    fn allocate(&mut self, words: usize) -> u32 {
        assert!(words < 1 << CHUNK_BITS, "a record of {words} words");
        if self.chunks.is_empty() {
            self.chunks.push(Pages::zeroed(INITIAL_WORDS.max((words + 1).next_power_of_two())));
            // Place 0 is nobody's.
            self.used = 1;
        }
        let last = self.chunks.len() - 1;
        let size = self.chunks[last].words().len();
        if self.used + words > size {
            let wanted = (self.used + words).next_power_of_two().max(2 * size);
            let first_words = (1 << CHUNK_BITS) - self.stagger_words;
            if last == 0 && size < first_words && self.used + words <= first_words {
                let wanted = wanted.min(first_words);
                let mut grown = self.pool.take(wanted);
                grown.words_mut()[..self.used].copy_from_slice(&self.chunks[0].words()[..self.used]);
                self.chunks[0] = grown;
            } else {
                assert!(last + 1 < 1 << (32 - CHUNK_BITS), "a memtable of {last} chunks");
                self.chunks.push(self.pool.take(1 << CHUNK_BITS));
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
