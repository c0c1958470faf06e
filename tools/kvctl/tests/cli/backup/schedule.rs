//! The shipped schedule, `create --resume` and then `prune`, after its own failures.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use ringkv::KeyRange;
use ringkv::blocking::Client;
use ringkv_testbed::{Tmpfs, block_on, files_under, wait_until};

use super::location::Location;
use crate::harness::{Cluster, beside, column};

const ACCOUNTS: u32 = 50;

/// Writes `mib` MiB that do not compress.
fn fill(client: &Client, mib: usize) {
    let value = || Vec::from_iter((0..1024).flat_map(|_| rand::random::<[u8; 32]>()));
    client.put_many((0..32 * mib).map(|key| (format!("filler{key}"), value()))).wait().unwrap();
}

fn add_temporary_keyspace(cluster: &Cluster, mib: usize) {
    cluster.ok("keyspace create temporary");
    fill(&cluster.client().keyspace("temporary").wait().unwrap(), mib);
}

fn used_bytes(location: &Location) -> u64 {
    files_under(&location.dir).values().map(|file| file.len()).sum()
}

fn transfer(client: &Client) {
    let [from, to] = [(); 2].map(|()| format!("account{}", rand::random_range(0..ACCOUNTS)));
    client.atomic().increment(from, -1).increment(to, 1).wait().unwrap();
}

/// Restores the newest backup that is not degraded into `target`, and checks the total of its accounts.
fn check_total(location: &Location, target: &Cluster) {
    let backups = location.json(target, "list")["backups"].take();
    let good = backups.as_array().unwrap().iter().rfind(|backup| backup["state"] == "complete");
    let id = good.unwrap_or_else(|| panic!("no good backup: {backups}"))["id"].as_str().unwrap();
    location.json(target, &format!("restore --backup {id} --keyspace default --as restored"));
    let rows = target.client().keyspace("restored").wait().unwrap().scan(KeyRange::prefix("account"));
    let balances = Vec::from_iter(rows.map(|row| str::from_utf8(&row.unwrap().value).unwrap().parse::<i64>().unwrap()));
    assert!(balances.iter().any(|&balance| balance != 0) && balances.iter().sum::<i64>() == 0, "{id}: {balances:?}");
    target.ok("keyspace drop restored --yes");
}

#[test]
#[ignore = "run by .ci/slow"]
fn backup_that_has_overflowed_its_location_does_not_block_the_next_ones() {
    let Some(tmpfs) = Tmpfs::mount(tempfile::tempdir().unwrap(), 8) else { return };
    let cluster = Cluster::founded(1, "--shards 2");
    let location = Location::under(tmpfs.path());
    fill(&cluster.client(), 3);
    location.json(&cluster, "create --resume");
    add_temporary_keyspace(&cluster, 8);
    location.exits(&cluster, "create --resume", 2);
    cluster.ok("keyspace drop temporary --yes");
    location.json(&cluster, "prune --keep 1");
    assert!(used_bytes(&location) < 4 << 20, "{} bytes for 3 MiB of data", used_bytes(&location));
    let id = location.json(&cluster, "create --resume --full")["id"].take();

    let unfinished = location.begin(&cluster, "").replace("create", "delete");
    location.json(&cluster, &unfinished);
    location.json(&cluster, &format!("delete --backup {}", id.as_str().unwrap()));
    assert_eq!(column(&location.json(&cluster, "list")["backups"], "state"), ["complete"]);
    assert!(used_bytes(&location) < 4 << 20);
}

#[test]
#[ignore = "run by .ci/slow"]
fn resume_takes_a_new_snapshot_if_a_restart_has_lost_the_old_one() {
    let mut cluster = Cluster::founded(1, "");
    let location = Location::under(cluster.dir());
    let client = cluster.client();
    (0..50).for_each(|_| transfer(&client));
    let interrupted = location.begin(&cluster, "");
    location.json(&cluster, &format!("{interrupted} --part 1/2"));
    (0..50).for_each(|_| transfer(&client));
    // A node may pin the snapshot again when it replays its log, but not after a flush.
    cluster.ok("compact");
    cluster.stop(1);
    cluster.start(1);
    assert_eq!(location.json(&cluster, "create --resume")["level"], "snapshot");
    assert_eq!(column(&location.json(&cluster, "list")["backups"], "state"), ["complete"]);
    check_total(&location, &cluster);
}

