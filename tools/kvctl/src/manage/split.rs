//! `kvctl shard split` and `kvctl pool split`: start splits as fast as the cluster accepts them, and wait for them.

use std::process::ExitCode;
use std::time::Duration;

use ringkv_admin::wait::{Split, SplitTarget, WaitError};
use ringkv_admin::{Admin, ClusterMap, ShardId};
use ringkv_process::errln;
use serde_json::json;

use super::keyspace::parse_shards;
use super::wait::{self, Progress};
use crate::cli::times::parse_duration;
use crate::output::{count, names, print_result, strings};
use crate::{ClusterArgs, refused};

const EXIT_CODES: &str = "\
Exit codes:
  0    the new shards serve; with --no-wait, all splits have started
  1    a split was refused; those that have started go on
  2    invalid arguments, or the cluster cannot be reached; nothing has changed
  3    --timeout has passed; the splits that have started go on
  130  interrupted with Ctrl-C; the splits that have started go on";

#[derive(Debug, clap::Subcommand)]
pub enum ShardCommand {
    /// Split each of these shards into two halves, while it serves. A split cannot be undone.
    ///
    /// The halves get new IDs, and start on the stores of the shard. A store takes part in one split at a time, so the
    /// command waits until it can start. Naming a shard that is splitting or has split is no error.
    #[command(after_long_help = EXIT_CODES)]
    Split {
        /// A shard of a strong keyspace, such as s1.7. `kvctl status --shards` lists them with their sizes.
        #[arg(required = true, value_name = "SHARD")]
        shards: Vec<ShardId>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub enum PoolCommand {
    /// Raise the number of shards of a strong pool, while it serves. A split cannot be undone.
    ///
    /// The command splits the widest hash ranges first, and several at a time if they share no store. If it is
    /// interrupted, run it again with the --shards that it has printed.
    #[command(after_long_help = EXIT_CODES)]
    Split {
        /// The name of any keyspace of the pool, or the pool's number. `kvctl keyspace list` shows both.
        #[arg(value_name = "POOL_OR_KEYSPACE")]
        pool: String,
        /// The number of shards to reach, a power of two [default: the next higher power of two].
        #[arg(long, value_name = "N", value_parser = parse_shards)]
        shards: Option<u32>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, clap::Args)]
pub struct WaitArgs {
    /// Return as soon as the last split has started.
    #[arg(long)]
    no_wait: bool,
    /// Stop after this time, e.g. 10m, and exit with 3.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

/// Runs `kvctl shard`.
pub async fn run_shard(command: ShardCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let ShardCommand::Split { shards, wait } = command;
    let admin = connect(args).await?;
    let target = SplitTarget::shards(&admin.map, shards).map_err(refused)?;
    run(admin, &target, &wait, args).await
}

/// Runs `kvctl pool`.
pub async fn run_pool(command: PoolCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let PoolCommand::Split { pool, shards, wait } = command;
    let admin = connect(args).await?;
    let target = SplitTarget::pool(&admin.map, &pool, shards).map_err(refused)?;
    run(admin, &target, &wait, args).await
}

/// Connects, and fetches the meta leader's map, because that of the seed may lack recent splits.
async fn connect(args: &ClusterArgs) -> anyhow::Result<Admin> {
    let mut admin = args.connect().await?;
    admin.plan(Vec::new()).await?;
    Ok(admin)
}

async fn run(
    mut admin: Admin,
    target: &SplitTarget,
    limits: &WaitArgs,
    args: &ClusterArgs,
) -> anyhow::Result<ExitCode> {
    let all = target.progress(&admin.map).left();
    if let (SplitTarget::Pool { pool, shards }, 1..) = (target, all) {
        errln!("Splitting pool {pool} into {shards} shards.");
    }
    let mut split = Split::new(&mut admin, target);
    let mut progress = Progress::new();
    split.ends_at_start = limits.no_wait;
    let show = move |split: &Split, obstacle: &str| {
        let left = split.progress().left();
        progress.show(all.saturating_sub(left), all, &format!("{} left: {obstacle}.", count(left, "split")));
    };
    let result = wait::start(limits.timeout).observe(&mut split, show).await;
    let started = split.started;
    // A refusal changes nothing only if it concerns the first split.
    if !matches!(result, Err(WaitError::Failed(_))) || !started.is_empty() {
        print(args, &admin.map, target, &started);
    }
    result.map_err(|error| wait::explain(error, &format!("to continue, run `kvctl {}`", command_line(target))))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the arguments of the command that has this target.
fn command_line(target: &SplitTarget) -> String {
    match target {
        SplitTarget::Shards(shards) => shards.iter().fold("shard split".into(), |line, id| format!("{line} {id}")),
        SplitTarget::Pool { pool, shards } => format!("pool split {pool} --shards {shards}"),
    }
}

fn print(args: &ClusterArgs, map: &ClusterMap, target: &SplitTarget, started: &[ShardId]) {
    let progress = target.progress(map);
    let pools: Vec<_> = target.pools().into_iter().map(|pool| (pool, map.shard_count(pool))).collect();
    let halves = |shard| map.children_of(shard).into_iter().flatten().map(|child| child.to_string());
    let mut lines = vec![match started[..] {
        [] if progress.unstarted == 0 => "No further split is needed.".to_owned(),
        [] => "Started no split.".to_owned(),
        [shard] => format!("Split {shard} into {}.", Vec::from_iter(halves(shard)).join(" and ")),
        _ => format!("Split {}.", count(started.len(), "shard")),
    }];
    lines.extend(pools.iter().map(|&(pool, shards)| format!("Pool {pool} has {}.", count(shards, "shard"))));
    if !progress.running.is_empty() {
        lines.push(format!("Still splitting: {}.", names(&progress.running)));
    }
    let split = |&shard: &ShardId| json!({"shard": shard.to_string(), "children": Vec::from_iter(halves(shard))});
    let json = json!({
        "epoch": map.epoch,
        "complete": progress.left() == 0,
        "started": Vec::from_iter(started.iter().map(split)),
        "splitting": strings(&progress.running),
        "not_started": progress.unstarted,
        "pools": Vec::from_iter(pools.iter().map(|(pool, shards)| json!({"pool": pool, "shards": shards}))),
    });
    print_result(args, json, lines.join(" "));
}
