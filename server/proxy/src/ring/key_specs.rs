//! The command table of ring mode: which arguments of each Redis command are keys, and how the command is routed.
//!
//! Only listed commands are forwarded. Commands that would block a shared server connection or change its state are
//! rejected. Argument indexes count the command name as 0.

use crate::commands::uppercase;
use std::collections::HashMap;
use std::sync::LazyLock;

/// The table's entry for one command.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// How the command is routed.
    pub routing: Routing,
    short_reply: bool,
    writes: Writes,
}

/// The keys that a command may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writes {
    None,
    /// The destination, by its number among the keys.
    One(usize),
    All,
}

impl Writes {
    fn of(name: &str) -> Writes {
        match name {
            _ if name.ends_with("_RO") || READ_ONLY.split_whitespace().any(|read| read == name) => Writes::None,
            // These neither create a key nor remove data. A key that a stand-in has is in its journal already.
            "GETEX" | "PERSIST" | "HPERSIST" => Writes::None,
            _ if name.ends_with("STORE") => Writes::One(0),
            "BITOP" | "PFMERGE" => Writes::One(0),
            "COPY" => Writes::One(1),
            _ => Writes::All,
        }
    }
}

impl Spec {
    /// Returns whether the command may change its key number `number`, from 0.
    pub fn writes_key(self, number: usize) -> bool {
        self.writes == Writes::All || self.writes == Writes::One(number)
    }

    /// Returns the number of values of unknown size in the reply to the command `args`. A collection counts as one.
    pub fn reply_values(self, args: &[&[u8]]) -> usize {
        match args {
            [_, keys @ ..] if self.routing == Routing::Split(Split::Mget) => keys.len(),
            // `SET key value GET` returns the old value.
            [_, _, _, options @ ..] if options.iter().any(|option| option.eq_ignore_ascii_case(b"GET")) => 1,
            _ => usize::from(!self.short_reply),
        }
    }
}

/// How a command is routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// The keys are a range of arguments, and must all belong to one server.
    Keys {
        /// Index of the first key.
        first: usize,
        /// Index of the last key. A negative index counts from the end: -1 is the last argument.
        last: isize,
        /// Distance between consecutive keys.
        step: usize,
    },
    /// The keys follow a `numkeys` argument, and must all belong to one server.
    NumKeys {
        /// Index of the `numkeys` argument.
        at: usize,
        /// Whether argument 1 is also a key, the destination.
        target: bool,
    },
    /// The command is split across servers, and the replies are combined.
    Split(Split),
    /// `SCRIPT`, whose subcommands go to all servers.
    Script,
    /// The command is rejected. Holds the reason for the error reply.
    Unsupported(&'static str),
}

/// The kind of a command that can be split across servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// `MGET key ..`
    Mget,
    /// `MSET key value ..`
    Mset,
    /// `DEL`, `UNLINK` and `TOUCH`: writes that return a count of keys.
    Remove,
    /// `EXISTS`: a read that returns a count of keys.
    Count,
}

/// Commands whose only key is the first argument.
const SINGLE_KEY: &str =
    "APPEND BITCOUNT BITFIELD BITFIELD_RO BITPOS DECR DECRBY DUMP EXPIRE EXPIREAT EXPIRETIME GEOADD GEODIST
    GEOHASH GEOPOS GEORADIUS_RO GEORADIUSBYMEMBER_RO GEOSEARCH GET GETBIT GETDEL GETEX GETRANGE GETSET HDEL HEXISTS
    HEXPIRE HEXPIREAT HEXPIRETIME HGET HGETALL HGETDEL HGETEX HINCRBY HINCRBYFLOAT HKEYS HLEN HMGET HMSET HPERSIST
    HPEXPIRE HPEXPIREAT HPEXPIRETIME HPTTL HRANDFIELD HSCAN HSET HSETEX HSETNX HSTRLEN HTTL HVALS INCR INCRBY
    INCRBYFLOAT LINDEX LINSERT LLEN LPOP LPOS LPUSH LPUSHX LRANGE LREM LSET LTRIM PERSIST PEXPIRE PEXPIREAT PEXPIRETIME
    PFADD PSETEX PTTL RESTORE RPOP RPUSH RPUSHX SADD SCARD SET SETBIT SETEX SETNX SETRANGE SISMEMBER SMEMBERS
    SMISMEMBER SPOP SRANDMEMBER SREM SSCAN STRLEN SUBSTR TTL TYPE XACK XADD XAUTOCLAIM XCLAIM XDEL XLEN XPENDING XRANGE
    XREVRANGE XSETID XTRIM ZADD ZCARD ZCOUNT ZINCRBY ZLEXCOUNT ZMSCORE ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX
    ZRANGEBYSCORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE
    ZREVRANK ZSCAN ZSCORE";
