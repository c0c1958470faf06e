//! Parser for the Redis commands that cluster mode supports.

use crate::resp::requests::Command;
use crate::ring::{printable, wrong_arguments};
use bytes::Bytes;
use ringkv::Error;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

/// A parsed command, with owned keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// `GET`: returns the value of a key.
    Get(Bytes),
    /// `STRLEN`: returns the length of a key's value, or 0 if the key is absent.
    Strlen(Bytes),
    /// `MGET`: returns the values of several keys.
    Mget(Vec<Bytes>),
    /// `EXISTS`: counts the keys that exist. A key that is named twice counts twice.
    Exists(Vec<Bytes>),
    /// `SET` or `MSET`: writes key-value pairs.
    Set(Vec<(Bytes, Bytes)>),
    /// `DEL` or `UNLINK`: removes keys and counts those that existed.
    Remove(Vec<Bytes>),
}

impl Op {
    /// Returns the keys of a read command, and nothing for a write.
    pub fn read_keys(&self) -> &[Bytes] {
        match self {
            Op::Get(key) | Op::Strlen(key) => std::slice::from_ref(key),
            Op::Mget(keys) | Op::Exists(keys) => keys,
            Op::Set(_) | Op::Remove(_) => &[],
        }
    }
}

/// Parses `command`. Returns `None` if it is not supported, and the text of an error reply if its arguments are
/// invalid.
pub fn parse(command: &Command<'_>) -> Option<Result<Op, String>> {
    let mut upper = [0; 8];
    let upper = upper.get_mut(..command.name().len())?;
    upper.copy_from_slice(command.name());
    upper.make_ascii_uppercase();
    let keys = || command.args().iter().skip(1).map(|key| Bytes::copy_from_slice(key)).collect();
    let arity_error = || Err(wrong_arguments(command.name()));
    let arguments = command.args().len() - 1;
    let op = match (&*upper, arguments) {
        (b"GET", 1) => Ok(Op::Get(command.arg_owned(1))),
        (b"SET", 2) => Ok(Op::Set(vec![(command.arg_owned(1), command.arg_owned(2))])),
        (b"SET", 3..) => {
            Err(format!("ERR SET: option '{}' is not supported", printable(command.arg(3).unwrap_or_default())))
        }
        (b"STRLEN", 1) => Ok(Op::Strlen(command.arg_owned(1))),
        (b"MGET", 1..) => Ok(Op::Mget(keys())),
        (b"EXISTS", 1..) => Ok(Op::Exists(keys())),
        (b"DEL" | b"UNLINK", 1..) => Ok(Op::Remove(keys())),
        (b"MSET", 2..) if arguments.is_multiple_of(2) => {
            let pairs = (1..arguments).step_by(2).map(|at| (command.arg_owned(at), command.arg_owned(at + 1)));
            Ok(Op::Set(pairs.collect()))
        }
        (b"GET" | b"SET" | b"STRLEN" | b"MGET" | b"EXISTS" | b"DEL" | b"UNLINK" | b"MSET", _) => arity_error(),
        _ => return None,
    };
    Some(op.and_then(|op| check_sizes(&op).map(|()| op).map_err(|error| format!("ERR {error}"))))
}

/// Checks all keys and values of `op`. The client checks each key on its own, and would apply the valid ones.
fn check_sizes(op: &Op) -> Result<(), Error> {
    let check_key = |key: &Bytes| match key.len() {
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(Error::KeySize { bytes }),
    };
    match op {
        Op::Get(key) | Op::Strlen(key) => check_key(key),
        Op::Mget(keys) | Op::Exists(keys) | Op::Remove(keys) => keys.iter().try_for_each(check_key),
        Op::Set(pairs) => pairs.iter().try_for_each(|(key, value)| match value.len() {
            0..=VALUE_BYTES_MAX => check_key(key),
            bytes => Err(Error::ValueSize { bytes }),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::requests::RequestDecoder;

    fn parsed(line: &str) -> Option<Result<Op, String>> {
        let (mut requests, mut op) = (RequestDecoder::default(), None);
        requests.push(format!("{line}\r\n").as_bytes());
        requests.next(|command| op = parse(command)).unwrap();
        op
    }

    #[test]
    fn commands_are_parsed_or_rejected() {
        assert_eq!(parsed("get a"), Some(Ok(Op::Get("a".into()))));
        assert_eq!(parsed("Mset a 1 b 2"), Some(Ok(Op::Set(vec![("a".into(), "1".into()), ("b".into(), "2".into())]))));
        assert_eq!(parsed("unlink a a"), Some(Ok(Op::Remove(vec!["a".into(), "a".into()]))));
        for invalid in
            ["get", "get a b", "set a", "mset a", "mset a 1 b", "del", "strlen", "set a b ex 5", "set a b nx"]
        {
            assert!(matches!(parsed(invalid), Some(Err(text)) if text.starts_with("ERR ")), "{invalid}");
        }
        for unknown in ["incr a", "touch a", "getset a b", "averyverylongname a"] {
            assert_eq!(parsed(unknown), None, "{unknown}");
        }
    }
}
