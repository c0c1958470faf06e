//! `kvctl atomic`: parses a command from words, and explains its results or the reason why it was aborted.

use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::request::Commit;
use ringkv::{Bytes, Client};
use ringkv_wire::command::{Abort, AbortReason, Action, Check, Command, Condition, Step, StepResult, TtlChange};
use ringkv_wire::value::ttl_to_ms;
use serde_json::json;

use super::{KeyspaceArgs, parse_amount, parse_version, ttl, value_json};
use crate::data::notation::{Key, key_text};
use crate::output::print_result;
use crate::{ClusterArgs, print_best_effort};

pub const SYNTAX: &str = "\
Conditions, which see the keys as they were before all steps:
  if-version KEY VERSION    if-value KEY VALUE    if-absent KEY    if-present KEY

Steps, which run in order:
  get KEY           put KEY VALUE          put-with-ttl KEY VALUE TTL
  delete KEY        increment KEY AMOUNT   append KEY VALUE
  persist KEY       expire KEY TTL         expire-if-none KEY TTL

The keys may be in any shards. Keys with one hash tag are faster, and always report their new version.

Example:
  kvctl atomic if-value '{ada}:checking' 100 increment '{ada}:checking' -30 increment '{ada}:savings' 30

Exit codes:
  0  applied
  1  a step failed; nothing has changed
  2  invalid arguments, or the cluster cannot be reached; nothing has changed
  4  a condition failed; nothing has changed
  5  outcome unknown: the command may or may not have been applied";

/// The arguments of `kvctl atomic`.
#[derive(Debug, Args)]
pub struct AtomicArgs {
    /// The conditions and steps, as separate words. Put `--` before them if a key or value starts with a dash.
    #[arg(required = true, allow_negative_numbers = true, value_name = "WORD")]
    words: Vec<String>,
    #[command(flatten)]
    pub target: KeyspaceArgs,
}

pub async fn run(args: AtomicArgs) -> anyhow::Result<ExitCode> {
    let command = parse(&args.words)?;
    let commit = commit(&args.target.connect_strong("atomic").await?, &command, &args.target.cluster).await?;
    let mut text = match commit.version {
        _ if !command.may_write() => "read".to_owned(),
        Some(version) => format!("applied, version {version}"),
        None => "applied".to_owned(),
    };
    let mut results = Vec::new();
    for (step, result) in command.steps.iter().zip(&commit.results) {
        let (shown, json) = describe_result(result);
        text += &format!("\n{} {}: {shown}", verb(step), key_text(&step.key));
        results.push(json!({"step": verb(step), "key": key_text(&step.key), "result": json}));
    }
    print_result(&args.target.cluster, json!({"version": commit.version, "results": results}), text);
    Ok(ExitCode::SUCCESS)
}

/// Applies `command`. If it is aborted, the error names the key, and `--json` also prints the reason.
pub async fn commit(client: &Client, command: &Command, cluster: &ClusterArgs) -> anyhow::Result<Commit> {
    let result = client.command(command.clone()).await;
    let Some(&Detail::Aborted(Abort { reason, at, current_version, .. })) = result.detail() else { return Ok(result?) };
    let failed = match reason {
        AbortReason::ConditionFailed => command.conditions.get(usize::from(at)).map(|c| (check_name(&c.check), &c.key)),
        _ => command.steps.get(usize::from(at)).map(|step| (verb(step), &step.key)),
    };
    let (name, key) = failed.map_or(("command", String::new()), |(name, key)| (name, key_text(key)));
    if cluster.json {
        let reason = match reason {
            AbortReason::ConditionFailed => "condition_failed",
            AbortReason::NotANumber => "not_a_number",
            AbortReason::Overflow => "overflow",
            AbortReason::ValueTooLarge => "value_too_large",
            AbortReason::RangeChanged => "range_changed",
        };
        let json = json!({"aborted": reason, "at": at, "key": key, "current_version": current_version});
        print_best_effort(format_args!("{json:#}"));
    }
    result.with_context(|| format!("{name} {key}"))
}

