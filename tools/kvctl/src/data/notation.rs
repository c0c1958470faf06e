//! The forms in which arguments give keys and values.

use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::builder::{OsStringValueParser, TypedValueParser};
use ringkv::Bytes;
use ringkv_backup::line::key::unescape;
pub use ringkv_backup::line::key::{Key, key_text};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use serde::de::IgnoredAny;

use crate::ClusterArgs;

/// Returns the parser of a key argument, which need not be UTF-8.
pub fn key_parser() -> impl TypedValueParser<Value = Key> {
    OsStringValueParser::new().try_map(|text| Key::parse(text.as_bytes()))
}

/// The option that tells how a command's values are written.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ValueFormat {
    /// How the values in the arguments or on standard input are written.
    #[arg(long, value_enum, default_value = "raw")]
    format: Format,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Format {
    /// The bytes themselves
    Raw,
    /// The same, but they must be valid JSON, which the client's typed handles read
    Json,
    /// With the escapes that `scan` prints, such as \n and \xff
    Escaped,
    /// Base64, as in the field `value_base64`
    Base64,
}

impl ValueFormat {
    /// Returns the bytes of a value argument. The value `-` is read from standard input.
    pub fn read(self, argument: String, cluster: &ClusterArgs) -> anyhow::Result<Bytes> {
        if argument != "-" {
            return self.decode(argument.into());
        }
        ensure!(
            !cluster.is_in_shell(),
            "`-` does not work in the shell, whose commands are on standard input; give the value itself"
        );
        let limit = VALUE_BYTES_MAX * if let Format::Raw | Format::Json = self.format { 1 } else { 5 };
        let mut input = io::stdin().lock().take(limit as u64 + 1);
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes).context("cannot read the value from standard input")?;
        ensure!(bytes.len() <= limit, "standard input is too long; values must be at most {VALUE_BYTES_MAX} bytes");
        self.decode(bytes.into())
    }

    /// Returns the bytes that `text` stands for. Line breaks are no part of an escaped or a Base64 value.
    pub fn decode(self, text: Bytes) -> anyhow::Result<Bytes> {
        let joined = || text.split(|&byte| byte == b'\n').collect::<Vec<_>>().concat();
        let decode = || match self.format {
            Format::Raw => Ok(text.clone()),
            Format::Json => Ok(serde_json::from_str(str::from_utf8(&text)?).map(|IgnoredAny| text.clone())?),
            Format::Escaped => unescape(&joined()),
            Format::Base64 => Ok(STANDARD.decode(joined())?.into()),
        };
        decode().context("the value does not fit --format, so nothing was written")
    }
}
