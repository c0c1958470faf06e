//! Parser for the Redis commands that cluster mode supports, with the error texts of Redis 7.0.

use super::glob::Pattern;
use super::view::View;
use super::{
    ExpireFlags, Expiry, NOT_AN_INTEGER, Op, Request, SetReply, Sweep, Update, integer, unsupported, uppercase,
};
use crate::resp::write;
use crate::ring::{key_specs, printable, wrong_arguments};
use bytes::Bytes;
use ringkv::internal::Detail;
use ringkv_wire::limits::{KEY_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX};
use std::cmp::Ordering;

const SYNTAX_ERROR: &str = "ERR syntax error";
/// The reply of a single Redis server to `CLUSTER`, by which some clients detect one.
pub const NO_CLUSTER: &str = "ERR This instance has cluster support disabled";

/// The commands that [`parse`] supports.
pub const SUPPORTED: &str = "APPEND DBSIZE DECR DECRBY DEL EXISTS EXPIRE EXPIREAT EXPIRETIME FLUSHALL FLUSHDB GET
    GETDEL GETEX GETRANGE GETSET INCR INCRBY INCRBYFLOAT KEYS MGET MSET MSETNX PERSIST PEXPIRE PEXPIREAT PEXPIRETIME
    PSETEX PTTL RENAME RENAMENX SCAN SET SETEX SETNX SETRANGE STRLEN SUBSTR TOUCH TTL TYPE UNLINK";

/// The outer `None` means that the name or the number of arguments does not fit.
type Parsed<T> = Option<Result<T, String>>;

/// Parses the command `words`, which start with its name. `now_ms` is the time since the Unix epoch.
///
/// A command with an invalid option becomes an [`Op::Reply`], because Redis queues it in a transaction.
///
/// # Errors
/// The text of the error reply, if the command is not supported, has the wrong number of arguments, or has a key or a
/// value that ringkv cannot store. Such an error aborts a transaction.
pub fn parse(words: &[&[u8]], now_ms: i64) -> Result<Request, String> {
    let (given, args) = words.split_first().map_or((&[][..], words), |(name, args)| (*name, args));
    let mut upper = [0; 12];
    let name = uppercase(given, &mut upper).ok_or_else(|| refusal(given, args))?;
    let parsed = parse_op(name, args, now_ms).map(|op| op.map(Request::Op));
    match parsed.or_else(|| Some(parse_sweep(name, args)?.map(|sweep| Request::Sweep(Box::new(sweep))))) {
        None => Err(refusal(given, args)),
        Some(Err(text)) => Ok(Request::Op(Op::Reply(write::error_reply(&text).into()))),
        Some(Ok(Request::Op(op))) => check_sizes(&op).map(|()| Request::Op(op)),
        Some(Ok(sweep)) => Ok(sweep),
    }
}

