//! Encoding of the records in a WAL batch, and reassembly of fragmented entries (FORMAT.md §1.3).

use super::{HardState, ReplicaState, ShardState};
use bytes::{Bytes, BytesMut};
use ringkv_wire::codec::{Put, Reader, WireError, variant};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Generation, MemberId, ReplicaId, ShardId, StoreId};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of the header before every record.
pub(crate) const RECORD_HEADER_BYTES: usize = 8;
pub(crate) const FIRST_FRAGMENT: u8 = 1;
pub(crate) const LAST_FRAGMENT: u8 = 2;
pub(crate) const KIND_ENTRY: u8 = 1;
/// Maximum size of a shard's encoded configuration. A shard state record must fit in the smallest batch.
pub(crate) const CONFIG_BYTES_MAX: usize = 4096;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct RecordHeader {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) zero: U16,
    pub(crate) bytes: U32,
}
const _: () = assert!(size_of::<RecordHeader>() == RECORD_HEADER_BYTES);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct HardStateLayout {
    shard: U32,
    generation: U32,
    hard: TermAndVoteLayout,
}
const _: () = assert!(size_of::<HardStateLayout>() == 32);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct TermAndVoteLayout {
    term: U64,
    vote_node: U32,
    vote_store: U16,
    voted: u8,
    zero: u8,
    vote_replica: U64,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ShardStateLayout {
    shard: U32,
    generation: U32,
    state: u8,
    zero: [u8; 7],
    hard: TermAndVoteLayout,
    compacted_index: U64,
    compacted_term: U64,
    flushed_index: U64,
    committed_index: U64,
    config_index: U64,
    kept_index: U64,
    replica: U64,
    config_bytes: U32,
    zero_2: U32,
}
const _: () = assert!(size_of::<ShardStateLayout>() == 104);
const _: () = assert!(std::mem::offset_of!(ShardStateLayout, kept_index) == 80);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RecoveryPointLayout {
    batch: U64,
    segment: U64,
    chain: U32,
    zero: U32,
}
const _: () = assert!(size_of::<RecoveryPointLayout>() == 24);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct CompactedLayout {
    shard: U32,
    zero: U32,
    index: U64,
    term: U64,
}
const _: () = assert!(size_of::<CompactedLayout>() == 24);

/// The last batch that a recovery kept in the older segments. All fields are 0 if no older batch is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The batch number.
    pub batch: u64,
    /// Sequence number of the batch's segment.
    pub segment: u64,
    /// The batch's chain checksum.
    pub chain: u32,
}

/// A record as stored in the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskRecord {
    /// A Raft log entry. Only this kind of record can be split into fragments.
    Entry(Entry),
    /// A shard's term and vote.
    HardState {
        /// The shard that the term and vote belong to.
        shard: ShardId,
        /// The shard's generation.
        generation: Generation,
        /// The new term and vote.
        hard: HardState,
    },
    /// A shard's whole state.
    Shard {
        /// The new state.
        state: ShardState,
        /// Earlier entries of the shard above this index are discarded. `u64::MAX` keeps all entries.
        kept_index: u64,
    },
    /// Removes the shard's state and entries.
    ShardRemoved(ShardId),
    /// Raises a shard's committed index.
    Committed {
        /// The shard whose entries are committed.
        shard: ShardId,
        /// The new committed index.
        index: u64,
    },
    /// The point in the older segments from which this segment continues. Written only by recovery.
    RecoveryPoint(RecoveryPoint),
    /// The last record of a segment header.
    HeaderEnd {
        /// Number of shard states in the header.
        states: u64,
        /// Sequence number of the oldest segment still needed.
        oldest: u64,
        /// Number of the header's first batch.
        first: u64,
    },
    /// Compacts a shard's log.
    Compacted {
        /// The shard whose log is compacted.
        shard: ShardId,
        /// The new compacted index. The log starts at the next index.
        index: u64,
        /// The term of the entry at that index.
        term: u64,
    },
    /// Segments with a lower sequence number are no longer needed.
    OldestSegment(u64),
}

fn encode_hard_state(hard: &HardState) -> TermAndVoteLayout {
    let vote = hard.vote.unwrap_or_default();
    TermAndVoteLayout {
        term: U64::new(hard.term),
        vote_node: U32::new(vote.store.node.0),
        vote_store: U16::new(vote.store.store),
        voted: u8::from(hard.vote.is_some()),
        zero: 0,
        vote_replica: U64::new(vote.replica.0),
    }
}

