//! Tests that a large value leaves its node only for a command that needs it.

use crate::harness::cluster::Cluster;
use redis::Commands;
use ringkv::internal::ClientExt;
use ringkv_wire::ids::StoreId;

#[test]
fn commands_that_need_no_value_fetch_none() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&[]);
    let client = cluster.client();
    let sent_by = |node| {
        let report = client.store_status(StoreId::new(node, 0)).wait().unwrap();
        serde_json::from_str::<serde_json::Value>(&report).unwrap()["counters"]["reply_bytes_shared"].as_u64().unwrap()
    };
    let sent_bytes = || (1..=3).map(sent_by).sum::<u64>();
    let () = proxy.connect_library().set_ex("large", vec![7u8; 100_000], 3_600).unwrap();
    let mut connection = proxy.connect();
    connection.assert_reply("EXISTS large none\r\nTYPE large\r\nTTL none", ":1\r\n+string\r\n:-2\r\n");
    connection.assert_reply("WATCH large\r\nUNWATCH", "+OK\r\n+OK\r\n");
    assert!(proxy.connect_library().ttl::<_, i64>("large").unwrap() > 3_000);
    assert!(client.ttl("large").wait().unwrap().remaining().is_some());
    assert_eq!(sent_bytes(), 0);
    connection.assert_reply("EXISTS large\r\nSTRLEN large", ":1\r\n:100000\r\n");
    assert_eq!(sent_bytes(), 100_000);
}
