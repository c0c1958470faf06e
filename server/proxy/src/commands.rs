//! The Redis commands on strings, as pure functions: their syntax, their effects and their replies (Redis 7.0).
//!
//! [`parse`] turns a command into a [`Request`]. A sequence of [`Op`]s that must be atomic runs in one of two ways:
//!
//! - [`plan`] translates it into the steps of one ringkv command, which other writers cannot disturb.
//! - [`interpret`] computes its effects from the current values, for sequences that the steps cannot express.

pub mod float;
pub mod glob;
pub mod interpret;
pub mod parse;
pub mod plan;
pub mod script;
pub mod view;

use crate::resp::Version;
use crate::ring::printable;
use bytes::Bytes;
use glob::Pattern;
use ringkv_wire::command::TtlChange;
use ringkv_wire::limits::VALUE_BYTES_MAX;
use std::sync::Arc;
use view::View;

/// Redis' error text for an argument or a value that must be a 64-bit integer.
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// The error text for a reply whose values are too large.
pub const REPLY_TOO_LARGE: &str = "ERR values exceed the proxy's reply size limit; request fewer keys at a time";
/// The error code for something that Redis has and the proxy lacks. Some libraries, such as phpredis, turn `ERR` into
/// a return value that applications take for a result.
pub const UNSUPPORTED: &str = "UNSUPPORTED";

/// Returns the error text for the command `name`, which is not supported in the way that `detail` goes on to say.
pub fn unsupported(name: &[u8], detail: &str) -> String {
    format!("{UNSUPPORTED} {} is not supported {detail}", printable(name).to_uppercase())
}

/// The inputs of a command besides its keys.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The protocol version of the replies.
    pub version: Version,
    /// The proxy's clock, in ms since the Unix epoch.
    pub now_ms: i64,
}

/// A parsed command.
#[derive(Debug, PartialEq, Eq)]
pub enum Request {
    /// A command on the keys that it names.
    Op(Op),
    /// A command on a whole database.
    Sweep(Box<Sweep>),
}

/// A command on the keys that it names. A transaction is a sequence of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// `GET` and the other commands that read one key.
    Read(Bytes, View),
    /// `MGET`: returns the values of several keys.
    Mget(Vec<Bytes>),
    /// `EXISTS` or `TOUCH`: counts the keys that exist. A key that is named twice counts twice.
    Exists(Vec<Bytes>),
    /// `MSET`, or `SET` without options.
    Set(Vec<(Bytes, Bytes)>),
    /// `DEL` or `UNLINK`: removes keys and counts those that existed.
    Remove(Vec<Bytes>),
    /// Any other write to one key.
    Update(Bytes, Box<Update>),
    /// `MSETNX`: writes all pairs if none of the keys exists.
    SetIfAllAbsent(Vec<(Bytes, Bytes)>),
    /// `RENAME` or `RENAMENX`.
    Rename {
        /// The old name and the new name.
        keys: Box<[Bytes; 2]>,
        /// Whether the command replaces a key that has the new name.
        overwrites: bool,
    },
    /// `EVAL` and its variants, or `SCRIPT LOAD`.
    Script(Arc<script::Call>),
    /// A command whose encoded reply is already known, such as one with an invalid option.
    Reply(Bytes),
}

/// A write to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// `SET` with options, `SETNX`, `SETEX`, `PSETEX` or `GETSET`.
    Set {
        /// The new value.
        value: Bytes,
        /// Whether the key must exist (`XX`) or must not exist (`NX`).
        must_exist: Option<bool>,
        /// The new expiry.
        expiry: Expiry,
        /// The form of the reply.
        reply: SetReply,
    },
    /// `INCR`, `INCRBY`, `DECR` or `DECRBY`.
    Increment(i64),
    /// `INCRBYFLOAT`, with its unparsed argument.
    IncrementFloat(Bytes),
    /// `APPEND`.
    Append(Bytes),
    /// `SETRANGE`, with the offset in bytes.
    SetRange(usize, Bytes),
    /// `EXPIRE` and its variants.
    Expire(Expiry, ExpireFlags),
    /// `PERSIST`.
    Persist,
    /// `GETEX`, or `GETDEL`, whose expiry has passed. Redis reports an invalid expiry only if the key exists.
    GetAndExpire(Result<Expiry, String>),
}

/// The reply to a variant of `SET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetReply {
    /// `OK` if the value was written, and otherwise null.
    Status,
    /// 1 if the value was written, and otherwise 0.
    Flag,
    /// The previous value.
    OldValue,
}

/// The expiry that a command gives to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The expiry stays as it is.
    Keep,
    /// The key never expires.
    Never,
    /// The key expires after this many ms.
    After(i64),
    /// The key expires at this time, in ms since the Unix epoch.
    At(i64),
}

impl Expiry {
    /// Returns the ms from `now_ms` until the expiry, which can be negative, or `None` if it names no time.
    pub fn remaining_ms(self, now_ms: i64) -> Option<i64> {
        match self {
            Expiry::Keep | Expiry::Never => None,
            Expiry::After(ms) => Some(ms),
            Expiry::At(ms) => Some(ms.saturating_sub(now_ms)),
        }
    }

