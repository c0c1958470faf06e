//! Tests of transactions, cursors and databases where Redis is no reference: concurrency, limits and refusals.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, Proxy, command};
use redis::Commands;
use ringkv_testbed::wait_until;

#[test]
fn transactions_cursors_and_databases_keep_their_promises() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("atomic", &[]);
    check_refusals(&mut proxy.connect());
    check_large_transactions(&mut proxy.connect());
    check_concurrent_updates([&proxy, &cluster.proxy(&["--keyspace", "atomic"])]);
    let mut client = proxy.connect();
    client.assert_reply("SELECT 2\r\nSET brief 1 PX 1\r\nSET a 1", "+OK\r\n+OK\r\n+OK\r\n");
    wait_until("the key expires", || client.request("EXISTS brief") == ":0");
    let admin = cluster.client();
    assert_eq!(admin.keyspace("atomic.db2").wait().unwrap().get("a").wait().unwrap().as_deref(), Some(&b"1"[..]));
    admin.drop_keyspace("atomic.db2").wait().unwrap();
    wait_until("the database is empty", || client.request("RENAME a a") == "-ERR no such key");
    client.assert_reply("INCR a", ":1\r\n");
}

fn check_refusals(client: &mut Client) {
    for (line, error) in [
        ("HSET a f 1", "-UNSUPPORTED HSET is not supported by a ringkv cluster"),
        ("fcall x 0", "-UNSUPPORTED FCALL is not supported by a ringkv cluster"),
        ("KEYS *", "-UNSUPPORTED KEYS is not supported inside MULTI"),
        ("SELECT 1", "-UNSUPPORTED SELECT is not supported inside MULTI"),
        ("SET '' 1", "-ERR key is 0 bytes"),
    ] {
        client.assert_reply("MULTI\r\nSET a 1", "+OK\r\n+QUEUED\r\n");
        client.assert_error(line, error);
        assert!(client.request("EXEC").starts_with("-EXECABORT "));
    }
    assert!(client.request("WATCH ''").starts_with("-ERR key is 0 bytes"));
    client.assert_reply("MULTI\r\nSET a 1", "+OK\r\n+QUEUED\r\n");
    assert!(client.request("EXEC").starts_with("-EXECABORT "));
    assert!(client.request("SET a 1 EX 9999999999").starts_with("-UNSUPPORTED SET is not supported with a TTL above"));
    assert!(client.request("SETRANGE a 16777216 x").starts_with("-ERR string exceeds maximum allowed size"));
    client.assert_reply("EXISTS a b", ":0\r\n");
}

fn check_large_transactions(client: &mut Client) {
    // More steps than a transaction has, but on one key.
    let sums: String = (1..=20_001).map(|sum| format!(":{sum}\r\n")).collect();
    let replies = format!("+OK\r\n{}*20001\r\n{sums}", "+QUEUED\r\n".repeat(20_001));
    client.assert_reply(&format!("MULTI\r\n{}EXEC", "INCR n\r\n".repeat(20_001)), &replies);
    client.assert_reply("MULTI", "+OK\r\n");
    let set = command(&["SET", "{big}0", &"x".repeat(11 << 20)]);
    (0..3).for_each(|_| client.send(set.as_bytes()));
    client.expect("+QUEUED\r\n+QUEUED\r\n-ERR the transaction exceeds 32 MiB; split it\r\n");
    assert!(client.request("EXEC").starts_with("-EXECABORT "));
    client.assert_reply("KEYS {big}*", "*0\r\n");
}

/// Clients of two proxies update the same keys through a plan, through the fallback, and with `WATCH`.
fn check_concurrent_updates(proxies: [&Proxy; 2]) {
    let work = |mut connection: redis::Connection| {
        let mut wins = 0;
        for round in 0..8 {
            redis::pipe().atomic().incr("count", 1).expire("count", 1000).exec(&mut connection).unwrap();
            let _: f64 = connection.incr("sum", 0.5).unwrap();
            let () = redis::transaction(&mut connection, &["watched"], |connection, pipeline| {
                let old: Option<u32> = connection.get("watched")?;
                pipeline.set("watched", old.unwrap_or(0) + 1).ignore().query(connection)
            })
            .unwrap();
            wins += connection.set_nx::<_, _, u32>(format!("once{round}"), 1).unwrap();
            wins += connection.del::<_, u32>(format!("warm:{round}")).unwrap();
        }
        wins
    };
    let workers: Vec<_> = (0..4).map(|at| proxies[at % 2].connect_library()).collect();
    let workers: Vec<_> = workers.into_iter().map(|connection| std::thread::spawn(move || work(connection))).collect();
    assert_eq!(workers.into_iter().map(|worker| worker.join().unwrap()).sum::<u32>(), 16);
    let totals: Vec<u32> = proxies[0].connect_library().mget(&["count", "sum", "watched"]).unwrap();
    assert_eq!(totals, [32, 16, 32]);
}

/// Each call of `SCAN` goes to the other proxy, as it may behind a load balancer.
#[test]
fn scan_continues_on_another_proxy() {
    let cluster = Cluster::shared();
    let proxies = [cluster.proxy_for_new_keyspace("cursors", &[]), cluster.proxy(&["--keyspace", "cursors"])];
    let scan = |proxy: usize, cursor: u64| {
        let mut scan = redis::cmd("SCAN");
        scan.arg(cursor).arg(&["MATCH", "warm:1?5", "COUNT", "30"]);
        scan.query::<(u64, Vec<String>)>(&mut proxies[proxy % 2].connect_library())
    };
    let mut cursor = 0;
    let mut found = Vec::new();
    let mut calls = 0;
    while cursor != 0 || calls == 0 {
        let (next, keys) = scan(calls, cursor).unwrap();
        found.extend(keys);
        cursor = next;
        calls += 1;
    }
    assert_eq!(found, (0..10).map(|digit| format!("warm:1{digit}5")).collect::<Vec<_>>());
    assert_eq!(calls, 4, "only the 110 keys with the prefix are examined");

    // Without the cursor's key, only the proxy that has returned the cursor knows its place. The other starts again.
    let (cursor, first_keys) = scan(0, 0).unwrap();
    proxies[0].connect().assert_reply("DEL warm:126", ":1\r\n");
    assert_eq!(scan(0, cursor).unwrap().1[0], "warm:135");
    assert_eq!(scan(1, cursor).unwrap().1, first_keys);
    assert!(scan(1, cursor + 7).unwrap_err().to_string().contains("invalid cursor"));
}
