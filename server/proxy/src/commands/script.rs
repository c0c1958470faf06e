//! The commands `EVAL`, `EVALSHA` and `SCRIPT`, and the cache of scripts.

mod cache;

pub use cache::Cache;

use super::parse::check_key;
use super::{NOT_AN_INTEGER, Op, integer, unsupported};
use crate::lock;
use crate::resp::write;
use crate::ring::{printable, wrong_arguments};
use bytes::Bytes;
use std::sync::{Arc, Mutex};

/// Maximum length of a script. Nothing can interrupt Lua's compiler, whose time is quadratic for some inputs.
const SOURCE_BYTES_MAX: usize = 256 << 10;
const DIGEST_BYTES: usize = 40;
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";
const NAMES: [&str; 5] = ["EVAL", "EVALSHA", "EVAL_RO", "EVALSHA_RO", "SCRIPT"];

/// The hash of a client's token, or `None` for the clients that have not sent one.
pub type Owner = Option<[u8; 32]>;

/// A Lua script, which may have syntax errors.
#[derive(Debug, PartialEq, Eq)]
pub struct Script {
    /// The SHA-1 of the text, as 40 lowercase hexadecimal digits.
    pub digest: String,
    /// The text, in which a `#!lua` line is left empty.
    pub source: Bytes,
    has_no_writes: bool,
}

/// The action of a command on its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It only compiles the script, and returns its digest.
    Load,
    /// It runs the script, whose writes fail.
    ReadOnly,
    /// It runs the script.
    ReadWrite,
}

/// One use of a script.
#[derive(Debug, PartialEq, Eq)]
pub struct Call {
    /// The script.
    pub script: Arc<Script>,
    /// `KEYS`: the only keys that the script may use.
    pub keys: Vec<Bytes>,
    /// `ARGV`.
    pub args: Vec<Bytes>,
    /// Whether the script runs, and may write.
    pub mode: Mode,
    /// The database of the keys.
    pub database: u8,
}

impl Call {
    /// Returns the size of `KEYS` and `ARGV`.
    pub fn argument_bytes(&self) -> usize {
        self.keys.iter().chain(&self.args).map(|word| size_of::<Bytes>() + word.len()).sum()
    }
}

/// Returns the SHA-1 of `bytes` as 40 lowercase hexadecimal digits.
pub fn sha1_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    let digits = digest.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

/// Returns whether `name` is one of the commands of [`Scripts::parse`].
pub fn is_script_command(name: &[u8]) -> bool {
    name.len() > 3 && NAMES.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name))
}

impl Script {
    /// Creates the script with this `text` and `digest`. Fails with the text of the reply if its `#!` line is invalid.
    pub(crate) fn new(text: &[u8], digest: String) -> Result<Script, String> {
        let mut source = text;
        let mut has_no_writes = false;
        if text.starts_with(b"#!") {
            let line;
            (line, source) = text.split_at(memchr::memchr(b'\n', text).ok_or("ERR Invalid script shebang")?);
            let line = String::from_utf8_lossy(line);
            let mut words = line.split_whitespace();
            if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
                return Err(format!("ERR Unexpected engine in script shebang: {engine:.64}"));
            }
            for word in words {
                let unknown = || format!("ERR Unknown lua shebang option: {word:.64}");
                for flag in word.strip_prefix("flags=").ok_or_else(unknown)?.split_terminator(',') {
                    match flag {
                        "no-writes" => has_no_writes = true,
                        "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                        _ => return Err(format!("ERR Unexpected flag in script shebang: {flag:.64}")),
                    }
                }
            }
        }
        Ok(Script { digest, source: Bytes::copy_from_slice(source), has_no_writes })
    }
}

/// The part of the cache that one token can see and flush.
#[derive(Clone, Copy)]
pub struct Scripts<'a> {
    /// The cache.
    pub cache: &'a Mutex<Cache>,
    /// Whether the proxy runs scripts, which `--no-scripts` turns off.
    pub is_allowed: bool,
    /// The token.
    pub owner: Owner,
}

