//! Surveys of a large cluster whose stores one listener on loopback plays.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::msg::client::{StatusHeader, StatusRequest};
use ringkv_wire::msg::node::encode_status_reply;
use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use ringkv_wire::store_status::{Role, StoreStatus};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::health::{Cause, Verdict};
use crate::scene::Scene;
use crate::{Admin, ClusterMap, NodeId, Replies, ShardId, StoreId, Survey};

/// Edits the report for a store's nth request, counted from 1. `None` closes the connection.
type Script = fn(StoreStatus, usize) -> Option<StoreStatus>;

struct Stores {
    reports: Replies,
    script: Script,
    /// The bodies of the requests so far.
    requests: Mutex<BTreeMap<StoreId, Vec<Vec<u8>>>>,
}

impl Stores {
    async fn serve(self: Arc<Stores>, mut stream: TcpStream) -> Option<()> {
        let hello = ringkv_net::read_hello(&mut stream).await.ok()?;
        let store = hello.target;
        stream.write_all(&Hello { status: HandshakeStatus::Accepted, ..hello }.encode()).await.ok()?;
        let mut decoder = Decoder::new(1 << 20);
        let mut chunk = [0; 256];
        let message = loop {
            let bytes = stream.read(&mut chunk).await.ok().filter(|&bytes| bytes > 0)?;
            decoder.feed(&chunk[..bytes]);
            if let Some(message) = decoder.next().unwrap() {
                break message;
            }
        };
        let json = self.report(store, message.body.to_vec())?.into_json(StatusRequest::decode(&message.body));
        let header = StatusHeader {
            shard: ShardId::META,
            generation: Default::default(),
            status: Status::Ok,
            basis: Default::default(),
            leader: None,
            epoch: 1,
            log_time_ms: 0,
            index: 0,
            store_us: 0,
        };
        let mut out = Vec::new();
        frame::encode_with(Kind::StatusReply, message.id, &mut out, |body| encode_status_reply(&header, &json, body));
        stream.write_all(&out).await.ok()
    }

    fn report(&self, store: StoreId, body: Vec<u8>) -> Option<StoreStatus> {
        let mut requests = self.requests.lock().unwrap();
        let of_store = requests.entry(store).or_default();
        of_store.push(body);
        (self.script)(self.reports[&store].clone().unwrap(), of_store.len())
    }
}

/// Surveys 18 nodes with 2 stores each, and also returns the bodies of all requests.
async fn survey_with(script: Script) -> (Survey, Vec<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let contact: Address = listener.local_addr().unwrap().into();
    let nodes = Vec::from_iter((1..=18).map(|id| NodeInfo::new(NodeId(id), contact.clone(), 2)));
    let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 7, eventual: None };
    let Scene { map, replies } = Scene::with_map(ClusterMap::from_members(ClusterId([1; 16]), &nodes, &[], &[pool]));
    let stores = Arc::new(Stores { reports: replies, script, requests: Mutex::default() });
    let server = stores.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(server.clone().serve(stream));
        }
    });
    let timeout = Duration::from_secs(60);
    let dialer = ringkv_net::Dialer::new(timeout);
    let mut admin = Admin { map, dialer, seeds: Vec::new(), contact, store_timeout: timeout, command_timeout: timeout };
    let survey = admin.survey().await.unwrap();
    let requests = stores.requests.lock().unwrap().values().flatten().cloned().collect();
    (survey, requests)
}

#[tokio::test]
async fn each_store_is_asked_once_for_a_short_report() {
    let (survey, requests) = survey_with(|report, _| Some(report)).await;
    assert!(survey.can_stop(&[NodeId(1)]).unwrap().is_yes());
    assert_eq!(requests, vec![vec![vec![4u8], vec![3]]; 18].concat());
}

#[tokio::test]
async fn a_store_that_misses_one_request_is_not_reported_as_down() {
    let (survey, requests) = survey_with(|report, nth| (nth > 1 || report.node.0 > 6).then_some(report)).await;
    assert_eq!(survey.health.verdict(), Verdict::Healthy);
    assert_eq!(requests.len(), 36 + 12);
}

#[tokio::test]
async fn other_leadership_transfers_in_each_pass_are_no_failure() {
    let script: Script = |mut report, nth| {
        let transferring = report.shards.iter_mut().filter(|it| it.shard.range_index() as usize % 16 == nth);
        transferring.for_each(|replica| replica.role = Role::Follower);
        Some(report)
    };
    let (survey, requests) = survey_with(script).await;
    assert_eq!(survey.health.verdict(), Verdict::Healthy);
    assert!(requests.len() > 36);
}

#[tokio::test]
async fn lasting_problems_are_reported_and_another_store_describes_the_node() {
    let script: Script = |mut report, _| {
        report.shards.iter_mut().filter(|it| it.shard.range_index() == 5).for_each(|it| it.role = Role::Follower);
        (report.store != StoreId::new(2, 0)).then_some(report)
    };
    let (survey, _) = survey_with(script).await;
    assert_eq!(survey.health.verdict(), Verdict::Failing);
    assert!(survey.health.problems[&Cause::NoLeader].shards.contains(&ShardId::new(1, 5)));
    assert_eq!(survey.health.problems[&Cause::NoAnswer].stores, [StoreId::new(2, 0)].into());
    assert!(survey.status(StoreId::new(2, 1)).unwrap().host.is_some());
}

#[tokio::test]
async fn node_that_fails_during_the_wait_for_a_silent_one_is_reported() {
    let script: Script = |report, nth| {
        let is_down = report.node == NodeId(1) || (report.node == NodeId(2) && nth > 1);
        (!is_down).then_some(report)
    };
    let (survey, _) = survey_with(script).await;
    assert!(survey.health.problems[&Cause::NoAnswer].stores.contains(&StoreId::new(2, 0)));
    assert!(!survey.can_stop(&[NodeId(1)]).unwrap().is_yes());
}

#[tokio::test]
async fn node_stays_described_if_its_describing_store_fails_in_a_repetition() {
    let script: Script = |mut report, nth| {
        let is_down = report.store == StoreId::new(2, 0) && nth > 1;
        if report.store == StoreId::new(2, 0) {
            report.shards.iter_mut().take(1).for_each(|replica| replica.leader = None);
        }
        (!is_down).then_some(report)
    };
    let (survey, _) = survey_with(script).await;
    assert!(survey.status(StoreId::new(2, 0)).is_none());
    assert!(survey.status(StoreId::new(2, 1)).unwrap().host.is_some());
}
