//! Compatibility tests with unmodified Redis clients.

use crate::harness::Proxy;
use crate::harness::cluster::{Cluster, Unreplicated};
use ringkv_testbed::{can_run, wait_until};
use std::process::{Command, Output};

fn run(program: &str, args: &[&str]) -> String {
    let Output { status, stdout, stderr } = Command::new(program).args(args).output().unwrap();
    let text = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{program} {args:?}: {text}{}", String::from_utf8_lossy(&stderr));
    text
}

/// Runs a script of `tests/scripts`, which gets the proxy's port and `argument`, and must print `ok`.
fn check_script(program: &str, name: &str, proxy: &Proxy, argument: &str) {
    let script = format!("{}/tests/scripts/{name}", env!("CARGO_MANIFEST_DIR"));
    assert_eq!(run(program, &[&script, &proxy.address.port().to_string(), argument]).trim(), "ok");
}

/// Returns the path of a package that `.ci/run` installs.
fn peer(path: &str) -> String {
    format!("{}/../../target/peers/{path}", env!("CARGO_MANIFEST_DIR"))
}

fn has_python_modules(names: &str, folder: &str) -> bool {
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", &format!("import {names}")]).env("PYTHONPATH", folder);
    can_run(&format!("the Python modules {names} (see .ci/run)"), &mut python)
}

fn has_node_module(name: &str) -> bool {
    let mut node = Command::new("node");
    node.args(["-e", "process.exit(fs.existsSync(process.argv[1]) ? 0 : 1)", &peer(&format!("node_modules/{name}"))]);
    can_run(&format!("Node.js and {name} (see .ci/run)"), &mut node)
}

#[test]
fn works_with_django_and_flask_session() {
    if !has_python_modules("django, flask_session", &peer("python")) {
        return;
    }
    let cluster = Cluster::shared();
    let proxy = cluster.proxy(&[]);
    check_script("/usr/bin/python3", "frameworks.py", &proxy, &peer("python"));
    assert!(cluster.client().keyspace("db1").wait().is_ok(), "database 1 of the default keyspace is `db1`");
}

/// The scripts whose concurrent callers check exact counts: their program, name, packages and number of checks. Each
/// check repeats until the key `stop` exists, and counts its rounds in a key that starts with `rounds:`.
const COUNTING: [(&str, &str, &str, usize); 2] =
    [("/usr/bin/python3", "counts.py", "python", 4), ("node", "counts.js", "node_modules", 2)];

fn has_counting_libraries() -> bool {
    has_python_modules("django_redis, flask_limiter", &peer("python")) && has_node_module("rate-limiter-flexible")
}

/// Runs the scripts of [`COUNTING`] until `meanwhile` has returned, and for at least one round.
fn check_counts(proxy: &Proxy, meanwhile: impl FnOnce()) {
    std::thread::scope(|scope| {
        for (program, name, packages, _) in COUNTING {
            scope.spawn(move || check_script(program, name, proxy, &peer(packages)));
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(meanwhile));
        proxy.connect().assert_reply("SET stop 1", "+OK\r\n");
        result.unwrap();
    });
}

#[test]
fn caches_locks_and_limiters_count_exactly() {
    if has_counting_libraries() {
        let cluster = Cluster::shared();
        check_counts(&cluster.proxy_for_new_keyspace("counts", &[]), || ());
    }
}

