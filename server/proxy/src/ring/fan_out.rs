//! The gather step of scatter-gather: combines the partial replies of a command that was split across servers.

use crate::resp::{replies, write};

/// The rule for combining partial replies.
#[derive(Debug)]
pub enum Combine {
    /// Merges arrays into the original key order. Holds, for each part, the positions of its keys in the command.
    Elements(Vec<Vec<u32>>),
    /// Adds up integer replies.
    Sum,
    /// Replies `OK` if no part failed.
    Ok,
    /// Takes the first reply, if no part failed.
    First,
    /// Combines arrays of 0 and 1. An element is 1 if it is 1 in all parts.
    All,
}

/// Collects the partial replies of one command.
#[derive(Debug)]
pub struct Gather {
    combine: Combine,
    is_write: bool,
    /// The encoded reply of each part, once it has arrived.
    parts: Vec<Option<Vec<u8>>>,
    remaining: usize,
    buffered_bytes: usize,
}

impl Gather {
    /// Creates a collector for `parts` partial replies. If `is_write`, a partial failure is reported as `UNKNOWN`.
    pub fn new(combine: Combine, parts: usize, is_write: bool) -> Gather {
        Gather { combine, is_write, parts: vec![None; parts], remaining: parts, buffered_bytes: 0 }
    }

    /// Records the reply of `part`, and returns the combined reply if it was the last one. A duplicate is ignored.
    pub fn add_part(&mut self, part: usize, reply: &[u8]) -> Option<Vec<u8>> {
        let slot = self.parts.get_mut(part).filter(|slot| slot.is_none())?;
        *slot = Some(reply.to_vec());
        self.remaining -= 1;
        self.buffered_bytes += reply.len();
        if self.remaining > 0 {
            return None;
        }
        self.buffered_bytes = 0;
        Some(self.finish())
    }

    /// Returns the size of the partial replies that are waiting for the remaining parts.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    fn finish(&self) -> Vec<u8> {
        let parts: Vec<&[u8]> = self.parts.iter().flatten().map(Vec::as_slice).collect();
        let errors: Vec<&[u8]> = parts.iter().filter_map(|part| replies::error(part)).collect();
        match errors.first() {
            None => self.combine_parts(&parts).unwrap_or_else(|| {
                write::error_reply("ERR a Redis server sent an unexpected reply to a split command")
            }),
            Some(first) => write::error_reply(&self.error_text(first, &errors, parts.len())),
        }
    }

    fn combine_parts(&self, parts: &[&[u8]]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match &self.combine {
            Combine::Ok => write::ok(&mut out),
            Combine::First => out.extend_from_slice(parts.first()?),
            Combine::All => {
                let arrays = parts.iter().map(|part| replies::elements(part)).collect::<Option<Vec<_>>>()?;
                write::array(&mut out, arrays.first()?.len());
                for at in 0..arrays.first()?.len() {
                    write::integer(&mut out, arrays.iter().map(|array| replies::integer(array.get(at)?)).min()??);
                }
            }
            Combine::Sum => {
                let numbers = parts.iter().map(|part| replies::integer(part));
                write::integer(&mut out, numbers.sum::<Option<i64>>()?);
            }
            Combine::Elements(positions) => {
                let mut ordered = vec![&b""[..]; positions.iter().map(Vec::len).sum()];
                for (positions, part) in positions.iter().zip(parts) {
                    let elements = replies::elements(part).filter(|elements| elements.len() == positions.len())?;
                    for (position, element) in positions.iter().zip(elements) {
                        *ordered.get_mut(*position as usize)? = element;
                    }
                }
                write::array(&mut out, ordered.len());
                ordered.iter().for_each(|element| out.extend_from_slice(element));
            }
        }
        Some(out)
    }

    /// Returns the error text for a command of which at least one part failed.
    ///
    /// A read returns the first error, as does a write that definitely failed on all servers. Any other write is
    /// `UNKNOWN`.
    fn error_text(&self, first: &[u8], errors: &[&[u8]], parts: usize) -> String {
        let text = String::from_utf8_lossy(first).into_owned();
        let unknown = errors.iter().any(|error| error.starts_with(b"UNKNOWN "));
        if !self.is_write || (errors.len() == parts && !unknown) {
            return text;
        }
        let done = parts - errors.len();
        let caveat = if unknown { ", possibly on others" } else { "" };
        format!("UNKNOWN applied on {done} of {parts} servers{caveat}: {text}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gather_all(mut gather: Gather, parts: &[&str]) -> String {
        let mut done = None;
        for (at, part) in parts.iter().enumerate().rev() {
            assert_eq!(done, None, "no reply before the last part arrives");
            done = gather.add_part(at, part.as_bytes());
        }
        String::from_utf8(done.unwrap()).unwrap()
    }

    #[test]
    fn partial_replies_are_combined() {
        let elements = Gather::new(Combine::Elements(vec![vec![2, 0], vec![1]]), 2, false);
        assert_eq!(
            gather_all(elements, &["*2\r\n$1\r\nc\r\n$-1\r\n", "*1\r\n+b\r\n"]),
            "*3\r\n$-1\r\n+b\r\n$1\r\nc\r\n"
        );
        assert_eq!(gather_all(Gather::new(Combine::Sum, 2, true), &[":2\r\n", ":3\r\n"]), ":5\r\n");
        assert_eq!(gather_all(Gather::new(Combine::Ok, 2, true), &["+OK\r\n", "+OK\r\n"]), "+OK\r\n");
    }

    #[test]
    fn unexpected_reply_type_is_an_error() {
        assert!(gather_all(Gather::new(Combine::Sum, 2, true), &["+OK\r\n", ":3\r\n"]).starts_with("-ERR"));
        let elements = Gather::new(Combine::Elements(vec![vec![0], vec![1]]), 2, false);
        assert!(gather_all(elements, &["*2\r\n:1\r\n:2\r\n", "*1\r\n:3\r\n"]).starts_with("-ERR"));
    }

    #[test]
    fn partially_applied_write_is_reported_as_unknown() {
        let done = "+OK\r\n";
        let not_applied = "-NOTAPPLIED a\r\n";
        let lost = "-UNKNOWN b\r\n";
        let reply = |parts: &[&str], writes| gather_all(Gather::new(Combine::Ok, parts.len(), writes), parts);
        assert_eq!(reply(&[not_applied, not_applied], true), not_applied);
        assert!(reply(&[done, not_applied], true).starts_with("-UNKNOWN applied on 1 of 2 servers: NOTAPPLIED a"));
        assert!(
            reply(&[lost, not_applied], true).starts_with("-UNKNOWN applied on 0 of 2 servers, possibly on others")
        );
        assert_eq!(reply(&[done, not_applied], false), not_applied);
    }
}
