//! One token fills a bounded resource until the store refuses it. Other tokens must still be served.

use super::harness::{Secured, Transport};
use bytes::Bytes;
use ringkv::KeyRange;
use ringkv_net::{Stream, admin, unique_id};
use ringkv_testbed::{TIMEOUT, rerun_test};
use ringkv_wire::access::Token;
use ringkv_wire::codec::Reader;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, KeyspaceId, NodeId, StoreId};
use ringkv_wire::limits::{FRAME_BYTES_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, OPERATIONS_MAX};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::client::{ReadLevel, ReadRequest, RequestHeader, StatusHeader, WriteRequest, decode_write_reply};
use ringkv_wire::msg::pin::{PinId, PinReply, PinRequest, PinStep, Refusal};
use ringkv_wire::msg::query::{Query, QueryKind, QueryRequest};
use ringkv_wire::msg::watch::{PollReply, PollRequest};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;

/// A cluster of one node, in which `hog` administers `orders`, and `victim` may write `default` and read `orders`.
struct Tenants {
    secured: Secured,
    map: ClusterMap,
    hog: Token,
    victim: Token,
}

/// A connection for raw frames.
struct Raw {
    stream: Stream,
    decoder: Decoder,
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

impl Tenants {
    fn start() -> Tenants {
        let secured = Secured::start(1);
        let hog = secured.create_token("hog", "admin:orders,monitor", None);
        let victim = secured.create_token("victim", "write:default,read:orders", None);
        let dialer = Secured::dialer(&secured.admin);
        let address = secured.address();
        let map = secured
            .runtime
            .block_on(admin::fetch_map(&dialer, &address, Default::default()))
            .expect("the node must send its map");
        Tenants { secured, map, hog, victim }
    }

    fn run<T>(&self, steps: impl Future<Output = T>) -> T {
        self.secured.runtime.block_on(async { tokio::time::timeout(TIMEOUT, steps).await }).expect("the test must end")
    }

    async fn connect_as(&self, token: Token, role: Role) -> Result<Raw, HandshakeStatus> {
        let hello = Hello { role, token: Some(token), ..Hello::client(ClientId([1; 16]), StoreId::new(0, ANY_STORE)) };
        let mut stream = self.secured.open(&Transport::Tls).await;
        stream.send(&hello.encode()).await.expect("the node must read the hello");
        match ringkv_net::read_hello(&mut stream).await.expect("the node must answer").status {
            HandshakeStatus::Accepted => Ok(Raw { stream, decoder: Decoder::new(MESSAGE_BYTES_MAX) }),
            status => Err(status),
        }
    }

    async fn connect(&self, token: Token) -> Raw {
        self.connect_as(token, Role::Client).await.expect("the node has room")
    }

    fn route(&self, keyspace: &str, key: &str) -> (KeyspaceId, RequestHeader) {
        let id = self.map.keyspace(keyspace).expect("the keyspace exists").id;
        let shard = self.map.shard_of(id, key.as_bytes()).expect("each key has a shard");
        let epoch = self.map.epoch;
        (id, RequestHeader { shard: shard.id, generation: shard.generation, epoch, deadline_ms: 10_000, attempt: 0 })
    }

    /// Returns one part of a write with `count` puts of a new client, which never acknowledges their results.
    fn puts(&self, keyspace: &str, key: &str, count: usize, value_bytes: usize) -> Vec<u8> {
        let (keyspace, header) = self.route(keyspace, key);
        let expiry_ms = (ringkv_pki::now_s() + 110) * 1000;
        let key = Bytes::from(key.to_owned());
        let value = Bytes::from(vec![7; value_bytes]);
        let put =
            |seq| Operation { seq, expiry_ms, keyspace, kind: OpKind::Put, key: key.clone(), value: value.clone() };
        let client = ClientId(rand::random());
        let ops = (1..).take(count).map(put).collect();
        encoded(|out| WriteRequest::encode(&header, &Operations { client, first_open_seq: 1, ops }, out))
    }

    fn get(&self, keyspace: &str, key: &str) -> Vec<u8> {
        let (keyspace, header) = self.route(keyspace, key);
        let keys = [(keyspace, key.as_bytes())].into_iter();
        encoded(|out| ReadRequest::encode_from_iter(&header, ReadLevel::Linearizable, keys, out))
    }

