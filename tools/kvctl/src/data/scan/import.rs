//! `kvctl import`.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use futures_util::future::join_all;
use indicatif::ProgressBar;
use ringkv::{Bytes, CallOptions, Client, Outcome};
use ringkv_process::errln;
use serde_json::json;

use super::line::{self, LINE_BYTES_MAX, Put};
use super::progress_bar;
use crate::data::kv::KeyspaceArgs;
use crate::output::{count, print_result};

/// A batch of concurrent writes ends with this many keys, or this many bytes.
const BATCH_KEYS: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

pub const HELP: &str = r#"Each line is an object such as {"key":"a","value":"b","ttl_ms":60000}. Binary data goes into key_base64 or
value_base64, and ttl_ms is optional. If a key has several lines, the last one wins.

A file is checked completely before the first write. A pipe is written up to its first bad line.

Exit codes:
  0  all lines were written
  2  invalid arguments, a bad line, or the cluster cannot be reached; nothing has changed
  3  the import stopped after some lines may have been written; it is safe to repeat"#;

/// The arguments of `kvctl import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The file to read; `-` is standard input.
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    pub(super) target: KeyspaceArgs,
}

/// Reads the writes of an input, and skips its blank lines.
struct Lines<R> {
    input: R,
    /// The number of the last line that was read, starting at 1.
    number: u64,
    bar: ProgressBar,
}

impl<R: BufRead> Lines<R> {
    fn new(input: R, verb: &str, bytes: Option<u64>) -> Lines<R> {
        let shape = if bytes.is_some() { "{bar:24} {bytes} of {total_bytes}, {eta} left" } else { "{spinner} {bytes}" };
        Lines { input, number: 0, bar: progress_bar(bytes, &format!("{verb} {shape}")) }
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
struct Import {
    /// The number of lines that have been written, without blank ones.
    written: usize,
    /// All lines up to this number have been written.
    last_line: u64,
    may_have_written: bool,
}

pub async fn run(args: ImportArgs) -> anyhow::Result<ExitCode> {
    let is_stdin = args.file == Path::new("-");
    let name = if is_stdin { "standard input".to_owned() } else { args.file.display().to_string() };
    let unchanged = || format!("cannot import {name}, and nothing was written");
    let file = open(&args.file, is_stdin).with_context(unchanged)?;
    let client = args.target.connect_strong("import").await?;
    let bytes = check(&file).with_context(unchanged)?;
    let mut import = Import::default();
    match import.write_all(&client, Lines::new(BufReader::new(&file), "importing", bytes)).await {
        Ok(()) => {
            let text = format!("imported {}", count(import.written, "key"));
            print_result(&args.target.cluster, json!({ "keys": import.written }), text);
            Ok(ExitCode::SUCCESS)
        }
        Err(error) if import.may_have_written => {
            let next = import.last_line + 1;
            errln!("kvctl: the import of {name} stopped: {error:#}; the lines before line {next} were written");
            Ok(ExitCode::from(crate::EXIT_UNFINISHED))
        }
        Err(error) => Err(error.context(unchanged())),
    }
}

/// Opens the input. Standard input is also a `File`, because it may be redirected from one.
fn open(path: &Path, is_stdin: bool) -> io::Result<File> {
    use std::os::fd::AsFd;
    if is_stdin { Ok(io::stdin().as_fd().try_clone_to_owned()?.into()) } else { File::open(path) }
}

/// Parses all of a regular file, seeks back, and returns its size. Returns `None` for input that can be read only once.
fn check(mut file: &File) -> anyhow::Result<Option<u64>> {
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Ok(None);
    }
    let start = file.stream_position()?;
    let bytes = Some(metadata.len().saturating_sub(start));
    let mut lines = Lines::new(BufReader::new(file), "checking", bytes);
    while lines.next()?.is_some() {}
    file.seek(io::SeekFrom::Start(start))?;
    Ok(bytes)
}

impl Import {
    /// Writes one batch after the other, so that the last line of a key wins.
    async fn write_all(&mut self, client: &Client, mut lines: Lines<impl BufRead>) -> anyhow::Result<()> {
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
            let options = put.ttl.map_or(CallOptions::new(), |ttl| CallOptions::new().ttl(ttl));
            let error = client.put_with(put.key, put.value, &options).await.err();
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
