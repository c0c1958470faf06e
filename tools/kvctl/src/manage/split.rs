//! `kvctl shard split` and `kvctl pool split`: start splits as fast as the cluster accepts them, and wait for them.
//!
//! The commands keep no state. [`target`] derives the next splits from each new map, so a second run continues the work
//! of an interrupted one.

mod target;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use ringkv::{ShardId, StoreId};
use ringkv_net::admin::AdminError;
use ringkv_process::errln;
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::ShardState;
use serde_json::json;
use tokio::time::sleep;

use crate::admin::{self, Admin, refused};
use crate::manage::keyspace::{parse_shards, shard_count};
use crate::output::{count, names, print_result, progress_bar};
use crate::{ClusterArgs, EXIT_INTERRUPTED, EXIT_UNFINISHED};
use target::Target;
pub use target::splitting;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time without progress after which the command prints what it waits for.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);
/// The most commands between two maps. It bounds the load on a meta leader that accepts none of them.
const ATTEMPTS_MAX: usize = 32;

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
    /// command waits for its turn. Naming a shard that is splitting or has split is no error.
    #[command(after_long_help = EXIT_CODES)]
    Split {
        /// A shard of a strong keyspace, such as s1.7. `kvctl status --shards` lists them with their sizes.
        #[arg(required = true, value_name = "SHARD", value_parser = parse_shard)]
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
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

/// Parses a shard ID as it is printed, such as `s1.7`.
pub fn parse_shard(text: &str) -> Result<ShardId, String> {
    let parts = text.strip_prefix('s').and_then(|rest| rest.split_once('.'));
    let numbers = parts.and_then(|(pool, index)| pool.parse().ok().zip(index.parse().ok().filter(|&n| n < 1 << 24)));
    numbers.map(|(pool, index)| ShardId::new(pool, index)).ok_or(format!("{text:?} is not a shard ID such as s1.7"))
}

/// Runs `kvctl shard`.
pub async fn run_shard(command: ShardCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let ShardCommand::Split { shards, wait } = command;
    let admin = connect(args).await?;
    let target = Target::shards(&admin.map, shards).map_err(refused)?;
    run(admin, &target, &wait, args).await
}

/// Runs `kvctl pool`.
pub async fn run_pool(command: PoolCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let PoolCommand::Split { pool, shards, wait } = command;
    let admin = connect(args).await?;
    let target = Target::pool(&admin.map, &pool, shards).map_err(refused)?;
    run(admin, &target, &wait, args).await
}

/// Connects, and fetches the meta leader's map, because that of the seed may lack recent splits.
async fn connect(args: &ClusterArgs) -> anyhow::Result<Admin> {
    let mut admin = Admin::connect(args).await?;
    admin.plan(Vec::new()).await?;
    Ok(admin)
}

async fn run(admin: Admin, target: &Target, wait: &WaitArgs, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let left = target.progress(&admin.map).left();
    if let (Target::Pool { pool, shards }, 1..) = (target, left) {
        errln!("Splitting pool {pool} into {shards} shards.");
    }
    let bar = progress_bar(Some(left as u64), "{bar:16} {pos} of {len} splits  {wide_msg}");
    let mut splitter = Splitter { admin, target, bar, started: Vec::new(), obstacle: String::new() };
    let stopped = tokio::select! {
        result = splitter.split_all(wait.no_wait) => result.map(|()| None),
        () = sleep(wait.timeout.unwrap_or_default()), if wait.timeout.is_some() => Ok(Some(EXIT_UNFINISHED)),
        _ = tokio::signal::ctrl_c() => Ok(Some(EXIT_INTERRUPTED)),
    };
    splitter.bar.finish_and_clear();
    // A refusal changes nothing only if it concerns the first split.
    if stopped.is_ok() || !splitter.started.is_empty() {
        splitter.print(args);
    }
    let Some(code) = stopped? else { return Ok(ExitCode::SUCCESS) };
    errln!("kvctl: stopped waiting ({}); to continue, run `kvctl {target}`", splitter.obstacle);
    Ok(ExitCode::from(code))
}

struct Splitter<'a> {
    admin: Admin,
    target: &'a Target,
    bar: ProgressBar,
    /// The shards whose splits the cluster has accepted from this command.
    started: Vec<ShardId>,
    /// What the command waits for.
    obstacle: String,
}

