//! The Redis listener with TLS.

use crate::harness::Proxy;
use crate::harness::cluster::Cluster;
use ringkv_net::{Credential, Stream};
use ringkv_pki::{Trust, now_s};
use ringkv_testbed::{TIMEOUT, block_on};
use std::io;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Puts a certificate of a new CA into `dir`, and returns the pin of that CA.
fn install(dir: &Path) -> Credential {
    let trust = Trust::with_authority(now_s()).unwrap();
    trust.issue(&[], now_s(), 3600).unwrap().write(dir).unwrap();
    let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
    std::fs::write(dir.join("tls.crt"), read("tls.crt") + &read("ca.crt")).unwrap();
    Credential::new(Vec::from_iter(trust.pin()), [0; 32])
}

async fn connect(proxy: &Proxy, pins: &Credential) -> io::Result<Stream> {
    ringkv_net::tls::connect_as_client(TcpStream::connect(proxy.address).await?, pins).await
}

async fn exchange(mut stream: Stream, request: &str) -> String {
    let mut reply = Vec::new();
    stream.send(request.as_bytes()).await.unwrap();
    let _may_be_reset = stream.read_to_end(&mut reply).await;
    String::from_utf8_lossy(&reply).into_owned()
}

#[test]
fn listener_serves_only_tls_and_follows_its_files() {
    let cluster = Cluster::shared();
    let dir = tempfile::tempdir().unwrap();
    let first = install(dir.path());
    cluster.client().create_keyspace("tls").wait().unwrap();
    cluster.wait_for_keyspace("tls");
    let seeds = cluster.seeds.join(",");
    let tls_dir = dir.path().to_str().unwrap();
    let proxy = Proxy::start(&["--seeds", &seeds, "--keyspace", "tls", "--tls-dir", tls_dir]);
    let test = async {
        let mut stalled = TcpStream::connect(proxy.address).await.unwrap();
        stalled.write_all(&[0x16, 3, 1]).await.unwrap();
        assert!(!exchange(TcpStream::connect(proxy.address).await.unwrap().into(), "PING\r\n").await.contains("PONG"));
        let old = connect(&proxy, &first).await.unwrap();
        let value = "v".repeat(300_000);

        let second = install(dir.path());
        while connect(&proxy, &second).await.is_err() {
            tokio::time::sleep(TIMEOUT / 1000).await;
        }
        let request = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$300000\r\n{value}\r\nGET k\r\nQUIT\r\n");
        for stream in [old, connect(&proxy, &second).await.unwrap()] {
            assert!(exchange(stream, &request).await == format!("+OK\r\n$300000\r\n{value}\r\n+OK\r\n"));
        }
    };
    block_on(async { tokio::time::timeout(TIMEOUT, test).await }).unwrap();
}
