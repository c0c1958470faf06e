//! The transaction around a command on moved keys. It adds the written keys to the [`ledger`]'s journal, and aborts
//! if the keys are no longer the stand-in's, so that a proxy with an outdated view can do no harm.

use super::dial::ServerError;
use super::ledger;
use crate::resp::{replies, write};
use std::collections::BTreeMap;

/// The commands that precede one moved command, and the state of reading their replies.
pub struct Guard {
    prefix: Vec<u8>,
    /// The number of replies up to that of `MULTI`, and up to the last before that of `EXEC`.
    opening_replies: usize,
    leading_replies: usize,
    received: usize,
    /// The first error with which the server has refused to queue a command.
    refusal: Option<Vec<u8>>,
}

impl Guard {
    /// Creates the guard of a command. `moved` has the home of each of its moved keys, with the keys that it writes.
    pub fn new(moved: BTreeMap<&str, Vec<&[u8]>>) -> Guard {
        let select = |database| write::command(&["SELECT", database]);
        let mut opening = vec![select("1")];
        let mut queued = vec![select("1")];
        for (home, written) in moved {
            let [record, fence, journal] = ledger::keys(home);
            // `MSETNX` creates the fence if there is no record. `PEXPIRE` changes the fence if it exists, which aborts
            // the transaction.
            opening.push(write::command(&["WATCH", &fence]));
            opening.push(write::command(&["MSETNX", &record, "", &fence, "1"]));
            opening.push(write::command(&["PEXPIRE", &fence, ledger::FENCE_MS]));
            if !written.is_empty() {
                let words = ["SADD", &journal].map(str::as_bytes);
                queued.push(write::command(&[&words[..], &written[..]].concat()));
            }
        }
        opening.extend([select("0"), write::command(&["MULTI"])]);
        queued.push(select("0"));
        let opening_replies = opening.len();
        let leading_replies = opening_replies + queued.len() + 1;
        let prefix = [opening, queued].concat().concat();
        Guard { prefix, opening_replies, leading_replies, received: 0, refusal: None }
    }

    /// Appends the whole transaction with the encoded `command` to `out`.
    pub fn encode(&mut self, command: &[u8], out: &mut Vec<u8>) {
        out.extend(std::mem::take(&mut self.prefix));
        out.extend_from_slice(command);
        out.extend(write::command(&["EXEC"]));
    }

    /// Takes the server's next reply, and returns the reply for the client after the last one.
    ///
    /// # Errors
    /// If the server has refused `SELECT 0` or `MULTI`. The connection must then be closed.
    pub fn on_reply(&mut self, reply: &[u8]) -> Result<Option<Vec<u8>>, ServerError> {
        self.received += 1;
        if self.received > self.leading_replies {
            let result = match replies::elements(reply).and_then(|mut results| results.pop()) {
                Some(result) => result,
                None if reply.starts_with(b"-") => self.refusal.as_deref().unwrap_or(reply),
                None => b"-NOTAPPLIED the key is returning to its own server; try again\r\n",
            };
            return Ok(Some(result.to_vec()));
        }
        if reply.starts_with(b"-") && self.received > self.opening_replies {
            self.refusal.get_or_insert_with(|| reply.to_vec());
        } else if reply.starts_with(b"-") && self.received + 1 >= self.opening_replies {
            return Err(ServerError::from_reply(reply));
        }
        Ok(None)
    }
}
