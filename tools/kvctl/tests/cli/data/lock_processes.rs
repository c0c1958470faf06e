//! Tests that no process of a `kvctl lock` program works on under the next holder.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use ringkv_testbed::{can_run, wait_until};
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};

use crate::harness::Cluster;

/// Starts a grandchild in a session of its own, which ignores all signals that it can, and prints its ID.
const STUBBORN: &str = r#"(setsid sh -c 'trap "" TERM HUP INT; echo $$; exec sleep 60' &); sleep 60"#;

/// Returns the command for `program`, which ignores no signal even if the tests run under `nohup`.
fn with_default_signals(program: &str) -> Command {
    let mut command = Command::new("env");
    command.args(["--default-signal=INT,HUP", program]);
    command
}

/// Starts `kvctl lock` with a script that prints a process ID.
fn start(cluster: &Cluster, key: &str, ttl: &str, script: &str) -> (Child, Pid) {
    let mut command = with_default_signals(env!("CARGO_BIN_EXE_kvctl"));
    command.args(["lock", key, "--ttl", ttl, "--seeds", &cluster.seeds(), "--", "sh", "-c"]);
    command.arg(script).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut kvctl = command.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(kvctl.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    (kvctl, Pid::from_raw(line.trim().parse().unwrap()).unwrap())
}

/// Returns whether the process `pid` still runs under the next holder of `key`, and ends it.
fn outlives_lock(cluster: &Cluster, key: &str, pid: Pid) -> bool {
    let stat = cluster.run(&format!("lock {key} -- cat /proc/{}/stat", pid.as_raw_pid()));
    let is_running = stat.code == 0 && !stat.stdout.contains(") Z ");
    is_running && kill_process(pid, Signal::KILL).is_ok()
}

#[test]
fn no_descendant_outlives_the_lock() {
    let cluster = &Cluster::single();
    let cases = [Signal::KILL, Signal::TERM, Signal::HUP, Signal::INT, Signal::STOP];
    let survivors = std::thread::scope(|scope| {
        let threads = cases.map(|signal| {
            scope.spawn(move || {
                let key = format!("signal{}", signal.as_raw());
                let (mut kvctl, pid) = start(cluster, &key, "5s", STUBBORN);
                kill_process_group(Pid::from_child(&kvctl), signal).unwrap();
                let has_survived = outlives_lock(cluster, &key, pid);
                kill_process(Pid::from_child(&kvctl), Signal::CONT).unwrap();
                kvctl.wait().unwrap();
                has_survived.then_some(signal)
            })
        });
        Vec::from_iter(threads.into_iter().filter_map(|thread| thread.join().unwrap()))
    });
    assert_eq!(survivors, []);

    let (mut kvctl, pid) = start(cluster, "broken", "3s", STUBBORN);
    cluster.ok("del broken");
    assert_eq!(kvctl.wait().unwrap().code(), Some(6));
    assert!(!outlives_lock(cluster, "broken", pid));

    let (mut kvctl, pid) =
        start(cluster, "parent", "3s", &format!("echo $PPID >{}; {STUBBORN}", cluster.path("parent")));
    let parent = std::fs::read_to_string(cluster.path("parent")).unwrap();
    kill_process(Pid::from_raw(parent.trim().parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    kvctl.wait().unwrap();
    assert!(!outlives_lock(cluster, "parent", pid));
}

#[test]
fn lock_covers_background_jobs_but_no_daemon() {
    let cluster = Cluster::single();
    let (mut kvctl, script) = start(&cluster, "job", "1h", "exec 3<&0; (read line <&3) & echo $$; exit 7");
    wait_until("the script has ended", || test_kill_process(script).is_err());
    cluster.fails("lock job --wait 500ms -- true", 4, &["cannot lock job"]);
    assert_eq!(kvctl.wait().unwrap().code(), Some(7));

    let (mut kvctl, daemon) = start(&cluster, "daemon", "1h", "setsid sleep 60 & echo $!");
    assert_eq!(kvctl.wait().unwrap().code(), Some(0));
    assert!(outlives_lock(&cluster, "daemon", daemon));
}

#[test]
fn program_keeps_its_terminal() {
    if !can_run("script", Command::new("script").arg("--version")) {
        return;
    }
    let cluster = Cluster::single();
    let program = r#"trap "exit 9" INT; read line; echo "got $line"; read line"#;
    let line =
        format!("exec {} lock tty --seeds {} -- sh -c '{program}'", env!("CARGO_BIN_EXE_kvctl"), cluster.seeds());
    let mut command = with_default_signals("script");
    command.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = command.spawn().unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"text\n").unwrap();
    let mut lines = BufReader::new(terminal.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("got text")));
    keyboard.write_all(b"\x03").unwrap();
    assert_eq!(terminal.wait().unwrap().code(), Some(9));
}
