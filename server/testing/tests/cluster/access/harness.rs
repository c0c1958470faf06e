//! A secured cluster, its tokens, and raw connections with any identity.

use futures_util::StreamExt;
use ringkv::eventual::Resolve;
use ringkv::{Credential, blocking};
use ringkv_net::tls::{self, Identity};
use ringkv_net::{Dialer, Stream, admin, unique_id};
use ringkv_pki::{Member, Trust, now_s};
use ringkv_testbed::TIMEOUT;
use ringkv_testing::TestCluster;
use ringkv_wire::access::Token;
use ringkv_wire::address::Address;
use ringkv_wire::frame::{Decoder, Message};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::ClusterMap;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

/// The status of the handshake and the first reply. Each is `None` if the connection closes before it.
pub type Answer = (Option<HandshakeStatus>, Option<Message>);

/// A secured cluster with the watched keyspace `orders`, the eventual keyspace `carts`, and `default`.
pub struct Secured {
    pub cluster: TestCluster,
    pub runtime: Runtime,
    /// The credential of the administrator.
    pub admin: Credential,
    pub trust: Trust,
}

/// The way in which a raw connection presents itself.
#[derive(Clone)]
pub enum Transport {
    Plaintext,
    Tls,
    /// TLS with a client certificate.
    Certificate(Identity),
}

impl Secured {
    pub fn start(nodes: usize) -> Secured {
        let cluster = TestCluster::start_secured(nodes).expect("the cluster must start");
        cluster.create_keyspace("orders").expect("the name is free");
        cluster.create_eventual_keyspace("carts", Resolve::Lww).expect("the name is free");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let admin = cluster.credential().expect("the cluster is secured");
        let mut secured = Secured { cluster, runtime, admin, trust: Trust::without_authority() };
        secured.command(Command::WatchKeyspace { name: "orders".into(), retention_ms: Some(3_600_000) });
        let security = secured.full_map().security.expect("the cluster is secured");
        secured.trust = Trust::decode(&security.trust.bytes).expect("the trust state must be valid");
        secured
    }

    pub fn address(&self) -> Address {
        self.cluster.seeds()[0].parse().expect("a valid address")
    }

    pub fn dialer(credential: &Credential) -> Dialer {
        Dialer::new(TIMEOUT).with_credential(Some(credential.clone()))
    }

    /// Sends `command` as the administrator, and requires it to succeed.
    pub fn command(&self, command: Command) -> AdminReply {
        let dialer = Secured::dialer(&self.admin);
        let seeds = [self.address()];
        self.runtime.block_on(admin::call(&dialer, &seeds, unique_id(), command, TIMEOUT)).expect("a valid command")
    }

    /// Creates a token with the comma-separated `grants`, as `kvctl token create` does.
    pub fn create_token(&self, name: &str, grants: &str, ttl_ms: Option<u64>) -> Token {
        let token = Token::generate(rand::random());
        let grants = grants.split(',').map(|grant| grant.parse().expect("a valid grant")).collect();
        let reply = self.command(Command::CreateToken {
            name: name.into(),
            hash: token.hash(),
            grants,
            ttl_ms,
            joins: None,
            origin: None,
        });
        let AdminReply::Done { epoch } = reply else { panic!("unexpected reply {reply:?}") };
        token.with_epoch(epoch)
    }

    pub fn revoke(&self, name: &str) {
        self.command(Command::RevokeToken { name: name.into(), force: false });
    }

    /// Returns a token that has expired.
    pub fn expired_token(&self, name: &str, grants: &str) -> Token {
        let token = self.create_token(name, grants, Some(1));
        std::thread::sleep(Duration::from_millis(2));
        token
    }

    pub fn credential(&self, token: Token) -> Credential {
        self.admin.with_token(token.to_bytes())
    }

    pub fn admin_token(&self) -> Token {
        Token::from_bytes(self.admin.token())
    }

