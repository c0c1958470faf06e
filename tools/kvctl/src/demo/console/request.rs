//! The body of a console request, and the kvctl command that does the same.

use std::time::Duration;

use bytes::Bytes;
use ringkv::ReadLevel;
use ringkv::eventual::Resolve;
use ringkv_wire::hex;
use ringkv_wire::ids::NodeId;
use serde::Deserialize;

use super::direct::Target;

/// A longer value appears in the command as a file.
const SHOWN_BYTES_MAX: usize = 256;

/// The operation. In a set, a put adds the value and a delete removes it. In a counter, a put adds the number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    #[default]
    Get,
    Put,
    Delete,
}

/// One request. The key and the value may contain the escapes `\xNN` and `\\`.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Request {
    pub op: Op,
    pub keyspace: String,
    pub key: String,
    pub value: Option<String>,
    /// The level of a strong read, as for `kvctl get --level`.
    pub level: Option<String>,
    /// R and W of an eventual request. A number out of range gets a clearer error here than from the JSON parser.
    pub r: Option<i64>,
    pub w: Option<i64>,
    /// The ID or the name of the node that gets the request.
    pub via: Option<String>,
    /// The context of an earlier read of siblings or of a set.
    pub context: Option<String>,
    /// Whether the request ignores a redirect, like a client that reaches only the node `via`.
    #[serde(default)]
    pub only_via: bool,
    /// Replaces the short time limit of an attempt. Only a scenario can set it.
    #[serde(skip)]
    pub attempt_timeout: Option<Duration>,
}

impl Request {
    pub(super) fn key(&self) -> Bytes {
        unescape(&self.key)
    }

    pub(super) fn value(&self) -> Bytes {
        unescape(self.value.as_deref().unwrap_or_default())
    }

    pub(super) fn context(&self) -> Option<&str> {
        self.context.as_deref().map(str::trim).filter(|context| !context.is_empty())
    }

    pub(super) fn level(&self) -> anyhow::Result<ReadLevel> {
        let text = match self.level.as_deref() {
            None | Some("lease") => "linearizable",
            Some("bounded") => "bounded:1s",
            Some(text) => text,
        };
        text.parse().map_err(|error| anyhow::anyhow!("the level is invalid: {error}"))
    }

    /// Returns the equivalent shell command. It has only the options that apply to the operation.
    pub(super) fn command(&self, target: &Target, via: Option<NodeId>) -> String {
        let resolve = target.keyspace.eventual.map(|setting| setting.resolve);
        let value = self.value();
        let (verb, value) = match (self.op, resolve) {
            (Op::Get, Some(Resolve::Set)) => ("members", None),
            (Op::Get, _) => ("get", None),
            (Op::Put, Some(Resolve::Set)) => ("add", Some(value)),
            (Op::Put, Some(Resolve::Counter)) => ("increment", Some(value)),
            (Op::Put, _) => ("put", Some(value)),
            (Op::Delete, Some(Resolve::Set)) if !value.is_empty() => ("remove", Some(value)),
            (Op::Delete, _) => ("del", None),
        };
        let is_get = self.op == Op::Get;
        let is_eventual = resolve.is_some();
        let takes_context =
            matches!((verb, resolve), ("put" | "del" | "remove", Some(Resolve::Siblings | Resolve::Set)));
        let level = self.level().ok().filter(|level| is_get && !is_eventual && *level != ReadLevel::default());
        let options = [
            ("--keyspace", Some(self.keyspace.clone()).filter(|name| name != "default")),
            ("--level", level.map(|level| level.to_string())),
            ("--via", self.via.clone().filter(|_| is_eventual)),
            ("-r", self.r.filter(|_| is_eventual && is_get).map(|r| r.to_string())),
            ("-w", self.w.filter(|_| is_eventual && !is_get).map(|w| w.to_string())),
            ("--context", self.context().filter(|_| takes_context).map(str::to_owned)),
        ];
        let option = |(name, value): (&str, Option<String>)| Some(format!(" {name} {}", quote(value?.as_bytes())));
        let options: String = options.into_iter().filter_map(option).collect();
        let (input, last) = match &value {
            None => (String::new(), String::new()),
            Some(value) if value.len() > SHOWN_BYTES_MAX => ("cat FILE | ".to_owned(), " -".to_owned()),
            Some(value) if is_argument(value) && value != "-" => (String::new(), format!(" {}", quote(value))),
            Some(value) => (format!("printf '%b' '{}' | ", escape(value)), " -".to_owned()),
        };
        let arguments = format!("{}{last}", quote(crate::data::notation::key_text(&target.key).as_bytes()));
        let line = match value.is_some_and(|value| value.starts_with(b"-")) {
            true => format!("{input}kvctl {verb}{options} -- {arguments}"),
            false => format!("{input}kvctl {verb} {arguments}{options}"),
        };
        match via.filter(|_| !is_eventual) {
            Some(node) => format!("{line}  # sent to {node}; kvctl chooses the node itself"),
            None => line,
        }
    }
}

/// Replaces `\xNN` by that byte, and `\\` by a backslash. Any other backslash stays.
fn unescape(text: &str) -> Bytes {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some(&first) = rest.first() {
        let (byte, length) = match rest {
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'x', high, low, ..] if let Some(byte) = hex::byte(*high, *low) => (byte, 4),
            _ => (first, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
    bytes.into()
}

/// Returns whether kvctl accepts `bytes` as an argument.
fn is_argument(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok() && !bytes.contains(&0)
}

/// Returns `bytes` as one word of a Bash command.
fn quote(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    if !bytes.is_empty() && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/_-.:,+=@".contains(byte)) {
        text.into_owned()
    } else if crate::monitor::dashboard::Text::new(bytes).is_binary || bytes.contains(&b'\'') {
        format!("$'{}'", escape(bytes))
    } else {
        format!("'{text}'")
    }
}

/// Writes each quote, backslash and byte outside printable ASCII as `\xNN`.
fn escape(bytes: &[u8]) -> String {
    let is_plain = |byte| matches!(byte, b' '..=b'~') && !b"'\\".contains(&byte);
    bytes.iter().map(|&byte| if is_plain(byte) { char::from(byte).into() } else { format!("\\x{byte:02x}") }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_and_words_are_quoted() {
        assert_eq!(unescape(r"a\xFf\x00\\x41\n\x4\xzz\"), &b"a\xff\0\\x41\\n\\x4\\xzz\\"[..]);
        let words = [&b"user/1"[..], b"", b"<b> $(id)", b"it's\n\xff"].map(quote);
        assert_eq!(words, ["user/1", "''", "'<b> $(id)'", r"$'it\x27s\x0a\xff'"]);
    }
}
