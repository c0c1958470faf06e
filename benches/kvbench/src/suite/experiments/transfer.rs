//! Experiments on data that travels between nodes: replica moves and anti-entropy.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvbench::{LoadMode, Workload};
use ringkv_admin::{Admin, StoreId};
use ringkv_wire::store_status::StoreStatus;

use super::title;
use crate::suite::Suite;
use crate::suite::load::{self, Route};
use crate::suite::plan::{Dataset, Group, Load, MIX_95, System};
use crate::suite::process::wait_for;
use crate::suite::servers::{Servers, Setup};

/// The longest wait for moves to end, or for replicas to agree.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
/// The node that misses changes.
const ABSENT_NODE: u32 = 3;

impl Suite<'_> {
    pub(super) async fn move_replicas(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let mut servers = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        self.join_under_load(&mut servers, dataset).await?;
        self.join_unthrottled(&mut servers, &title(Group::Moves, dataset)).await
    }

    /// Measures the effect of a joining node on a mixed load at half of its peak rate.
    async fn join_under_load(&mut self, servers: &mut Servers, dataset: Dataset) -> anyhow::Result<()> {
        let bench = load::connect(self.machine, servers, Route::Usual, 1).await?;
        let seconds = self.results.seconds;
        let peak = load::run(&bench, &load::workload(dataset, Load { callers: 256, ..MIX_95 }, seconds, 0)).await?;
        let stop_file = servers.cluster.dir().join("stop");
        let open_loop = |seconds, seed| Workload {
            load_mode: LoadMode::Rate(peak.keys_per_s / 2.0),
            stop_file: Some(stop_file.clone()),
            ..load::workload(dataset, Load { callers: 1_024, ..MIX_95 }, seconds, seed)
        };
        let before = load::run(&bench, &open_loop(seconds, 1)).await?;
        let join = async {
            add_node(servers).await?;
            servers.admin().await?.wait_until_at_rest(TRANSFER_TIMEOUT).await?;
            Ok(File::create(&stop_file)?)
        };
        let until_joined = open_loop(TRANSFER_TIMEOUT.as_secs_f64(), 2);
        let (during, _) = tokio::try_join!(load::run(&bench, &until_joined), join)?;
        bench.shutdown();
        let table = title(Group::Moves, dataset);
        for (name, report) in [("Peak", peak), ("50% of peak", before), ("The same during a join", during)] {
            self.record(&table, &format!("{name}: rate"), report.keys_per_s, "keys/s");
            self.record(&table, &format!("{name}: p50"), report.latency_us.p50 / 1e3, "ms");
            self.record(&table, &format!("{name}: p99"), report.latency_us.p99 / 1e3, "ms");
        }
        Ok(())
    }

    /// Measures the speed of the moves to a new node, beside a plain copy of the tables that it has received.
    async fn join_unthrottled(&mut self, servers: &mut Servers, table: &str) -> anyhow::Result<()> {
        // The clock starts when the moves resume, so that the start of the process does not count.
        servers.kvctl(self.machine, "moves pause").await?;
        servers.kvctl(self.machine, "cluster settings --move-rate unlimited").await?;
        let node = add_node(servers).await?;
        let started = Instant::now();
        servers.kvctl(self.machine, "moves resume").await?;
        servers.admin().await?.wait_until_at_rest(TRANSFER_TIMEOUT).await?;
        let moved = Instant::now();
        // A running node could delete a table during the copy.
        servers.cluster.kill(node);
        let tables = servers.cluster.node(node).data_dir.join("store-0000/tables");
        let copying = Instant::now();
        let megabytes = copy_by_tcp(&tables, servers.cluster.dir()).context("cannot copy the tables")? as f64 / 1e6;
        self.record(table, "Plain TCP copy with fsync", megabytes / copying.elapsed().as_secs_f64(), "MB/s");
        self.record(table, "Unthrottled move", megabytes / (moved - started).as_secs_f64(), "MB/s");
        self.record(table, "Size of that move", megabytes, "MB");
        Ok(())
    }

    /// Stops a node while 1% of the keys change, and counts the bytes of all pulls until the replicas agree again.
    pub(super) async fn repair_replica(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let mut servers = Servers::start(self.machine, Setup::Usual(System::Ringkv), dataset).await?;
        load::fill_eventual(self.machine, &servers, dataset).await?;
        let mut admin = servers.admin().await?;
        wait_for_agreement(&mut admin).await?;
        servers.stop_node(ABSENT_NODE)?;
        // The hashes of the first keys spread them over all shards and Merkle leaves.
        let changed = Dataset { keys: dataset.keys / 100, ..dataset };
        load::write_all(self.machine, &servers, Route::Eventual { write_quorum: 2 }, changed).await?;
        let before = statuses(&mut admin).await?;
        let restarted = Instant::now();
        ensure!(before.len() == 2, "a running node has not reported its counters");
        servers.cluster.start(ABSENT_NODE)?;
        let after = wait_for_agreement(&mut admin).await?;

        let table = title(Group::Repair, dataset);
        self.record(&table, "From the restart until the replicas agree", restarted.elapsed().as_secs_f64(), "s");
        // The counters of the restarted node begin at 0.
        let by_one = pulled_bytes(after.iter().filter(|status| status.store.node.0 == ABSENT_NODE));
        ensure!(by_one > 0.0, "the restarted node reports no pulled bytes");
        let by_all = pulled_bytes(after.iter()) - pulled_bytes(before.iter());
        for (name, bytes) in [("the restarted node", by_one), ("all three nodes", by_all)] {
            self.record(
                &table,
                &format!("Received by {name}, per changed byte"),
                bytes / changed.bytes() as f64,
                "bytes",
            );
        }
        Ok(())
    }
}