fn owned(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

fn number(text: &[u8]) -> Result<i64, String> {
    integer(text).ok_or_else(|| NOT_AN_INTEGER.into())
}

fn parse_op(name: &[u8], args: &[&[u8]], now_ms: i64) -> Parsed<Op> {
    let keys = || args.iter().map(|key| owned(key)).collect();
    let pairs = || match args.as_chunks() {
        (pairs, []) => Ok(pairs.iter().map(|[key, value]| (owned(key), owned(value))).collect()),
        _ => Err(wrong_arguments(name)),
    };
    let read = |key, view| Ok(Op::Read(owned(key), view));
    Some(match (name, args) {
        (b"GET", [key]) => read(key, View::Value),
        (b"SET", [key, value]) => Ok(Op::Set(vec![(owned(key), owned(value))])),
        (b"STRLEN", [key]) => read(key, View::Length),
        (b"TYPE", [key]) => read(key, View::Type),
        (b"TTL", [key]) => read(key, View::Ttl(1000)),
        (b"PTTL", [key]) => read(key, View::Ttl(1)),
        (b"EXPIRETIME", [key]) => read(key, View::ExpireTime(1000)),
        (b"PEXPIRETIME", [key]) => read(key, View::ExpireTime(1)),
        (b"GETRANGE" | b"SUBSTR", [key, first, last]) => {
            number(first).and_then(|first| read(key, View::range(first, number(last)?)))
        }
        (b"MGET", [_, ..]) => Ok(Op::Mget(keys())),
        (b"EXISTS" | b"TOUCH", [_, ..]) => Ok(Op::Exists(keys())),
        (b"DEL" | b"UNLINK", [_, ..]) => Ok(Op::Remove(keys())),
        (b"MSET", [_, _, ..]) => pairs().map(Op::Set),
        (b"MSETNX", [_, _, ..]) => pairs().map(Op::SetIfAllAbsent),
        (b"RENAME" | b"RENAMENX", [from, to]) => {
            Ok(Op::Rename { keys: Box::new([owned(from), owned(to)]), overwrites: name == b"RENAME" })
        }
        (_, [key, rest @ ..]) => parse_update(name, rest, now_ms)?.map(|update| Op::Update(owned(key), update.into())),
        (_, []) => return None,
    })
}

/// Parses a write to one key. `args` are the arguments after the key.
fn parse_update(name: &[u8], args: &[&[u8]], now_ms: i64) -> Parsed<Update> {
    let times = Times { command: name, now_ms };
    let set = |value, must_exist, expiry, reply| Update::Set { value: owned(value), must_exist, expiry, reply };
    let set_expiring = |unit, time, value| Ok(set(value, None, times.positive(unit, time)?, SetReply::Status));
    Some(match (name, args) {
        (b"SET", [value, options @ ..]) => Options::parse(options, true).and_then(|options| {
            let reply = if options.get { SetReply::OldValue } else { SetReply::Status };
            Ok(set(value, options.must_exist, options.expiry(times, Expiry::Never)?, reply))
        }),
        (b"SETNX", [value]) => Ok(set(value, Some(false), Expiry::Never, SetReply::Flag)),
        (b"GETSET", [value]) => Ok(set(value, None, Expiry::Never, SetReply::OldValue)),
        (b"SETEX", [time, value]) => set_expiring(Unit::Ex, time, value),
        (b"PSETEX", [time, value]) => set_expiring(Unit::Px, time, value),
        (b"GETEX", options) => {
            Options::parse(options, false).map(|options| Update::GetAndExpire(options.expiry(times, Expiry::Keep)))
        }
        (b"GETDEL", []) => Ok(Update::GetAndExpire(Ok(Expiry::After(0)))),
        (b"INCR", []) => Ok(Update::Increment(1)),
        (b"DECR", []) => Ok(Update::Increment(-1)),
        (b"INCRBY", [delta]) => number(delta).map(Update::Increment),
        (b"DECRBY", [delta]) => number(delta)
            .and_then(|delta| Ok(Update::Increment(delta.checked_neg().ok_or("ERR decrement would overflow")?))),
        (b"INCRBYFLOAT", [delta]) => Ok(Update::IncrementFloat(owned(delta))),
        (b"APPEND", [suffix]) => Ok(Update::Append(owned(suffix))),
        (b"SETRANGE", [offset, bytes]) => number(offset).and_then(|offset| {
            Ok(Update::SetRange(usize::try_from(offset).map_err(|_| "ERR offset is out of range")?, owned(bytes)))
        }),
        (b"EXPIRE", [time, flags @ ..]) => parse_expire(times, Unit::Ex, time, flags),
        (b"PEXPIRE", [time, flags @ ..]) => parse_expire(times, Unit::Px, time, flags),
        (b"EXPIREAT", [time, flags @ ..]) => parse_expire(times, Unit::ExAt, time, flags),
        (b"PEXPIREAT", [time, flags @ ..]) => parse_expire(times, Unit::PxAt, time, flags),
        (b"PERSIST", []) => Ok(Update::Persist),
        _ => return None,
    })
}

/// The meaning of a time argument, named after the options of `SET`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Ex,
    Px,
    ExAt,
    PxAt,
}

