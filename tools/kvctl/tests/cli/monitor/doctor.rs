//! `kvctl doctor` in real bad environments, and with `kvctl node can-stop` on a cluster whose nodes fail.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use ringkv_testbed::{eventually, skip};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};
use ringkv_wire::limits::VERSION;
use serde_json::{Value, json};

use crate::harness::{Cluster, column};

/// A library for `LD_PRELOAD` that puts the wall clock 30 s ahead.
const FAST_CLOCK: &str = "#include <sys/syscall.h>\n#include <time.h>\n#include <unistd.h>\n\
    int clock_gettime(clockid_t id, struct timespec *t) {\n\
        int result = syscall(SYS_clock_gettime, id, t);\n\
        if (id == CLOCK_REALTIME) t->tv_sec += 30;\n\
        return result;\n\
    }\n";

/// Returns whether `report` has a finding of `check` whose JSON contains all of `words`.
fn has(report: &Value, check: &str, words: &[&str]) -> bool {
    let mut findings = report["findings"].as_array().into_iter().flatten();
    findings.any(|finding| finding["check"] == check && words.iter().all(|word| finding.to_string().contains(word)))
}

/// Repeats `kvctl doctor` until `is_done` accepts its report. The exit code also depends on the machine of the test.
#[track_caller]
fn wait_for(cluster: &Cluster, what: &str, is_done: impl Fn(&Value) -> bool) -> Value {
    eventually(|| {
        let output = cluster.run("doctor --json");
        let report = output.json();
        let code = ["ok", "warning", "unreachable", "error"].iter().position(|result| report["result"] == *result);
        assert_eq!(code, Some(output.code as usize), "{output:?}");
        if is_done(&report) { Ok(report) } else { Err(format!("waiting until {what}: {}", report["findings"])) }
    })
}

