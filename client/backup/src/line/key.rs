//! The text form of a key, which kvctl both prints and accepts: escaped bytes, or a tuple such as `("user", 42)`.
//!
//! The parts of a tuple are JSON, in which a byte string is an array of numbers, and a UUID is `{"uuid":"…"}`.

use std::fmt;

use anyhow::{Context, bail};
use foundationdb_tuple::{PackResult, TupleDepth, TupleUnpack, pack};
use ringkv::key::Uuid;
use ringkv::{Bytes, IntoBytes, KeyRange};
use ringkv_wire::hex;
use serde_json::{Value, json};

use super::escaped;

/// A key or a prefix from a command line.
#[derive(Clone, Debug)]
pub struct Key {
    bytes: Bytes,
    is_tuple: bool,
}

impl Key {
    /// Parses the text that [`key_text`] returns.
    pub fn parse(text: &[u8]) -> anyhow::Result<Key> {
        let [b'(', parts @ .., b')'] = text else { return Ok(Key { bytes: unescape(text)?, is_tuple: false }) };
        let hint = r#"expected a tuple such as ("user", 42); if the key is text, write its first character as \x28"#;
        Ok(Key { bytes: parse_tuple(parts).context(hint)?.into(), is_tuple: true })
    }

    /// Returns the bytes that the cluster stores.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the keys that start with this text, or with the whole parts of this tuple.
    pub fn as_prefix(&self) -> KeyRange {
        match self.is_tuple {
            true => KeyRange::new(&self.bytes, [self.as_bytes(), &[0xff]].concat()),
            false => KeyRange::prefix(&self.bytes),
        }
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Bytes {
        key.bytes
    }
}

impl IntoBytes for Key {
    fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

impl IntoBytes for &Key {
    fn into_bytes(self) -> Bytes {
        self.bytes.clone()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&key_text(&self.bytes))
    }
}

/// Returns a text for `key` that [`Key::parse`] reverses, and that no command takes for an option.
pub fn key_text(key: &[u8]) -> String {
    // Some plain texts are valid tuples too: `&` is `(false)`.
    if !str::from_utf8(key).is_ok_and(is_printable)
        && let Some(parts) = format_tuple(key)
    {
        return format!("({parts})");
    }
    match key {
        [first @ b'-', ..] | [first @ b'(', .., b')'] => format!("\\x{first:02x}{}", escaped(&key[1..])),
        _ => escaped(key),
    }
}

/// Returns the field `key_text` of a JSON line. A key that is its own text form has none.
pub fn key_text_field(key: &[u8]) -> Option<String> {
    Some(key_text(key)).filter(|text| text.as_bytes() != key)
}

fn is_printable(text: &str) -> bool {
    !text.contains(char::is_control)
}

/// Reverses the escapes of [`key_text`]. An unknown escape is an error.
pub fn unescape(mut text: &[u8]) -> anyhow::Result<Bytes> {
    let mut bytes = Vec::new();
    loop {
        let (byte, rest) = match text {
            [] => return Ok(bytes.into()),
            [b'\\', b'x', high, low, rest @ ..] if let Some(byte) = hex::byte(*high, *low) => (byte, rest),
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', b'r', rest @ ..] => (b'\r', rest),
            [b'\\', byte @ (b'\\' | b'\'' | b'"'), rest @ ..] => (*byte, rest),
            [b'\\', ..] => bail!(r"the escapes are \xNN, \t, \n and \r; write a backslash as \\"),
            [byte, rest @ ..] => (*byte, rest),
        };
        bytes.push(byte);
        text = rest;
    }
}

/// Encodes the text between the parentheses of a tuple. As in Rust, it may end with a comma.
fn parse_tuple(text: &[u8]) -> Option<Vec<u8>> {
    let text = text.trim_ascii().strip_suffix(b",").unwrap_or(text);
    let parts: Vec<Value> = serde_json::from_slice(&[b"[", text, b"]"].concat()).ok()?;
    let encode = |part: Value| match part {
        Value::String(text) => Some(pack(&text)),
        Value::Bool(flag) => Some(pack(&flag)),
        Value::Number(number) if let Some(whole) = number.as_i64() => Some(pack(&whole)),
        Value::Number(number) if let Some(whole) = number.as_u64() => Some(pack(&whole)),
        Value::Number(number) => Some(pack(&number.as_f64()?)),
        Value::Object(fields) if fields.len() == 1 => Some(pack(&Uuid::try_parse(fields.get("uuid")?.as_str()?).ok()?)),
        bytes => Some(pack(&serde_json::from_value::<Vec<u8>>(bytes).ok()?)),
    };
    Some(parts.into_iter().map(encode).collect::<Option<Vec<_>>>()?.concat()).filter(|key| !key.is_empty())
}

/// Returns the text from which [`parse_tuple`] makes exactly `key`, if there is one.
fn format_tuple(key: &[u8]) -> Option<String> {
    let parts: Vec<_> = Vec::<Part>::unpack_root(key).ok()?.iter().map(|part| part.0.to_string()).collect();
    Some(parts.join(", ")).filter(|text| is_printable(text) && parse_tuple(text.as_bytes()).as_deref() == Some(key))
}

/// A part of a tuple. The library's own `Element` also decodes nested tuples, by a recursion without a limit.
struct Part(Value);

impl<'k> TupleUnpack<'k> for Part {
    fn unpack(input: &'k [u8], depth: TupleDepth) -> PackResult<(&'k [u8], Part)> {
        fn part<T: Into<Value>>((rest, value): (&[u8], T)) -> (&[u8], Part) {
            (rest, Part(value.into()))
        }
        String::unpack(input, depth)
            .map(part)
            .or_else(|_| i64::unpack(input, depth).map(part))
            .or_else(|_| u64::unpack(input, depth).map(part))
            .or_else(|_| f64::unpack(input, depth).map(part))
            .or_else(|_| bool::unpack(input, depth).map(part))
            .or_else(|_| Uuid::unpack(input, depth).map(|(rest, id)| (rest, Part(json!({ "uuid": id.to_string() })))))
            .or_else(|_| Vec::<u8>::unpack(input, depth).map(part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuples_are_those_of_the_client() {
        let key = ("a\0\"é", -7, u64::MAX, 1.0, true, &b"\0\xff"[..]).into_bytes();
        assert_eq!(key_text(&key), r#"("a\u0000\"é", -7, 18446744073709551615, 1.0, true, [0,255])"#);
        assert_eq!(Key::parse(br#"("user",)"#).unwrap().as_prefix(), ("user",).into_prefix());
        for bad in ["()", "(,)", "(user)", "(null)", "([256])", r"a\", r"\x4", r"\d"] {
            assert!(Key::parse(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn uuid_parts_sort_decode_and_print() {
        let ids = [0, 0xff, 0x100, 1 << 127, u128::MAX].map(Uuid::from_u128);
        let keys = ids.map(|id| ("user", id, 7).into_bytes());
        assert!(keys.is_sorted());
        assert_eq!(key_text(&keys[1]), r#"("user", {"uuid":"00000000-0000-0000-0000-0000000000ff"}, 7)"#);
        for (id, key) in ids.into_iter().zip(keys) {
            assert_eq!(ringkv::key::decode::<(String, Uuid, u32)>(&key).unwrap().1, id);
            assert_eq!(Key::parse(key_text(&key).as_bytes()).unwrap().as_bytes(), &key[..]);
        }
    }

    #[test]
    fn every_printed_key_parses_to_itself() {
        let pairs = (0..=u8::MAX).flat_map(|a| [0, 1, 8, 9, b')', b'\\', 0x7f, 0xf6, 0xf7, 0xff].map(|b| [a, b]));
        let tails = [&[][..], &[0], &[0; 7], &[0xff; 7], &[0xff; 8], &[0x80; 9], &[0x14; 40]];
        let keys = pairs.flat_map(|pair| tails.map(|tail| [&pair, tail].concat()));
        for key in keys.chain([vec![5; 65_535], b"(1)".to_vec(), "\u{2}\u{9b}\0".into()]) {
            let text = key_text(&key);
            assert!(is_printable(&text) && !text.starts_with('-'), "{text}");
            assert_eq!(Key::parse(text.as_bytes()).unwrap().as_bytes(), key, "{text}");
        }
        assert_eq!(["&", "(a)b"].map(|key| key_text_field(key.as_bytes())), [None, None]);
    }
}
