//! Reads the lines of an export, and writes them to a strong keyspace.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};

use anyhow::Context;
use futures_util::future::join_all;
use indicatif::ProgressBar;
use ringkv::{Bytes, Client, Outcome};

use crate::Work;
use crate::line::{self, LINE_BYTES_MAX, Put};

/// A batch of concurrent writes ends with this many keys, or this many bytes.
const BATCH_KEYS: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// Reads the writes of an input, and skips its blank lines.
pub struct Lines<'f> {
    input: BufReader<&'f File>,
    /// The number of the last line that was read, starting at 1.
    number: u64,
    bar: ProgressBar,
}

impl<'f> Lines<'f> {
    /// Reads `file` from its current position, and counts its bytes in `bar`.
    pub fn new(file: &'f File, bar: ProgressBar) -> Lines<'f> {
        Lines { input: BufReader::new(file), number: 0, bar }
    }

    /// Reads all lines, and returns the error of the first bad one.
    pub fn check(mut self) -> anyhow::Result<()> {
        while self.next()?.is_some() {}
        Ok(())
    }

    fn next(&mut self) -> anyhow::Result<Option<Put>> {
        let mut text = Vec::new();
        while text.trim_ascii().is_empty() && text.len() <= LINE_BYTES_MAX {
            text.clear();
            let mut limited = self.input.by_ref().take(LINE_BYTES_MAX as u64 + 1);
            if limited.read_until(b'\n', &mut text)? == 0 {
                return Ok(None);
            }
            self.number += 1;
            self.bar.inc(text.len() as u64);
        }
        line::parse(&text).map(Some).with_context(|| format!("line {}", self.number))
    }
}

/// The state of an import.
#[derive(Default)]
pub struct Import {
    /// The number of lines that have been written, without blank ones.
    pub written: usize,
    /// All lines up to this number have been written.
    pub last_line: u64,
    /// Whether any write may have taken effect.
    pub may_have_written: bool,
}

impl Import {
    /// Writes one batch after the other, so that the last line of a key wins.
    pub fn write_all<'a>(&'a mut self, client: &'a Client, lines: Lines<'a>) -> Work<'a, ()> {
        Box::pin(self.write_batches(client, lines))
    }

    async fn write_batches(&mut self, client: &Client, mut lines: Lines<'_>) -> anyhow::Result<()> {
        loop {
            let (mut batch, mut puts, mut bytes, mut last_line) = (HashMap::new(), 0, 0, self.last_line);
            let has_more = loop {
                match lines.next() {
                    Ok(Some(put)) => {
                        (puts, bytes, last_line) = (puts + 1, bytes + put.key.len() + put.value.len(), lines.number);
                        batch.insert(put.key.clone(), (lines.number, put));
                    }
                    ended => break ended.map(|_| false),
                }
                if puts == BATCH_KEYS || bytes >= BATCH_BYTES {
                    break Ok(true);
                }
            };
            self.write_batch(client, batch).await?;
            (self.written, self.last_line) = (self.written + puts, last_line);
            if !has_more? {
                return Ok(());
            }
        }
    }

    /// Writes concurrently, and returns the error of the first line that failed.
    async fn write_batch(&mut self, client: &Client, batch: HashMap<Bytes, (u64, Put)>) -> anyhow::Result<()> {
        let write = async |(number, put): (u64, Put)| {
            let error = client.put(put.key, put.value).ttl(put.ttl).await.err();
            (number, error.filter(|error| error.outcome() != Outcome::Applied))
        };
        let results = join_all(batch.into_values().map(write)).await;
        self.may_have_written |=
            results.iter().any(|(_, error)| error.as_ref().is_none_or(|error| error.outcome() == Outcome::Unknown));
        let failures = results.into_iter().filter_map(|(number, error)| Some((number, error?)));
        match failures.min_by_key(|(number, _)| *number) {
            Some((number, error)) => Err(error).with_context(|| format!("cannot write line {number}")),
            None => Ok(()),
        }
    }
}
