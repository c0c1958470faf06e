//! Compatibility tests with unmodified Redis clients.

use crate::harness::cluster::Cluster;
use std::process::{Command, Output};

fn run(program: &str, args: &[&str]) -> String {
    let Output { status, stdout, stderr } = Command::new(program).args(args).output().unwrap();
    let text = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{program} {args:?}: {text}{}", String::from_utf8_lossy(&stderr));
    text
}

fn script(name: &str) -> String {
    format!("{}/tests/scripts/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Returns the path of a package that `.ci/run` installs.
fn peer(path: &str) -> String {
    format!("{}/../../target/peers/{path}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
#[cfg_attr(not(have_django), ignore = "Django and Flask-Session are not installed (see .ci/run)")]
fn works_with_django_and_flask_session() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy(&[]);
    let output =
        run("/usr/bin/python3", &[&script("frameworks.py"), &proxy.address.port().to_string(), &peer("python")]);
    assert_eq!(output.trim(), "ok");
    assert!(cluster.client().keyspace("db1").is_ok(), "database 1 of the default keyspace is `db1`");
}

#[test]
#[cfg_attr(not(have_connect_redis), ignore = "connect-redis is not installed (see .ci/run)")]
fn works_with_connect_redis() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("connect-redis", &[]);
    let output = run("node", &[&script("sessions.js"), &proxy.address.port().to_string(), &peer("node_modules")]);
    assert_eq!(output.trim(), "ok");
}

#[test]
#[cfg_attr(not(have_redis), ignore = "redis-cli and redis-benchmark are not installed")]
fn works_with_redis_cli_and_redis_benchmark() {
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
#[cfg_attr(not(have_python_redis), ignore = "Debian's python3-redis and python3-hiredis are not installed")]
fn works_with_redis_py_with_and_without_hiredis() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("redis-py", &[]);
    for parser in ["python", "hiredis"] {
        let output = run("/usr/bin/python3", &[&script("basics.py"), &proxy.address.port().to_string(), parser]);
        assert_eq!(output.trim(), "ok");
    }
}

#[test]
#[cfg_attr(not(have_ioredis), ignore = "ioredis is not installed (npm install --prefix target/peers ioredis)")]
fn works_with_ioredis() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("ioredis", &[]);
    let output = run("node", &[&script("basics.js"), &proxy.address.port().to_string(), &peer("node_modules/ioredis")]);
    assert_eq!(output.trim(), "ok");
}

#[test]
fn works_with_redis_rs() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("redis-rs", &[]);
    for protocol in ["", "?protocol=resp3"] {
        let client = redis::Client::open(format!("redis://{}/{protocol}", proxy.address)).unwrap();
        let mut connection = client.get_connection().unwrap();
        let all: (String, Option<String>, Vec<Option<String>>, usize) = redis::pipe()
            .cmd("SET")
            .arg("a")
            .arg("1")
            .ignore()
            .cmd("PING")
            .cmd("GET")
            .arg("a")
            .cmd("MGET")
            .arg("a")
            .arg("none")
            .cmd("DEL")
            .arg("a")
            .arg("none")
            .query(&mut connection)
            .unwrap();
        assert_eq!(all, ("PONG".into(), Some("1".into()), vec![Some("1".into()), None], 1));
        let error = redis::cmd("LLEN").arg("a").query::<i64>(&mut connection).unwrap_err();
        assert!(error.to_string().contains("not supported"), "{error}");
    }
}
