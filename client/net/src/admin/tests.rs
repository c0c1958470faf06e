//! Tests of admin calls against scripted nodes on loopback.

use crate::admin::{self, AdminError};
use crate::{Dialer, read_hello};
use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const DONE: Option<AdminReply> = Some(AdminReply::Done { epoch: 2 });
const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_secs(1);

/// A node that gives its scripted replies in turn, and then repeats the last. `None` closes the connection.
#[derive(Clone)]
struct Node {
    address: Address,
    cluster: ClusterId,
    replies: Vec<Option<AdminReply>>,
    /// The IDs of the requests so far.
    ids: Arc<Mutex<Vec<u64>>>,
}

impl Node {
    /// Starts a node of the cluster whose ID repeats the byte `cluster`. 0 means none.
    async fn start(cluster: u8, replies: &[Option<AdminReply>]) -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind to a free port");
        let address = listener.local_addr().expect("local address").into();
        let node = Node { address, cluster: ClusterId([cluster; 16]), replies: replies.to_vec(), ids: Arc::default() };
        let server = node.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                server.serve(stream).await;
            }
        });
        node
    }

    async fn serve(&self, mut stream: TcpStream) -> Option<()> {
        let hello = read_hello(&mut stream).await.ok()?;
        let is_refused = self.cluster == ClusterId::default() && hello.role != Role::Admin;
        let status = if is_refused { HandshakeStatus::NoCluster } else { HandshakeStatus::Accepted };
        stream.write_all(&Hello { status, cluster: self.cluster, ..hello }.encode()).await.ok()?;
        let mut decoder = Decoder::new(1 << 20);
        let mut chunk = [0; 1024];
        let message = loop {
            let bytes = stream.read(&mut chunk).await.ok().filter(|&bytes| bytes > 0)?;
            decoder.feed(&chunk[..bytes]);
            if let Some(message) = decoder.next().expect("a valid frame") {
                break message;
            }
        };
        let reply = self.replies.get(self.ids().len()).or(self.replies.last())?;
        self.ids.lock().expect("not poisoned").push(AdminRequest::decode(&message.body).expect("a valid request").id);
        let reply = reply.as_ref()?;
        let mut out = Vec::new();
        frame::encode_with(Kind::AdminReply, message.id, &mut out, |body| reply.encode(body));
        stream.write_all(&out).await.ok()
    }

    fn ids(&self) -> Vec<u64> {
        self.ids.lock().expect("not poisoned").clone()
    }
}

fn unreachable() -> Address {
    "127.0.0.1:1".parse().expect("a valid address")
}

async fn drain(seeds: &[&Address], timeout: Duration) -> Result<AdminReply, AdminError> {
    let seeds: Vec<Address> = seeds.iter().copied().cloned().collect();
    admin::call(&Dialer::new(LONG), &seeds, 7, Command::Drain(NodeId(1)), timeout).await
}

#[tokio::test]
async fn call_retries_with_the_same_id_in_one_cluster() {
    let flaky = Node::start(1, &[None, Some(AdminReply::Unavailable("no leader".into())), DONE]).await;
    let foreign = Node::start(2, &[DONE]).await;
    assert_eq!(drain(&[&unreachable(), &flaky.address, &foreign.address], LONG).await.ok(), DONE);
    assert_eq!((flaky.ids(), foreign.ids()), (vec![7; 3], vec![]));
}

#[tokio::test]
async fn error_tells_whether_the_command_may_be_applied() {
    let refusing = Node::start(1, &[Some(AdminReply::Refused("no".into()))]).await;
    assert_eq!(drain(&[&refusing.address], LONG).await, Err(AdminError::Refused("no".into())));
    let waiting = Node::start(0, &[Some(AdminReply::NoCluster)]).await;
    let no_cluster = Err(AdminError::NoCluster(waiting.address.clone()));
    assert_eq!(drain(&[&waiting.address], Duration::MAX).await, no_cluster);
    assert_eq!(drain(&[&waiting.address, &unreachable()], SHORT).await, no_cluster);
    assert!(matches!(drain(&[&unreachable()], Duration::ZERO).await, Err(AdminError::Unreachable(_))));
    assert!(matches!(drain(&[], LONG).await, Err(AdminError::Unreachable(_))));
    let closing = Node::start(1, &[None]).await;
    assert!(matches!(drain(&[&closing.address, &unreachable()], SHORT).await, Err(AdminError::OutcomeUnknown(_))));
}

#[tokio::test]
async fn init_with_an_unknown_outcome_stays_at_its_seed() {
    let first = Node::start(0, &[None, DONE]).await;
    let second = Node::start(0, &[DONE]).await;
    let seeds = [first.address.clone(), second.address.clone()];
    let init = Command::Init(InitOptions::default());
    assert_eq!(admin::call(&Dialer::new(LONG), &seeds, 7, init, LONG).await.ok(), DONE);
    assert_eq!((first.ids(), second.ids()), (vec![7; 2], vec![]));
}

#[tokio::test]
async fn map_request_tells_a_wrong_cluster_from_none() {
    let dialer = Dialer::new(LONG);
    let ours = ClusterId([1; 16]);
    let foreign = Node::start(2, &[]).await.address;
    let waiting = Node::start(0, &[]).await.address;
    assert_eq!(admin::fetch_map(&dialer, &foreign, ours).await, Err(AdminError::WrongCluster(foreign)));
    assert_eq!(admin::fetch_map(&dialer, &waiting, ours).await, Err(AdminError::NoCluster(waiting)));
    assert!(matches!(admin::fetch_map(&dialer, &unreachable(), ours).await, Err(AdminError::Unreachable(_))));
}

#[tokio::test]
async fn error_names_every_seed_and_its_reason() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind to a free port");
    let other_protocol: Address = listener.local_addr().expect("local address").into();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"-ERR unknown command\r\n").await;
            open.push(stream);
        }
    });
    let text = drain(&[&other_protocol, &unreachable()], 2 * SHORT).await.expect_err("no seed is a node").to_string();
    assert!(text.contains("127.0.0.1:1: Connection refused"), "{text}");
    assert!(text.contains(&format!("{other_protocol}: bad magic number")), "{text}");
}
