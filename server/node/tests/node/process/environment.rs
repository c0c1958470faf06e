//! Tests of a hostile environment: files that vanish, signals, limits, wrong directories and the umask.

use super::harness::{IO_BACKENDS, Node, NodeEnv};
use ringkv_testbed::http_exchange;
use ringkv_testbed::{Signal, walk};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Starts a node with small WAL segments.
fn spawn(env: &NodeEnv, setup: &str, io_backend: &str) -> Node {
    let file = env.data_dir().with_file_name("node.toml");
    fs::write(&file, "[store]\nsegment_mib = 4\n").unwrap();
    Node::spawn_in_shell(env, setup, &["--io-backend", io_backend, "--config", file.to_str().unwrap()])
}

fn rename_away(path: &Path) {
    fs::rename(path, path.with_extension("away")).unwrap();
}

fn first_segment(dir: &Path) -> PathBuf {
    walk(&dir.join("store-0000/log")).into_iter().skip(1).min().unwrap()
}

fn assert_stops(node: Node, what: &str) {
    let (code, log) = node.wait();
    let last = log.lines().last().unwrap_or_default();
    assert!(code == 3 && last.contains("was deleted, renamed or replaced"), "{what}: {code}: {log}");
}

#[test]
fn no_write_is_acknowledged_after_its_wal_segment_is_displaced() {
    type Change = fn(&Path);
    let changes: [(&str, Change); 4] = [
        ("deleted directory", |dir| while fs::remove_dir_all(dir).is_err() {}),
        ("renamed directory", rename_away),
        ("deleted segment", |dir| fs::remove_file(first_segment(dir)).unwrap()),
        ("replaced segment", |dir| {
            fs::copy(first_segment(dir), dir.join("copy")).unwrap();
            fs::rename(dir.join("copy"), first_segment(dir)).unwrap();
        }),
    ];
    for ((what, change), io_backend) in changes.into_iter().zip(IO_BACKENDS.into_iter().cycle()) {
        let env = NodeEnv::new(1);
        let node = spawn(&env, ":", io_backend).wait_ready(&env);
        let client = env.client();
        client.put("before", "value").wait().unwrap();
        change(&env.data_dir());
        assert!(client.put("after", "value").timeout(Duration::from_secs(1)).wait().is_err(), "{what}");
        assert_stops(node, what);
    }
}

#[test]
fn idle_node_stops_when_one_of_its_files_is_displaced() {
    for name in ["LOCK", "identity", "store-0001", "store-0000/log", "store-0000/tables", "store-0000/CURRENT"] {
        let env = NodeEnv::new(2);
        let node = spawn(&env, ":", "epoll").wait_ready(&env);
        rename_away(&env.data_dir().join(name));
        assert_stops(node, name);
    }
}

#[test]
fn node_that_waits_for_a_cluster_stops_when_its_directory_is_deleted() {
    let env = NodeEnv::new(1);
    let node = Node::spawn(&env, &["--seeds", &env.address().to_string()]);
    node.wait_for_log("waiting for a cluster");
    fs::remove_dir_all(env.data_dir()).unwrap();
    assert_stops(node, "waiting");
}

#[test]
fn hangup_and_user_signals_are_logged_and_survived() {
    let env = NodeEnv::new(1);
    let node = spawn(&env, ":", "auto").wait_ready(&env);
    [Signal::PIPE, Signal::XFSZ].into_iter().for_each(|signal| node.signal(signal));
    for (signal, name) in [(Signal::HUP, "SIGHUP"), (Signal::USR1, "SIGUSR1"), (Signal::USR2, "SIGUSR2")] {
        node.signal(signal);
        node.wait_for_log(&format!("ignored {name}"));
    }
    env.client().put("key", "value").wait().unwrap();
    node.terminate();
}

#[test]
fn file_size_limit_is_reported_with_its_remedy() {
    for io_backend in IO_BACKENDS {
        spawn(&NodeEnv::new(1), "ulimit -f 1024", io_backend).assert_exits(1, "ulimit -f");
    }
}

#[test]
fn directory_with_other_data_is_refused_and_unchanged() {
    let env = NodeEnv::new(1);
    fs::create_dir_all(env.data_dir().join("lost+found")).unwrap();
    fs::write(env.data_dir().join("CURRENT"), "of another database").unwrap();
    Node::spawn(&env, &[]).assert_exits(3, "holds `CURRENT`");
    assert_eq!(walk(&env.data_dir()).len(), 3);
    fs::rename(env.data_dir().join("CURRENT"), env.data_dir().join("node.log")).unwrap();
    spawn(&env, ":", "epoll").wait_ready(&env).terminate();
}

#[test]
fn files_are_private_whatever_the_umask_and_become_private_again() {
    for (umask, io_backend) in ["umask 0", "umask 277"].into_iter().zip(IO_BACKENDS) {
        let env = NodeEnv::new(1);
        for _ in 0..2 {
            spawn(&env, umask, io_backend).wait_ready(&env).terminate();
            for path in walk(&env.data_dir()) {
                let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
                assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{}", path.display());
                fs::set_permissions(&path, Permissions::from_mode(mode | 0o055)).unwrap();
            }
        }
    }
}

#[test]
fn node_waits_for_a_certificate_that_is_valid_now() {
    let env = NodeEnv::new(1);
    let dir = env.data_dir().with_file_name("tls");
    let now_s = ringkv_pki::now_s();
    let trust = ringkv_pki::Trust::with_authority(now_s).unwrap();
    let issue = |from_s| trust.issue(&[], from_s, 86_400).unwrap();
    issue(now_s + 30 * 86_400).write(&dir).unwrap();
    let node = Node::spawn(&env, &["--tls-dir", dir.to_str().unwrap()]);
    node.wait_for_log("is not valid yet");
    let probe = |path| http_exchange(env.address(), &format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n"));
    assert_eq!(["/livez", "/readyz"].map(|path| probe(path).unwrap().0), [200, 503]);
    issue(now_s).write(&dir).unwrap();
    ringkv_testbed::wait_until("the node starts", || probe("/metrics").is_ok_and(|reply| reply.0 == 403));
    node.terminate();
}

#[test]
fn node_that_cannot_accept_connections_reports_a_condition() {
    let env = NodeEnv::new(1);
    let node = Node::start(&env, &[]);
    let pid = node.pid().to_string();
    assert!(std::process::Command::new("prlimit").args(["--pid", &pid, "--nofile=3:"]).status().unwrap().success());
    let _waiting = std::net::TcpStream::connect(env.address()).unwrap();
    node.wait_for_log("reports `no descriptors`");
}
