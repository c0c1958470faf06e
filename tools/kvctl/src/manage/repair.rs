//! `kvctl repair`: runs anti-entropy now on the eventual keyspaces of a running cluster, and waits for it.
//!
//! The command goes to the stores directly, and needs no meta group. With `--store`, it instead runs the
//! [offline repair](crate::offline::repair) of a stopped node's files.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use bytesize::ByteSize;
use clap::Args;
use futures_util::{StreamExt, stream};
use ringkv::{ClusterMap, StoreId};
use ringkv_process::errln;
use ringkv_wire::access::Right;
use serde_json::json;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::monitor::status::{Replies, fetch_all};
use crate::output::{count, names, print_result, progress_bar};
use crate::{ClusterArgs, EXIT_INTERRUPTED, EXIT_UNFINISHED};
use progress::{Progress, Traffic, shards_of};

/// Exit code if some replicas could not take part.
const EXIT_INCOMPLETE: u8 = 4;

pub const EXIT_CODES: &str = "\
Exit codes:
  0    every replica has all writes that any had at the start; with --store, no tree is corrupt
  2    invalid arguments, or the cluster cannot be reached
  3    the wait timed out; the stores go on
  4    some replicas could not take part; with --store, a tree is still corrupt
  130  the wait was interrupted with Ctrl-C; the stores go on";

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time without progress after which kvctl gives up on the remaining replicas.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// The time between two progress lines, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The most requests in flight. A node reserves only a few connections for administration.
const REQUESTS_MAX: usize = 16;

const ONLINE_FLAGS: [&str; 4] = ["keyspace", "timeout", "seeds", "timeout_ms"];
const OFFLINE: &str = "Offline repair of a strong shard with one replica";

/// The arguments of `kvctl repair`.
#[derive(Debug, Args)]
pub struct RepairArgs {
    /// Wait only for the shards of this eventual keyspace [default: all eventual keyspaces].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Stop waiting after this time, for example 10m [default: no limit while the repair makes progress].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Report the lost data in this store's directory, e.g. `data/store-0000`, or `data/store-0000.57` after a reset.
    /// Its node must be stopped.
    #[arg(long, value_name = "STORE_DIR", conflicts_with_all = ONLINE_FLAGS, help_heading = OFFLINE)]
    store: Option<PathBuf>,
    /// Rebuild the store's corrupt trees from their readable blocks. Without this flag, no file is changed.
    #[arg(long, requires = "store", conflicts_with_all = ONLINE_FLAGS, help_heading = OFFLINE)]
    accept_loss: bool,
}

impl RepairArgs {
    /// Returns the connection options, unless the repair is offline.
    pub fn cluster_args(&self) -> Option<&ClusterArgs> {
        self.store.is_none().then_some(&self.cluster)
    }
}

/// Runs `kvctl repair`.
pub async fn run(args: RepairArgs) -> anyhow::Result<ExitCode> {
    if let Some(store) = args.store {
        return crate::offline::repair::run(store, args.accept_loss, args.cluster.json).await;
    }
    let admin = Admin::connect(&args.cluster).await?.require(Right::Admin)?;
    let pool = args.keyspace.as_deref().map(|name| eventual_pool(&admin.map, name)).transpose()?;
    let mut repair = Repair::new(&admin, pool, args.cluster.timeout());
    let unfinished = tokio::select! {
        () = repair.follow() => None,
        () = sleep(args.timeout.unwrap_or_default()), if args.timeout.is_some() => Some(EXIT_UNFINISHED),
        _ = tokio::signal::ctrl_c() => Some(EXIT_INTERRUPTED),
    };
    repair.print(&args.cluster);
    if unfinished.is_some() {
        errln!("kvctl: stopped waiting; anti-entropy goes on, and `kvctl status` shows when the replicas last agreed");
    }
    Ok(ExitCode::from(unfinished.unwrap_or(if repair.progress.is_complete() { 0 } else { EXIT_INCOMPLETE })))
}

fn eventual_pool(map: &ClusterMap, name: &str) -> anyhow::Result<u8> {
    match map.keyspace(name) {
        Some(info) if info.eventual.is_some() => Ok(info.pool),
        Some(_) => bail!(
            "{name} is a strong keyspace, whose replicas Raft keeps equal; only an eventual keyspace needs \
             anti-entropy, and `kvctl repair --store DIR` salvages a corrupt shard that has one replica"
        ),
        None => Err(ringkv::Error::NoKeyspace(name.to_owned()).into()),
    }
}

/// A repair in progress.
struct Repair<'a> {
    admin: &'a Admin,
    map: ClusterMap,
    /// The only pool to wait for, if not all.
    pool: Option<u8>,
    /// The time after which a store that does not answer counts as unreachable.
    silence_max: Duration,
    started: Instant,
    replies: Replies,
    /// The time of each store's last reply.
    answered: BTreeMap<StoreId, Instant>,
    /// The stores that have accepted the command, and have answered ever since.
    asked: BTreeSet<StoreId>,
    unreachable: BTreeSet<StoreId>,
    traffic: Traffic,
    progress: Progress,
}