impl Scripts<'_> {
    /// Parses the [script command](is_script_command) `name` in `database`, and applies its effect on the cache.
    ///
    /// # Errors
    /// Those of [`parse`](super::parse::parse), and a refusal if scripts are turned off. If the command `is_queued`
    /// in a transaction, a script that the cache lacks is an error too, so that the other commands do not run alone.
    pub fn parse(self, name: &[u8], args: &[&[u8]], database: u8, is_queued: bool) -> Result<Op, String> {
        if !self.is_allowed {
            return Err(unsupported(name, "by this proxy, which runs with --no-scripts"));
        }
        let name = name.to_ascii_uppercase();
        let op = match (&name[..], args) {
            (b"SCRIPT", [subcommand, args @ ..]) => self.parse_subcommand(subcommand, args)?,
            (_, [script, count, rest @ ..]) => self.parse_call(&name, script, count, rest, database),
            _ => return Err(wrong_arguments(&name)),
        };
        let has_digest = args.first().is_some_and(|digest| digest.len() == DIGEST_BYTES);
        if is_queued && has_digest && op.as_ref().is_err_and(|text| text == NO_SCRIPT) {
            return Err(NO_SCRIPT.into());
        }
        let op = op.unwrap_or_else(|text| Op::Reply(write::error_reply(&text).into()));
        op.keys().try_for_each(|key| check_key(key))?;
        Ok(op)
    }

    /// Removes a script that does not compile.
    pub fn forget(self, digest: &str) {
        lock(self.cache).remove(self.owner, digest);
    }

    fn find(self, digest: &[u8]) -> Option<Arc<Script>> {
        let digest =
            std::str::from_utf8(digest).ok().filter(|digest| digest.len() == DIGEST_BYTES)?.to_ascii_lowercase();
        lock(self.cache).find(self.owner, &digest)
    }

    fn load(self, text: &[u8]) -> Result<Arc<Script>, String> {
        let script = self.add(text)?;
        lock(self.cache).load(self.owner, &script)?;
        Ok(script)
    }

    fn add(self, text: &[u8]) -> Result<Arc<Script>, String> {
        if text.len() > SOURCE_BYTES_MAX {
            return Err(format!("ERR a script has at most {} KiB; pass its data in ARGV", SOURCE_BYTES_MAX >> 10));
        }
        let digest = sha1_hex(text);
        if let Some(known) = self.find(digest.as_bytes()) {
            return Ok(known);
        }
        let script = Arc::new(Script::new(text, digest)?);
        lock(self.cache).remember(self.owner, &script);
        Ok(script)
    }

    fn parse_call(self, name: &[u8], script: &[u8], count: &[u8], rest: &[&[u8]], database: u8) -> Result<Op, String> {
        let is_digest = name.starts_with(b"EVALSHA");
        if is_digest && script.len() != DIGEST_BYTES {
            return Err(NO_SCRIPT.into());
        }
        let count = usize::try_from(integer(count).ok_or(NOT_AN_INTEGER)?);
        let split = rest.split_at_checked(count.map_err(|_| "ERR Number of keys can't be negative")?);
        let (keys, args) = split.ok_or("ERR Number of keys can't be greater than number of args")?;
        let script = if is_digest { self.find(script).ok_or(NO_SCRIPT)? } else { self.add(script)? };
        let mode = if name.ends_with(b"_RO") || script.has_no_writes { Mode::ReadOnly } else { Mode::ReadWrite };
        let [keys, args] = [keys, args].map(|words| words.iter().map(|word| Bytes::copy_from_slice(word)).collect());
        Ok(Op::Script(Arc::new(Call { script, keys, args, mode, database })))
    }

    /// The outer error aborts a transaction.
    fn parse_subcommand(self, given: &[u8], args: &[&[u8]]) -> Result<Result<Op, String>, String> {
        let is_mode = |word: &&[u8]| word.eq_ignore_ascii_case(b"SYNC") || word.eq_ignore_ascii_case(b"ASYNC");
        let mut out = Vec::new();
        match (&given.to_ascii_uppercase()[..], args) {
            (b"LOAD", [text]) => {
                let call = |script| Call { script, keys: Vec::new(), args: Vec::new(), mode: Mode::Load, database: 0 };
                return Ok(self.load(text).map(|script| Op::Script(Arc::new(call(script)))));
            }
            (b"EXISTS", [_, ..]) => {
                write::array(&mut out, args.len());
                args.iter().for_each(|digest| write::integer(&mut out, self.find(digest).is_some().into()));
            }
            (b"FLUSH", [] | [_]) if args.iter().all(is_mode) => {
                lock(self.cache).flush(self.owner);
                write::ok(&mut out);
            }
            (b"FLUSH", _) => write::error(&mut out, "ERR SCRIPT FLUSH only support SYNC|ASYNC option"),
            // A script ends at its limits, and never blocks the server.
            (b"KILL", []) => write::error(&mut out, "NOTBUSY No scripts in execution right now."),
            (b"LOAD" | b"EXISTS" | b"KILL", _) => return Err(wrong_arguments(&[b"script|", given].concat())),
            (b"DEBUG" | b"HELP", _) => return Err(unsupported(b"SCRIPT", "with DEBUG or HELP")),
            _ => return Err(format!("ERR unknown subcommand '{}'. Try SCRIPT HELP.", printable(given))),
        }
        Ok(Ok(Op::Reply(out.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_keeps_the_newest_script() {
        let cache = Mutex::default();
        let scripts = Scripts { cache: &cache, is_allowed: true, owner: None };
        for number in 0..100 {
            let script = scripts.add(format!("{number:03}").repeat(SOURCE_BYTES_MAX / 3).as_bytes()).unwrap();
            assert_eq!(scripts.find(script.digest.as_bytes()), Some(script));
        }
        assert!(scripts.add(&vec![b' '; SOURCE_BYTES_MAX + 1]).is_err());
    }
}
