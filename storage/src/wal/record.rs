//! Encoding of the records in a WAL batch, and reassembly of fragmented entries (FORMAT.md §1.3).

use super::{HardState, ShardState};
use bytes::{Bytes, BytesMut};
use ringkv_wire::codec::{Put, Reader, WireError, decode_exact};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Generation, MemberId, ReplicaId, ShardId, StoreId};
use zerocopy::little_endian::{U16, U32};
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

fn encode_hard_state(hard: &HardState, out: &mut Vec<u8>) {
    let vote = hard.vote.unwrap_or_default();
    out.put_u64(hard.term);
    vote.store.encode(out);
    out.put(&[hard.vote.is_some().into(), 0]);
    out.put_u64(vote.replica.0);
}

fn decode_hard_state(r: &mut Reader) -> Result<HardState, WireError> {
    let term = r.u64()?;
    let store = StoreId::decode(r)?;
    let has_voted: bool = r.variant("voted")?;
    r.skip(1)?;
    let replica = ReplicaId(r.u64()?);
    Ok(HardState { term, vote: has_voted.then_some(MemberId { store, replica }) })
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
        let start = out.len();
        match self {
            DiskRecord::Entry(entry) => entry.encode(out),
            DiskRecord::HardState { shard, generation, hard } => {
                out.put_u32(shard.0);
                out.put_u32(generation.0);
                encode_hard_state(hard, out);
                assert_eq!(out.len() - start, 32);
            }
            DiskRecord::Shard { state, kept_index } => encode_state(state, *kept_index, out),
            DiskRecord::ShardRemoved(shard) => out.put_u32(shard.0),
            DiskRecord::Committed { shard, index } => {
                out.put_u32(shard.0);
                out.put_u64(*index);
            }
            DiskRecord::RecoveryPoint(RecoveryPoint { batch, segment, chain }) => {
                out.put_u64(*batch);
                out.put_u64(*segment);
                out.put_u32(*chain);
                out.put_u32(0);
                assert_eq!(out.len() - start, 24);
            }
            DiskRecord::HeaderEnd { states, oldest, first } => {
                [states, oldest, first].into_iter().for_each(|v| out.put_u64(*v));
            }
            DiskRecord::Compacted { shard, index, term } => {
                out.put_u32(shard.0);
                out.put_u32(0);
                out.put_u64(*index);
                out.put_u64(*term);
                assert_eq!(out.len() - start, 24);
            }
            DiskRecord::OldestSegment(segment) => out.put_u64(*segment),
        }
    }

    /// Decodes the body of any record except an entry.
    fn decode(kind: u8, bytes: Bytes) -> Result<DiskRecord, WireError> {
        let mut r = Reader::new(bytes);
        let record = match kind {
            2 => DiskRecord::HardState {
                shard: ShardId(r.u32()?),
                generation: Generation(r.u32()?),
                hard: decode_hard_state(&mut r)?,
            },
            3 => decode_state(&mut r)?,
            4 => DiskRecord::ShardRemoved(ShardId(r.u32()?)),
            5 => DiskRecord::Committed { shard: ShardId(r.u32()?), index: r.u64()? },
            7 => {
                let point = RecoveryPoint { batch: r.u64()?, segment: r.u64()?, chain: r.u32()? };
                r.skip(4)?;
                DiskRecord::RecoveryPoint(point)
            }
            8 => DiskRecord::HeaderEnd { states: r.u64()?, oldest: r.u64()?, first: r.u64()? },
            9 => {
                let shard = ShardId(r.u32()?);
                r.skip(4)?;
                DiskRecord::Compacted { shard, index: r.u64()?, term: r.u64()? }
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
    let start = out.len();
    out.put_u32(state.shard.0);
    out.put_u32(state.generation.0);
    out.put_u8(state.state as u8);
    out.put(&[0; 7]);
    encode_hard_state(&state.hard, out);
    out.put_u64(state.compacted_index);
    out.put_u64(state.compacted_term);
    out.put_u64(state.flushed_index);
    out.put_u64(state.committed_index);
    out.put_u64(state.config_index);
    assert_eq!(out.len() - start, 80);
    out.put_u64(kept_index);
    out.put_u64(state.replica.0);
    out.put_u32(state.config.len() as u32);
    out.put_u32(0);
    assert_eq!(out.len() - start, 104);
    out.put(&state.config);
}

fn decode_state(r: &mut Reader) -> Result<DiskRecord, WireError> {
    let mut state = ShardState::new_voter(ShardId(r.u32()?), Generation(r.u32()?));
    state.state = r.variant("replica state")?;
    r.skip(7)?;
    state.hard = decode_hard_state(r)?;
    state.compacted_index = r.u64()?;
    state.compacted_term = r.u64()?;
    state.flushed_index = r.u64()?;
    state.committed_index = r.u64()?;
    state.config_index = r.u64()?;
    let kept_index = r.u64()?;
    state.replica = ReplicaId(r.u64()?);
    let config_bytes = r.u32()? as usize;
    r.skip(4)?;
    state.config = Bytes::copy_from_slice(&r.take(config_bytes)?);
    Ok(DiskRecord::Shard { state, kept_index })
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
#[derive(Default)]
pub(crate) struct Assembler<P> {
    pending: Option<(BytesMut, P)>,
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
                return Ok(Some((decode_exact(bytes, Entry::decode)?, position)));
            }
            self.pending = Some((BytesMut::from(&bytes[..]), position));
            return Ok(None);
        }
        let Some((mut buffer, start)) = self.pending.take() else { return Ok(None) };
        buffer.extend_from_slice(&bytes);
        if last {
            return Ok(Some((decode_exact(buffer.freeze(), Entry::decode)?, start)));
        }
        self.pending = Some((buffer, start));
        Ok(None)
    }
}
