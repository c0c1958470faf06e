//! Reads the lines of an export, and writes them to a keyspace of any type.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use futures_util::{StreamExt, stream};
use ringkv::eventual::Resolve;
use ringkv::internal::{ClientExt, Detail};
use ringkv::{Bytes, Client, Error, Outcome, Part};
use ringkv_wire::limits::{EVENTUAL_KEY_BYTES_MAX, OBJECT_BYTES_MAX, TTL_MS_MAX};

use crate::Work;
use crate::clock::Clock;
use crate::line::{self, LINE_BYTES_MAX, Put};
use crate::reporter::Reporter;
use crate::restore::writer::{BATCH_BYTES, BATCH_KEYS, Writer, Written};

/// Reads the writes of an input, and skips its blank lines.
pub struct Lines<'f> {
    input: BufReader<&'f File>,
    /// The number of the last line that was read, starting at 1.
    number: u64,
    reporter: Box<dyn Reporter>,
    resolve: Option<Resolve>,
}

impl<'f> Lines<'f> {
    /// Reads `file` from its current position, and reports the bytes that it has read. The lines must fit an eventual
    /// keyspace of the type `resolve`, or else a strong one.
    pub fn new(file: &'f File, resolve: Option<Resolve>, reporter: Box<dyn Reporter>) -> Lines<'f> {
        Lines { input: BufReader::new(file), number: 0, reporter, resolve }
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
            self.reporter.advance(text.len() as u64);
        }
        let fit = |put| if let Some(resolve) = self.resolve { check_eventual(put, resolve) } else { Ok(put) };
        line::parse(&text).and_then(fit).map(Some).with_context(|| format!("line {}", self.number))
    }
}

fn check_eventual(put: Put, resolve: Resolve) -> anyhow::Result<Put> {
    ensure!(put.key.len() <= EVENTUAL_KEY_BYTES_MAX, "{}", Detail::EventualKeySize { bytes: put.key.len() });
    ensure!(put.value.len() <= OBJECT_BYTES_MAX, "{}", Detail::EventualValueSize { bytes: put.value.len() });
    let expires = put.ttl.is_some() || put.expires_ms.is_some();
    ensure!(!expires || resolve == Resolve::Lww, "the type {resolve} has no TTLs; remove `ttl_ms` and `expires_ms`");
    ensure!(resolve != Resolve::Counter || number(&put.value).is_some(), "a counter must be a signed 64-bit number");
    Ok(put)
}

fn number(value: &[u8]) -> Option<i64> {
    str::from_utf8(value).ok()?.parse().ok()
}

/// Writes a line so that its repetition changes nothing.
async fn write_line(writer: &Writer, Put { key, mut value, ttl, .. }: Put) -> Result<Written, Error> {
    if let Writer::Counter(_) = writer {
        value = Bytes::copy_from_slice(&i128::from(number(&value).unwrap_or(0)).to_le_bytes());
    }
    writer.put_once(key, value, ttl, None).await
}

/// The state of an import.
#[derive(Default)]
pub struct Import {
    /// If set, the lines of all other parts of the target are skipped.
    pub part: Option<Part>,
    /// The number of lines that have been written, without blank ones.
    pub written: usize,
    /// The number of lines that were skipped, because their `expires_ms` had passed.
    pub expired: usize,
    /// All lines up to this number have been written.
    pub last_line: u64,
    /// Whether any write may have taken effect.
    pub may_have_written: bool,
}

impl Import {
    /// Writes one batch after the other, so that the last line of a key wins. Siblings and sets get all lines.
    /// `client` must be bound to the keyspace `name`.
    pub fn write_all<'a>(&'a mut self, client: &'a Client, name: &'a str, lines: Lines<'a>) -> Work<'a, ()> {
        Box::pin(self.write_batches(client, name, lines))
    }

    async fn write_batches(&mut self, client: &Client, name: &str, mut lines: Lines<'_>) -> anyhow::Result<()> {
        let writer = Writer::new(client.clone(), name, false).await?;
        let keeps_all = matches!(writer, Writer::Siblings(_) | Writer::Set(_));
        let map = client.map().await?;
        let target = map.keyspace(name).with_context(|| format!("keyspace {name} has been dropped"))?;
        let clock = Clock::new(client);
        let part = self.part.unwrap_or(Part::WHOLE);
        loop {
            let mut batch = HashMap::new();
            let mut puts = 0;
            let mut bytes = 0;
            let mut last_line = self.last_line;
            let has_more = loop {
                match lines.next() {
                    Ok(Some(put)) if !part.contains(target.routing.position(target.id, &put.key)) => {}
                    Ok(Some(put)) => {
                        puts += 1;
                        bytes = bytes + put.key.len() + put.value.len();
                        last_line = lines.number;
                        batch.insert((put.key.clone(), keeps_all.then(|| put.value.clone())), (lines.number, put));
                    }
                    ended => break ended.map(|_| false),
                }
                if puts == BATCH_KEYS || bytes >= BATCH_BYTES {
                    break Ok(true);
                }
            };
            let mut expired = 0;
            for (_, put) in batch.values_mut() {
                let Some(expires_ms) = put.expires_ms else { continue };
                let left_ms = expires_ms.saturating_sub(clock.ms_at(Instant::now()).await?);
                put.ttl = Some(Duration::from_millis(left_ms.min(TTL_MS_MAX)).min(put.ttl.unwrap_or(Duration::MAX)));
                expired += usize::from(left_ms == 0);
            }
            self.write_batch(&writer, batch.into_values().filter(|(_, put)| put.ttl != Some(Duration::ZERO))).await?;
            self.written += puts - expired;
            self.expired += expired;
            self.last_line = last_line;
            if !has_more? {
                return Ok(());
            }
        }
    }

    /// Writes concurrently, and returns the error of the first line that failed.
    async fn write_batch(&mut self, writer: &Writer, batch: impl Iterator<Item = (u64, Put)>) -> anyhow::Result<()> {
        let write = async |(number, put): (u64, Put)| (number, write_line(writer, put).await);
        let results: Vec<_> = stream::iter(batch).map(write).buffer_unordered(writer.writes_max()).collect().await;
        let is_refused = |error: &Error| error.outcome() == Outcome::NotApplied;
        self.may_have_written |= results.iter().any(|(_, result)| !result.as_ref().is_err_and(is_refused));
        let failures = results.into_iter().filter_map(|(number, result)| match result {
            Ok(Written::Omitted) => Some((number, anyhow!("the key would exceed its limits; remove values from it"))),
            Err(error) if error.outcome() == Outcome::Applied => {
                Some((number, anyhow!("too few nodes have stored it (applied); `kvctl status` shows the cause")))
            }
            result => Some((number, result.err()?.into())),
        });
        match failures.min_by_key(|(number, _)| *number) {
            Some((number, error)) => Err(error).with_context(|| format!("line {number}")),
            None => Ok(()),
        }
    }
}
