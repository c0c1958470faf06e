//! The demo's input data: a file of `key<TAB>value` lines, or the built-in license text.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail};
use bytes::Bytes;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

/// The default input. It yields more than 1,500 keys and may be copied freely.
const LICENSE: &str = include_str!("../../../../../../LICENSE-APACHE");

/// Keys and values to load.
#[derive(Debug, Clone)]
pub struct Input {
    /// Description for the progress output.
    pub title: String,
    /// Key-value pairs, sorted by key and without duplicate keys.
    pub pairs: Vec<(Bytes, Bytes)>,
}

impl Input {
    /// Returns the license text, with one key per line (`line/0001`) and one per word (`word/00001`).
    pub fn license() -> Input {
        let lines = LICENSE.lines().zip(1..).map(|(line, at)| pair(format!("line/{at:04}"), line));
        let words = LICENSE.split_whitespace().zip(1..).map(|(word, at)| pair(format!("word/{at:05}"), word));
        Input { title: "the lines and words of the Apache license".to_owned(), pairs: lines.chain(words).collect() }
    }

    /// Reads a file of `key<TAB>value` lines. If a key is repeated, its last value is used.
    pub fn read(path: &Path) -> anyhow::Result<Input> {
        let text = crate::read_text(path)?;
        let mut pairs = BTreeMap::new();
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.is_empty()) {
            let at = || format!("{}:{number}", path.display());
            let (key, value) = line.split_once('\t').with_context(|| format!("{}: expected key<TAB>value", at()))?;
            if key.is_empty() || key.len() > KEY_BYTES_MAX {
                bail!("{}: key has {} bytes; it must have 1 to {KEY_BYTES_MAX}", at(), key.len());
            }
            if value.len() > VALUE_BYTES_MAX {
                bail!("{}: value has {} bytes; the maximum is {VALUE_BYTES_MAX}", at(), value.len());
            }
            pairs.insert(Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        }
        if pairs.is_empty() {
            bail!("{} contains no key<TAB>value lines", path.display());
        }
        let title =
            path.file_name().map_or_else(|| path.display().to_string(), |name| name.to_string_lossy().into_owned());
        Ok(Input { title, pairs: pairs.into_iter().collect() })
    }
}

fn pair(key: String, value: &str) -> (Bytes, Bytes) {
    (Bytes::from(key), Bytes::from(value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn license_splits_into_pairs_and_reassembles() {
        let input = Input::license();
        assert!(input.pairs.len() > 1_500, "{}", input.pairs.len());
        assert!(input.pairs.is_sorted_by(|a, b| a.0 < b.0));
        let lines = input.pairs.iter().filter(|(key, _)| key.starts_with(b"line/")).map(|(_, value)| &value[..]);
        assert!(lines.eq(LICENSE.lines().map(str::as_bytes)));
    }

    #[test]
    fn input_file_is_parsed_and_errors_name_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("input.tsv");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            Input::read(&path).map(|input| input.pairs)
        };
        let pairs = read("b\t2\na\t1 \u{fc}\n\nb\t3\tx\n").unwrap();
        assert_eq!(pairs, [("a".into(), "1 \u{fc}".into()), ("b".into(), "3\tx".into())]);
        assert!(read("a\t1\nno tab\n").unwrap_err().to_string().ends_with("input.tsv:2: expected key<TAB>value"));
        assert!(read("\tvalue\n").is_err());
        assert!(read("").is_err());
        assert!(Input::read(&dir.path().join("absent")).is_err());
    }
}