    /// Returns the change of the TTL, or `None` if the expiry has passed and the key must be deleted.
    pub fn ttl_change(self, now_ms: i64) -> Option<TtlChange> {
        match self.remaining_ms(now_ms) {
            None if self == Expiry::Keep => Some(TtlChange::Keep),
            None => Some(TtlChange::Clear),
            Some(ms) => (ms > 0).then_some(TtlChange::Set(ms.unsigned_abs())),
        }
    }
}

/// The conditions of `EXPIRE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpireFlags {
    /// Whether the key must have a TTL (`XX`) or must not have one (`NX`).
    pub must_have_ttl: Option<bool>,
    /// How the new expiry must compare with the current one (`GT` or `LT`). A key without a TTL expires last.
    pub order: Option<std::cmp::Ordering>,
}

/// A command that scans a database.
#[derive(Debug, PartialEq, Eq)]
pub enum Sweep {
    /// `SCAN`.
    Scan {
        /// 0, or the cursor of an earlier reply.
        cursor: u64,
        /// The keys to return.
        pattern: Pattern,
        /// The number of keys to examine, at least 1.
        count: usize,
        /// Whether `TYPE` names another type than `string`, so that no key matches.
        wants_other_type: bool,
    },
    /// `KEYS`.
    Keys(Pattern),
    /// `DBSIZE`.
    Count,
    /// `FLUSHDB`.
    Flush,
    /// `FLUSHALL`.
    FlushAll,
}

impl Op {
    /// Returns the keys in the order of the arguments, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (keys, pairs): (&[Bytes], &[(Bytes, Bytes)]) = match self {
            Op::Read(key, _) | Op::Update(key, _) => (std::slice::from_ref(key), &[]),
            Op::Mget(keys) | Op::Exists(keys) | Op::Remove(keys) => (keys, &[]),
            Op::Rename { keys, .. } => (&keys[..], &[]),
            Op::Set(pairs) | Op::SetIfAllAbsent(pairs) => (&[], pairs),
            Op::Script(call) => (&call.keys, &[]),
            Op::Reply(_) => (&[], &[]),
        };
        keys.iter().chain(pairs.iter().map(|(key, _)| key))
    }

    /// Returns the keys of a command that only reads, and nothing for any other.
    pub fn read_keys(&self) -> &[Bytes] {
        match self {
            Op::Read(key, _) => std::slice::from_ref(key),
            Op::Mget(keys) | Op::Exists(keys) => keys,
            _ => &[],
        }
    }

    /// Returns whether the command cannot write.
    pub fn is_read(&self) -> bool {
        self.is_lookup() || matches!(self, Op::Reply(_))
    }

    /// Returns whether the operation only looks up its [keys](Op::read_keys).
    pub fn is_lookup(&self) -> bool {
        matches!(self, Op::Read(..) | Op::Mget(_) | Op::Exists(_))
    }

    /// Returns whether the reply to a [lookup](Op::is_lookup) depends on the values of its keys.
    pub fn needs_values(&self) -> bool {
        !matches!(self, Op::Exists(_) | Op::Read(_, View::Type | View::Ttl(_) | View::ExpireTime(_)))
    }

    /// Returns the size of the keys and values among the arguments.
    pub fn argument_bytes(&self) -> usize {
        match self {
            Op::Script(call) => call.argument_bytes(),
            Op::Reply(reply) => reply.len(),
            _ => self.keys().chain(self.values()).map(Bytes::len).sum(),
        }
    }

    /// Returns the most bytes by which a `SETRANGE` pads its value. A request of 50 bytes can create one of 16 MiB.
    pub fn padding_bytes(&self) -> usize {
        match self {
            Op::Update(_, update) if let Update::SetRange(offset @ ..VALUE_BYTES_MAX, _) = **update => offset,
            _ => 0,
        }
    }

    /// Returns the number of stored values that the proxy needs for the reply.
    pub fn values_returned(&self) -> usize {
        match self {
            Op::Update(_, update) => {
                usize::from(matches!(**update, Update::GetAndExpire(_) | Update::Set { reply: SetReply::OldValue, .. }))
            }
            Op::Script(_) => 1,
            _ => self.read_keys().len(),
        }
    }

    /// Returns the values among the arguments.
    pub fn values(&self) -> impl Iterator<Item = &Bytes> {
        let (value, pairs): (_, &[(Bytes, Bytes)]) = match self {
            Op::Set(pairs) | Op::SetIfAllAbsent(pairs) => (None, pairs),
            Op::Update(_, update) => match &**update {
                Update::Set { value, .. } | Update::Append(value) | Update::SetRange(_, value) => (Some(value), &[]),
                _ => (None, &[]),
            },
            _ => (None, &[]),
        };
        value.into_iter().chain(pairs.iter().map(|(_, value)| value))
    }
}

/// Parses a decimal integer as Redis does: without a plus sign, spaces or leading zeros, and not `-0`.
pub fn integer(text: &[u8]) -> Option<i64> {
    match text {
        b"0" => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if text.len() <= 20 => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// Copies the command name `name` to `buffer` in upper case. Returns `None` if it does not fit.
pub fn uppercase<'b>(name: &[u8], buffer: &'b mut [u8]) -> Option<&'b [u8]> {
    let upper = buffer.get_mut(..name.len())?;
    upper.copy_from_slice(name);
    upper.make_ascii_uppercase();
    Some(upper)
}