    /// Connects a client to `keyspace`, whose calls would take minutes if they were retried.
    pub fn client(&self, token: Token, keyspace: &str) -> Result<blocking::Client, ringkv::Error> {
        let builder = self.cluster.builder().credential(Some(self.credential(token))).keyspace(keyspace);
        builder.connect_timeout(TIMEOUT).call_timeout(TIMEOUT).connect_blocking()
    }

    /// Returns a node's identity from the CA of `trust`. It accepts the nodes of this cluster in any case.
    pub fn identity(&self, trust: &Trust) -> Identity {
        let loaded = trust.issue(&[], now_s(), 3600).and_then(|bundle| bundle.load(now_s()));
        Identity { pins: self.admin.pins().into(), ..loaded.expect("a valid certificate").identity }
    }

    /// Returns the identity of the first node: its key, and a certificate that no longer matters.
    pub fn member(&self) -> Identity {
        let dir = self.cluster.data_dir(NodeId(1)).expect("a first node");
        let node = NodeId(1);
        let stored = kvnode::data_dir::read_identity(dir).ok().flatten().expect("the node has an identity");
        let member = Member::new(false);
        let map = kvnode::data_dir::saved_map::load(dir, &stored);
        let member = member.expect("a new key");
        assert_eq!(member.load(dir, stored.incarnation, Some(node)), Ok(true));
        member.follow(&map.expect("the node has a map"), node);
        let certificate = self.identity(&Trust::with_authority(now_s()).expect("a new CA"));
        Identity { membership: Some(std::sync::Arc::new(member)), ..certificate }
    }

    /// Returns the map as a node gets it.
    pub fn full_map(&self) -> ClusterMap {
        let dialer = Dialer::new(TIMEOUT).with_identity(tokio::sync::watch::channel(self.member()).1);
        let fetched = self.runtime.block_on(admin::fetch_map(&dialer, &self.address(), Default::default()));
        fetched.expect("a node may fetch the map")
    }

    /// Opens a connection to the first node, and sends nothing on it.
    pub async fn open(&self, transport: &Transport) -> Stream {
        let socket = TcpStream::connect(&self.cluster.seeds()[0]).await.expect("the node must listen");
        socket.set_nodelay(true).expect("a TCP socket");
        match transport {
            Transport::Plaintext => Ok(socket.into()),
            Transport::Tls => tls::connect_as_client(socket, &self.admin).await,
            Transport::Certificate(identity) => identity.connect(socket).await,
        }
        .expect("the client's side of the TLS handshake must succeed")
    }

    /// Sends `hello` and `frames` at once, as an attacker would, without waiting for the answer to the hello.
    pub fn attempt(&self, via: &Transport, hello: Hello, frames: &[u8]) -> Answer {
        self.attempt_each(via, hello, [frames]).remove(0)
    }

    /// Makes one [attempt](Secured::attempt) for each of `messages`, several at a time.
    pub fn attempt_each<'m>(
        &self,
        via: &Transport,
        hello: Hello,
        messages: impl IntoIterator<Item = &'m [u8]>,
    ) -> Vec<Answer> {
        let exchange = async |frames: &[u8]| {
            let mut stream = self.open(via).await;
            let mut answer = [0; HELLO_BYTES];
            let _may_be_closed = stream.send(&[&hello.encode(), frames].concat()).await;
            match stream.read_exact(&mut answer).await {
                Ok(_) => (Some(Hello::decode(&answer).expect("a valid hello").status), next_message(&mut stream).await),
                Err(_) => (None, None),
            }
        };
        let answers = futures_util::stream::iter(messages).map(exchange).buffered(8).collect();
        self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, answers).await }).expect("the node must react")
    }
}

/// Returns the first message on `stream`, or `None` if the connection closes first.
pub async fn next_message(stream: &mut Stream) -> Option<Message> {
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    let mut chunk = [0; 4096];
    loop {
        if let Some(message) = decoder.next().expect("a valid frame") {
            return Some(message);
        }
        let read = stream.read(&mut chunk).await.ok().filter(|&read| read > 0)?;
        decoder.feed(&chunk[..read]);
    }
}
