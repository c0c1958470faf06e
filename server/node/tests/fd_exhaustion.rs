//! Checks that the hosts survive file descriptor exhaustion and accept connections again afterwards.
//!
//! This test has its own binary because it lowers the limit for the whole process.

#[expect(dead_code, reason = "this test uses only a part of the shared harness")]
#[expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]
#[path = "node/host/harness.rs"]
mod harness;

use harness::{Client, TestCore};
use kvnode::host::core_thread::ConnLimits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::TcpStream;
use std::time::Duration;

#[test]
fn accept_resumes_after_fd_exhaustion() {
    let before = getrlimit(Resource::Nofile);
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut client = Client::connect(core.addresses[0]);
        let idle_conns: Vec<_> = (0..8).map(|_| TcpStream::connect(core.addresses[0]).unwrap()).collect();
        client.echo(1, b"before");
        // Set the limit just above the descriptors in use. The next connections consume the few that remain.
        let open = std::fs::read_dir("/proc/self/fd").unwrap().count() as u64 + 6;
        setrlimit(Resource::Nofile, Rlimit { current: Some(open), maximum: before.maximum }).unwrap();
        let more: Vec<_> = (0..32).filter_map(|_| TcpStream::connect(core.addresses[0]).ok()).collect();
        assert!(more.len() < 32, "the descriptors did not run out");
        std::thread::sleep(Duration::from_millis(200));
        for id in 2..20 {
            client.echo(id, b"still served");
        }
        setrlimit(Resource::Nofile, before).unwrap();
        drop((idle_conns, more));
        Client::connect(core.addresses[0]).echo(1, b"served again");
    }
}
