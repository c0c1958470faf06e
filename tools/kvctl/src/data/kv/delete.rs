//! `kvctl del`: deletes keys, a prefix or a range, and reports the number of deleted keys.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::{ArgGroup, Args};
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use ringkv::internal::{ClientExt, Detail};
use ringkv::request::Commit;
use ringkv::{Client, IntoBytes};
use ringkv_process::errln;
use ringkv_wire::command::{Action, Command, Condition, Step, StepResult, TtlChange};
use ringkv_wire::limits::KEY_BYTES_MAX;
use serde_json::json;

use super::eventual::{Flags, Keyspace};
use super::{Conditions, Key, KeyspaceArgs, ValueFormat, atomic, key_parser};
use crate::data::scan::Bounds;
use crate::manage::wait::interrupted;
use crate::output::{count, print_result, progress_bar};
use crate::{ClusterArgs, EXIT_INTERRUPTED, EXIT_REFUSED, EXIT_UNDERREPLICATED, EXIT_UNFINISHED, exit_code};

pub const EXIT_CODES: &str = "\
Exit codes:
  0    deleted
  1    there was nothing to delete
  2    invalid arguments, or the cluster cannot be reached; nothing has changed
  3    only some keys, or some elements of a set, were deleted; repeat the command
  4    a condition failed; nothing has changed
  5    outcome unknown: keys may or may not have been deleted
  8    the write to an eventual keyspace is stored, but on fewer than W nodes; do not repeat it
  130  interrupted with Ctrl-C; repeat the command";

const BOUNDS: [&str; 3] = ["prefix", "start", "end"];
/// The most deletes of named keys that are in flight.
const DELETES_MAX: usize = 256;

/// The arguments of `kvctl del`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("range").multiple(true).args(BOUNDS).conflicts_with("keys"))]
pub struct DeleteArgs {
    /// The keys, as `scan` prints them. There are no wildcards; use --prefix.
    #[arg(value_name = "KEY", value_parser = key_parser(), required_unless_present_any = BOUNDS)]
    keys: Vec<Key>,
    #[command(flatten)]
    bounds: Bounds,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    format: ValueFormat,
    #[command(flatten)]
    pub target: KeyspaceArgs,
    #[command(flatten)]
    flags: Flags,
}

pub async fn run(args: DeleteArgs) -> anyhow::Result<ExitCode> {
    let DeleteArgs { keys, bounds, conditions, format, target, flags } = args;
    ensure!(keys.len() == 1 || conditions.any().is_none(), "a condition needs exactly one key; see `kvctl atomic`");
    ensure!(keys.len() == 1 || !flags.context.is_given(), "--context needs exactly one key");
    if let Some(option) = bounds.empty_option() {
        bail!(
            "{option} is empty, so nothing was deleted; give a key, or leave out one bound for an open range. To \
             delete every key, use `kvctl keyspace drop`"
        );
    }
    for bytes in keys.iter().map(|key| key.as_bytes().len()) {
        ensure!((1..=KEY_BYTES_MAX).contains(&bytes), ringkv::Error::from(Detail::KeySize { bytes }));
    }
    let client = target.connect().await?;
    let cluster = &target.cluster;
    let eventual = Keyspace::find(&client, &target, flags, conditions.any()).await?;
    match (&keys[..], eventual) {
        ([], eventual) => {
            let delete = match eventual {
                Some(keyspace) => keyspace.delete_range(bounds.range()).await?,
                None => client.delete_range(bounds.range()),
            };
            let work = async |bar: &ProgressBar| {
                let bar = bar.clone();
                delete.on_progress(move |deleted| bar.set_position(deleted)).await.map(drop)
            };
            with_progress(cluster, bounds.prefix.as_ref().map_or("", wildcard_hint), work).await
        }
        (_, Some(keyspace)) => delete_eventual(&keyspace, &keys).await,
        ([key], None) => {
            let commit = atomic::commit(&client, &command(key, conditions.of(key, format)?), cluster).await?;
            if !has_deleted(&commit) {
                print_count(cluster, 0, true);
                return Ok(report_absent(key));
            }
            let version = commit.version.unwrap_or_default();
            let json = json!({"deleted": 1, "complete": true, "version": version});
            print_result(cluster, json, format!("deleted, version {version}"));
            Ok(ExitCode::SUCCESS)
        }
        _ => with_progress(cluster, "", async |deleted| delete_keys(&client, &keys, deleted).await).await,
    }
}