#[test]
fn local_checks_find_real_bad_environments_and_leave_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mount = |options| format!(r#"unshare -Urm sh -c 'mount {options} none "$DIR" && exec "$@"' sh"#);
    let inject = |call, fault| format!("strace -f -qq -o /dev/null -e trace={call} -e inject={call}:{fault}");
    // Root may lock any amount of memory, unless it gives up that capability.
    let unprivileged = if rustix::process::geteuid().is_root() { "setpriv --bounding-set -ipc_lock" } else { "" };
    let cases = [
        ("kernel", "Linux 2.6", "setarch --uname-2.6".to_owned()),
        ("io_uring", "not permitted", inject("io_uring_setup", "error=EPERM")),
        ("open_files", "256 files", "prlimit --nofile=256".to_owned()),
        ("locked_memory", "64.0 KiB", format!("prlimit --memlock=65536 {unprivileged}")),
        ("size_limits", "ulimit -f", "prlimit --fsize=0".to_owned()),
        ("data_dir", "Read-only file system", mount("-t tmpfs -o ro")),
        ("disk_space", "almost full", mount("-t tmpfs -o size=1m")),
        ("disk_space", "inodes", mount("-t tmpfs -o nr_inodes=100")),
        ("file_system", "is on tmpfs", mount("-t tmpfs")),
        ("direct_io", "is on ramfs", mount("-t ramfs")),
        ("fsync", "warning", inject("fdatasync", "delay_enter=60000")),
        ("memory", "too small", replace_file("/proc/meminfo", "MemTotal: 100000 kB")),
    ];
    for (check, words, wrapper) in cases {
        let run = |command: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("exec {wrapper} {command}"), env!("CARGO_BIN_EXE_kvctl")]);
            shell.env("DIR", dir.path()).output().unwrap()
        };
        if !run("true").status.success() {
            skip(format!("the case {check}, because `{wrapper}` does not work here"));
            continue;
        }
        let output = run(r#""$0" doctor --local --json --data-dir "$DIR/not/yet""#);
        let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
        assert!(has(&report, check, &[words, "this machine"]), "{wrapper}: {output:?}");
        assert!(matches!(output.status.code(), Some(1 | 3)), "{wrapper}: {output:?}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Returns a wrapper under which the file `path` has the content `text`.
fn replace_file(path: &str, text: &str) -> String {
    let setup = format!(r#"mount -t tmpfs none "$DIR" && echo {text} >"$DIR/f" && mount --bind "$DIR/f" {path}"#);
    format!(r#"unshare -Urm sh -c '{setup} && exec "$@"' sh"#)
}

#[test]
fn without_a_cluster_this_machine_is_checked() {
    let cluster = Cluster::new(1, 1);
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let output = cluster.run(&format!("doctor --timeout-ms 100 --data-dir {}/file/data", dir.path().display()));
    assert_eq!(output.code, 2);
    for words in ["only this machine was checked", &cluster.address(1), "kernel", "Not a directory"] {
        assert!(output.stdout.contains(words), "{output:?}");
    }
    cluster.fails("node can-stop 1 --timeout-ms 100 --wait 200ms", 2, &[&cluster.address(1)]);
}

#[test]
fn doctor_and_can_stop_follow_a_cluster_through_its_faults() {
    let mut cluster = Cluster::founded(3, "");
    cluster.ok("keyspace create carts --mode eventual --resolve set --shards 2");
    // The writes give each WAL enough syncs for a median.
    cluster.put_keys();
    a_healthy_cluster_gets_no_alarm(&cluster);

    cluster.kill(3);
    let no = cluster.wait("node can-stop db1", 1, |answer| {
        column(&answer["risks"], "cause") == ["no_majority", "no_read_write_quorum", "no_meta_majority"]
            && answer["risks"][0]["not_counted"] == json!([{"store": "n3/0", "problem": "no_answer"}])
    });
    assert_eq!(no["risks"][0]["shards"].as_array().unwrap().len(), 8);
    assert_eq!(cluster.run("node can-stop db1 --wait 100ms").code, 3);
    assert!(cluster.ok("node can-stop db3 --wait 60s").contains("n3 (db3) does not answer"));
    wait_for(&cluster, "n3 is missed", |report| {
        has(report, "reachability", &["n3"]) && has(report, "health", &["s1.7"])
    });
    another_protocol_version_is_named(&cluster);

    let mut can_stop = cluster.command("node can-stop db1 --wait 60s");
    let mut waiting = can_stop.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let _taken_port = UdpSocket::bind(cluster.address(3)).unwrap();
    let preload = format!("LD_PRELOAD={}", compile_fast_clock(&cluster.data_dir(3).with_extension("so")));
    let wrapper = [&*preload, "prlimit", "--nofile=512"];
    cluster.start_under(&wrapper, 3, &["--seeds", &cluster.address(1), "--rack", "east"]);
    assert!(waiting.wait().unwrap().success());
    wait_for(&cluster, "the faults of n3 are found", |report| {
        has(report, "clock", &["error", r#"["n3"]"#, "ahead of"])
            && has(report, "open_files", &["n3", "512 files"])
            && has(report, "reachability", &["n3", "UDP"])
            && has(report, "racks", &[r#"["n1","n2"]"#])
    });

    cluster.ok("moves pause");
    cluster.start(4);
    wait_for(&cluster, "n4 lacks its share", |report| has(report, "replicas", &["paused", "n4", "is to gain"]));
}

fn a_healthy_cluster_gets_no_alarm(cluster: &Cluster) {
    let checks = ["reachability", "health", "versions", "replicas", "leaders", "bytes", "racks"];
    let report = wait_for(cluster, "all is well", |report| {
        let is_measured = report["nodes"][0]["host"]["disk"]["fsync_us"].is_number();
        is_measured && checks.iter().all(|check| report["checks"][check] == "ok")
    });
    assert!(!has(&report, "clock", &["median"]) && report["local"].is_null(), "{report}");
    assert!(has(&report, "io_uring", &["note", "--io-backend epoll", r#"["n1","n2","n3"]"#]), "{report}");

    assert!(cluster.ok("node can-stop db2 n2 --wait 60s").starts_with("YES"));
    let two = cluster.run(&format!("node can-stop 1 {}", cluster.address(2)));
    assert!(two.code == 1 && two.stdout.starts_with("NO: do not stop n1 (db1), n2 (db2)"), "{two:?}");
    cluster.fails("node can-stop db1 db9 --wait 60s", 2, &["`db9` is not"]);
}

/// Answers on the port of the stopped node 3 as a node of the next protocol version does.
fn another_protocol_version_is_named(cluster: &Cluster) {
    let listener = eventually(|| TcpListener::bind(cluster.address(3)));
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let reply = Hello::client(Default::default(), Default::default());
    let reply = Hello { versions: (VERSION + 1, VERSION + 1), status: HandshakeStatus::UnsupportedVersion, ..reply };
    let must_end = is_done.clone();
    let server = std::thread::spawn(move || {
        for mut stream in listener.incoming().take_while(|_| !must_end.load(Ordering::SeqCst)).flatten() {
            let _peer_has_left =
                stream.read_exact(&mut [0; HELLO_BYTES]).and_then(|()| stream.write_all(&reply.encode()));
            let _already_closed = stream.shutdown(Shutdown::Write);
        }
    });
    let version = format!("protocol version {}", VERSION + 1);
    wait_for(cluster, "n3 has another version", |report| has(report, "versions", &["error", "n3", &version]));
    let only_seed = format!("doctor --timeout-ms 500 --seeds {}", cluster.address(3));
    cluster.wait(&format!("{only_seed} --data-dir {}", cluster.data_dir(3).display()), 2, |report| {
        has(report, "versions", &[&version]) && report["local"].is_object()
    });
    is_done.store(true, Ordering::SeqCst);
    // A connection wakes the server, unless that of a node has done so already.
    drop(TcpStream::connect(cluster.address(3)));
    server.join().unwrap();
}

/// Builds [`FAST_CLOCK`] at `path`, and returns the path.
fn compile_fast_clock(path: &Path) -> std::path::Display<'_> {
    let source = path.with_extension("c");
    std::fs::write(&source, FAST_CLOCK).unwrap();
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(path).arg(source).status().unwrap().success());
    path.display()
}
