//! The messages of two-phase commit between shard leaders (PROTOCOL.md §6.18). Any of them may be lost or repeated.

use super::log::{AttemptId, Part};
use super::{RowDigest, decode_bytes, decode_flag, decode_list, encode_bytes, encode_list};
use crate::codec::{Put, Reader, WireError};
use crate::command::Abort;
use crate::ids::{ShardId, StoreId};
use crate::limits;
use crate::status::Status;
use bytes::Bytes;

/// A message about one attempt, from the leader of one shard to the leader of another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sending shard.
    pub from: ShardId,
    /// The receiving shard.
    pub to: ShardId,
    /// The attempt.
    pub id: AttemptId,
    /// The message type and its fields.
    pub body: Body,
}

/// The type and fields of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Asks a shard that has been silent whether it has a leader. The reply is `Pending`.
    Probe,
    /// Asks a participant to lock and evaluate its part. The reply is a `Vote`, or `Pending` for a repetition.
    Prepare {
        /// The epoch of the coordinator's map.
        epoch: u64,
        /// Whether the part waits for conflicting locks.
        waits: bool,
        /// The part.
        part: Part,
    },
    /// A part that may wait has its locks. Its `Vote` follows once its record is applied.
    Granted,
    /// A participant's answer to `Prepare`.
    Vote(Vote),
    /// Asks a participant whether its log time is still below `expiry_ms`.
    CheckExpiry {
        /// The earliest expiry of its vote, in ms of log time.
        expiry_ms: u64,
    },
    /// The reply to `CheckExpiry`.
    ExpiryChecked {
        /// Whether a key that the part has read may have expired.
        has_expired: bool,
    },
    /// Tells a participant the outcome. It acknowledges only a commit.
    Resolve {
        /// The index of the entry whose part commits, or 0 to discard the part.
        commit_index: u64,
    },
    /// The participant has applied a `Resolve` that commits.
    Resolved,
    /// Asks the coordinating shard for the outcome. The reply is `Resolve` or `Pending`.
    Inquire,
    /// The sender leads its shard, and has no answer yet.
    Pending,
    /// The sending store does not lead the shard `from`.
    Redirect {
        /// The leader, if the store knows it.
        leader: Option<StoreId>,
    },
    /// Asks a store to forward a message to a leader that the sender has no link to.
    Relay {
        /// The presumed leader.
        to: StoreId,
        /// The message, which is no `Relay`, `Relayed` or `NoLink`.
        body: Box<Body>,
    },
    /// A forwarded message.
    Relayed {
        /// The store that has sent the `Relay`.
        from: StoreId,
        /// The message, which is no `Relay`, `Relayed` or `NoLink`.
        body: Box<Body>,
    },
    /// The sending store has not forwarded a `Relay`.
    NoLink {
        /// The store to which it has no working link.
        to: StoreId,
    },
}

/// A participant's answer to a `Prepare`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Vote {
    /// The part is evaluated.
    Evaluated(PartResult),
    /// The part does not wait, and another request holds or awaits one of its locks.
    Conflict,
    /// The participant cannot take the part. The client gets this status.
    Refused(Status),
}

/// The result of evaluating a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartResult {
    /// The index of the entry that has prepared the part. It is 0 if a condition has failed without an entry.
    pub index: u64,
    /// The earliest expiry among the keys and rows that the part has read, or [`NEVER_MS`](crate::value::NEVER_MS).
    pub expiry_ms: u64,
    /// For each command, its encoded step results or its failure. The list may end at a failed condition.
    pub commands: Vec<Result<Bytes, Abort>>,
    /// For each range, the shard's rows. The count stops soon after it exceeds that of the range's condition.
    pub ranges: Vec<RowDigest>,
}

