//! Secured clusters: founding and joining, attacks from the network, and rotation under load.

mod attacks;
mod certificates;
mod eviction;
mod joining;
mod recovery;
mod rotation;

use std::net::SocketAddr;

use ringkv::Credential;
use ringkv_net::Stream;
use ringkv_testbed::block_on;
use tokio::io::AsyncReadExt;

use crate::harness::Cluster;

/// Returns the I/O backend of `node`. Odd nodes use io_uring where the machine has it, so each test covers both.
fn backend_of(node: u32) -> &'static str {
    if node % 2 == 1 { "auto" } else { "epoll" }
}

impl Cluster {
    /// Starts a node with the cluster's own CA, and with these further flags.
    fn start_secured(&mut self, node: u32, flags: &[&str]) {
        self.set_flag("--io-backend", backend_of(node));
        self.start_with(node, &[&["--tls"], flags].concat());
    }

    /// Founds a cluster on the waiting node 1. The join token is in the file `token`.
    pub fn init_secured(&mut self) {
        let [dir, credential, token] = ["db1", "admin", "token"].map(|name| self.path(name));
        let files = format!("--data-dir {dir} --credential-out {credential} --join-token-out {token}");
        self.ok(&format!("cluster init --shards 4 {files}"));
        self.credential = Some(credential.into());
    }

    /// Starts a secured cluster whose nodes advertise the addresses that `advertise` returns.
    pub fn secured(nodes: u32, mut advertise: impl FnMut(String) -> String) -> Cluster {
        let mut cluster = Cluster::new(nodes, 1);
        for node in 1..=nodes {
            let address = advertise(cluster.address(node));
            let token = cluster.path("token");
            cluster.start_secured(node, &["--advertise", &address, "--join-token-file", &token]);
        }
        cluster.init_secured();
        cluster.wait_until_grown(nodes);
        cluster
    }

    /// Waits until each shard and the meta group have a replica on each of the `nodes`.
    pub fn wait_until_grown(&self, nodes: u32) {
        self.wait("status", 0, |status| {
            let stores = status["stores"].as_array().unwrap();
            let is_full = |store: &serde_json::Value| store["shards"].as_array().is_some_and(|all| all.len() == 5);
            stores.len() == nodes as usize && stores.iter().all(is_full) && status["moving"] == serde_json::json!([])
        });
    }

    fn admin(&self) -> Credential {
        Credential::from_file(self.credential.as_ref().unwrap()).unwrap()
    }

    /// Opens a TLS connection to `node`, and sends nothing.
    async fn connect_tls(&self, node: u32) -> Stream {
        let socket = tokio::net::TcpStream::connect(self.address(node).parse::<SocketAddr>().unwrap()).await.unwrap();
        ringkv_net::tls::connect_as_client(socket, &self.admin()).await.unwrap()
    }

    /// Returns the response of `node` to a GET over TLS, with `bearer` as its token.
    fn https(&self, node: u32, path: &str, bearer: &str) -> String {
        block_on(async {
            let mut stream = self.connect_tls(node).await;
            let mut response = String::new();
            let request = format!("GET {path} HTTP/1.1\r\nHost: db\r\nAuthorization: Bearer {bearer}\r\n\r\n");
            stream.send(request.as_bytes()).await.unwrap();
            stream.read_to_string(&mut response).await.unwrap();
            response
        })
    }

    fn metric(&self, node: u32, series: &str) -> f64 {
        let page = self.https(node, "/metrics", &self.admin().expose());
        page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).expect(series)
    }
}