    /// Returns a query for one shard of `orders`.
    fn query(&self, kind: QueryKind, payload: Bytes) -> Vec<u8> {
        let (keyspace, header) = self.route("orders", "key");
        let query = Query { shard: header.shard, keyspace, kind, payload };
        encoded(|out| QueryRequest { header, level: ReadLevel::Linearizable, min_index: 0, query }.encode(out))
    }

    /// Sends one step of a snapshot to one shard of `orders`.
    async fn pin(&self, raw: &mut Raw, id: u64, step: PinStep) -> Result<PinReply, Status> {
        let request = PinRequest { id: PinId(id), step };
        let (status, reply) = raw.request(Kind::Query, &self.query(QueryKind::Pin, request.encode())).await;
        PinReply::decode(reply).map_err(|_| status)
    }

    /// Asks for a hold, and ends it at once. The pin stays for `lease_ms`.
    async fn cut(&self, raw: &mut Raw, lease_ms: u32) -> Result<PinReply, Status> {
        let id = unique_id();
        let reply = self.pin(raw, id, PinStep::Hold).await?;
        self.pin(raw, id, PinStep::Resume).await?;
        self.pin(raw, id, PinStep::Renew { lease_ms }).await?;
        Ok(reply)
    }

    /// Lets the hog write until the session table of each shard refuses it: by few clients in some shards, and by one
    /// client for each put in the others.
    async fn fill_session_tables(&self) {
        let mut keys = Vec::from_iter((0..100).map(|n| (self.route("orders", &n.to_string()).1.shard, n.to_string())));
        keys.sort();
        keys.dedup_by_key(|(shard, _)| *shard);
        assert!(keys.iter().any(|(shard, _)| *shard == self.route("default", "key").1.shard), "the pool is shared");
        let mut hog = self.connect(self.hog).await;
        for ((_, key), clients) in keys.iter().zip([1, OPERATIONS_MAX].into_iter().cycle()) {
            let mut is_full = false;
            while !is_full {
                let parts = (0..clients).flat_map(|_| self.puts("orders", key, OPERATIONS_MAX / clients, 0));
                hog.send(Kind::Write, &Vec::from_iter(parts)).await;
                let mut replies = Vec::new();
                while replies.len() < clients {
                    replies.extend(decode_write_reply(hog.receive().await.body).expect("a valid reply"));
                }
                is_full = replies.iter().flat_map(|(_, results)| results).any(|it| it.status == Status::Busy);
            }
        }
    }
}

impl Raw {
    async fn send(&mut self, kind: Kind, body: &[u8]) {
        self.stream
            .send(&encoded(|out| frame::encode(kind, unique_id(), body, out)))
            .await
            .expect("the node must read the request");
    }

    async fn receive(&mut self) -> Message {
        let mut chunk = vec![0; 64 << 10];
        loop {
            match self.decoder.next().expect("a valid frame") {
                Some(message) if message.kind == Kind::Progress => {}
                Some(message) => return message,
                None => {
                    let read = self.stream.read(&mut chunk).await.expect("the connection must stay open");
                    assert!(read > 0, "the node has closed the connection");
                    self.decoder.feed(&chunk[..read]);
                }
            }
        }
    }

    /// Returns the status and the rest of the next reply.
    async fn request(&mut self, kind: Kind, body: &[u8]) -> (Status, Bytes) {
        self.send(kind, body).await;
        split_status(self.receive().await)
    }

