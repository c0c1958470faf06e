//! Incremental RESP framer: finds message boundaries in a stream that arrives in chunks.
//!
//! The framer is safe on untrusted input. It validates each length at its header, allocates nothing for an announced
//! length, and does not recurse. Only an incomplete line is ever scanned again.

use super::ProtocolError;
use crate::commands::integer;
use crate::limits::{ARGUMENTS_MAX, DEPTH_MAX, LINE_BYTES_MAX};
use memchr::memchr;

/// The grammar that the framer accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Arrays of bulk strings, and inline commands.
    Requests,
    /// All RESP2 and RESP3 types.
    Replies,
}

/// The scan state of the current message.
#[derive(Debug)]
pub struct Framer {
    mode: Mode,
    bulk_bytes_max: u64,
    /// Number of elements remaining in each open array, outermost first.
    open_arrays: Vec<u64>,
    /// Bytes remaining in the current bulk string, including its CRLF.
    skip_bytes: u64,
    /// Part of the current message has been consumed.
    in_message: bool,
}

/// The result of [`Framer::scan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanResult {
    /// Number of bytes consumed. The next scan must start after them.
    pub bytes: usize,
    /// Whether the consumed bytes complete a message.
    pub complete: bool,
}

impl Framer {
    /// Creates a framer for commands.
    ///
    /// A command is an inline line, or an array of at most [`ARGUMENTS_MAX`] bulk strings of at most `bulk_bytes_max`
    /// bytes each.
    pub fn requests(bulk_bytes_max: u64) -> Framer {
        Framer { mode: Mode::Requests, bulk_bytes_max, open_arrays: Vec::new(), skip_bytes: 0, in_message: false }
    }

    /// Creates a framer for RESP2 and RESP3 replies. RESP3's streamed types are rejected; no server sends them.
    pub fn replies() -> Framer {
        Framer { mode: Mode::Replies, ..Framer::requests(1 << 40) }
    }