/// Returns the command that deletes `key`. Unlike a plain delete, it tells whether the key has existed.
fn command(key: &Key, conditions: Vec<Condition>) -> Command {
    Command { conditions, steps: vec![Step { key: key.into_bytes(), action: Action::Delete, ttl: TtlChange::Keep }] }
}

fn has_deleted(commit: &Commit) -> bool {
    commit.results.contains(&StepResult::Changed(true))
}

/// Returns the end of a message about `key`, which is empty unless the key looks like a pattern.
pub fn wildcard_hint(key: &Key) -> &'static str {
    if key.to_string().contains('*') { "; `*` is no wildcard, so use --prefix without it" } else { "" }
}

/// Says that `key` is absent, and returns the exit code for that.
pub fn report_absent(key: &Key) -> ExitCode {
    errln!("kvctl: key not found: {key}{}", wildcard_hint(key));
    ExitCode::from(EXIT_REFUSED)
}

async fn delete_keys(client: &Client, keys: &[Key], deleted: &ProgressBar) -> ringkv::Result<()> {
    let deletes = stream::iter(keys).map(async |key| (key, client.command(command(key, Vec::new())).await));
    let mut deletes = deletes.buffer_unordered(DELETES_MAX);
    let mut errors = Vec::new();
    while let Some((key, result)) = deletes.next().await {
        match result {
            Ok(commit) if has_deleted(&commit) => deleted.inc(1),
            Ok(_) => _ = deleted.suspend(|| report_absent(key)),
            Err(error) => errors.push(error),
        }
    }
    // An unknown outcome must not hide behind a refusal.
    errors.into_iter().min_by_key(|error| error.outcome() == ringkv::Outcome::NotApplied).map_or(Ok(()), Err)
}

/// Runs `work`, which counts its deleted keys on the bar, and reports that count however it ends. If there was no key,
/// the message ends with `hint`.
async fn with_progress(
    cluster: &ClusterArgs,
    hint: &str,
    work: impl AsyncFnOnce(&ProgressBar) -> ringkv::Result<()>,
) -> anyhow::Result<ExitCode> {
    let bar = progress_bar(None, "{spinner} deleted {human_pos} keys");
    let result = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(interrupted()),
        result = work(&bar) => result.map_err(anyhow::Error::from),
    };
    let deleted = bar.position() as usize;
    drop(bar);
    print_count(cluster, deleted, result.is_ok());
    match result {
        Ok(()) if deleted == 0 => Err(crate::refused(format!("there is no such key, so nothing has changed{hint}"))),
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) => stopped(error, deleted),
    }
}

fn print_count(cluster: &ClusterArgs, deleted: usize, is_complete: bool) {
    if cluster.json || (is_complete && deleted > 0) {
        let json = json!({"deleted": deleted, "complete": is_complete});
        print_result(cluster, json, format!("deleted {}", count(deleted, "key")));
    }
}

/// Reports how far the command got. The exit code of `error` alone could claim that nothing has changed.
fn stopped(error: anyhow::Error, deleted: usize) -> anyhow::Result<ExitCode> {
    let code = match exit_code(&error) {
        EXIT_INTERRUPTED => EXIT_INTERRUPTED,
        _ if deleted == 0 => return Err(error),
        _ => EXIT_UNFINISHED,
    };
    errln!("kvctl: stopped after deleting at least {} ({error:#}); repeat the command to go on", count(deleted, "key"));
    Ok(ExitCode::from(code))
}

/// Deletes one key after the other, each with its own report of the copies.
async fn delete_eventual(keyspace: &Keyspace<'_>, keys: &[Key]) -> anyhow::Result<ExitCode> {
    let mut codes = Vec::new();
    for key in keys {
        match keyspace.delete(key, keys.len() > 1).await {
            Ok(code) => codes.extend((code != ExitCode::from(EXIT_REFUSED)).then_some(code)),
            Err(error) => return stopped(error.context(format!("cannot delete {key}")), codes.len()),
        }
    }
    let worst = [EXIT_UNFINISHED, EXIT_UNDERREPLICATED, 0].into_iter().find(|&code| codes.contains(&code.into()));
    Ok(worst.unwrap_or(EXIT_REFUSED).into())
}