#[test]
#[ignore = "run by .ci/long processes"]
fn caches_locks_and_limiters_count_exactly_while_leaders_are_killed() {
    if !has_counting_libraries() {
        return;
    }
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&["--timeout-ms", "60000"]);
    let wait_for_rounds = || {
        let mut connection = proxy.connect_library();
        let checks = COUNTING.iter().map(|script| script.3).sum::<usize>();
        let mut keys = || redis::cmd("KEYS").arg("rounds:*").query::<Vec<String>>(&mut connection).unwrap();
        keys().iter().for_each(|key| drop(proxy.connect().request(&format!("DEL {key}"))));
        wait_until("each check has ended a round", || keys().len() == checks);
    };
    check_counts(&proxy, || {
        for node in cluster.nodes.nodes() {
            wait_for_rounds();
            cluster.nodes.kill(node).unwrap();
            wait_for_rounds();
            cluster.nodes.restart(node).unwrap();
            cluster.nodes.wait_until_healthy().unwrap();
        }
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn redis_py_repeats_no_write_during_a_stall() {
    if has_python_modules("redis", &peer("python")) {
        let cluster = Unreplicated::start();
        let proxy = Proxy::start(&["--seeds", &cluster.seeds[0]]);
        let pid = cluster.nodes.node(3).pid().unwrap();
        let argument = format!("{pid},{},{}", cluster.key_on(3, "tag"), peer("python"));
        check_script("/usr/bin/python3", "stall.py", &proxy, &argument);
    }
}

#[test]
fn works_with_connect_redis() {
    if !has_node_module("connect-redis") {
        return;
    }
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("connect-redis", &[]);
    check_script("node", "sessions.js", &proxy, &peer("node_modules"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn works_with_redis_cli_and_redis_benchmark() {
    if !["redis-cli", "redis-benchmark"].iter().all(|tool| can_run(tool, Command::new(tool).arg("--version"))) {
        return;
    }
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("tools", &[]);
    let port = proxy.address.port().to_string();
    let cli = |args: &[&str]| run("redis-cli", &[&["-p", &port], args].concat()).trim().to_owned();
    assert_eq!(cli(&["set", "a", "b c"]), "OK");
    assert_eq!(cli(&["-3", "get", "a"]), "b c");
    assert_eq!(cli(&["mset", "x", "1", "y", "2"]), "OK");
    assert_eq!(cli(&["--raw", "mget", "x", "y"]), "1\n2");
    assert_eq!(cli(&["del", "a", "x", "y"]), "3");
    assert!(cli(&["info"]).contains("mode:cluster"));
    let tests = ["-t", "set,get,incr,mset,ping", "-n", "2000", "-c", "10", "-P", "16", "-r", "1000", "-q", "-p", &port];
    let output = run("redis-benchmark", &tests);
    for test in ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"] {
        assert!(output.contains(&format!("{test}: ")) && output.contains("requests per second"), "{test}: {output}");
    }
    // `redis-benchmark` exits with a failure after an error reply.
    run("redis-benchmark", &["-t", "incr", "-n", "200", "-c", "10", "-q", "-p", &port]);
    assert!(cli(&["get", "counter:__rand_int__"]).parse::<u32>().unwrap() >= 200);
}

#[test]
fn works_with_redis_py_with_and_without_hiredis() {
    if !has_python_modules("redis, hiredis", "") {
        return;
    }
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("redis-py", &[]);
    for parser in ["python", "hiredis"] {
        check_script("/usr/bin/python3", "basics.py", &proxy, parser);
    }
}

#[test]
fn works_with_ioredis() {
    if !has_node_module("ioredis") {
        return;
    }
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("ioredis", &[]);
    check_script("node", "basics.js", &proxy, &peer("node_modules/ioredis"));
}

#[test]
fn works_with_redis_rs() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("redis-rs", &[]);
    for protocol in ["", "?protocol=resp3"] {
        let client = redis::Client::open(format!("redis://{}/{protocol}", proxy.address)).unwrap();
        let mut connection = client.get_connection().unwrap();
        let mut pipeline = redis::pipe();
        pipeline.set("a", "1").ignore().ping().get("a").mget(&["a", "none"]).del(&["a", "none"]);
        let all: (String, Option<String>, Vec<Option<String>>, usize) = pipeline.query(&mut connection).unwrap();
        assert_eq!(all, ("PONG".into(), Some("1".into()), vec![Some("1".into()), None], 1));
        let error = redis::cmd("LLEN").arg("a").query::<i64>(&mut connection).unwrap_err();
        assert!(error.to_string().contains("not supported"), "{error}");
    }
}