fn decode_hard_state(l: TermAndVoteLayout) -> Result<HardState, WireError> {
    let store = StoreId::new(l.vote_node.get(), l.vote_store.get());
    let vote = match l.voted {
        0 => None,
        1 => Some(MemberId { store, replica: ReplicaId(l.vote_replica.get()) }),
        got => return Err(WireError::invalid("voted", got)),
    };
    Ok(HardState { term: l.term.get(), vote })
}

impl DiskRecord {
    fn kind(&self) -> u8 {
        match self {
            DiskRecord::Entry(_) => KIND_ENTRY,
            DiskRecord::HardState { .. } => 2,
            DiskRecord::Shard { .. } => 3,
            DiskRecord::ShardRemoved(_) => 4,
            DiskRecord::Committed { .. } => 5,
            DiskRecord::RecoveryPoint(_) => 7,
            DiskRecord::HeaderEnd { .. } => 8,
            DiskRecord::Compacted { .. } => 9,
            DiskRecord::OldestSegment(_) => 10,
        }
    }

    /// Encodes the record, with its header, as a single fragment.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; RECORD_HEADER_BYTES];
        self.encode_body(&mut out);
        let header = RecordHeader {
            kind: self.kind(),
            flags: FIRST_FRAGMENT | LAST_FRAGMENT,
            zero: U16::ZERO,
            bytes: U32::new((out.len() - RECORD_HEADER_BYTES) as u32),
        };
        out[..RECORD_HEADER_BYTES].copy_from_slice(header.as_bytes());
        out
    }

    fn encode_body(&self, out: &mut Vec<u8>) {
        match self {
            DiskRecord::Entry(entry) => entry.encode(out),
            DiskRecord::HardState { shard, generation, hard } => {
                let shard = U32::new(shard.0);
                let generation = U32::new(generation.0);
                out.put_layout(&HardStateLayout { shard, generation, hard: encode_hard_state(hard) });
            }
            DiskRecord::Shard { state, kept_index } => encode_state(state, *kept_index, out),
            DiskRecord::ShardRemoved(shard) => out.put_u32(shard.0),
            DiskRecord::Committed { shard, index } => {
                out.put_u32(shard.0);
                out.put_u64(*index);
            }
            DiskRecord::RecoveryPoint(RecoveryPoint { batch, segment, chain }) => {
                out.put_layout(&RecoveryPointLayout {
                    batch: U64::new(*batch),
                    segment: U64::new(*segment),
                    chain: U32::new(*chain),
                    zero: U32::ZERO,
                })
            }
            DiskRecord::HeaderEnd { states, oldest, first } => {
                [states, oldest, first].into_iter().for_each(|v| out.put_u64(*v));
            }
            DiskRecord::Compacted { shard, index, term } => out.put_layout(&CompactedLayout {
                shard: U32::new(shard.0),
                zero: U32::ZERO,
                index: U64::new(*index),
                term: U64::new(*term),
            }),
            DiskRecord::OldestSegment(segment) => out.put_u64(*segment),
        }
    }

    /// Decodes the body of any record except an entry.
    fn decode(kind: u8, bytes: Bytes) -> Result<DiskRecord, WireError> {
        let mut r = Reader::new(bytes);
        let record = match kind {
            2 => {
                let l: HardStateLayout = r.layout()?;
                let hard = decode_hard_state(l.hard)?;
                DiskRecord::HardState {
                    shard: ShardId(l.shard.get()),
                    generation: Generation(l.generation.get()),
                    hard,
                }
            }
            3 => decode_state(&mut r)?,
            4 => DiskRecord::ShardRemoved(ShardId(r.u32()?)),
            5 => DiskRecord::Committed { shard: ShardId(r.u32()?), index: r.u64()? },
            7 => {
                let l: RecoveryPointLayout = r.layout()?;
                DiskRecord::RecoveryPoint(RecoveryPoint {
                    batch: l.batch.get(),
                    segment: l.segment.get(),
                    chain: l.chain.get(),
                })
            }
            8 => DiskRecord::HeaderEnd { states: r.u64()?, oldest: r.u64()?, first: r.u64()? },
            9 => {
                let l: CompactedLayout = r.layout()?;
                DiskRecord::Compacted { shard: ShardId(l.shard.get()), index: l.index.get(), term: l.term.get() }
            }
            10 => DiskRecord::OldestSegment(r.u64()?),
            got => return Err(WireError::invalid("record kind", got)),
        };
        r.finish()?;
        Ok(record)
    }
}

