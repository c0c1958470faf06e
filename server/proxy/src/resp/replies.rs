//! Splits the byte stream from a Redis server into replies, and parses the reply types that the proxy combines.

use super::ProtocolError;
use super::framer::Framer;
use crate::limits::REPLY_BYTES_MAX;
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

/// One reply from a server.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply<'b> {
    /// The encoded reply.
    Complete(&'b [u8]),
    /// The reply exceeded [`REPLY_BYTES_MAX`] and was discarded as it arrived.
    TooLong,
}

/// Incremental decoder for the replies on one server connection.
#[derive(Debug)]
pub struct ReplyDecoder {
    /// The bytes received of the current, incomplete reply.
    partial: Vec<u8>,
    /// Number of bytes of `partial` that the framer has consumed.
    scanned: usize,
    framer: Framer,
    too_long: bool,
}

impl Default for ReplyDecoder {
    fn default() -> ReplyDecoder {
        ReplyDecoder { partial: Vec::new(), scanned: 0, framer: Framer::replies(), too_long: false }
    }
}

impl ReplyDecoder {
    /// Returns the number of bytes that are buffered of the current, incomplete reply.
    pub fn partial_bytes(&self) -> usize {
        self.partial.len()
    }

    /// Consumes `input` and calls `on_reply` for each reply that it completes. RESP3 push messages are skipped.
    ///
    /// # Errors
    /// If the input is not valid RESP.
    pub fn feed(&mut self, input: &[u8], mut on_reply: impl FnMut(Reply<'_>)) -> Result<(), ProtocolError> {
        // Scan `input` in place, unless it continues an incomplete reply.
        let mut joined = std::mem::take(&mut self.partial);
        let bytes = if joined.is_empty() {
            input
        } else {
            joined.extend_from_slice(input);
            &joined[..]
        };
        let mut start = 0;
        let mut at = self.scanned;
        while at < bytes.len() {
            let scanned = self.framer.scan(bytes.get(at..).unwrap_or_default())?;
            at += scanned.bytes;
            if !scanned.complete {
                break;
            }
            let reply = bytes.get(start..at).unwrap_or_default();
            if std::mem::take(&mut self.too_long) {
                on_reply(Reply::TooLong);
            } else if reply.first() != Some(&b'>') {
                on_reply(Reply::Complete(reply));
            }
            start = at;
        }
        // Drop the scanned bytes of an oversized reply. The framer still finds its end, so later replies are intact.
        self.too_long |= bytes.len() - start > REPLY_BYTES_MAX;
        if self.too_long {
            start = at;
        }
        self.scanned = at - start;
        // Keep the incomplete tail. Reuse the buffer if it is all tail, so a long reply is not copied on every call.
        if joined.is_empty() || start > 0 {
            self.partial = bytes.get(start..).unwrap_or_default().to_vec();
        } else {
            self.partial = joined;
        }
        Ok(())
    }
}

/// Splits an array reply into its encoded elements. Returns `None` if `reply` is not exactly one complete array.
pub fn elements(reply: &[u8]) -> Option<Vec<&[u8]>> {
    let mut framer = Framer::replies();
    let header_len = memchr::memchr(b'\n', reply)? + 1;
    let count = reply.get(1..header_len)?.trim_ascii();
    let mut at = header_len;
    let count: usize = std::str::from_utf8(count).ok().filter(|_| reply.first() == Some(&b'*'))?.parse().ok()?;
    let mut found = Vec::new();
    for _ in 0..count {
        let scanned = framer.scan(reply.get(at..)?).ok().filter(|scanned| scanned.complete)?;
        found.push(reply.get(at..at + scanned.bytes)?);
        at += scanned.bytes;
    }
    (at == reply.len()).then_some(found)
}

/// Returns the contents of a bulk string, or `None` for any other reply.
pub fn bulk(reply: &[u8]) -> Option<&[u8]> {
    let body = reply.strip_prefix(b"$")?.strip_suffix(b"\r\n")?;
    body.get(memchr::memchr(b'\n', body)? + 1..)
}

/// Returns the value of an integer reply, or `None` for any other reply.
pub fn integer(reply: &[u8]) -> Option<i64> {
    match decode_range(reply) {
        Ok(Some((RangeFrame::Integer(number), bytes))) if bytes == reply.len() => Some(number),
        _ => None,
    }
}

/// Returns the text of an error reply, or `None` for any other reply.
pub fn error(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(b"-")?.strip_suffix(b"\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_decoded_in_order_for_any_chunk_size() {
        let stream = b"+OK\r\n$3\r\na\r\n\r\n>2\r\n+invalidate\r\n*0\r\n*2\r\n:1\r\n$-1\r\n:5\r\n";
        let expected = ["+OK\r\n", "$3\r\na\r\n\r\n", "*2\r\n:1\r\n$-1\r\n", ":5\r\n"];
        for chunk_bytes in [1, 3, 10, 100] {
            let mut replies = ReplyDecoder::default();
            let mut found = Vec::new();
            for part in stream.chunks(chunk_bytes) {
                let on_reply = |reply: Reply<'_>| match reply {
                    Reply::Complete(bytes) => found.push(String::from_utf8(bytes.to_vec()).unwrap()),
                    Reply::TooLong => panic!("no reply in this stream exceeds the limit"),
                };
                replies.feed(part, on_reply).unwrap();
            }
            assert_eq!(found, expected, "chunk size {chunk_bytes}");
            assert!(replies.partial.is_empty());
        }
    }

    #[test]
    fn oversized_reply_is_discarded_without_affecting_others() {
        let mut replies = ReplyDecoder::default();
        let mut found = Vec::new();
        let long = REPLY_BYTES_MAX + (1 << 20);
        let mut record = |reply: Reply<'_>| found.push(reply == Reply::TooLong);
        replies.feed(format!("+OK\r\n${long}\r\n").as_bytes(), &mut record).unwrap();
        let chunk = vec![b'x'; 1 << 20];
        for _ in 0..long / chunk.len() {
            replies.feed(&chunk, &mut record).unwrap();
            assert!(replies.partial.len() <= REPLY_BYTES_MAX + chunk.len());
        }
        replies.feed(b"\r\n+OK\r\n", &mut record).unwrap();
        assert_eq!(found, [false, true, false]);
    }

    #[test]
    fn array_integer_and_error_replies_are_parsed() {
        assert_eq!(elements(b"*2\r\n$1\r\na\r\n_\r\n").unwrap(), [&b"$1\r\na\r\n"[..], b"_\r\n"]);
        assert_eq!(elements(b"*1\r\n"), None);
        assert_eq!(elements(b"*1\r\n:1\r\n:2\r\n"), None);
        assert_eq!(elements(b"-ERR\r\n"), None);
        assert_eq!((integer(b":-3\r\n"), integer(b"+OK\r\n")), (Some(-3), None));
        assert_eq!((error(b"-ERR x\r\n"), error(b"+OK\r\n")), (Some(&b"ERR x"[..]), None));
    }
}
