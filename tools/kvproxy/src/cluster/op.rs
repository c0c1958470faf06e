//! Parser for the Redis commands that cluster mode supports.

use crate::resp::requests::Command;
use crate::ring::{printable, wrong_arguments};
use bytes::Bytes;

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
    Some(match (&*upper, arguments) {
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
    })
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
