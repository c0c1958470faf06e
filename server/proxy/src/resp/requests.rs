//! Splits the byte stream from a client into commands.

use super::framer::Framer;
use super::{ProtocolError, inline};
use crate::limits::{COMMAND_BYTES_MAX, SMALL_BYTES};
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;
use smallvec::SmallVec;

/// A complete command, borrowed from the decoder.
#[derive(Debug)]
pub struct Command<'b> {
    /// The command encoded as a RESP array, even if it was sent inline.
    pub raw: &'b [u8],
    args: Args<'b>,
}

type Args<'b> = SmallVec<&'b [u8], 8>;

impl<'b> Command<'b> {
    /// Returns the command name, in the case that the client used.
    pub fn name(&self) -> &'b [u8] {
        self.arg(0).unwrap_or_default()
    }

    /// Returns argument `at`. Argument 0 is the command name.
    pub fn arg(&self, at: usize) -> Option<&'b [u8]> {
        self.args.get(at).copied()
    }

    /// Returns all arguments, starting with the command name.
    pub fn args(&self) -> &[&'b [u8]] {
        &self.args
    }
}

/// Incremental decoder that buffers a client's input until commands are complete.
#[derive(Debug)]
pub struct RequestDecoder {
    bytes: Vec<u8>,
    /// Offset in `bytes` of the current command.
    start: usize,
    /// Offset in `bytes` up to which the framer has consumed the input.
    scanned: usize,
    framer: Framer,
}

impl Default for RequestDecoder {
    fn default() -> RequestDecoder {
        let framer = Framer::requests(COMMAND_BYTES_MAX as u64);
        RequestDecoder { bytes: Vec::new(), start: 0, scanned: 0, framer }
    }
}

impl RequestDecoder {
    /// Appends bytes received from the client.
    pub fn push(&mut self, input: &[u8]) {
        if self.start == self.bytes.len() {
            self.clear();
        } else if self.start > self.bytes.len() / 2 {
            self.bytes.drain(..self.start);
            self.scanned -= self.start;
            self.start = 0;
        }
        self.bytes.extend_from_slice(input);
    }

    /// Returns the allocated size of the buffer, in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns the number of bytes in the buffer, including those of commands that were already taken.
    pub fn held_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of bytes that [`RequestDecoder::next`] has not yet returned as commands.
    pub fn waiting_bytes(&self) -> usize {
        self.bytes.len() - self.start
    }

    /// Frees the consumed input if it is all of the buffer, or most of a large one. Call it after taking commands.
    pub fn release_consumed(&mut self) {
        if self.start == self.bytes.len() {
            self.clear();
        } else if self.start > SMALL_BYTES.max(self.bytes.len() / 2) {
            self.bytes = self.bytes.split_off(self.start);
            self.scanned -= self.start;
            self.start = 0;
        }
    }

    fn clear(&mut self) {
        self.bytes = Vec::new();
        self.start = 0;
        self.scanned = 0;
    }

    /// Calls `on_command` with the next complete command. Returns false if there is none.
    ///
    /// An empty line or array is skipped, as in Redis: the result is true, without a call. The caller can therefore
    /// pause within a long run of them.
    ///
    /// # Errors
    /// If the input is not a valid command or exceeds a limit. The connection must then be closed.
    pub fn next(&mut self, on_command: impl FnOnce(&Command<'_>)) -> Result<bool, ProtocolError> {
        if self.scanned == self.bytes.len() {
            return Ok(false);
        }
        let unread = self.bytes.get(self.start..self.bytes.len().min(self.start + SMALL_BYTES));
        if let Some(command) = unread.filter(|_| self.start == self.scanned).and_then(parse_complete) {
            self.start += command.raw.len();
            self.scanned = self.start;
            on_command(&command);
            return Ok(true);
        }
        let scanned = self.framer.scan(self.bytes.get(self.scanned..).unwrap_or_default())?;
        self.scanned += scanned.bytes;
        let too_long = if scanned.complete { self.scanned } else { self.bytes.len() } - self.start > COMMAND_BYTES_MAX;
        if too_long {
            return Err(ProtocolError::CommandTooLarge(COMMAND_BYTES_MAX));
        }
        if !scanned.complete {
            return Ok(false);
        }
        let raw = self.bytes.get(self.start..self.scanned).unwrap_or_default();
        self.start = self.scanned;
        if raw.first() == Some(&b'*') {
            let command = Command { raw, args: decode(raw)? };
            if !command.args.is_empty() {
                on_command(&command);
            }
        } else if let Some(raw) = inline::as_array(raw)? {
            on_command(&Command { raw: &raw, args: decode(&raw)? });
        }
        Ok(true)
    }
}

/// Parses the command at the start of `input` in one pass, if it is a complete array in the usual encoding. The framer
/// handles all other input, and names the errors.
fn parse_complete(input: &[u8]) -> Option<Command<'_>> {
    let (count, mut rest) = parse_length(input, b'*').filter(|(count, _)| *count > 0)?;
    let mut args = Args::new();
    for _ in 0..count {
        let (bytes, body) = parse_length(rest, b'$')?;
        let (arg, end) = body.split_at_checked(bytes)?;
        args.push(arg);
        rest = end.strip_prefix(b"\r\n")?;
    }
    Some(Command { raw: input.get(..input.len() - rest.len())?, args })
}

