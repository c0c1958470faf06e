//! Opens connections to Redis servers, and describes why a server cannot be used.

use super::health::ProbeResult;
use super::servers::Server;
use crate::limits::{HANDSHAKE_TIMEOUT, LINE_BYTES_MAX, PROBE_TIMEOUT, READ_BYTES};
use crate::resp::replies::{Reply, ReplyDecoder};
use crate::resp::{Version, write};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum number of bytes of a server's answer that an error quotes. The answer in protected mode has over 1,000.
const ANSWER_BYTES_MAX: usize = 160;
/// The remedy for missing or wrong credentials.
const CHECK_CREDENTIALS: &str =
    "check the proxy's credentials (--redis-user, --redis-password-file or KVPROXY_REDIS_PASSWORD)";
/// The answers with which a server turns a connection away, without running any of its commands. Each has its effect on
/// the server's health, and a remedy.
const REFUSALS: [(&str, ProbeResult, &str); 3] = [
    ("-NOAUTH ", ProbeResult::Denied, CHECK_CREDENTIALS),
    ("-DENIED ", ProbeResult::Denied, "set a password on the server, or turn off its protected mode"),
    ("-ERR max number of clients", ProbeResult::Unresponsive, "raise the server's maxclients"),
];
/// The other answers that mean wrong credentials, from Redis 6 and later and from older versions.
const WRONG_CREDENTIALS: [&str; 5] =
    ["-WRONGPASS", "-NOPERM", "-ERR AUTH", "-ERR invalid password", "-ERR Client sent AUTH"];

/// The reason that a server or a connection to it cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct ServerError {
    /// What the error means for the server's health, if a probe gets it.
    pub kind: ProbeResult,
    /// The cause, for the log and for clients. It never contains a password.
    pub text: String,
}

impl ServerError {
    /// Creates an error that says nothing definite about the server.
    pub fn other(text: impl ToString) -> ServerError {
        ServerError { kind: ProbeResult::Unresponsive, text: text.to_string() }
    }

    /// Creates an error that quotes the server's encoded `reply`, and adds a remedy if one is known.
    pub fn from_reply(reply: &[u8]) -> ServerError {
        let answer = reply.trim_prefix(b"-").trim_ascii_end();
        let printable = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { ' ' };
        let answer: String = answer.iter().take(ANSWER_BYTES_MAX).map(printable).collect();
        let denials = WRONG_CREDENTIALS.map(|start| (start, ProbeResult::Denied, CHECK_CREDENTIALS));
        match REFUSALS.into_iter().chain(denials).find(|(start, ..)| reply.starts_with(start.as_bytes())) {
            Some((_, kind, remedy)) => ServerError { kind, text: format!("it answered \"{answer}\"; {remedy}") },
            None => ServerError::other(format!("it answered \"{answer}\"")),
        }
    }
}

impl From<io::Error> for ServerError {
    fn from(error: io::Error) -> ServerError {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => ServerError { kind: ProbeResult::Refused, text: error.to_string() },
            io::ErrorKind::UnexpectedEof => ServerError::other("it closed the connection"),
            _ => ServerError::other(error),
        }
    }
}

/// Returns whether `reply`, the first on its connection, means that the server runs no command of that connection.
pub fn is_refusal(reply: &[u8]) -> bool {
    REFUSALS.iter().any(|(start, ..)| reply.starts_with(start.as_bytes()))
}

/// Connects to `server`, authenticates if it has credentials, and switches to `version`.
///
/// # Errors
/// If the connection fails, or the server rejects `AUTH` or `HELLO` or does not answer in time.
pub async fn connect(server: &Server, version: Version) -> Result<TcpStream, ServerError> {
    let mut stream = within(PROBE_TIMEOUT, async { Ok(TcpStream::connect(&server.name).await?) }).await?;
    // Disable Nagle's algorithm, which would delay a command until the previous one is acknowledged.
    stream.set_nodelay(true)?;
    if let Some(credentials) = &server.credentials {
        let reply = within(HANDSHAKE_TIMEOUT, request(&mut stream, &credentials.auth_command())).await?;
        if reply != b"+OK\r\n" {
            return Err(ServerError::from_reply(credentials.redact(&reply)));
        }
    }
    // Commands must wait for this reply, because a server that rejects `HELLO` would run them and reply in RESP2.
    if version == Version::Three {
        match within(HANDSHAKE_TIMEOUT, request(&mut stream, &[b"HELLO", b"3"])).await?.as_slice() {
            [b'%', ..] => {}
            reply if is_refusal(reply) => return Err(ServerError::from_reply(reply)),
            reply => {
                let cause = ServerError::from_reply(reply);
                return Err(ServerError::other(format!(
                    "it rejected HELLO 3 ({cause}); use RESP2, or Redis 6 or later"
                )));
            }
        }
    }
    Ok(stream)
}

/// Sends the command `words` on an idle connection, and returns the encoded reply.
///
/// # Errors
/// If the connection fails, or the server sends anything but one reply of at most [`LINE_BYTES_MAX`].
pub async fn request(stream: &mut TcpStream, words: &[&[u8]]) -> Result<Vec<u8>, ServerError> {
    // A server that turns the connection away sends its reason and closes. After a failed write, the read below
    // returns that reason or fails too.
    let _ = stream.write_all(&write::command(words)).await;
    let mut decoder = ReplyDecoder::default();
    let mut replies = Vec::new();
    let mut chunk = [0; 512];
    while replies.is_empty() && decoder.partial_bytes() <= LINE_BYTES_MAX {
        let bytes = match stream.read(&mut chunk).await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            bytes => chunk.get(..bytes).unwrap_or_default(),
        };
        let keep = |reply: Reply<'_>| {
            if let Reply::Complete(reply) = reply {
                replies.push(reply.to_vec());
            }
        };
        decoder.feed(bytes, keep).map_err(|error| ServerError::other(format!("it does not speak RESP: {error}")))?;
    }
    let reply = replies.pop().filter(|_| replies.is_empty() && decoder.partial_bytes() == 0);
    reply.ok_or_else(|| ServerError::other("it sent more than one short reply to one command"))
}

/// Sends the encoded `commands` on an idle connection, and returns at least `count` encoded replies.
///
/// # Errors
/// If the connection fails, or the server does not speak RESP.
pub async fn pipeline(stream: &mut TcpStream, commands: &[u8], count: usize) -> Result<Vec<Vec<u8>>, ServerError> {
    stream.write_all(commands).await?;
    let mut decoder = ReplyDecoder::default();
    let mut replies = Vec::new();
    let mut chunk = vec![0; READ_BYTES];
    while replies.len() < count {
        let bytes = match stream.read(&mut chunk).await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            bytes => &chunk[..bytes],
        };
        let keep = |reply: Reply<'_>| match reply {
            Reply::Complete(reply) => replies.push(reply.to_vec()),
            Reply::TooLong => replies.push(write::error_reply("a reply that is too long")),
        };
        decoder.feed(bytes, keep).map_err(ServerError::other)?;
    }
    Ok(replies)
}

/// Runs `exchange`, and fails if it takes longer than `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    exchange: impl Future<Output = Result<T, ServerError>>,
) -> Result<T, ServerError> {
    let timed_out = |_| ServerError::other(format!("it did not answer within {} s", limit.as_secs()));
    tokio::time::timeout(limit, exchange).await.map_err(timed_out)?
}