/// Commands whose only key follows a subcommand name.
const KEY_AFTER_SUBCOMMAND: &str = "OBJECT XGROUP XINFO";
/// Commands whose first two arguments are keys.
const TWO_KEYS: &str = "COPY GEOSEARCHSTORE LCS LMOVE RENAME RENAMENX RPOPLPUSH SMOVE ZRANGESTORE";
/// Commands whose arguments are all keys.
const ALL_KEYS: &str = "PFCOUNT PFMERGE SDIFF SDIFFSTORE SINTER SINTERSTORE SUNION SUNIONSTORE";
/// Commands whose first argument is `numkeys`.
const NUMKEYS: &str = "LMPOP SINTERCARD ZDIFF ZINTER ZINTERCARD ZMPOP ZUNION";
/// Commands with a destination key followed by `numkeys`.
const NUMKEYS_WITH_DEST: &str = "ZDIFFSTORE ZINTERSTORE ZUNIONSTORE";
/// Commands with a script followed by `numkeys`.
const SCRIPTS: &str = "EVAL EVALSHA EVAL_RO EVALSHA_RO";
/// Commands that are split as [`Split::Remove`].
const REMOVE: &str = "DEL UNLINK TOUCH";

/// Commands that change no key, beside those whose name ends with `_RO`.
const READ_ONLY: &str =
    "BITCOUNT BITPOS DUMP EXISTS EXPIRETIME GEODIST GEOHASH GEOPOS GEOSEARCH GET GETBIT GETRANGE HEXISTS HEXPIRETIME
    HGET HGETALL HKEYS HLEN HMGET HPEXPIRETIME HPTTL HRANDFIELD HSCAN HSTRLEN HTTL HVALS LCS LINDEX LLEN LPOS LRANGE
    MGET OBJECT PEXPIRETIME PFCOUNT PTTL SCARD SDIFF SINTER SINTERCARD SISMEMBER SMEMBERS SMISMEMBER SRANDMEMBER SSCAN
    STRLEN SUBSTR SUNION TOUCH TTL TYPE XINFO XLEN XPENDING XRANGE XREVRANGE ZCARD ZCOUNT ZDIFF ZINTER ZINTERCARD
    ZLEXCOUNT ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE
    ZREVRANK ZSCAN ZSCORE ZUNION";

/// Frequent commands whose reply is a status or a number. Flow control assumes that any other reply can be large.
const SHORT_REPLY: &str =
    "APPEND DECR DECRBY DEL EXISTS EXPIRE EXPIREAT HDEL HEXISTS HINCRBY HLEN HMSET HSET HSETNX INCR INCRBY LLEN LPUSH
    LREM LTRIM MSET MSETNX PERSIST PEXPIRE PEXPIREAT PFADD PSETEX PTTL RESTORE RPUSH SADD SCARD SET SETBIT SETEX SETNX
    SETRANGE SISMEMBER SREM STRLEN TOUCH TTL TYPE UNLINK XADD ZADD ZCARD ZINCRBY ZREM ZSCORE";

/// Rejected commands, as pairs of a reason and a list of names.
const UNSUPPORTED: [(&str, &str); 5] = [
    (
        "a blocking command would stall a shared server connection",
        "BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN WAIT WAITAOF XREAD XREADGROUP",
    ),
    ("subscriptions need a dedicated server connection", "PUBLISH SPUBLISH PUBSUB"),
    (
        "the command has no key by which to choose a server",
        "DBSIZE FLUSHALL FLUSHDB KEYS RANDOMKEY SCAN SWAPDB MOVE LASTSAVE FUNCTION",
    ),
    (
        "the command may access keys that it does not declare",
        "FCALL FCALL_RO SORT SORT_RO GEORADIUS GEORADIUSBYMEMBER MIGRATE",
    ),
    (
        "the command applies to one server; send it to that server directly",
        "ACL BGREWRITEAOF BGSAVE CLUSTER DEBUG FAILOVER LATENCY MEMORY MODULE PSYNC REPLICAOF ROLE
        SAVE SHUTDOWN SLAVEOF SLOWLOG SYNC ASKING LOLWUT PFDEBUG PFSELFTEST REPLCONF RESTORE-ASKING",
    ),
];