#[test]
#[ignore = "run by .ci/slow"]
fn resume_does_not_join_a_backup_that_another_process_writes() {
    let cluster = Cluster::founded(1, "");
    let location = Location::under(cluster.dir());
    let running = location.begin(&cluster, "");
    let id = running.rsplit(' ').next().unwrap();
    let repository = ringkv_backup::location::open(location.dir.to_str().unwrap(), false).unwrap();
    let heartbeat = format!("data/{id}_units/heartbeat");
    let beat = || {
        block_on(repository.put(&heartbeat, rand::random::<[u8; 8]>().into())).unwrap();
        std::thread::sleep(Duration::from_millis(100));
    };
    beside(beat, || drop(location.exits(&cluster, "create --resume", 1)));
    assert_eq!(location.json(&cluster, &running)["level"], "snapshot");
}

/// What happens during one run of the schedule.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    KilledBackup,
    KilledPrune,
    FullLocation,
    /// The backup is killed, and then all nodes restart in turn.
    Restarts,
}

/// Runs `line`, and kills it at a random point. Returns whether it was still running.
fn run_and_kill(location: &Location, cluster: &Cluster, line: &str, usual: Duration) -> bool {
    let mut process = location.command(cluster, line).spawn().unwrap();
    std::thread::sleep(usual.mul_f64(rand::random()));
    process.kill().unwrap();
    process.wait().unwrap().code().is_none()
}

#[test]
#[ignore = "run by .ci/long backups"]
fn schedule_with_kills_full_locations_and_restarts_always_has_a_good_backup_and_recovers() {
    let Some(tmpfs) = Tmpfs::mount(tempfile::tempdir().unwrap(), 8) else { return };
    let mut cluster = Cluster::founded(3, "--shards 4");
    let target = Cluster::founded(1, "--shards 1");
    let location = Location::under(tmpfs.path());
    let client = cluster.client_builder().call_timeout(Duration::from_secs(60)).connect_blocking().unwrap();
    cluster.ok("keyspace alter default --watch 1h");
    fill(&client, 1);
    let transfers = AtomicU64::new(0);
    let load = || {
        transfer(&client);
        transfers.fetch_add(1, SeqCst);
        std::thread::sleep(Duration::from_millis(20));
    };
    let mut kills = 0;
    beside(load, || {
        wait_until("the accounts exist", || transfers.load(SeqCst) > 20);
        let timed = |cluster: &Cluster, line| {
            let started = std::time::Instant::now();
            location.json(cluster, line);
            started.elapsed()
        };
        let mut usual = [timed(&cluster, "create --resume"), timed(&cluster, "prune --keep 2")];
        let troubles = [Trouble::KilledBackup, Trouble::KilledPrune, Trouble::FullLocation, Trouble::Restarts];
        for run in 0..30 {
            // Each third run has no trouble, and must then succeed, whatever the two runs before it have left.
            let trouble =
                (run % 3 != 2).then(|| troubles[if run < 6 { run - run / 3 } else { rand::random_range(0..4) }]);
            println!("run {run}: {trouble:?}");
            match trouble {
                None => {
                    let times = [timed(&cluster, "create --resume"), timed(&cluster, "prune --keep 2")];
                    usual = [0, 1].map(|at| usual[at].min(times[at]));
                    assert!(used_bytes(&location) < 4 << 20, "{} bytes", used_bytes(&location));
                }
                Some(Trouble::KilledBackup | Trouble::Restarts) => {
                    kills += usize::from(run_and_kill(&location, &cluster, "create --resume", usual[0]));
                }
                Some(Trouble::KilledPrune) => {
                    location.json(&cluster, "create --resume");
                    kills += usize::from(run_and_kill(&location, &cluster, "prune --keep 2", usual[1]));
                }
                Some(Trouble::FullLocation) => {
                    add_temporary_keyspace(&cluster, 8);
                    // A killed backup from before the keyspace may still be finished.
                    let codes =
                        [(); 2].map(|()| location.command(&cluster, "create --resume").output().unwrap().status);
                    assert_eq!(codes[1].code(), Some(2));
                    location.json(&cluster, "prune --keep 2");
                    cluster.ok("keyspace drop temporary --yes");
                }
            }
            if trouble == Some(Trouble::Restarts) {
                cluster.ok("compact");
                for node in 1..=3 {
                    cluster.stop(node);
                    cluster.start(node);
                    cluster.wait("status", 0, |_| true);
                }
            }
            check_total(&location, &target);
        }
    });
    assert!(kills >= 5, "only {kills} commands were killed");
}