impl Body {
    /// Returns whether the sender repeats the message until it gets a reply.
    pub fn awaits_reply(&self) -> bool {
        match self {
            Body::Probe | Body::Prepare { .. } | Body::CheckExpiry { .. } | Body::Inquire => true,
            Body::Resolve { commit_index } => *commit_index > 0,
            Body::Granted | Body::Vote(_) | Body::ExpiryChecked { .. } => false,
            Body::Resolved | Body::Pending | Body::Redirect { .. } | Body::NoLink { .. } => false,
            Body::Relay { body, .. } | Body::Relayed { body, .. } => body.awaits_reply(),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Body::Probe => out.put_u8(1),
            Body::Prepare { epoch, waits, part } => {
                out.put(&[2, u8::from(*waits)]);
                out.put_u64(*epoch);
                part.encode(out);
            }
            Body::Vote(Vote::Evaluated(result)) => {
                out.put_u8(3);
                result.encode(out);
            }
            Body::Vote(Vote::Conflict) => out.put_u8(4),
            Body::Vote(Vote::Refused(status)) => out.put(&[5, *status as u8]),
            Body::CheckExpiry { expiry_ms } => {
                out.put_u8(6);
                out.put_u64(*expiry_ms);
            }
            Body::ExpiryChecked { has_expired } => out.put(&[7, u8::from(*has_expired)]),
            Body::Resolve { commit_index } => {
                out.put_u8(8);
                out.put_u64(*commit_index);
            }
            Body::Resolved => out.put_u8(9),
            Body::Inquire => out.put_u8(10),
            Body::Pending => out.put_u8(11),
            Body::Redirect { leader } => {
                out.put(&[12, u8::from(leader.is_some())]);
                leader.iter().for_each(|leader| leader.encode(out));
            }
            Body::Granted => out.put_u8(13),
            Body::Relay { to: store, body } | Body::Relayed { from: store, body } => {
                out.put_u8(if matches!(self, Body::Relay { .. }) { 14 } else { 15 });
                store.encode(out);
                body.encode(out);
            }
            Body::NoLink { to } => {
                out.put_u8(16);
                to.encode(out);
            }
        }
    }
}

impl Message {
    /// Returns the reply to this message.
    pub fn reply(&self, body: Body) -> Message {
        Message { from: self.to, to: self.from, id: self.id, body }
    }

    /// Appends the message to `out`. The body of a frame is a concatenation of messages.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.from.0);
        out.put_u32(self.to.0);
        self.id.encode(out);
        self.body.encode(out);
    }

    /// Decodes the messages of a frame.
    ///
    /// # Errors
    /// Fails if there is no message, or one is malformed or violates a limit.
    pub fn decode_all(body: Bytes) -> Result<Vec<Message>, WireError> {
        let mut r = Reader::new(body);
        let mut all = Vec::new();
        while all.is_empty() || r.remaining() > 0 {
            let from = ShardId(r.u32()?);
            let to = ShardId(r.u32()?);
            let id = AttemptId::decode(&mut r)?;
            all.push(Message { from, to, id, body: decode_body(&mut r, false)? });
        }
        Ok(all)
    }
}

fn decode_body(r: &mut Reader, is_inner: bool) -> Result<Body, WireError> {
    Ok(match r.u8()? {
        1 => Body::Probe,
        2 => Body::Prepare { waits: decode_flag(r)?, epoch: r.u64()?, part: Part::decode(r)? },
        3 => Body::Vote(Vote::Evaluated(PartResult::decode(r)?)),
        4 => Body::Vote(Vote::Conflict),
        5 => {
            let code = r.u8()?;
            let status = Status::from_u8(code).ok_or(WireError::invalid("status", code))?;
            Body::Vote(Vote::Refused(status))
        }
        6 => Body::CheckExpiry { expiry_ms: r.u64()? },
        7 => Body::ExpiryChecked { has_expired: decode_flag(r)? },
        8 => Body::Resolve { commit_index: r.u64()? },
        9 => Body::Resolved,
        10 => Body::Inquire,
        11 => Body::Pending,
        12 => Body::Redirect { leader: if decode_flag(r)? { Some(StoreId::decode(r)?) } else { None } },
        13 => Body::Granted,
        14 if !is_inner => Body::Relay { to: StoreId::decode(r)?, body: Box::new(decode_body(r, true)?) },
        15 if !is_inner => Body::Relayed { from: StoreId::decode(r)?, body: Box::new(decode_body(r, true)?) },
        16 if !is_inner => Body::NoLink { to: StoreId::decode(r)? },
        got => return Err(WireError::invalid("transaction message", got)),
    })
}

impl PartResult {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.index);
        out.put_u64(self.expiry_ms);
        encode_list(&self.commands, out, |result, out| {
            out.put_u8(u8::from(result.is_err()));
            encode_bytes(&result.clone().unwrap_or_else(|abort| abort.encode()), out);
        });
        encode_list(&self.ranges, out, |rows, out| rows.encode(out));
    }

    fn decode(r: &mut Reader) -> Result<PartResult, WireError> {
        let index = r.u64()?;
        let expiry_ms = r.u64()?;
        let commands = decode_list(r, limits::TRANSACTION_ITEMS_MAX, |r| {
            let has_failed = decode_flag(r)?;
            let output = decode_bytes(r)?;
            Ok(if has_failed { Err(Abort::decode(output, 0)?) } else { Ok(output) })
        })?;
        let ranges = decode_list(r, limits::TRANSACTION_RANGES_MAX, RowDigest::decode)?;
        Ok(PartResult { index, expiry_ms, commands, ranges })
    }
}