    /// Waits until the store has handled all that was sent. Returns the replies until then.
    async fn catch_up(&mut self) -> Vec<Message> {
        self.send(Kind::Map, &u64::MAX.to_le_bytes()).await;
        let mut replies = Vec::new();
        loop {
            match self.receive().await {
                Message { kind: Kind::MapReply, .. } => return replies,
                reply => replies.push(reply),
            }
        }
    }
}

fn split_status(reply: Message) -> (Status, Bytes) {
    let mut reader = Reader::new(reply.body);
    (StatusHeader::decode(&mut reader).expect("a valid header").0.status, reader.into_remaining())
}

#[test]
#[ignore = "run by .ci/slow"]
fn unacknowledged_results_of_one_token_stop_no_other_token() {
    let tenants = Tenants::start();
    for round in 0..2 {
        // After a restart, the leader does not know whose results the tables have.
        if round > 0 {
            tenants.secured.cluster.restart(NodeId(1)).unwrap();
            tenants.secured.cluster.wait_until_healthy().unwrap();
        }
        tenants.run(tenants.fill_session_tables());
        let credential = Some(tenants.secured.credential(tenants.victim));
        let victim = tenants.secured.cluster.builder().credential(credential).connect_blocking().unwrap();
        let keys = || (0..16).map(|n| n.to_string());
        keys().for_each(|key| assert_eq!(victim.put(key, "value").wait().err(), None));
        assert_eq!(keys().fold(victim.atomic(), |all, key| all.put(key, "together")).wait().err(), None);
    }
}

#[test]
fn connections_of_one_token_keep_out_no_administrator_and_no_other_token() {
    const CHILD_VARIABLE: &str = "RINGKV_TEST_FEW_DESCRIPTORS";
    if std::env::var_os(CHILD_VARIABLE).is_none() {
        return rerun_test(std::process::Command::new("env").env(CHILD_VARIABLE, "1"));
    }
    // The node derives its limits from the descriptors at its start. The test then needs as many again.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(256), ..limit }).unwrap();
    let tenants = Tenants::start();
    setrlimit(Resource::Nofile, limit).unwrap();
    tenants.run(async {
        let mut held = Vec::new();
        let mut fill = async |token, role| {
            let before = held.len();
            loop {
                match tenants.connect_as(token, role).await {
                    Ok(raw) => held.push(raw),
                    Err(HandshakeStatus::Busy) => return held.len() - before,
                    Err(status) => panic!("{status}"),
                }
            }
        };
        let limit = fill(tenants.hog, Role::Client).await + fill(tenants.hog, Role::Admin).await;
        assert!(limit > 50, "{limit}");
        tenants.connect_as(tenants.secured.admin_token(), Role::Admin).await.expect("the reserve").catch_up().await;
        let stranger = tenants.connect_as(Token::generate(rand::random()), Role::Admin).await;
        assert_eq!(stranger.err(), Some(HandshakeStatus::Busy), "only a token may displace a connection");
        let taken = fill(tenants.victim, Role::Client).await;
        assert!(taken.abs_diff(limit / 2) <= 2, "the second token has {taken} of {limit} connections");
    });
}

#[test]
fn plans_of_one_token_do_not_keep_an_administrator_from_revoking_it() {
    let tenants = Tenants::start();
    let request = |command| AdminRequest { id: unique_id(), command, ticket: None };
    let reply = tenants.run(async {
        let mut hog = tenants.connect(tenants.hog).await;
        let is_refusal = |reply: &Message| String::from_utf8_lossy(&reply.body).contains("too many admin requests");
        while !hog.catch_up().await.iter().any(is_refusal) {
            for _ in 0..300 {
                hog.send(Kind::Admin, &encoded(|out| request(Command::Plan(Vec::new())).encode(out))).await;
            }
        }
        let dialer = Secured::dialer(&tenants.secured.admin);
        let address = tenants.secured.address();
        let revocation = request(Command::RevokeToken { name: "hog".into(), force: false });
        admin::request(&dialer, &address, Default::default(), &revocation).await
    });
    std::assert_matches!(reply, Ok(AdminReply::Done { .. }));
}

#[test]
fn unfinished_request_of_one_token_leaves_room_for_a_large_write_of_another() {
    let tenants = Tenants::start();
    tenants.run(async {
        let mut hog = tenants.connect(tenants.hog).await;
        let mut victim = tenants.connect(tenants.victim).await;
        let frames = encoded(|out| frame::encode(Kind::Write, 1, &vec![0; MESSAGE_BYTES_MAX], out));
        hog.stream.send(&frames[..FRAME_BYTES_MAX]).await.unwrap();
        hog.catch_up().await;
        hog.send(Kind::Write, &tenants.puts("orders", "key", 1, 2 * FRAME_BYTES_MAX)).await;
        let early = hog.catch_up().await.pop();
        let put = tenants.puts("default", "key", 1, 2 * FRAME_BYTES_MAX);
        assert_eq!(victim.request(Kind::Write, &put).await.0, Status::Ok);
        let refusal = if let Some(early) = early { early } else { hog.receive().await };
        assert_eq!(split_status(refusal).0, Status::Busy);
    });
}

#[test]
fn unread_replies_of_one_token_leave_room_for_a_large_read_of_another() {
    let tenants = Tenants::start();
    tenants.secured.client(tenants.hog, "orders").unwrap().put("key", vec![7; 1 << 20]).wait().unwrap();
    tenants.run(async {
        let mut probe = tenants.connect(tenants.hog).await;
        let mut victim = tenants.connect(tenants.victim).await;
        let get = tenants.get("orders", "key");
        let mut unread = Vec::new();
        while probe.request(Kind::Read, &get).await.0 != Status::Busy {
            let mut hog = tenants.connect(tenants.hog).await;
            hog.stream.send(&encoded(|out| frame::encode(Kind::Read, 1, &get, out)).repeat(16)).await.unwrap();
            unread.push(hog);
        }
        assert_eq!(victim.request(Kind::Read, &get).await.0, Status::Ok);
    });
}

#[test]
fn watches_of_one_token_leave_room_for_those_of_another() {
    let tenants = Tenants::start();
    let poll = |request: &PollRequest| tenants.query(QueryKind::Watch, encoded(|out| request.encode(out)).into());
    tenants.run(async {
        let mut hog = tenants.connect(tenants.hog).await;
        let mut victim = tenants.connect(tenants.victim).await;
        let first = PollRequest { since_epoch: 0, from: 0, may_wait: false, range: KeyRange::all() };
        let reply = PollReply::decode(hog.request(Kind::Query, &poll(&first)).await.1);
        let Ok(PollReply::Changes(end)) = reply else { panic!("{reply:?}") };
        let range = KeyRange { start: vec![1; KEY_BYTES_MAX].into(), end: Some(vec![2; KEY_BYTES_MAX].into()) };
        let large = poll(&PollRequest { since_epoch: end.setting.since_epoch, from: end.next, may_wait: true, range });
        while !hog.catch_up().await.into_iter().any(|reply| split_status(reply).0 == Status::Busy) {
            for _ in 0..16 {
                hog.send(Kind::Query, &large).await;
            }
        }
        assert_eq!(victim.request(Kind::Query, &poll(&first)).await.0, Status::Ok);
    });
}

#[test]
fn snapshots_of_one_token_leave_room_for_a_backup() {
    let tenants = Tenants::start();
    let take = async |raw: &mut Raw| tenants.pin(raw, unique_id(), PinStep::Take).await;
    let backup = tenants.secured.create_token("backup", "read", None);
    tenants.run(async {
        let mut hog = tenants.connect(tenants.hog).await;
        while take(&mut hog).await != Ok(PinReply::Refused(Refusal::TooMany)) {}
        let reply = take(&mut tenants.connect(backup).await).await;
        std::assert_matches!(reply, Ok(PinReply::Pinned { .. }));
    });
}

#[test]
fn token_that_takes_one_hold_after_another_leaves_the_next_to_a_backup() {
    let tenants = Tenants::start();
    let backup = tenants.secured.create_token("backup", "read", None);
    tenants.run(async {
        let mut hog = tenants.connect(tenants.hog).await;
        let mut backup = tenants.connect(backup).await;
        // While the backup finds the shard free, only the end of the hog's credit explains a refusal.
        loop {
            while tenants.pin(&mut backup, 0, PinStep::Probe).await != Ok(PinReply::Done) {}
            if tenants.pin(&mut hog, unique_id(), PinStep::Hold).await == Ok(PinReply::Refused(Refusal::HeldRecently)) {
                break;
            }
        }
        assert!(matches!(tenants.cut(&mut backup, 0).await, Ok(PinReply::Pinned { .. })));
    });
}

#[test]
fn memtables_that_one_token_has_pinned_leave_room_for_a_backup() {
    let tenants = Tenants::start();
    let backup = tenants.secured.create_token("backup", "read", None);
    tenants.run(async {
        let mut hog = tenants.connect(tenants.hog).await;
        let mut backup = tenants.connect(backup).await;
        let settled_cut = async |raw: &mut Raw| loop {
            match tenants.cut(raw, 60_000).await {
                Err(_) | Ok(PinReply::Refused(Refusal::HeldRecently | Refusal::Interrupted)) => {}
                Ok(reply) => return reply,
            }
        };
        // The hog pins several times the memory of the memtables.
        for _ in 0..8 {
            for _ in 0..16 {
                hog.send(Kind::Write, &tenants.puts("orders", "key", 1, 512 << 10)).await;
                hog.receive().await;
            }
            settled_cut(&mut hog).await;
        }
        let reply = settled_cut(&mut backup).await;
        std::assert_matches!(reply, PinReply::Pinned { .. });
    });
}