fn parse(words: &[String]) -> anyhow::Result<Command> {
    let mut command = Command { conditions: Vec::new(), steps: Vec::new() };
    let mut words = words.iter();
    while let Some(name) = words.next() {
        let mut next = |what: &str| words.next().with_context(|| format!("`{name}` lacks its {what}"));
        let invalid = |text: &str, error: String| anyhow!("invalid value '{text}' after `{name}`: {error}");
        let bytes = |text: &String| Bytes::from(text.clone());
        let ttl_ms = |text: &String| ttl::parse(text).map(ttl_to_ms).map_err(|error| invalid(text, error));
        let version = |text: &String| parse_version(text).map_err(|error| invalid(text, error));
        let amount = |text: &String| parse_amount(text).map_err(|error| invalid(text, error));
        let unknown = || format!("`{name}` is not a condition or a step; see `kvctl atomic --help`");
        let key = next("key").and_then(|text| Key::parse(text.as_bytes())).map(Bytes::from);
        if let Some(check) = name.strip_prefix("if-") {
            let check = match check {
                "version" => Check::Version(version(next("version")?)?),
                "value" => Check::Value(bytes(next("value")?)),
                "absent" => Check::Absent,
                "present" => Check::Present,
                _ => bail!(unknown()),
            };
            if !command.steps.is_empty() {
                bail!("`{name}` follows a step; put all conditions first, because they are checked before any step");
            }
            command.conditions.push(Condition { key: key?, check });
            continue;
        }
        let (action, ttl) = match name.as_str() {
            "get" => (Action::Get, TtlChange::Keep),
            "put" => (Action::Put(bytes(next("value")?)), TtlChange::Clear),
            "put-with-ttl" => (Action::Put(bytes(next("value")?)), TtlChange::Set(ttl_ms(next("TTL")?)?)),
            "delete" | "del" => (Action::Delete, TtlChange::Keep),
            "increment" | "incr" => (Action::Increment(amount(next("amount")?)?), TtlChange::Keep),
            "append" => (Action::Append(bytes(next("value")?)), TtlChange::Keep),
            "expire" => (Action::Touch, TtlChange::Set(ttl_ms(next("TTL")?)?)),
            "expire-if-none" => (Action::Touch, TtlChange::SetIfNone(ttl_ms(next("TTL")?)?)),
            "persist" => (Action::Touch, TtlChange::Clear),
            _ => bail!(unknown()),
        };
        command.steps.push(Step { key: key?, action, ttl });
    }
    Ok(command)
}

fn check_name(check: &Check) -> &'static str {
    match check {
        Check::Version(_) => "if-version",
        Check::Value(_) => "if-value",
        Check::Absent | Check::AbsentSince(_) => "if-absent",
        Check::Present => "if-present",
        Check::Turn(_) => "in-turn",
    }
}

fn verb(step: &Step) -> &'static str {
    match (&step.action, step.ttl) {
        (Action::Get, _) => "get",
        (Action::Put(_), TtlChange::Set(_)) => "put-with-ttl",
        (Action::Put(_), _) => "put",
        (Action::Delete, _) => "delete",
        (Action::Increment(_), _) => "increment",
        (Action::Append(_), _) => "append",
        (Action::Touch, TtlChange::Clear) => "persist",
        (Action::Touch, TtlChange::SetIfNone(_)) => "expire-if-none",
        (Action::Touch, _) => "expire",
    }
}

/// Returns a step's result as text and as JSON.
fn describe_result(result: &StepResult) -> (String, serde_json::Value) {
    match result {
        StepResult::Done => ("done".to_owned(), json!(true)),
        StepResult::Changed(changed) => ((if *changed { "done" } else { "no change" }).to_owned(), json!(changed)),
        StepResult::Number(number) => (number.to_string(), json!(number)),
        StepResult::Value(None) => ("not found".to_owned(), json!(null)),
        StepResult::Value(Some(value)) => {
            (format!("{:?}", String::from_utf8_lossy(value)), value_json(&value.clone().into()))
        }
    }
}
