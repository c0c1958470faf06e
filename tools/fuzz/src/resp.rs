//! Fuzz target for the proxy's decoders of the Redis protocol (RESP).

use kvproxy::resp::ProtocolError;
use kvproxy::resp::replies::{self, Reply, ReplyDecoder};
use kvproxy::resp::requests::RequestDecoder;

/// Decodes `stream` in chunks of `chunk_bytes`. Returns the commands, and the error that ended decoding, if any.
fn parse_commands(stream: &[u8], chunk_bytes: usize) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let mut requests = RequestDecoder::default();
    let mut parsed = Vec::new();
    for part in stream.chunks(chunk_bytes) {
        requests.push(part);
        loop {
            match requests.next(|command| parsed.push(command.args().iter().map(|arg| arg.to_vec()).collect())) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => return (parsed, Some(error)),
            }
        }
        requests.release_consumed();
        assert!(
            requests.capacity() <= 2 * stream.len() + 64,
            "memory use must depend on the bytes received, not on declared lengths"
        );
    }
    (parsed, None)
}

/// Decodes `stream` in chunks of `chunk_bytes`. Returns the replies, and whether decoding ended with an error.
fn parse_replies(stream: &[u8], chunk_bytes: usize) -> (Vec<Vec<u8>>, bool) {
    let mut replies = ReplyDecoder::default();
    let mut parsed = Vec::new();
    for part in stream.chunks(chunk_bytes) {
        let each = |reply: Reply<'_>| match reply {
            Reply::Complete(bytes) => parsed.push(bytes.to_vec()),
            Reply::TooLong => panic!("fuzz inputs are shorter than the reply limit"),
        };
        if replies.feed(part, each).is_err() {
            return (parsed, true);
        }
    }
    (parsed, false)
}

/// Decodes the input both as commands and as replies. The first byte plus 1 is the chunk size. The results and errors
/// must not depend on the chunk size.
pub fn resp(bytes: &[u8]) -> bool {
    let Some((chunk_bytes, stream)) = bytes.split_first() else { return false };
    let chunk_bytes = usize::from(*chunk_bytes) + 1;
    let commands = parse_commands(stream, stream.len().max(1));
    let chunked = parse_commands(stream, chunk_bytes);
    assert_eq!(commands, chunked, "decoded commands depend on the chunk size");
    let whole = parse_replies(stream, stream.len().max(1));
    let chunked = parse_replies(stream, chunk_bytes);
    assert_eq!(whole, chunked, "decoded replies depend on the chunk size");
    for reply in &whole.0 {
        if let Some(elements) = replies::elements(reply) {
            assert!(elements.iter().map(|element| element.len()).sum::<usize>() < reply.len());
        }
        assert!(replies::integer(reply).is_none() || reply.starts_with(b":"));
    }
    !commands.0.is_empty() || !whole.0.is_empty()
}

/// Returns the seed inputs: valid and invalid streams, each with 3 chunk sizes.
pub fn seeds() -> Vec<Vec<u8>> {
    let streams = [
        &b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*3\r\n$3\r\nSET\r\n$1\r\na\r\n$4\r\n\x00\r\n\xff\r\n"[..],
        b"PING\r\nSET a \"b \\x41\\n\" 'c\\''\r\n\r\n*0\r\n*-1\r\n",
        b"+OK\r\n:5\r\n$-1\r\n*2\r\n$1\r\na\r\n*1\r\n_\r\n%1\r\n+a\r\n#t\r\n>1\r\n+push\r\n",
        b"|1\r\n+ttl\r\n:3\r\n~2\r\n,1.5\r\n(3492890328409238509324850943850943825024385\r\n=7\r\ntxt:abc\r\n!3\r\nERR\r\n",
        b"*1\r\n$-1\r\n",
        b"*99999999999\r\n$5\r\n",
        b"*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n",
    ];
    let with_chunk_sizes = |stream: &&[u8]| [0, 2, 100].map(|chunk_bytes| [&[chunk_bytes], *stream].concat());
    streams.iter().flat_map(with_chunk_sizes).collect()
}
