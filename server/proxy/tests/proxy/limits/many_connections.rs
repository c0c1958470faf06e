//! Tests the connection limit and the memory per connection with 10,000 clients.

use crate::harness::{Client, Proxy};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const CONNECTIONS: u64 = 10_000;
/// The descriptors that are left to the other tests, whose clusters run in this process.
const SPARE_FILES: u64 = 2_000;

#[test]
#[ignore = "run by .ci/slow"]
fn ten_thousand_connections_are_served_and_the_next_is_rejected() {
    let limit = getrlimit(Resource::Nofile);
    let max = limit.maximum.unwrap_or(u64::MAX);
    setrlimit(Resource::Nofile, Rlimit { current: Some(max.min(CONNECTIONS + SPARE_FILES)), maximum: limit.maximum })
        .unwrap();
    let count = CONNECTIONS.min(max - SPARE_FILES.min(max / 4 * 3));
    println!(
        "{count} connections{}",
        if count < CONNECTIONS { " (fewer than 10,000 because of the open file limit)" } else { "" }
    );
    let proxy = Proxy::start(&["--redis", "127.0.0.1:1", "--max-connections", &count.to_string()]);
    let before = proxy.memory_kib();
    let mut clients: Vec<Client> = Vec::new();
    for _ in 0..count {
        // Connect serially: a burst would overflow the listen backlog, and each dropped SYN costs 1 s.
        let mut client = proxy.connect();
        client.assert_reply("PING", "+PONG\r\n");
        clients.push(client);
    }
    clients.iter_mut().for_each(|client| client.assert_reply("PING", "+PONG\r\n"));
    let bytes_per_client = (proxy.memory_kib() - before) * 1024 / count;
    assert!(bytes_per_client < 8192, "{bytes_per_client} bytes for each idle client");
    assert!(proxy.connect().read_to_end().starts_with("-ERR max number of clients reached"));
    proxy.process.wait_for_log("raise --max-connections");
    clients.truncate(10);
    clients[0].assert_reply("PING", "+PONG\r\n");
}
