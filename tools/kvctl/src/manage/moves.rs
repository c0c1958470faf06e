//! `kvctl moves`: shows, waits for, pauses and resumes replica moves.

pub mod watch;

use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use ringkv_admin::wait::{Until, WaitError};
use ringkv_wire::msg::admin::{Command, MoveReport, PlanReport, SettingsChange};
use serde_json::{Value, json};

use crate::ClusterArgs;
use crate::cli::times::parse_duration;
use crate::output::{count, names, or_dash, print_result, strings, table};
use watch::watch;

/// The most moves that a table shows. The JSON has all.
const ROWS_MAX: usize = 40;

/// Arguments of `kvctl moves`.
#[derive(Debug, clap::Args)]
pub struct MovesArgs {
    #[command(subcommand)]
    command: Option<MovesCommand>,
    /// Show progress bars until Ctrl-C.
    #[arg(long, conflicts_with_all = ["wait", "json"])]
    watch: bool,
    /// Show progress bars until the cluster is at rest.
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time, e.g. 10m, and exit with 3.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "wait")]
    timeout: Option<Duration>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, PartialEq, Eq, clap::Subcommand)]
enum MovesCommand {
    /// Start no more moves, and suspend the copying for those that are running, until `kvctl moves resume`.
    ///
    /// The pause also holds back drains, automatic splits, and the rebuilding of lost replicas.
    Pause,
    /// Resume paused moves.
    Resume,
}

/// Runs `kvctl moves`.
pub async fn run(args: MovesArgs) -> anyhow::Result<ExitCode> {
    if args.command.is_some() && (args.watch || args.wait) {
        anyhow::bail!("--watch and --wait cannot be combined with pause or resume; run two commands");
    }
    let mut admin = args.cluster.connect().await?;
    if let Some(command) = args.command {
        let paused = command == MovesCommand::Pause;
        let change = SettingsChange { paused: Some(paused), ..SettingsChange::default() };
        let epoch = admin.apply(Command::Configure(change)).await?;
        let text = if paused { "Moves are paused. `kvctl moves resume` continues them." } else { "Moves are resumed." };
        print_result(&args.cluster, json!({"epoch": epoch, "paused": paused}), text);
        return Ok(ExitCode::SUCCESS);
    }
    let mut wait = super::wait::start(args.timeout);
    let report = if args.watch || args.wait {
        match watch(&mut admin, if args.wait { Until::AtRest } else { Until::Cancelled }, &mut wait).await {
            Err(WaitError::Cancelled(_)) if args.watch => return Ok(ExitCode::SUCCESS),
            result => result.map_err(watch::explain)?,
        }
    } else {
        admin.plan(Vec::new()).await?
    };
    let mut text = describe(&report);
    // A problem of the cluster is the usual reason for a move that does not end.
    if !args.cluster.json && !args.wait {
        let problems = admin.survey().await?.health.summary();
        text.extend(problems.map(|problems| format!("\nProblems: {problems}. `kvctl status` has the remedies.")));
    }
    print_result(&args.cluster, to_json(&report), text);
    Ok(ExitCode::SUCCESS)
}

/// Returns the number of moves and bytes, in one sentence.
fn totals(report: &PlanReport) -> String {
    let running = report.running.len();
    let pending = report.pending.len();
    match running + pending {
        0 if report.is_at_rest() && !report.obstacles.is_empty() => "No move can start.".to_owned(),
        0 if report.is_at_rest() => "No moves: the cluster is at rest.".to_owned(),
        0 => {
            format!("No moves, but the cluster is waiting for {} to split or settle.", count(report.unsettled, "shard"))
        }
        moves => {
            let moves = count(moves, "move");
            let left = ByteSize(report.bytes_left());
            let rest = if report.is_partial { "; the plan is partial, and more moves will follow" } else { "" };
            format!("{moves} ({running} running, {pending} pending), with about {left} to copy{rest}.")
        }
    }
}

/// Returns the reasons why moves may not proceed, each with its remedy.
fn hindrances(report: &PlanReport) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(report.paused.then(|| "Moves are paused. `kvctl moves resume` continues them.".to_owned()));
    if !report.down.is_empty() {
        let nodes = names(&report.down);
        lines.push(format!(
            "These nodes have a store that is down, and receive no replicas: {nodes}. See `kvctl status`. Their \
             replicas are rebuilt after the `replace-after` delay, or at once after `kvctl node drain`."
        ));
    }
    if report.running.is_empty() && !report.pending.is_empty() && report.unsettled + report.rewriting.len() > 0 {
        lines.push("Moves for balance wait while the shards of their pool split.".to_owned());
    }
    lines.extend(report.obstacles.iter().map(|obstacle| format!("Blocked: {obstacle}")));
    lines
}

/// Returns the totals, the hindrances and a table of the moves.
pub fn describe(report: &PlanReport) -> String {
    let mut lines = [vec![totals(report)], hindrances(report)].concat();
    if !report.rewriting.is_empty() {
        let shards = names(&report.rewriting);
        lines.push(format!("These shards rewrite the tables of a split before they split or move again: {shards}."));
    }
    let mut moves = table(["shard", "from", "to", "reason", "size", "state"]);
    for (at, step) in report.moves().enumerate().take(ROWS_MAX) {
        let state = match at < report.running.len() {
            true => format!("running, {} copied", ByteSize(step.copied_bytes)),
            false => "pending".to_owned(),
        };
        let shard = step.shard.to_string();
        let size = ByteSize(step.bytes).to_string();
        moves.add_row([shard, or_dash(step.from), or_dash(step.to), step.reason.clone(), size, state]);
    }
    lines.extend((moves.row_count() > 0).then(|| format!("\n{}", moves.trim_fmt())));
    let hidden = report.moves().count() - moves.row_count();
    lines.extend((hidden > 0).then(|| format!(" and {hidden} more; --json lists all")));
    lines.join("\n")
}

/// Returns the report with shards and stores written as in the tables.
pub fn to_json(report: &PlanReport) -> Value {
    let object = |step: &MoveReport| {
        json!({
            "shard": step.shard.to_string(),
            "from": step.from.map(|store| store.to_string()),
            "to": step.to.map(|store| store.to_string()),
            "reason": step.reason,
            "bytes": step.bytes,
            "copied_bytes": step.copied_bytes,
        })
    };
    json!({
        "epoch": report.epoch,
        "at_rest": report.is_at_rest(),
        "partial": report.is_partial,
        "paused": report.paused,
        "unsettled": report.unsettled,
        "moves": report.moves().count(),
        "bytes_left": report.bytes_left(),
        "running": Value::from_iter(report.running.iter().map(object)),
        "pending": Value::from_iter(report.pending.iter().map(object)),
        "rewriting": strings(&report.rewriting),
        "down": report.down,
        "obstacles": report.obstacles,
    })
}
