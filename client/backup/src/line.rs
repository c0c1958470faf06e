//! The line of one key: the JSON that `scan --json` and `export` write and `import` reads, or escaped text.

pub mod key;

use std::borrow::Cow;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringkv::Bytes;
use ringkv::internal::Detail;
use ringkv::scan::Row;
use ringkv_wire::limits::{KEY_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::clock::Clock;

/// The longest valid line without spaces, in bytes. JSON needs 6 bytes for a control character, and `key_text`
/// less than twice that.
pub const LINE_BYTES_MAX: usize = 6 * (3 * KEY_BYTES_MAX + VALUE_BYTES_MAX) + 1024;

/// A key and a value are text if they are UTF-8, and otherwise base64 (RFC 4648 §4).
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Line<'r> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'r, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// The key as an argument of kvctl, if that differs from `key`. An import ignores it.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'r, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// An import ignores the version, because each write gets a new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    /// The cluster's time at which the TTL ends, Unix ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

/// The write that a valid line asks for.
pub(crate) struct Put {
    pub key: Bytes,
    pub value: Bytes,
    pub ttl: Option<Duration>,
    pub expires_ms: Option<u64>,
}

impl<'r> Line<'r> {
    /// Returns the line of `row`, without its version.
    pub fn new(row: &'r Row, keys_only: bool) -> Line<'r> {
        let encode = |bytes: &'r [u8]| match str::from_utf8(bytes) {
            Ok(text) => (Some(text.into()), None),
            Err(_) => (None, Some(STANDARD.encode(bytes))),
        };
        let (key, key_base64) = encode(&row.key);
        let (value, value_base64) = if keys_only { (None, None) } else { encode(&row.value) };
        Line {
            key,
            key_base64,
            key_text: None,
            value,
            value_base64,
            version: None,
            ttl_ms: row.ttl.map(|ttl| ttl.as_millis() as u64),
            expires_ms: None,
        }
    }

    /// Returns the line that `kvctl scan` and `kvctl watch` show. It also has the version, and the key's text form.
    pub fn detailed(row: &'r Row, keys_only: bool) -> Line<'r> {
        Line { version: Some(row.version), key_text: key::key_text_field(&row.key), ..Line::new(row, keys_only) }
    }

    /// Adds the time at which the TTL ends, so that an import cannot revive the key. The TTL counts from `read_at`.
    pub async fn with_expiry(mut self, clock: &Clock, read_at: Instant) -> anyhow::Result<Line<'r>> {
        if let Some(ttl_ms) = self.ttl_ms {
            self.expires_ms = Some(clock.ms_at(read_at).await?.saturating_add(ttl_ms));
        }
        Ok(self)
    }

    /// Writes the JSON and a newline.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        serde_json::to_writer(&mut *out, self)?;
        out.write_all(b"\n")
    }
}

/// Parses a line, and checks all limits that would make the cluster refuse its write.
pub(crate) fn parse(text: &[u8]) -> anyhow::Result<Put> {
    ensure!(text.len() <= LINE_BYTES_MAX, "the line is longer than {LINE_BYTES_MAX} bytes");
    // serde would also accept an array of the fields.
    ensure!(text.trim_ascii().starts_with(b"{"), r#"expected an object such as {{"key":"a","value":"b"}}"#);
    let line: Line<'_> = serde_json::from_slice(text.trim_ascii_end())
        .map_err(|error| anyhow!("{:.300}", error.to_string().replace("at line 1 column", "at column")))?;
    let key = decode("key", line.key, line.key_base64)?;
    let value = decode("value", line.value, line.value_base64)?;
    ensure!((1..=KEY_BYTES_MAX).contains(&key.len()), "{}", Detail::KeySize { bytes: key.len() });
    ensure!(value.len() <= VALUE_BYTES_MAX, "{}", Detail::ValueSize { bytes: value.len() });
    ensure!(line.ttl_ms.is_none_or(|ms| (1..=TTL_MS_MAX).contains(&ms)), "`ttl_ms` must be 1 to {TTL_MS_MAX}");
    Ok(Put { key, value, ttl: line.ttl_ms.map(Duration::from_millis), expires_ms: line.expires_ms })
}

fn decode(field: &str, text: Option<Cow<'_, str>>, base64: Option<String>) -> anyhow::Result<Bytes> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_owned().into()),
        (None, Some(base64)) => {
            STANDARD.decode(base64).map(Bytes::from).map_err(|error| anyhow!("`{field}_base64` is invalid: {error}"))
        }
        _ => bail!("expected exactly one of `{field}` and `{field}_base64`"),
    }
}

/// Returns the text that [`write_escaped`] writes.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = Vec::new();
    let _never_fails = write_escaped(bytes, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

/// Writes `bytes` so that they cannot end a line or a column, or control a terminal.
pub fn write_escaped(bytes: &[u8], out: &mut dyn Write) -> io::Result<()> {
    for chunk in bytes.utf8_chunks() {
        let mut rest = chunk.valid();
        while let Some((at, special)) = rest.match_indices(|c: char| c.is_control() || c == '\\').next() {
            write!(out, "{}{}", &rest[..at], special.as_bytes().escape_ascii())?;
            rest = &rest[at + special.len()..];
        }
        write!(out, "{rest}{}", chunk.invalid().escape_ascii())?;
    }
    Ok(())
}