fn encode_state(state: &ShardState, kept_index: u64, out: &mut Vec<u8>) {
    assert!(state.config.len() <= CONFIG_BYTES_MAX, "{}: configuration exceeds {CONFIG_BYTES_MAX} bytes", state.shard);
    out.put_layout(&ShardStateLayout {
        shard: U32::new(state.shard.0),
        generation: U32::new(state.generation.0),
        state: state.state as u8,
        zero: [0; 7],
        hard: encode_hard_state(&state.hard),
        compacted_index: U64::new(state.compacted_index),
        compacted_term: U64::new(state.compacted_term),
        flushed_index: U64::new(state.flushed_index),
        committed_index: U64::new(state.committed_index),
        config_index: U64::new(state.config_index),
        kept_index: U64::new(kept_index),
        replica: U64::new(state.replica.0),
        config_bytes: U32::new(state.config.len() as u32),
        zero_2: U32::ZERO,
    });
    out.put(&state.config);
}

fn decode_state(r: &mut Reader) -> Result<DiskRecord, WireError> {
    let l: ShardStateLayout = r.layout()?;
    let state: ReplicaState = variant(l.state, "replica state")?;
    let config = Bytes::copy_from_slice(&r.take(l.config_bytes.get() as usize)?);
    let state = ShardState {
        shard: ShardId(l.shard.get()),
        generation: Generation(l.generation.get()),
        replica: ReplicaId(l.replica.get()),
        state,
        hard: decode_hard_state(l.hard)?,
        compacted_index: l.compacted_index.get(),
        compacted_term: l.compacted_term.get(),
        flushed_index: l.flushed_index.get(),
        committed_index: l.committed_index.get(),
        config_index: l.config_index.get(),
        config,
    };
    Ok(DiskRecord::Shard { state, kept_index: l.kept_index.get() })
}

/// A complete record or a fragment of an entry.
pub(crate) enum RecordPart {
    Complete(DiskRecord),
    Fragment { first: bool, last: bool, bytes: Bytes },
}

/// Splits the verified record bytes of a batch into `count` parts.
pub(crate) fn decode_parts(records: Bytes, count: u32) -> Result<Vec<RecordPart>, WireError> {
    let mut r = Reader::new(records);
    let mut out = Vec::with_capacity((count as usize).min(r.remaining() / RECORD_HEADER_BYTES));
    for _ in 0..count {
        let header: RecordHeader = r.layout()?;
        let bytes = r.take(header.bytes.get() as usize)?;
        let first = header.flags & FIRST_FRAGMENT != 0;
        let last = header.flags & LAST_FRAGMENT != 0;
        out.push(match header.kind {
            KIND_ENTRY => RecordPart::Fragment { first, last, bytes },
            kind if first && last => RecordPart::Complete(DiskRecord::decode(kind, bytes)?),
            kind => return Err(WireError::invalid("fragment kind", kind)),
        });
    }
    r.finish()?;
    Ok(out)
}

/// Reassembles entries from fragments. `P` is the position at which an entry started.
pub(crate) struct Assembler<P> {
    pending: Option<(BytesMut, P)>,
}

impl<P> Default for Assembler<P> {
    fn default() -> Assembler<P> {
        Assembler { pending: None }
    }
}

impl<P> Assembler<P> {
    /// Adds the fragment found at `position`. After the last fragment, returns the entry and its start position.
    ///
    /// A first fragment discards any incomplete entry, whose append was interrupted. A fragment without a preceding
    /// first fragment is ignored, because its entry started in a retired segment.
    pub(crate) fn feed(
        &mut self,
        first: bool,
        last: bool,
        bytes: Bytes,
        position: P,
    ) -> Result<Option<(Entry, P)>, WireError> {
        if first {
            self.pending = None;
            if last {
                return Ok(Some((decode_entry(bytes)?, position)));
            }
            self.pending = Some((BytesMut::from(&bytes[..]), position));
            return Ok(None);
        }
        let Some((mut buffer, start)) = self.pending.take() else { return Ok(None) };
        buffer.extend_from_slice(&bytes);
        if last {
            return Ok(Some((decode_entry(buffer.freeze())?, start)));
        }
        self.pending = Some((buffer, start));
        Ok(None)
    }
}

fn decode_entry(bytes: Bytes) -> Result<Entry, WireError> {
    let mut r = Reader::new(bytes);
    let entry = Entry::decode(&mut r)?;
    r.finish()?;
    Ok(entry)
}
