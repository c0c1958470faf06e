//! Tests of Lua scripts where Redis is no reference: limits, isolation and failures.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, Proxy, command};
use ringkv_testbed::wait_until;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

fn eval(client: &mut Client, script: &str) -> String {
    client.send(command(&["EVAL", script, "1", "k"]).as_bytes());
    client.read_line()
}

#[test]
#[ignore = "run by .ci/slow"]
fn script_beyond_a_limit_gets_an_error_and_writes_nothing() {
    let cluster = Cluster::shared();
    // The timeout must not end a script before its own limit does.
    let args = ["--threads", "1", "--metrics", "127.0.0.1:0", "--timeout-ms", "600000"];
    let proxy = cluster.proxy_for_new_keyspace("hostile", &args);
    let mut client = proxy.connect();
    for (script, error) in [
        ("while true do end", "-ERR the script exceeds 50 million instructions"),
        ("local s = 'x' while true do s = s .. s end", "-ERR the script exceeds 64 MiB of memory"),
        ("return string.find(('a'):rep(50), ('a*'):rep(50) .. 'b')", "-ERR matching a string pattern"),
        (
            "return redis.pcall('get', 'other')",
            "-UNSUPPORTED EVAL is not supported with an undeclared key; pass 'other'",
        ),
        ("return redis.pcall('hset', KEYS[1], 'a', 1)", "-UNSUPPORTED HSET "),
        ("redis.pcall('select', 1)", "-UNSUPPORTED SELECT "),
        ("redis.call('flushall')", "-UNSUPPORTED FLUSHALL "),
    ] {
        let reply = eval(&mut client, &format!("redis.call('set', KEYS[1], 1) {script}"));
        assert!(reply.starts_with(error) && reply.ends_with("has written nothing"), "{script}: {reply}");
        client.assert_reply("EXISTS k other", ":0\r\n");
    }
    assert_eq!(proxy.metric("kvproxy_refused_commands_total{command=\"EVAL\"}"), 1.0);
    proxy.process.wait_for_log("with an undeclared key\"");
    assert_eq!(eval(&mut client, "return redis.call('select', 0)"), "+OK");
    let in_transaction =
        "MULTI\r\nINCR k\r\nEVAL \"redis.call('incr', 'k') redis.call('get', 'x')\" 1 k\r\nINCR k\r\nEXEC";
    let replies = proxy.connect().request_and_quit(in_transaction);
    assert!(replies.contains("*3\r\n:1\r\n-UNSUPPORTED EVAL") && replies.ends_with(":2\r\n+OK\r\n"), "{replies}");
    assert!(eval(&mut client, "redis.call('incr', KEYS[1]) error('late')").starts_with("-ERR user_script:1: late"));
    let long = "for _ = 1, 1000 do redis.call('incr', KEYS[1]) end return redis.call('incr', KEYS[1])";
    assert_eq!(eval(&mut client, long), ":1004", "the run that was too long for the worker has had no effect");

    // The proxy has one worker, and these loops take many seconds together.
    let mut hostile = proxy.connect();
    let commands = proxy.metric("kvproxy_commands_total ");
    hostile.send(command(&["EVAL", "while true do end", "1", "k"]).repeat(60).as_bytes());
    wait_until("the proxy has read the loops", || proxy.metric("kvproxy_commands_total ") == commands + 60.0);
    for count in (1005..1025).step_by(2) {
        assert_eq!(eval(&mut client, "return redis.call('incr', KEYS[1])"), format!(":{count}"));
        client.assert_reply("INCR k", &format!(":{}\r\n", count + 1));
    }
    hostile.expect_silence();
}

/// The smaller default stack stands for a compiler or a CPU that needs larger frames.
#[test]
fn deepest_recursion_fits_into_the_stacks_of_all_threads() {
    let cluster = Cluster::shared();
    let args = ["--seeds", &cluster.seeds[0], "--threads", "2"];
    let proxy = Proxy::start_with_env(&args, &[("RUST_MIN_STACK", "1000000")]);
    for client in &mut [proxy.connect(), proxy.connect()] {
        for delay in ["", "for _ = 1, 30000 do end"] {
            let script = format!("{delay} local function f() return (('a'):gsub('a', f)) end f()");
            client.send(command(&["EVAL", &script, "0"]).as_bytes());
            assert!(client.read_line().contains("C stack overflow"));
        }
    }
}

/// Each script ends within the timeout, so only a deadline for the whole command can stop the transaction.
#[test]
fn command_of_many_steps_is_answered_at_the_timeout() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("many-steps", &["--timeout-ms", "500"]);
    let script = command(&["EVAL", "for i = 1, 1e6 do end return redis.call('incr', KEYS[1])", "1", "k"]);
    let replies = proxy.connect().request_and_quit(&format!("MULTI\r\n{}EXEC\r\nSET later 1", script.repeat(500)));
    let errors = Vec::from_iter(replies.lines().filter(|line| line.starts_with('-')));
    assert!(errors.len() == 2 && errors[0].contains("did not end within --timeout-ms"), "{errors:?}");
    wait_until("no key exists", || proxy.connect().request("EXISTS k later") == ":0");
}

/// The timeout is shorter than an election, so the clients get errors.
#[test]
fn script_is_applied_at_most_once_and_its_error_tells_the_outcome() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&["--timeout-ms", "250"]);
    // The writers end when `running` is dropped, also by a panic.
    let running = Arc::new(());
    let [applied, unknown, not_applied] = [0; 3].map(AtomicU64::new);
    let watcher = Arc::downgrade(&running);
    let count_up = || {
        let mut client = proxy.connect();
        while watcher.strong_count() > 0 {
            let count = match eval(&mut client, "return redis.call('incr', KEYS[1])") {
                reply if reply.starts_with(':') => &applied,
                reply if reply.starts_with("-UNKNOWN ") => &unknown,
                reply if reply.starts_with("-NOTAPPLIED ") => &not_applied,
                reply => panic!("{reply}"),
            };
            count.fetch_add(1, SeqCst);
        }
    };
    let wait_for_more = |count: &AtomicU64, more: u64| {
        let goal = count.load(SeqCst) + more;
        wait_until("more scripts have ended so", || count.load(SeqCst) >= goal);
    };
    std::thread::scope(|scope| {
        let _writers = [(); 8].map(|()| scope.spawn(count_up));
        wait_for_more(&applied, 100);
        let leader = cluster.nodes.leader("k").unwrap();
        let follower = cluster.nodes.nodes().into_iter().find(|node| *node != leader).unwrap();
        [follower, leader].iter().for_each(|node| cluster.nodes.kill(*node).unwrap());
        wait_for_more(&not_applied, 16);
        cluster.nodes.restart(follower).unwrap();
        wait_for_more(&applied, 100);
        drop(running);
    });
    let total: u64 = ringkv_testbed::eventually(|| redis::cmd("GET").arg("k").query(&mut proxy.connect_library()));
    let [applied, unknown] = [applied, unknown].map(AtomicU64::into_inner);
    assert!((applied..=applied + unknown).contains(&total), "{total}: {applied} applied, {unknown} unknown");
}
