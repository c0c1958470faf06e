//! `kvctl repair`: runs anti-entropy now on the eventual keyspaces of a running cluster, and waits for it.
//!
//! The command goes to the stores directly, and needs no meta group. With `--store`, it instead runs the
//! [offline repair](crate::offline::repair) of a stopped node's files.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use bytesize::ByteSize;
use clap::Args;
use ringkv::internal::Detail;
use ringkv_admin::wait::{Repair, RepairProgress};
use ringkv_process::errln;
use ringkv_wire::ring::topology::ClusterMap;
use serde_json::json;

use super::wait::{self, Progress};
use crate::ClusterArgs;
use crate::cli::times::parse_duration;
use crate::output::{count, names, print_result, strings};

pub const EXIT_CODES: &str = "\
Exit codes:
  0    every replica has all writes that any had at the start; with --store, no tree is corrupt
  2    invalid arguments, or the cluster cannot be reached
  3    the wait timed out; the stores go on
  4    some replicas could not take part; with --store, a tree is still corrupt
  130  the wait was interrupted with Ctrl-C; the stores go on";

const ONLINE_FLAGS: [&str; 6] = ["keyspace", "timeout", "seeds", "url", "use_context", "timeout_ms"];
const OFFLINE: &str = "Offline repair of a shard without an intact replica";

/// The arguments of `kvctl repair`.
#[derive(Debug, Args)]
pub struct RepairArgs {
    /// Wait only for the shards of this eventual keyspace [default: all eventual keyspaces].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Stop waiting after this time, for example 10m [default: no limit while the repair makes progress].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Report the lost data in this store's directory, e.g. `data/store-0000`, or `data/store-0000.57` after a reset.
    /// Its node must be stopped.
    #[arg(long, value_name = "STORE_DIR", conflicts_with_all = ONLINE_FLAGS, help_heading = OFFLINE)]
    store: Option<PathBuf>,
    /// Salvage this shard, e.g. `s2.0`, although it has other replicas or is eventual. Use it on one replica, and only
    /// if `kvctl status` finds no intact one. Repeat it or use commas for several.
    #[arg(long = "shard", value_name = "SHARD", value_delimiter = ',', requires = "store", help_heading = OFFLINE)]
    shards: Vec<ringkv_admin::ShardId>,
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
        return crate::offline::repair::run(store, &args.shards, args.accept_loss, args.cluster.json).await;
    }
    let admin = args.cluster.connect().await?;
    let pool = args.keyspace.as_deref().map(|name| eventual_pool(&admin.map, name)).transpose()?;
    let mut repair = Repair::new(&admin, pool)?;
    let mut progress = Progress::new();
    let started = Instant::now();
    let show =
        move |repair: &Repair, text: &str| progress.show(repair.progress.repaired, repair.progress.replicas, text);
    let result = wait::start(args.timeout).observe(&mut repair, show).await;
    print(&args.cluster, &repair, started.elapsed());
    wait::conclude(result, "anti-entropy goes on, and `kvctl status` shows when the replicas last agreed")
}

fn eventual_pool(map: &ClusterMap, name: &str) -> anyhow::Result<u8> {
    match map.keyspace(name) {
        Some(info) if info.eventual.is_some() => Ok(info.pool),
        Some(_) => bail!(
            "{name} is a strong keyspace, whose replicas Raft keeps equal; only an eventual keyspace needs \
             anti-entropy, and `kvctl repair --store DIR` salvages a corrupt shard that has one replica"
        ),
        None => Err(ringkv::Error::from(Detail::NoKeyspace(name.to_owned())).into()),
    }
}

fn print(args: &ClusterArgs, repair: &Repair, elapsed: Duration) {
    let RepairProgress { shards, shards_repaired, replicas, repaired, ref problems, .. } = repair.progress;
    let bytes = repair.bytes_received();
    let seconds = elapsed.as_secs_f64();
    let mut objects = Vec::new();
    for ((store, reason), shards) in problems {
        errln!("kvctl: {store} {reason}. Shards: {}", names(shards));
        let shards = strings(shards.iter());
        objects.push(json!({"store": store.to_string(), "reason": reason, "shards": shards}));
    }
    let json = json!({
        "complete": repair.progress.is_complete(),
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
        all if repair.progress.is_complete() => format!("Repaired {all} with {} {work}.", count(replicas, "replica")),
        all => format!("INCOMPLETE: repaired {shards_repaired} of {all} {work}."),
    };
    print_result(args, json, text);
}