static TABLE: LazyLock<HashMap<&'static str, Spec>> = LazyLock::new(|| {
    let mut table = HashMap::new();
    let mut add = |names: &'static str, routing: Routing| {
        let is_short = |name| SHORT_REPLY.split_whitespace().any(|short| short == name);
        let spec = |name| Spec { routing, short_reply: is_short(name), writes: Writes::of(name) };
        table.extend(names.split_whitespace().map(|name| (name, spec(name))));
    };
    let keys = |first, last, step| Routing::Keys { first, last, step };
    add(SINGLE_KEY, keys(1, 1, 1));
    add(KEY_AFTER_SUBCOMMAND, keys(2, 2, 1));
    add(TWO_KEYS, keys(1, 2, 1));
    add(ALL_KEYS, keys(1, -1, 1));
    add("BITOP", keys(2, -1, 1));
    add("MSETNX", keys(1, -1, 2));
    add(NUMKEYS, Routing::NumKeys { at: 1, target: false });
    add(NUMKEYS_WITH_DEST, Routing::NumKeys { at: 2, target: true });
    add(SCRIPTS, Routing::SCRIPT_CALL);
    add("SCRIPT", Routing::Script);
    add("MGET", Routing::Split(Split::Mget));
    add("MSET", Routing::Split(Split::Mset));
    add(REMOVE, Routing::Split(Split::Remove));
    add("EXISTS", Routing::Split(Split::Count));
    for (reason, names) in UNSUPPORTED {
        add(names, Routing::Unsupported(reason));
    }
    table
});

/// Returns the entry of command `name` (case-insensitive), or `None` if the command is unknown.
pub fn spec(name: &[u8]) -> Option<Spec> {
    TABLE.get(std::str::from_utf8(uppercase(name, &mut [0; 24])?).ok()?).copied()
}

impl Routing {
    /// The routing of `EVAL` and its variants.
    pub const SCRIPT_CALL: Routing = Routing::NumKeys { at: 2, target: false };

    /// Returns the indexes of the keys in a command that has `count` arguments, including its name.
    ///
    /// `number` parses the argument at an index as an integer. Returns `None` if keys are missing or `numkeys` is
    /// invalid, and for the variants that do not describe the positions of keys.
    pub fn key_positions(
        self,
        count: usize,
        number: impl Fn(usize) -> Option<usize>,
    ) -> Option<impl Iterator<Item = usize>> {
        let (target, first, last, step) = match self {
            Routing::Keys { first, last, step } => {
                let last = if last < 0 { count.checked_sub(last.unsigned_abs())? } else { last.unsigned_abs() };
                (false, first, last, step)
            }
            Routing::NumKeys { at, target } => (target, at + 1, at.checked_add(number(at).filter(|n| *n > 0)?)?, 1),
            Routing::Split(_) | Routing::Script | Routing::Unsupported(_) => return None,
        };
        let target = target.then_some(1);
        (first <= last && last < count).then(|| target.into_iter().chain((first..=last).step_by(step)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(line: &str) -> Option<Vec<String>> {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |at: usize| words.get(at)?.parse().ok();
        let positions = spec(words[0].as_bytes())?.routing.key_positions(words.len(), number)?;
        Some(positions.map(|at| words[at].to_owned()).collect())
    }

    #[test]
    fn key_positions_match_each_command() {
        for (line, expected) in [
            ("get a", vec!["a"]),
            ("SET a b EX 5", vec!["a"]),
            ("object encoding a", vec!["a"]),
            ("rename a b", vec!["a", "b"]),
            ("sunion a b c", vec!["a", "b", "c"]),
            ("bitop and a b c", vec!["a", "b", "c"]),
            ("msetnx a 1 b 2", vec!["a", "b"]),
            ("zunion 2 a b WITHSCORES", vec!["a", "b"]),
            ("eval x 2 a b c", vec!["a", "b"]),
            ("zunionstore a 2 b c", vec!["a", "b", "c"]),
        ] {
            assert_eq!(keys(line).unwrap(), expected, "{line}");
        }
        for line in [
            "get",
            "rename a",
            "sunion",
            "zunion x a",
            "zunion 3 a b",
            "zunion 0 a",
            "zunion 18446744073709551615 a",
            "object",
            "keys *",
            "nonsense a",
        ] {
            assert_eq!(keys(line), None, "{line}");
        }
    }

    #[test]
    fn no_command_is_listed_twice() {
        let lists = [
            SINGLE_KEY,
            KEY_AFTER_SUBCOMMAND,
            TWO_KEYS,
            ALL_KEYS,
            NUMKEYS,
            NUMKEYS_WITH_DEST,
            REMOVE,
            SCRIPTS,
            "SCRIPT BITOP MSETNX MGET MSET EXISTS",
        ];
        let names = lists.iter().flat_map(|list| list.split_whitespace());
        let unsupported = UNSUPPORTED.iter().flat_map(|(_, names)| names.split_whitespace());
        assert_eq!(names.chain(unsupported).count(), TABLE.len());
    }
}