    /// Scans `bytes` up to the end of the current message. They must start at the first byte not yet consumed.
    ///
    /// An incomplete line is not consumed. After a complete message, the framer is ready for the next one.
    ///
    /// # Errors
    /// If the input is not valid RESP or exceeds a limit.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<ScanResult, ProtocolError> {
        let mut at = 0;
        loop {
            if self.skip_bytes > 0 {
                let skipped = usize::try_from(self.skip_bytes).unwrap_or(usize::MAX).min(bytes.len() - at);
                at += skipped;
                self.skip_bytes -= skipped as u64;
                if self.skip_bytes > 0 {
                    return Ok(ScanResult { bytes: at, complete: false });
                }
                if !bytes[..at].ends_with(b"\n") {
                    return Err(ProtocolError::MissingLineEnd);
                }
            } else {
                let rest = bytes.get(at..).unwrap_or_default();
                let end = memchr(b'\n', rest);
                if end.unwrap_or(rest.len()) > LINE_BYTES_MAX {
                    return Err(ProtocolError::LineTooLong);
                }
                let Some(end) = end else { return Ok(ScanResult { bytes: at, complete: false }) };
                self.on_line(rest.get(..end).unwrap_or_default())?;
                at += end + 1;
                if self.skip_bytes > 0 {
                    continue;
                }
            }
            if self.close_arrays() {
                self.in_message = false;
                return Ok(ScanResult { bytes: at, complete: true });
            }
        }
    }

    /// Pops the arrays that have no elements remaining. Returns whether the message is complete.
    fn close_arrays(&mut self) -> bool {
        while self.open_arrays.last() == Some(&0) {
            self.open_arrays.pop();
        }
        self.open_arrays.is_empty()
    }

    /// Processes one line, without its `\n`: an inline command, a scalar, or the header of a string or array.
    fn on_line(&mut self, line: &[u8]) -> Result<(), ProtocolError> {
        let first = !std::mem::replace(&mut self.in_message, true);
        let inline = self.mode == Mode::Requests && first && line.first() != Some(&b'*');
        if inline {
            return Ok(());
        }
        let (&[kind, ref text @ ..], Some(b'\r')) = (line.trim_suffix(b"\r"), line.last()) else {
            return Err(ProtocolError::MissingLineEnd);
        };
        if self.mode == Mode::Requests && !first && kind != b'$' {
            return Err(ProtocolError::Argument(kind));
        }
        // Every value except an attribute counts as one element of the enclosing array.
        if kind != b'|' {
            self.open_arrays.last_mut().into_iter().for_each(|left| *left -= 1);
        }
        match kind {
            b'$' | b'=' | b'!' => self.begin_string(text),
            b'*' | b'~' | b'>' => self.begin_array(text, 1),
            b'%' => self.begin_array(text, 2),
            // An attribute precedes the value that it describes.
            b'|' if self.open_arrays.is_empty() => self.begin_array(text, 2).map(|()| self.attach_attribute()),
            b'|' => self.begin_array(text, 2),
            b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => Ok(()),
            other => Err(ProtocolError::Type(other)),
        }
    }

    /// Counts the value after a top-level attribute as one more element of it, so that both form one message.
    fn attach_attribute(&mut self) {
        self.open_arrays.last_mut().into_iter().for_each(|left| *left += 1);
    }

    fn begin_string(&mut self, text: &[u8]) -> Result<(), ProtocolError> {
        // `integer` rejects leading zeros. Redis would close the connection on them, and all clients share that
        // connection.
        match integer(text) {
            Some(bytes @ 0..) if bytes as u64 <= self.bulk_bytes_max => self.skip_bytes = bytes as u64 + 2,
            Some(-1) if self.mode == Mode::Replies => {}
            _ => return Err(ProtocolError::Length { what: "bulk" }),
        }
        Ok(())
    }

    fn begin_array(&mut self, text: &[u8], elements_per_item: u64) -> Result<(), ProtocolError> {
        let max = if self.mode == Mode::Requests { ARGUMENTS_MAX as i64 } else { 1 << 40 };
        let count = match integer(text) {
            Some(count @ 0..) if count <= max => count as u64,
            Some(-1) => 0,
            _ => return Err(ProtocolError::Length { what: "multibulk" }),
        };
        if self.open_arrays.len() >= DEPTH_MAX {
            return Err(ProtocolError::TooDeep(DEPTH_MAX));
        }
        self.open_arrays.push(count * elements_per_item);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans `stream` in chunks of `chunk_bytes`. Returns the message lengths, and the error that ended the scan.
    fn lengths(mut framer: Framer, stream: &[u8], chunk_bytes: usize) -> (Vec<usize>, Option<ProtocolError>) {
        let mut found = Vec::new();
        let mut start = 0;
        let mut consumed = 0;
        let mut received = 0;
        while received < stream.len() {
            received = (received + chunk_bytes).min(stream.len());
            loop {
                match framer.scan(&stream[consumed..received]) {
                    Err(error) => return (found, Some(error)),
                    Ok(scanned) => consumed += scanned.bytes,
                }
                if framer.in_message || consumed == start {
                    break;
                }
                found.push(consumed - start);
                start = consumed;
            }
        }
        (found, None)
    }

    #[test]
    fn message_boundaries_do_not_depend_on_chunk_size() {
        let requests =
            [&b"*2\r\n$3\r\nGET\r\n$3\r\na\r\n\r\n"[..], b"PING\r\n", b"*0\r\n", b"*1\r\n$0\r\n\r\n", b"*-1\r\n"];
        let replies = [
            &b"+OK\r\n"[..],
            b"$-1\r\n",
            b"*2\r\n$1\r\na\r\n*1\r\n:5\r\n",
            b"%1\r\n+a\r\n_\r\n",
            b"*0\r\n",
            b"|1\r\n+ttl\r\n:5\r\n$1\r\nx\r\n",
            b"*2\r\n|1\r\n+a\r\n+b\r\n:1\r\n:2\r\n",
            b"*-1\r\n",
        ];
        for chunk_bytes in [1, 2, 3, 7, 100] {
            for (framer, messages) in
                [(Framer::requests as fn(u64) -> Framer, &requests[..]), (|_| Framer::replies(), &replies[..])]
            {
                let stream = messages.concat();
                let expected: Vec<usize> = messages.iter().map(|message| message.len()).collect();
                assert_eq!(lengths(framer(100), &stream, chunk_bytes), (expected, None), "chunk size {chunk_bytes}");
            }
        }
    }

    #[test]
    fn malformed_input_is_rejected_at_its_header() {
        let bulk = ProtocolError::Length { what: "bulk" };
        let multibulk = ProtocolError::Length { what: "multibulk" };
        for (bytes, error) in [
            (&b"*1\r\n$-1\r\n"[..], bulk.clone()),
            (b"*1\r\n$101\r\n", bulk.clone()),
            (b"*1\r\n$99999999999999999999999\r\n", bulk.clone()),
            (b"*1\r\n$+3\r\n", bulk.clone()),
            (b"*1\r\n$\r\n", bulk),
            (b"*1048577\r\n", multibulk.clone()),
            (b"*-2\r\n", multibulk.clone()),
            (b"*many\r\n", multibulk),
            (b"*1\r\n*1\r\n", ProtocolError::Argument(b'*')),
            (b"*1\r\n:1\r\n", ProtocolError::Argument(b':')),
            (b"*1\r\n$1\r\nabc", ProtocolError::MissingLineEnd),
            (b"*1\n", ProtocolError::MissingLineEnd),
        ] {
            let found = lengths(Framer::requests(100), bytes, bytes.len());
            assert_eq!(found, (vec![], Some(error)), "{}", bytes.escape_ascii());
        }
        let deep = b"*1\r\n".repeat(DEPTH_MAX + 1);
        assert_eq!(lengths(Framer::replies(), &deep, 1).1, Some(ProtocolError::TooDeep(DEPTH_MAX)));
        let endless = vec![b'x'; LINE_BYTES_MAX + 1];
        assert_eq!(lengths(Framer::requests(100), &endless, 1000).1, Some(ProtocolError::LineTooLong));
    }
}
