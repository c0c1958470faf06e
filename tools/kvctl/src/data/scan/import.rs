//! `kvctl import`.

use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::Args;
use ringkv::Part;
use ringkv::eventual::Resolve;
use ringkv::internal::ClientExt;
use ringkv_backup::import::{Import, Lines};
use ringkv_process::errln;
use serde_json::json;

use super::progress_bar;
use crate::backup::TerminalReporter;
use crate::data::kv::KeyspaceArgs;
use crate::output::{count, print_result};

pub const HELP: &str = r#"Each line is an object such as {"key":"a","value":"b","ttl_ms":60000}. Binary data goes into key_base64 or
value_base64, and ttl_ms is optional. If a key has several lines, the last one wins. Siblings and sets get them all.

A key with expires_ms, a Unix time in ms, expires by then. Its line is skipped if the cluster's time is past that.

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
    /// Write only the keys that belong to the I-th of N parts of the target, such as one shard.
    #[arg(long, value_name = "I/N")]
    part: Option<Part>,
    #[command(flatten)]
    pub(super) target: KeyspaceArgs,
}

pub async fn run(args: ImportArgs) -> anyhow::Result<ExitCode> {
    let is_stdin = args.file == Path::new("-");
    let is_taken = is_stdin && args.target.cluster.is_in_shell();
    ensure!(!is_taken, "the shell reads its commands from standard input; give `import` a file");
    let name = if is_stdin { "standard input".to_owned() } else { args.file.display().to_string() };
    let unchanged = || format!("cannot import {name}, and nothing was written");
    let file = open(&args.file, is_stdin).with_context(unchanged)?;
    let client = args.target.connect().await?;
    let resolve = client.map().await?.keyspace(args.target.name()?).and_then(|info| Some(info.eventual?.resolve));
    let bytes = check(&file, resolve).with_context(unchanged)?;
    let mut import = Import { part: args.part, ..Import::default() };
    match import.write_all(&client, args.target.name()?, lines(&file, resolve, "importing", bytes)).await {
        Ok(()) => {
            let noun = if matches!(resolve, Some(Resolve::Siblings | Resolve::Set)) { "value" } else { "key" };
            let mut text = format!("imported {}", count(import.written, noun));
            text.extend((import.expired > 0).then(|| format!("; {} had expired", count(import.expired, "key"))));
            print_result(&args.target.cluster, json!({ "keys": import.written, "expired_keys": import.expired }), text);
            Ok(ExitCode::SUCCESS)
        }
        Err(error) if import.may_have_written => {
            let progress = match import.last_line + 1 {
                1 => "some lines may have been written".to_owned(),
                next => format!("the lines before line {next} were written, and later lines may have been"),
            };
            errln!("kvctl: the import of {name} stopped: {error:#}; {progress}");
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
fn check(mut file: &File, resolve: Option<Resolve>) -> anyhow::Result<Option<u64>> {
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Ok(None);
    }
    let start = file.stream_position()?;
    let bytes = Some(metadata.len().saturating_sub(start));
    lines(file, resolve, "checking", bytes).check()?;
    file.seek(io::SeekFrom::Start(start))?;
    Ok(bytes)
}

fn lines<'f>(file: &'f File, resolve: Option<Resolve>, verb: &str, bytes: Option<u64>) -> Lines<'f> {
    let shape = if bytes.is_some() { "{bar:24} {bytes} of {total_bytes}, {eta} left" } else { "{spinner} {bytes}" };
    let bar = progress_bar(bytes, &format!("{verb} {shape}"));
    Lines::new(file, resolve, Box::new(TerminalReporter(bar)))
}
