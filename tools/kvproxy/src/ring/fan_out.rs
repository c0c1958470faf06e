//! One answer made of the answers of several servers.

use crate::resp::{replies, write};

/// How the parts become one.
#[derive(Debug)]
pub enum Combine {
    /// Elements back in the order of the keys: of each part, the places of its keys.
    Elements(Vec<Vec<u32>>),
    /// The sum of counts.
    Sum,
    /// `OK` when all say so.
    Ok,
}

/// An answer in the making.
#[derive(Debug)]
pub struct Gather {
    combine: Combine,
    is_write: bool,
    /// What each part was answered.
    parts: Vec<Option<Vec<u8>>>,
    remaining: usize,
    buffered_bytes: usize,
}

impl Gather {
    /// Of `parts` parts, of a command that writes or not.
    pub fn new(combine: Combine, parts: usize, is_write: bool) -> Gather {
        Gather { combine, is_write, parts: vec![None; parts], remaining: parts, buffered_bytes: 0 }
    }

    /// Takes the answer of a part; the whole with the last.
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

    /// Bytes of answers that wait for those of other parts.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    fn finish(&self) -> Vec<u8> {
        let parts: Vec<&[u8]> = self.parts.iter().flatten().map(Vec::as_slice).collect();
        let errors: Vec<&[u8]> = parts.iter().filter_map(|part| replies::error(part)).collect();
        match errors.first() {
            None => self
                .combine_parts(&parts)
                .unwrap_or_else(|| write::error_reply("ERR a server gave an unexpected answer")),
            Some(first) => write::error_reply(&self.error_text(first, &errors, parts.len())),
        }
    }

    fn combine_parts(&self, parts: &[&[u8]]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match &self.combine {
            Combine::Ok => write::simple(&mut out, "OK"),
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

    /// The error of a whole of which not every part was done.
    fn error_text(&self, first: &[u8], errors: &[&[u8]], parts: usize) -> String {
        let text = String::from_utf8_lossy(first).into_owned();
        let unknown = errors.iter().any(|error| error.starts_with(b"UNKNOWN "));
        if !self.is_write || (errors.len() == parts && !unknown) {
            return text;
        }
        let done = parts - errors.len();
        let caveat = if unknown { ", others may have been" } else { "" };
        format!("UNKNOWN {done} of the {parts} servers have done their part{caveat}: {text}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(mut gather: Gather, parts: &[&str]) -> String {
        let mut done = None;
        for (at, part) in parts.iter().enumerate().rev() {
            assert_eq!(done, None, "before the last part");
            done = gather.add_part(at, part.as_bytes());
        }
        String::from_utf8(done.unwrap()).unwrap()
    }

    #[test]
    fn partial_replies_are_combined() {
        let elements = Gather::new(Combine::Elements(vec![vec![2, 0], vec![1]]), 2, false);
        assert_eq!(whole(elements, &["*2\r\n$1\r\nc\r\n$-1\r\n", "*1\r\n+b\r\n"]), "*3\r\n$-1\r\n+b\r\n$1\r\nc\r\n");
        assert_eq!(whole(Gather::new(Combine::Sum, 2, true), &[":2\r\n", ":3\r\n"]), ":5\r\n");
        assert_eq!(whole(Gather::new(Combine::Ok, 2, true), &["+OK\r\n", "+OK\r\n"]), "+OK\r\n");
    }

    #[test]
    fn unexpected_reply_type_is_an_error() {
        assert!(whole(Gather::new(Combine::Sum, 2, true), &["+OK\r\n", ":3\r\n"]).starts_with("-ERR"));
        let elements = Gather::new(Combine::Elements(vec![vec![0], vec![1]]), 2, false);
        assert!(whole(elements, &["*2\r\n:1\r\n:2\r\n", "*1\r\n:3\r\n"]).starts_with("-ERR"));
    }

    #[test]
    fn partially_applied_write_is_reported_as_unknown() {
        let [done, not_applied, lost] = ["+OK\r\n", "-NOTAPPLIED a\r\n", "-UNKNOWN b\r\n"];
        let reply = |parts: &[&str], writes| whole(Gather::new(Combine::Ok, parts.len(), writes), parts);
        assert_eq!(reply(&[not_applied, not_applied], true), not_applied);
        assert!(
            reply(&[done, not_applied], true)
                .starts_with("-UNKNOWN 1 of the 2 servers have done their part: NOTAPPLIED a")
        );
        assert!(
            reply(&[lost, not_applied], true)
                .starts_with("-UNKNOWN 0 of the 2 servers have done their part, others may")
        );
        assert_eq!(reply(&[done, not_applied], false), not_applied);
    }
}
