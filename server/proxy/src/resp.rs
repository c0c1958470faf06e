//! The Redis serialization protocol (RESP2 and RESP3): framing, decoding and encoding.
//!
//! [`framer`] finds message boundaries incrementally, and the `redis-protocol` crate decodes only complete messages.
//! That decoder alone would restart on each chunk of a long message, which takes quadratic time. It also recurses into
//! nested arrays, so a peer could overflow the stack.

pub mod framer;
pub mod inline;
pub mod replies;
pub mod requests;
pub mod write;

/// The protocol version of a connection, selected with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// RESP2, the initial version of every connection.
    #[default]
    Two,
    /// RESP3, which adds types such as maps and a dedicated null.
    Three,
}

/// Input that is not valid RESP or exceeds a limit. The connection must be closed after this error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// A length or count is not a number, is negative, or is too large.
    #[error("invalid {what} length")]
    Length {
        /// The kind of length, in Redis' terms: `bulk` or `multibulk`.
        what: &'static str,
    },
    /// A command argument is not a bulk string. Holds its type byte.
    #[error("expected '$', got '{}'", char::from(*.0).escape_default())]
    Argument(u8),
    /// A reply has an unknown type byte.
    #[error("unknown reply type '{}'", char::from(*.0).escape_default())]
    Type(u8),
    /// A line is longer than [`LINE_BYTES_MAX`](crate::limits::LINE_BYTES_MAX).
    #[error("too big inline request")]
    LineTooLong,
    /// A line or bulk string lacks its terminator.
    #[error("expected CRLF")]
    MissingLineEnd,
    /// Arrays are nested too deeply. Holds the limit.
    #[error("arrays are nested deeper than {0} levels")]
    TooDeep(usize),
    /// A command is too large. Holds the limit in bytes.
    #[error("command exceeds the limit of {0} bytes")]
    CommandTooLarge(usize),
    /// An inline command has an unclosed or misplaced quote, or an invalid escape.
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The decoder rejected a command that the framer accepted.
    #[error("cannot decode the command")]
    Undecodable,
}