impl<'a> Repair<'a> {
    fn new(admin: &'a Admin, pool: Option<u8>, silence_max: Duration) -> Repair<'a> {
        let (map, replies, unreachable) = (admin.map.clone(), Replies::new(), BTreeSet::new());
        let progress = Progress::assess(&map, pool, &replies, &unreachable, Duration::ZERO);
        let (answered, asked, traffic) = Default::default();
        let started = Instant::now();
        Repair { admin, map, pool, silence_max, started, replies, answered, asked, unreachable, traffic, progress }
    }

    /// Polls the stores until no replica can make further progress.
    async fn follow(&mut self) {
        let bar = progress_bar(Some(1), "{bar:24} {wide_msg}");
        let (mut last_line, mut last_change, mut last_state) = (self.started, self.started, (0, 0));
        loop {
            self.poll().await;
            let state = (self.progress.waiting, self.traffic.activity(&self.map));
            if state != last_state {
                (last_state, last_change) = (state, Instant::now());
            }
            if self.progress.waiting == 0 || last_change.elapsed() >= STUCK_AFTER {
                return;
            }
            let Progress { repaired, replicas, .. } = self.progress;
            let text =
                format!("{repaired} of {replicas} replicas repaired; {} received", ByteSize(self.traffic.bytes()));
            if bar.is_hidden() && last_line.elapsed() >= LINE_INTERVAL {
                errln!("{text}");
                last_line = Instant::now();
            }
            bar.set_length(replicas as u64);
            bar.set_position(repaired as u64);
            bar.set_message(text);
            // A pull counts only if it began after the start by more than a status request takes. So the pause precedes
            // the command.
            sleep(POLL_INTERVAL / 2).await;
            self.ask().await;
            sleep(POLL_INTERVAL / 2).await;
        }
    }

    /// Sends the command to the stores that answer, unless they have it.
    async fn ask(&mut self) {
        let is_new = |store: &StoreId| self.replies[store].is_ok() && !self.asked.contains(store);
        let ask = async |store| self.admin.repair_store(&self.map, store).await.map(|()| store);
        let requests = stream::iter(self.replies.keys().copied().filter(is_new)).map(ask);
        let accepted: Vec<_> = requests.buffer_unordered(REQUESTS_MAX).collect().await;
        self.asked.extend(accepted.into_iter().flatten());
    }

    /// Fetches the reports, and a newer map if a store has one.
    async fn poll(&mut self) {
        let stores: BTreeSet<StoreId> = shards_of(&self.map, self.pool).flat_map(|shard| shard.stores()).collect();
        let elapsed = self.started.elapsed();
        for (store, reply) in fetch_all(self.admin, &self.map, stores.difference(&self.unreachable).copied()).await {
            let answered = self.answered.entry(store).or_insert(self.started + elapsed);
            if let Ok(status) = &reply {
                *answered = Instant::now();
                self.traffic.update(store, status);
            } else {
                self.asked.remove(&store);
                self.unreachable.extend((answered.elapsed() >= self.silence_max).then_some(store));
            }
            self.replies.insert(store, reply);
        }
        let epochs = self.replies.iter().filter_map(|(&store, reply)| Some((reply.as_ref().ok()?.epoch, store)));
        if let Some((_, store)) = epochs.max().filter(|(epoch, _)| *epoch > self.map.epoch)
            && let Ok(newer) = self.admin.store_map(&self.map, store).await
        {
            self.map = newer;
        }
        self.progress = Progress::assess(&self.map, self.pool, &self.replies, &self.unreachable, elapsed);
    }

    fn print(&self, args: &ClusterArgs) {
        let Progress { shards, shards_repaired, replicas, repaired, ref problems, .. } = self.progress;
        let (bytes, seconds) = (self.traffic.bytes(), self.started.elapsed().as_secs_f64());
        let mut objects = Vec::new();
        for ((store, reason), shards) in problems {
            errln!("kvctl: {store} {reason}. Shards: {}", names(shards));
            let shards: Vec<String> = shards.iter().map(ToString::to_string).collect();
            objects.push(json!({"store": store.to_string(), "reason": reason, "shards": shards}));
        }
        let json = json!({
            "complete": self.progress.is_complete(),
            "shards": shards,
            "shards_repaired": shards_repaired,
            "replicas": replicas,
            "replicas_repaired": repaired,
            "bytes_received": bytes,
            "problems": objects,
        });
        let work = format!("in {seconds:.1} s; the replicas received {}", ByteSize(bytes));
        let text = match count(shards, "shard") {
            _ if shards == 0 => "The cluster has no eventual keyspace, so there is nothing to repair.".to_owned(),
            all if self.progress.is_complete() => format!("Repaired {all} with {} {work}.", count(replicas, "replica")),
            all => format!("INCOMPLETE: repaired {shards_repaired} of {all} {work}."),
        };
        print_result(args, json, text);
    }
}