/// Validates the time arguments of one command.
#[derive(Clone, Copy)]
struct Times<'a> {
    command: &'a [u8],
    now_ms: i64,
}

impl Times<'_> {
    fn invalid(self) -> String {
        format!("ERR invalid expire time in '{}' command", printable(self.command).to_lowercase())
    }

    fn positive(self, unit: Unit, text: &[u8]) -> Result<Expiry, String> {
        if number(text)? <= 0 { Err(self.invalid()) } else { self.any(unit, text) }
    }

    fn any(self, unit: Unit, text: &[u8]) -> Result<Expiry, String> {
        let ms = number(text)?.checked_mul(if matches!(unit, Unit::Ex | Unit::ExAt) { 1000 } else { 1 });
        let expiry = match unit {
            Unit::Ex | Unit::Px => ms.filter(|ms| ms.checked_add(self.now_ms).is_some()).map(Expiry::After),
            Unit::ExAt | Unit::PxAt => ms.map(Expiry::At),
        };
        match expiry {
            Some(expiry) if expiry.remaining_ms(self.now_ms) <= Some(TTL_MS_MAX as i64) => Ok(expiry),
            Some(_) => Err(unsupported(self.command, "with a TTL above 100 years; omit it to keep the key")),
            None => Err(self.invalid()),
        }
    }
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options<'a> {
    must_exist: Option<bool>,
    get: bool,
    /// `KEEPTTL` or `PERSIST`.
    untimed: Option<Expiry>,
    timed: Option<(Unit, &'a [u8])>,
}