/// Parses a line that consists of `kind` and 1 to 5 digits. Returns the number and the input after the line.
fn parse_length(input: &[u8], kind: u8) -> Option<(usize, &[u8])> {
    let text = input.strip_prefix(&[kind])?;
    let (digits, rest) = text.split_at(text.iter().take(5).take_while(|byte| byte.is_ascii_digit()).count());
    let number = digits.iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0'));
    let is_canonical = matches!(digits, [_] | [b'1'..=b'9', ..]);
    is_canonical.then_some((number, rest.strip_prefix(b"\r\n")?))
}

/// Decodes the arguments of a command that is encoded as one complete RESP array.
fn decode(raw: &[u8]) -> Result<Args<'_>, ProtocolError> {
    match decode_range(raw) {
        Ok(Some((RangeFrame::Array(elements), bytes))) if bytes == raw.len() => {
            let text = |element: &RangeFrame| match element {
                RangeFrame::BulkString((from, to)) => raw.get(*from..*to),
                _ => None,
            };
            elements.iter().map(text).collect::<Option<Args<'_>>>().ok_or(ProtocolError::Undecodable)
        }
        Ok(Some((RangeFrame::Null, _))) => Ok(Args::new()),
        _ => Err(ProtocolError::Undecodable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(stream: &[u8], chunk_bytes: usize) -> Result<Vec<Vec<String>>, ProtocolError> {
        let mut requests = RequestDecoder::default();
        let mut found = Vec::new();
        for part in stream.chunks(chunk_bytes) {
            requests.push(part);
            while requests.next(|command| {
                found.push(command.args().iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect());
            })? {}
            requests.release_consumed();
        }
        assert!(requests.waiting_bytes() > 0 || requests.capacity() == 0, "consumed input must be freed");
        Ok(found)
    }

    #[test]
    fn array_and_inline_commands_are_decoded_in_order() {
        let stream = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n\r\nSET a 'b c'\r\n*0\r\n*-1\r\n*1\r\n$4\r\nPING\r\n";
        let expected = vec![vec!["GET", "a"], vec!["SET", "a", "b c"], vec!["PING"]];
        for chunk_bytes in [1, 2, 5, 1000] {
            assert_eq!(commands(stream, chunk_bytes).unwrap(), expected, "chunk size {chunk_bytes}");
        }
    }

    #[test]
    fn each_call_skips_one_empty_command() {
        for empty in ["\n", " \r\n", "*0\r\n", "*-1\r\n"] {
            let mut requests = RequestDecoder::default();
            requests.push(empty.repeat(3).as_bytes());
            assert_eq!(requests.next(|command| panic!("{command:?}")), Ok(true));
            assert_eq!(requests.waiting_bytes(), 2 * empty.len());
        }
    }

    #[test]
    fn single_pass_agrees_with_the_framer_on_damaged_commands() {
        let valid = b"*2\r\n$3\r\nGET\r\n$10\r\n0123\r\n6789\r\n";
        assert_eq!(parse_complete(valid).unwrap().args(), [&b"GET"[..], b"0123\r\n6789"]);
        for (at, byte) in (0..valid.len()).flat_map(|at| b"019*$-\r\nx".map(|byte| (at, byte))) {
            let mut stream = valid.to_vec();
            stream[at] = byte;
            // Input that arrives byte by byte goes through the framer.
            assert_eq!(commands(&stream, 1000).ok(), commands(&stream, 1).ok(), "{}", stream.escape_ascii());
        }
    }

    #[test]
    fn oversized_command_is_rejected_before_it_is_fully_buffered() {
        let mut requests = RequestDecoder::default();
        requests.push(format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${COMMAND_BYTES_MAX}\r\n").as_bytes());
        let chunk = vec![b'x'; 1 << 20];
        let mut pushed = 0;
        let error = loop {
            requests.push(&chunk);
            pushed += chunk.len();
            match requests.next(|_| ()) {
                Ok(more) => assert!(!more),
                Err(error) => break error,
            }
        };
        assert_eq!(error, ProtocolError::CommandTooLarge(COMMAND_BYTES_MAX));
        assert!(pushed <= COMMAND_BYTES_MAX, "{pushed} bytes were buffered");
    }
}