/// Starts one more node, and waits until moves to it are planned. Returns its number.
async fn add_node(servers: &mut Servers) -> anyhow::Result<u32> {
    let node = servers.cluster.add()?;
    let mut admin = servers.admin().await?;
    servers.cluster.start(node)?;
    wait_for("a move is planned", TRANSFER_TIMEOUT, async || {
        servers.check_running()?;
        // Short moves can begin and end between two polls.
        let has_replicas = admin.survey().await?.map.shards_on(StoreId::new(node, 0)).next().is_some();
        Ok((has_replicas || !admin.plan(Vec::new()).await?.is_at_rest()).then_some(node))
    })
    .await
}

/// Sends the files of `from` through a loopback connection into synced files in `to`. Returns their size in bytes.
fn copy_by_tcp(from: &Path, to: &Path) -> io::Result<u64> {
    let files = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
    let paths: Vec<_> = files.iter().map(fs::DirEntry::path).collect();
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (receiver, _) = listener.accept()?;
    let send = move |path| io::copy(&mut File::open(path)?, &mut sender).map(drop);
    let sending = std::thread::spawn(move || paths.into_iter().try_for_each(send));
    let mut bytes = 0;
    for file in files {
        let mut copy = File::create(to.join(file.file_name()))?;
        bytes += io::copy(&mut (&receiver).take(file.metadata()?.len()), &mut copy)?;
        copy.sync_all()?;
    }
    sending.join().expect("the sender does not panic").map(|()| bytes)
}

/// Waits until each shard has three equal roots, and every replica has pulled from both others since this call.
async fn wait_for_agreement(admin: &mut Admin) -> anyhow::Result<Vec<StoreStatus>> {
    let since = Instant::now();
    wait_for("the replicas agree", TRANSFER_TIMEOUT, async || {
        let age_ms = since.elapsed().as_millis() as u64;
        let statuses = statuses(admin).await?;
        let replicas: Vec<_> = statuses.iter().flat_map(|status| &status.eventual.replicas).collect();
        let all_agree = replicas.iter().all(|one| {
            let equal = replicas.iter().filter(|other| (other.shard, other.root) == (one.shard, one.root));
            equal.count() == 3 && one.agreed_ms.is_some_and(|agreed_ms| agreed_ms < age_ms)
        });
        Ok((all_agree && !replicas.is_empty()).then_some(statuses))
    })
    .await
}

/// Returns the status of each store that answers.
async fn statuses(admin: &mut Admin) -> anyhow::Result<Vec<StoreStatus>> {
    Ok(admin.survey().await?.replies.into_values().flatten().collect())
}

fn pulled_bytes<'a>(statuses: impl Iterator<Item = &'a StoreStatus>) -> f64 {
    statuses.filter_map(|status| status.counters.get("pull_bytes_received")).sum::<u64>() as f64
}