impl<'a> Options<'a> {
    /// An option may be repeated, but must not contradict another.
    fn parse(words: &[&'a [u8]], is_set: bool) -> Result<Options<'a>, String> {
        let mut options = Options::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut timed = |unit| match (words.next(), options.timed, options.untimed) {
                (Some(time), earlier, None) if earlier.is_none_or(|(used, _)| used == unit) => Ok(Some((unit, *time))),
                _ => Err(SYNTAX_ERROR),
            };
            match (&*keyword(word), is_set) {
                (b"EX", _) => options.timed = timed(Unit::Ex)?,
                (b"PX", _) => options.timed = timed(Unit::Px)?,
                (b"EXAT", _) => options.timed = timed(Unit::ExAt)?,
                (b"PXAT", _) => options.timed = timed(Unit::PxAt)?,
                (b"NX", true) if options.must_exist != Some(true) => options.must_exist = Some(false),
                (b"XX", true) if options.must_exist != Some(false) => options.must_exist = Some(true),
                (b"GET", true) => options.get = true,
                (b"KEEPTTL", true) if options.timed.is_none() => options.untimed = Some(Expiry::Keep),
                (b"PERSIST", false) if options.timed.is_none() => options.untimed = Some(Expiry::Never),
                _ => return Err(SYNTAX_ERROR.into()),
            }
        }
        Ok(options)
    }

    fn expiry(&self, times: Times<'_>, default: Expiry) -> Result<Expiry, String> {
        self.timed.map_or(Ok(self.untimed.unwrap_or(default)), |(unit, time)| times.positive(unit, time))
    }
}

/// Returns the start of `word` in upper case. It is longer than any keyword if `word` is.
fn keyword(word: &[u8]) -> smallvec::SmallVec<u8, 8> {
    word.iter().take(8).map(u8::to_ascii_uppercase).collect()
}

fn parse_expire(times: Times<'_>, unit: Unit, time: &[u8], words: &[&[u8]]) -> Result<Update, String> {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for word in words {
        match &*keyword(word) {
            b"NX" => nx = true,
            b"XX" => xx = true,
            b"GT" => gt = true,
            b"LT" => lt = true,
            _ => return Err(format!("ERR Unsupported option {}", printable(word))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let order = (gt || lt).then_some(if gt { Ordering::Greater } else { Ordering::Less });
    Ok(Update::Expire(times.any(unit, time)?, ExpireFlags { must_have_ttl: (nx || xx).then_some(xx), order }))
}

fn parse_sweep(name: &[u8], args: &[&[u8]]) -> Parsed<Sweep> {
    let flush = |sweep| match args {
        [] => Ok(sweep),
        [mode] if matches!(&*keyword(mode), b"SYNC" | b"ASYNC") => Ok(sweep),
        _ => Err(SYNTAX_ERROR.into()),
    };
    Some(match (name, args) {
        (b"SCAN", [cursor, options @ ..]) => parse_scan(cursor, options),
        (b"KEYS", [pattern]) => Pattern::parse(pattern).map(Sweep::Keys),
        (b"DBSIZE", []) => Ok(Sweep::Count),
        (b"FLUSHDB", _) => flush(Sweep::Flush),
        (b"FLUSHALL", _) => flush(Sweep::FlushAll),
        _ => return None,
    })
}

fn parse_scan(cursor: &[u8], options: &[&[u8]]) -> Result<Sweep, String> {
    let cursor = std::str::from_utf8(cursor).ok().and_then(|text| text.parse().ok()).ok_or("ERR invalid cursor")?;
    let mut pattern = &b"*"[..];
    let mut count = 10;
    let mut wants_other_type = false;
    for option in options.chunks(2) {
        let [name, value] = option else { return Err(SYNTAX_ERROR.into()) };
        match &*keyword(name) {
            b"MATCH" => pattern = value,
            b"COUNT" => count = usize::try_from(number(value)?).ok().filter(|count| *count > 0).ok_or(SYNTAX_ERROR)?,
            b"TYPE" => wants_other_type = !value.eq_ignore_ascii_case(b"string"),
            _ => return Err(SYNTAX_ERROR.into()),
        }
    }
    Ok(Sweep::Scan { cursor, pattern: Pattern::parse(pattern)?, count, wants_other_type })
}

/// Checks all keys and values of `op`. The client checks each key on its own, and would apply the valid ones.
fn check_sizes(op: &Op) -> Result<(), String> {
    op.keys().try_for_each(|key| check_key(key))?;
    let too_long = op.values().find(|value| value.len() > VALUE_BYTES_MAX);
    too_long.map_or(Ok(()), |value| Err(format!("ERR {}", Detail::ValueSize { bytes: value.len() })))
}

/// Checks that ringkv can store `key`.
///
/// # Errors
/// The text of the error reply, unless the key is 1 to 65,535 bytes long.
pub fn check_key(key: &[u8]) -> Result<(), String> {
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(format!("ERR {}", Detail::KeySize { bytes })),
    }
}

/// Returns the error text for a command that no rule of the parser accepts.
#[cold]
fn refusal(name: &[u8], args: &[&[u8]]) -> String {
    if SUPPORTED.split_whitespace().any(|known| known.as_bytes().eq_ignore_ascii_case(name)) {
        wrong_arguments(name)
    } else if name.eq_ignore_ascii_case(b"CLUSTER") {
        NO_CLUSTER.into()
    } else if name.eq_ignore_ascii_case(b"WAIT") {
        unsupported(name, "by a ringkv cluster, which replicates each write before the reply; omit it")
    } else if key_specs::spec(name).is_some() {
        unsupported(name, "by a ringkv cluster, which has only the commands on strings; use Valkey for the others")
    } else {
        let shown: String = args.iter().take(8).map(|arg| format!("'{}' ", printable(arg))).collect();
        format!("ERR unknown command '{}', with args beginning with: {shown}", printable(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_commands_are_parsed_and_documented() {
        let page = include_str!("../../../../docs/use/redis.md");
        for name in SUPPORTED.split_whitespace() {
            let words = [name.as_bytes(), b"1", b"1", b"1"];
            assert!((1..=4).any(|count| parse(&words[..count], 0).is_ok()), "{name} is not parsed");
            assert!(page.contains(&format!("`{name}`")), "{name} is not in docs/use/redis.md");
        }
    }
}
