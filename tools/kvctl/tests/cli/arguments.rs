//! Command-line tests: invalid arguments and unreachable clusters fail quickly, with an exit code and a message.

use std::process::Command;

use crate::harness::{Cluster, Output};

fn kvctl(args: &[&str]) -> Output {
    Output::of(Command::new(env!("CARGO_BIN_EXE_kvctl")).args(args))
}

#[test]
fn invalid_arguments_exit_with_2_and_an_explanation() {
    for (args, expected) in [
        (vec!["demo", "--replicas", "5"], "--replicas 5 needs at least as many nodes, but --nodes is 3"),
        (vec!["demo", "--nodes", "3", "--replicas", "1"], "--replicas must be at least 3"),
        (vec!["demo", "--input", "no-such-file.tsv"], "no-such-file.tsv"),
        (vec!["demo", "--io-backend", "windows"], "invalid value 'windows'"),
        (vec!["get", "--seeds", "127.0.0.1", "key"], "invalid value '127.0.0.1'"),
        (vec!["put", "key", "1", "--ttl", "-5s"], "cannot be negative"),
        (vec!["put", "key", "1", "--ttl", "0s"], "1ms to 100years"),
        (vec!["put", "key", "1", "--ttl", "10"], "unit"),
        (vec!["put", "key", "1", "--if-version", "-1"], "a version is a positive whole number"),
        (vec!["put", "key", "1", "--if-version", "1", "--if-absent"], "cannot be used with"),
        (vec!["expire", "key", "-1s"], "cannot be negative"),
        (vec!["expire", "key", "101years"], "1ms to 100years"),
        (vec!["token", "create", "a", "--grant", "read", "--ttl", "30M"], "M is ambiguous"),
        (vec!["cluster", "settings", "--replace-after", "10M"], "M is ambiguous"),
        (vec!["keyspace", "alter", "a", "--watch", "5M"], "a duration from 1s"),
        (vec!["backup", "restore", "a", "--at", "2027-01-02 17:00:25"], "and an offset"),
        (vec!["backup", "restore", "a", "--at", "2027-01-02T17:00:25.460+0200"], "and an offset"),
        (vec!["increment", "key", "1.5"], "expected a whole number"),
        (vec!["atomic", "put", "key"], "`put` lacks its value"),
        (vec!["atomic", "set", "key", "1"], "`set` is not a condition or a step"),
        (vec!["atomic", "get", "key", "if-absent", "key"], "put all conditions first"),
        (vec!["lock", "key"], "<COMMAND>"),
        (vec!["keyspace", "create", "a", "--resolve", "set"], "add --mode eventual"),
        (vec!["keyspace", "create", "a", "--mode", "strong", "-w", "1"], "has no R and W"),
        (vec!["keyspace", "create", "a", "--mode", "eventual", "--resolve", "max"], "siblings, lww, set, counter"),
        (vec!["keyspace", "create", "a", "--mode", "eventual", "-r", "0"], "from 1 to the replica count"),
        (vec!["keyspace", "alter", "a", "-w", "-1"], "from 1 to the replica count"),
        (vec!["keyspace", "alter", "a", "-r", "1", "--watch", "1h"], "cannot be used with"),
        (vec!["keyspace", "alter", "a", "-r", "1", "--whole-pool"], "--replicas"),
        (vec!["--url", "redis://a", "status"], "cannot use --url"),
        (vec!["node", "--url", "ringkv://a", "list", "--seeds", "a:1"], "only one of"),
        (vec!["del", "--prefix", "()"], "expected a tuple"),
        (vec!["del", "a", ""], "0 bytes"),
        (vec!["del", "--prefix", "a", "--if-version", "1"], "exactly one key"),
        (vec!["get", r"C:\dir"], r"write a backslash as \\"),
        (vec!["put", "key", "{name: 1}", "--format", "json"], "nothing was written"),
        (vec!["fly"], "unrecognized subcommand"),
    ] {
        let output = kvctl(&args);
        assert!(output.code == 2 && output.stderr.contains(expected), "{args:?}: {output:?}");
    }
}

#[test]
fn unreachable_cluster_is_reported() {
    // The listener is dropped at once, so the port is closed.
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let output = kvctl(&["get", "--seeds", &port.to_string(), "--timeout-ms", "2000", "key"]);
    assert_eq!(output.code, 2);
    for part in ["(from --seeds)", &format!("{port}: Connection refused"), "is kvnode running?"] {
        assert!(output.stderr.contains(part), "{output:?}");
    }
    for (seeds, command) in [(port.to_string(), "status"), ("127.0.0.1:port".to_owned(), "ring")] {
        let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        let output = Output::of(kvctl.env("RINGKV_SEEDS", &seeds).args([command, "--timeout-ms", "300"]));
        assert!(output.code == 2 && output.stderr.contains(&format!("{seeds} (from RINGKV_SEEDS)")), "{output:?}");
    }
}

#[test]
fn non_empty_data_dir_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("mine"), "precious").unwrap();
    let output = kvctl(&["demo", "--data-dir", dir.path().to_str().unwrap()]);
    assert!(output.code == 2 && output.stderr.contains("is not empty"), "{output:?}");
    assert_eq!(std::fs::read(dir.path().join("mine")).unwrap(), b"precious");
}

#[test]
fn error_on_a_closed_pipe_keeps_its_exit_code() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command.args(["demo", "--replicas", "1"]).stdout(writer.try_clone().unwrap()).stderr(writer);
    assert_eq!(command.status().unwrap().code(), Some(2));
}

#[test]
fn empty_argument_deletes_nothing() {
    let cluster = Cluster::single();
    cluster.put_keys();
    for line in [
        "del --start= --end x",
        "del --start a --end=",
        "del --start= --end=",
        "del --start=",
        "del --end=",
        "del --prefix=",
        "del --prefix key --keyspace=",
        "--keyspace= del --prefix key",
        "del --prefix key --url=",
        "del --prefix key --use-context=",
        "del --prefix key --seeds=",
    ] {
        assert_eq!(cluster.run(line).code, 2, "{line}");
        let script = cluster.path("script");
        std::fs::write(&script, line.replace('=', " ''")).unwrap();
        let output = Output::of(cluster.command("shell").stdin(std::fs::File::open(script).unwrap()));
        assert_eq!(output.code, 2, "{line}: {output:?}");
    }
    cluster.fails("del --start= --end x", 2, &["--start is empty"]);
    assert_eq!(cluster.json("del --end x")["deleted"], 16);
}
