//! The effects of a cluster on its process. The test runs in a child process, in which no other test interferes.

use crate::{assert_fails, patient_client};
use ringkv_testbed::{rerun_test, wait_for};
use ringkv_testing::{NodeId, TestCluster};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::Command;

/// The number of clusters that the test starts in turn. The default is 6.
const CYCLES_VARIABLE: &str = "RINGKV_CYCLES";
const CHILD_VARIABLE: &str = "RINGKV_IS_CHILD";

#[test]
fn clusters_leave_nothing_behind() {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        run_cycles(std::env::var(CYCLES_VARIABLE).map_or(6, |cycles| cycles.parse().unwrap()));
        return clusters_share_few_descriptors();
    }
    let dir = tempfile::tempdir().unwrap();
    rerun_test(Command::new("env").env(CHILD_VARIABLE, "1").env("TMPDIR", dir.path()));
}

fn run_cycles(cycles: usize) {
    // The first runtime of a process opens descriptors that tokio keeps for good.
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build());
    let resources_before = resources();
    let settings_before = settings();
    for cycle in 0..cycles {
        let cluster = TestCluster::start(if cycle.is_multiple_of(6) { 3 } else { 1 }).expect("the cluster starts");
        patient_client(&cluster).put("key", "value").wait().expect("the cluster serves");
        assert_eq!(settings(), settings_before);
        end(cluster, cycle);
        assert_eq!(entries(std::env::temp_dir()), 0, "cycle {cycle} left its data");
    }
    // A helper thread exits shortly after its last job.
    wait_for(resources, |threads_and_descriptors| *threads_and_descriptors == resources_before);
}

/// Starts 3 clusters at once, under a limit that has room for 2.
fn clusters_share_few_descriptors() {
    setrlimit(Resource::Nofile, Rlimit { current: Some(200), ..getrlimit(Resource::Nofile) }).expect("a lower limit");
    assert_fails(TestCluster::start(3), "but the limit is 200; raise `ulimit -n`");
    let test = || {
        let cluster = TestCluster::start(1).expect("the cluster starts");
        assert_eq!(patient_client(&cluster).increment("count", 1).wait(), Ok(1), "the clusters share no data");
        assert!(entries(std::env::temp_dir()) <= 2);
    };
    std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(test))));
}

/// Drops `cluster` in one of several states.
fn end(cluster: TestCluster, cycle: usize) {
    let node = NodeId(1);
    match cycle % 6 {
        0 => cluster.kill(node).and_then(|()| cluster.restart(node)).expect("the node restarts"),
        1 => {
            cluster.stop(node).expect("the node stops");
            let refusal = TcpStream::connect(&cluster.seeds()[0]).map(drop).map_err(|e| e.kind());
            assert_eq!(refusal, Err(ErrorKind::ConnectionRefused));
        }
        2 => {
            let failing_test = move || {
                let _cluster = cluster;
                resume_unwind(Box::new("a failed assertion"))
            };
            assert!(catch_unwind::<_, ()>(AssertUnwindSafe(failing_test)).is_err());
        }
        3 => {
            cluster.kill(node).expect("the node stops");
            for dir in fs::read_dir(std::env::temp_dir()).expect("TMPDIR exists").flatten() {
                fs::write(dir.path().join("n1/identity"), "damaged").expect("the file is writable");
            }
            assert_fails(cluster.restart(node), "node n1 has failed: cannot use the data directory");
            assert!(!cluster.is_running(node));
        }
        _ => {}
    }
}

fn entries(dir: impl AsRef<std::path::Path>) -> usize {
    fs::read_dir(dir).expect("the directory exists").count()
}

fn resources() -> [usize; 2] {
    ["/proc/self/task", "/proc/self/fd"].map(entries)
}

/// Returns the signal dispositions, the umask and the resource limits.
fn settings() -> Vec<String> {
    let read = |name| fs::read_to_string(format!("/proc/self/{name}")).expect("/proc is mounted");
    let is_setting = |line: &&str| ["SigIgn", "Umask"].iter().any(|name| line.starts_with(name));
    let status = read("status");
    // glibc installs handlers for the real-time signals from 32 on when a process starts its first thread.
    let caught = status.lines().filter_map(|line| line.strip_prefix("SigCgt:")).map(|mask| &mask[mask.len() - 7..]);
    status.lines().filter(is_setting).chain(caught).map(String::from).chain([read("limits")]).collect()
}
