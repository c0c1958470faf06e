//! The ledger: the state of a home server's outage, which each of its stand-ins keeps for all proxies.
//!
//! A ledger is three keys in database 1, which the proxy's clients cannot reach:
//!
//! - The *record* lists the servers that the home server's keys skip. An empty record announces that a proxy cannot
//!   reach the home server.
//! - The *fence* exists for a short time after a proxy has reached the home server. It stops all moved commands.
//! - The *journal* is the set of the moved keys that were written.

use super::dial::{self, ServerError};
use super::servers::Server;
use crate::limits::{HANDOFF_TIMEOUT, PROBE_TIMEOUT};
use crate::resp::replies::{self, bulk};
use crate::resp::{Version, write};
use tokio::net::TcpStream;

/// The TTL of a fence. It exceeds the time in which one proxy repeats its announcement and another answers it.
pub const FENCE_MS: &str = "3000";

/// Returns the names of the record, the fence and the journal of the server `home`.
pub fn keys(home: &str) -> [String; 3] {
    ["record", "fence", "journal"].map(|kind| format!("kvproxy:{kind}:{home}"))
}

/// Returns for each of `homes` whether the server on `stream` has its record. A server that denies the query has none.
///
/// # Errors
/// If the connection fails.
pub async fn find_records(stream: &mut TcpStream, homes: &[String]) -> Result<Vec<bool>, ServerError> {
    let mut commands = write::command(&["SELECT", "1"]);
    for [record, ..] in homes.iter().map(|home| keys(home)) {
        commands.extend(write::command(&["EXISTS", &record]));
    }
    let replies = dial::pipeline(stream, &commands, 1 + homes.len()).await?;
    Ok(replies.iter().skip(1).map(|reply| reply == b":1\r\n").collect())
}

/// A connection to one stand-in, with the state of its ledger at the time of opening.
pub struct Ledger<'a> {
    /// The server that keeps the ledger.
    pub stand_in: &'a Server,
    /// The names in the record, each followed by a comma.
    pub record: Option<String>,
    /// Whether the fence exists.
    pub is_fenced: bool,
    home: &'a Server,
    stream: TcpStream,
}

impl<'a> Ledger<'a> {
    /// Reads the ledger that `stand_in` keeps for `home`.
    ///
    /// # Errors
    /// Like all methods, if a server fails, refuses a command or does not answer in time.
    pub async fn open(stand_in: &'a Server, home: &'a Server) -> Result<Ledger<'a>, ServerError> {
        let stream = dial::connect(stand_in, Version::Two).await?;
        let mut ledger = Ledger { stand_in, record: None, is_fenced: false, home, stream };
        let reply = dial::within(PROBE_TIMEOUT, ledger.step("read", &[format!("{},", home.name).as_bytes()])).await?;
        let [record, fence] = array(&reply)?[..] else { return Err(ServerError::from_reply(&reply)) };
        ledger.record = bulk(record).map(|names| String::from_utf8_lossy(names).into_owned());
        ledger.is_fenced = replies::integer(fence) == Some(1);
        Ok(ledger)
    }

    /// Sets the record to `skipped`, unless it is longer already.
    pub async fn write_record(&mut self, skipped: &str) -> Result<(), ServerError> {
        // A server that denied `MULTI` would run a moved command without its guard.
        ask(&mut self.stream, &[vec![b"MULTI"], vec![b"DISCARD"]]).await?;
        self.step("record", &[skipped.as_bytes()]).await.map(drop)
    }

    /// Sets the fence, and returns an encoded array with some keys of the journal.
    pub async fn fence(&mut self) -> Result<Vec<u8>, ServerError> {
        self.step("fence", &[FENCE_MS.as_bytes()]).await
    }

    /// Moves the keys of the journal to the home server, and deletes there those that the stand-in lacks.
    ///
    /// Several proxies may do this at once. `WATCH` precedes the read from the stand-in, so a slow proxy cannot
    /// overwrite what clients have written since a faster one has finished.
    pub async fn hand_back(&mut self) -> Result<(), ServerError> {
        let mut home = dial::connect(self.home, Version::Two).await?;
        loop {
            let batch = self.fence().await?;
            let keys = strings(&batch)?;
            if keys.is_empty() {
                return Ok(());
            }
            let watch = [b"WATCH".as_slice()].into_iter().chain(keys.iter().copied()).collect();
            ask(&mut home, &[watch]).await?;
            let copies = self.step("dump", &keys).await?;
            let mut commands: Vec<Vec<&[u8]>> = vec![vec![b"MULTI"]];
            let mut copied = Vec::new();
            for copy in array(&copies)? {
                let [key, value, ttl_ms] = strings(copy)?[..] else { return Err(ServerError::from_reply(copy)) };
                commands.push(match value {
                    [] => vec![b"DEL", key],
                    _ => vec![b"RESTORE", key, ttl_ms, value, b"REPLACE"],
                });
                copied.extend([key, value]);
            }
            commands.push(vec![b"EXEC"]);
            // The reply is no array if a watched key has changed.
            if let Some(results) = replies::elements(&ask(&mut home, &commands).await?) {
                check(&results)?;
                self.step("remove", &copied).await?;
            }
        }
    }

    /// Deletes the record, if the journal is empty.
    pub async fn close(&mut self) -> Result<(), ServerError> {
        self.step("close", &[]).await.map(drop)
    }

    async fn step(&mut self, name: &str, arguments: &[&[u8]]) -> Result<Vec<u8>, ServerError> {
        let [record, fence, journal] = keys(&self.home.name);
        let call = ["EVAL", include_str!("ledger.lua"), "3", &record, &fence, &journal, name].map(str::as_bytes);
        ask(&mut self.stream, &[[&call[..], arguments].concat()]).await
    }
}

/// Runs `commands`, all of which must succeed, and returns the last reply.
async fn ask(stream: &mut TcpStream, commands: &[Vec<&[u8]>]) -> Result<Vec<u8>, ServerError> {
    let encoded = Vec::from_iter(commands.iter().flat_map(|words| write::command(words)));
    let mut replies = dial::within(HANDOFF_TIMEOUT, dial::pipeline(stream, &encoded, commands.len())).await?;
    check(&replies)?;
    Ok(replies.pop().unwrap_or_default())
}

fn check(replies: &[impl AsRef<[u8]>]) -> Result<(), ServerError> {
    let error = replies.iter().map(AsRef::as_ref).find(|reply| reply.starts_with(b"-"));
    error.map_or(Ok(()), |reply| Err(ServerError::from_reply(reply)))
}

fn array(reply: &[u8]) -> Result<Vec<&[u8]>, ServerError> {
    replies::elements(reply).ok_or_else(|| ServerError::from_reply(reply))
}

fn strings(reply: &[u8]) -> Result<Vec<&[u8]>, ServerError> {
    Ok(array(reply)?.into_iter().filter_map(bulk).collect())
}
