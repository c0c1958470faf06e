//! Tests of size limits, and of the pacing of a keyspace's administrator.

use crate::meta::model::profile;
use ringkv_core::meta::{self, Controller};
use ringkv_core::reporter::Reporter;
use ringkv_wire::access::{Token, TokenHash};
use ringkv_wire::ids::{ClusterId, KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions};
use ringkv_wire::msg::meta::StoreReport;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::KeyspaceSize;
use std::sync::Arc;

const LIMIT: u64 = 100 << 20;

fn hash(number: u8) -> TokenHash {
    Token::generate([number; 32]).hash()
}

/// The controller of one node with two shards. Its proposals commit at once.
struct Meta {
    controller: Controller,
    map: Arc<ClusterMap>,
    now: Now,
    last_id: u64,
}

impl Meta {
    fn new() -> Meta {
        let options = InitOptions { admin_token: Some(hash(0)), shards: Some(2), ..InitOptions::default() };
        let map = Arc::new(meta::found(ClusterId([7; 16]), &[profile(1, 1)], &options).expect("valid options"));
        Meta { controller: Controller::new(map.clone(), 1, Now::default()), map, now: Now::default(), last_id: 0 }
    }

    /// Polls the controller `ms` later, and returns its reply to the last request.
    fn poll(&mut self, ms: u64) -> Option<AdminReply> {
        self.now.boot_ns += ms * 1_000_000;
        let out = self.controller.poll(self.now, &|_| false);
        if let Some(map) = out.propose {
            self.map = map.into();
            self.controller.on_committed(self.now, self.map.clone());
        }
        out.replies.into_iter().find(|reply| reply.1 == self.last_id).map(|reply| reply.2)
    }

    /// Sends `command` under the token `sender` within 50 ms, and returns whether it was applied.
    fn send(&mut self, sender: u8, command: &Command) -> bool {
        self.last_id += 1;
        let mut ticket = None;
        for _ in 0..2 {
            let request = AdminRequest { id: self.last_id, command: command.clone(), ticket };
            self.controller.on_request(StoreId::new(1, 0), request, Some(hash(sender)));
            ticket = if let Some(AdminReply::Renew(ticket)) = self.poll(25) { Some(ticket) } else { None };
        }
        self.map.requests.contains(&self.last_id)
    }

    /// Reports the share of the limit in each of the first shards, and returns whether the keyspace is full 1 s later.
    fn is_full_with(&mut self, percents: &[u64]) -> bool {
        let size = |(range, percent): (u32, &u64)| KeyspaceSize {
            keyspace: KeyspaceId(1),
            shard: ShardId::new(1, range),
            bytes: LIMIT / 100 * percent,
        };
        let keyspace_sizes = (0..).zip(percents).map(size).collect();
        let report = StoreReport { epoch: self.map.epoch, keyspace_sizes, ..StoreReport::default() };
        self.controller.on_report(self.now, StoreId::new(1, 0), report);
        self.poll(1000);
        self.map.is_full(KeyspaceId(1))
    }
}

#[test]
fn stores_report_many_sizes_at_a_limited_rate() {
    let leader = StoreId::new(1, 0);
    let reports_with_sizes = |keyspaces: u32| {
        let options = InitOptions { shards: Some(2048), ..InitOptions::default() };
        let mut map = meta::found(ClusterId([7; 16]), &[profile(1, 32)], &options).expect("valid options");
        map.size_limits.bytes.insert("default".into(), LIMIT);
        map.keyspaces = vec![map.keyspaces[0].clone(); keyspaces as usize];
        let mut reporter = Reporter::default();
        reporter.on_leader_hint(0, &map, leader, Some(leader));
        let random = || meta::sizes_interval_ns(&map) / 2;
        (0..100).filter(|seconds| reporter.takes_sizes(seconds * 1_000_000_000, &map, leader, random)).count()
    };
    assert_eq!([1, 240].map(reports_with_sizes), [100, 10]);
}

#[test]
fn keyspace_is_full_from_its_limit_until_it_is_clearly_below_it() {
    let mut meta = Meta::new();
    let limit = |bytes| Command::LimitKeyspace { name: "default".into(), bytes };
    assert!(!meta.send(0, &limit(Some(1000))) && meta.send(0, &limit(Some(LIMIT))));
    let verdicts = [[50, 49], [50, 50], [50, 45], [50, 44], [50, 49], [0, 200]].map(|it| meta.is_full_with(&it));
    assert_eq!(verdicts, [false, true, true, false, false, true]);

    meta.controller = Controller::new(meta.map.clone(), 2, meta.now);
    assert!((0..11).all(|_| meta.is_full_with(&[0])), "a new leader must wait for the sizes");
    assert!(!meta.is_full_with(&[0]), "a shard that stays down must not block the others");

    assert!(meta.is_full_with(&[50, 50]) && meta.send(0, &limit(Some(LIMIT + 1))) && !meta.is_full_with(&[50, 50]));
    assert!(meta.is_full_with(&[60, 60]) && meta.send(0, &Command::DropKeyspace { name: "default".into(), id: None }));
    assert_eq!((meta.map.size_limits.full.len(), meta.map.size_limits.bytes.len()), (0, 1));
}

#[test]
fn deletes_cannot_grow_the_change_log_of_a_full_keyspace_without_bound() {
    let mut meta = Meta::new();
    let name = "default".to_owned();
    let watch = Command::WatchKeyspace { name: name.clone(), retention_ms: Some(3_600_000) };
    assert!(meta.send(0, &watch) && meta.send(0, &Command::LimitKeyspace { name, bytes: Some(LIMIT) }));
    // The writes that were on their way may exceed the limit by far.
    assert!(meta.is_full_with(&[60, 60]) && (0..12).all(|_| meta.is_full_with(&[200, 200])));
    let is_watched = [390, 410].map(|it| meta.is_full_with(&[it, it]) && meta.map.keyspaces[0].watch.is_some());
    assert_eq!((is_watched, meta.send(0, &watch)), ([true, false], false));
}

#[test]
fn administrator_of_one_keyspace_cannot_flood_the_cluster_with_maps() {
    let mut meta = Meta::new();
    for number in [1, 2] {
        let name = format!("t{number}");
        let grants = vec!["admin:default".parse().unwrap()];
        assert!(meta.send(
            0,
            &Command::CreateToken { name, hash: hash(number), grants, ttl_ms: None, joins: None, origin: None }
        ));
    }
    let command = Command::WatchKeyspace { name: "default".into(), retention_ms: None };
    let mut applied_in_10_s = |sender| (0..200).filter(|_| meta.send(sender, &command)).count();
    assert_eq!([1, 1, 2, 0].map(&mut applied_in_10_s), [32 + 4, 5, 32 + 4, 200]);
}