impl Splitter<'_> {
    /// Starts splits until the target is reached. Only a refusal fails: the meta group may be electing a leader.
    async fn split_all(&mut self, no_wait: bool) -> anyhow::Result<()> {
        let (mut left, mut since, mut printed) = (usize::MAX, Instant::now(), String::new());
        loop {
            match self.admin.plan(Vec::new()).await {
                Ok(plan) => self.start_next(&plan.rewriting).await?,
                Err(error) => self.obstacle = format!("{error:#}"),
            }
            let progress = self.target.progress(&self.admin.map);
            if progress.unstarted == 0 && (no_wait || progress.running.is_empty()) {
                return Ok(());
            }
            if progress.left() != left {
                (left, since) = (progress.left(), Instant::now());
            }
            self.bar.set_position(self.bar.length().unwrap_or(0).saturating_sub(left as u64));
            self.bar.set_message(self.obstacle.clone());
            if since.elapsed() >= EXPLAIN_AFTER && printed != self.obstacle {
                self.bar.suspend(|| errln!("{} left: {}.", count(left, "split"), self.obstacle));
                (since, printed) = (Instant::now(), self.obstacle.clone());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts those of the next splits whose stores are free. `rewriting` are the shards with inherited tables.
    async fn start_next(&mut self, rewriting: &[ShardId]) -> anyhow::Result<()> {
        let map = self.admin.map.clone();
        let (progress, running) = (self.target.progress(&map), splitting(&map));
        self.obstacle = match (&running[..], rewriting) {
            ([], []) => "the next split is starting".to_owned(),
            ([], _) => format!("the stores of {} are rewriting inherited tables", names(rewriting)),
            _ => format!("the split of {} is running; if that lasts, see `kvctl status`", names(&running)),
        };
        let stores = |shard: ShardId| map.shard(shard).into_iter().flat_map(|shard| shard.stores());
        let mut busy: BTreeSet<StoreId> = running.iter().chain(rewriting).flat_map(|&shard| stores(shard)).collect();
        let (mut unstarted, mut attempts, mut next) = (progress.unstarted, 0, progress.next);
        // A shard that moves cannot split, and must not use up the attempts of the others.
        next.sort_by_key(|&shard| map.shard(shard).map(|shard| shard.state) != Some(ShardState::Settled));
        for shard in next {
            if unstarted == 0 || attempts == ATTEMPTS_MAX || stores(shard).any(|store| busy.contains(&store)) {
                continue;
            }
            attempts += 1;
            match self.admin.attempt(Command::Split(shard)).await {
                Ok(AdminReply::Done { epoch }) => {
                    busy.extend(stores(shard));
                    self.started.push(shard);
                    unstarted -= 1;
                    // The next poll fetches the map if this fails.
                    let _best_effort = self.admin.refresh(epoch).await;
                }
                Ok(AdminReply::Refused(reason)) | Err(AdminError::Refused(reason)) => return Err(refused(reason)),
                Ok(AdminReply::Unavailable(reason)) => self.obstacle = reason,
                Ok(other) => self.obstacle = format!("unexpected reply {other:?}"),
                Err(error) => {
                    self.obstacle = admin::cause(error);
                    break;
                }
            }
        }
        Ok(())
    }

    fn print(&self, args: &ClusterArgs) {
        let (map, progress) = (&self.admin.map, self.target.progress(&self.admin.map));
        let pools: Vec<_> = self.target.pools().into_iter().map(|pool| (pool, shard_count(map, pool))).collect();
        let halves = |shard| map.children_of(shard).into_iter().flatten().map(|child| child.to_string());
        let mut lines = vec![match self.started[..] {
            [] if progress.unstarted == 0 => "No further split is needed.".to_owned(),
            [] => "Started no split.".to_owned(),
            [shard] => format!("Split {shard} into {}.", Vec::from_iter(halves(shard)).join(" and ")),
            _ => format!("Split {}.", count(self.started.len(), "shard")),
        }];
        lines.extend(pools.iter().map(|&(pool, shards)| format!("Pool {pool} has {}.", count(shards, "shard"))));
        if !progress.running.is_empty() {
            lines.push(format!("Still splitting: {}.", names(&progress.running)));
        }
        let split = |&shard: &ShardId| json!({"shard": shard.to_string(), "children": Vec::from_iter(halves(shard))});
        let json = json!({
            "epoch": map.epoch,
            "complete": progress.left() == 0,
            "started": Vec::from_iter(self.started.iter().map(split)),
            "splitting": Vec::from_iter(progress.running.iter().map(ToString::to_string)),
            "not_started": progress.unstarted,
            "pools": Vec::from_iter(pools.iter().map(|(pool, shards)| json!({"pool": pool, "shards": shards}))),
        });
        print_result(args, json, lines.join(" "));
    }
}
