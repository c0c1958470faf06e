//! Concurrent commands share an epoch, and none makes the map too large.

use crate::meta::commands::{alter, create, pause};
use crate::meta::model::profile;
use ringkv_core::meta::{self, Controller};
use ringkv_wire::ids::{ClusterId, NodeId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions, SettingsChange};
use ringkv_wire::msg::meta::StoreReport;
use ringkv_wire::ring::topology::{ClusterMap, PoolInfo, ShardInfo};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A controller whose stores all report before each poll, and whose maps commit at once.
struct Meta {
    controller: Controller,
    map: Arc<ClusterMap>,
    now: Now,
    /// The number of proposals that the log will reject.
    rejections: usize,
    /// The number of maps that had new commands.
    batches: usize,
}

fn found(nodes: u32, stores: u16, shards: u32) -> ClusterMap {
    let profiles = Vec::from_iter((1..=nodes).map(|number| profile(number, stores)));
    let settings = SettingsChange { auto_split: Some(false), ..SettingsChange::default() };
    let options = InitOptions { shards: Some(shards), settings, ..InitOptions::default() };
    meta::found(ClusterId([7; 16]), &profiles, &options).expect("valid options")
}

impl Meta {
    fn new(map: ClusterMap) -> Meta {
        let map = Arc::new(map);
        let now = Now::default();
        Meta { controller: Controller::new(map.clone(), 1, now), map, now, rejections: 0, batches: 0 }
    }

    fn poll(&mut self) -> Vec<(StoreId, u64, AdminReply)> {
        self.now.boot_ns += 50_000_000;
        for store in self.map.stores() {
            self.controller.on_report(self.now, store, StoreReport { epoch: self.map.epoch, ..Default::default() });
        }
        let out = self.controller.poll(self.now, &|_| false);
        match out.propose {
            Some(_) if self.rejections > 0 => {
                self.rejections -= 1;
                self.controller.on_rejected();
            }
            Some(map) => {
                self.batches += usize::from(map.requests != self.map.requests);
                self.map = map.into();
                self.controller.on_committed(self.now, self.map.clone());
            }
            None => {}
        }
        out.replies
    }

    /// Sends `commands` for 4 s at most, and returns their replies. Each sender needs 1 to `polls_max` polls to react,
    /// and none repeats a request that has no reply.
    fn send(&mut self, first_id: u64, commands: &[Command], polls_max: u64) -> Vec<AdminReply> {
        let request =
            |id: u64, ticket| AdminRequest { id, command: commands[(id - first_id) as usize].clone(), ticket };
        let mut sends = Vec::from_iter((first_id..).take(commands.len()).map(|id| (id % polls_max, request(id, None))));
        let mut replies = BTreeMap::new();
        for poll in 0..80 {
            for (_, request) in sends.extract_if(.., |(due, _)| *due <= poll) {
                self.controller.on_request(StoreId::new(1, 0), request, None);
            }
            for (_, id, reply) in self.poll() {
                match reply {
                    AdminReply::Renew(it) => sends.insert(0, (poll + 1 + id / 3 % polls_max, request(id, Some(it)))),
                    reply => assert_eq!(replies.insert(id, reply), None),
                }
            }
            if replies.len() == commands.len() {
                break;
            }
        }
        replies.into_values().collect()
    }
}

fn done(replies: &[AdminReply]) -> usize {
    replies.iter().filter(|reply| matches!(reply, AdminReply::Done { .. })).count()
}

#[test]
fn concurrent_joins_take_at_most_3_epochs() {
    for (count, polls_max) in [(25, 1), (25, 9), (100, 5)] {
        let mut meta = Meta::new(found(3, 1, 4));
        let joins = Vec::from_iter((4..).take(count).map(|number| Command::Join(profile(number, 1))));
        assert_eq!(done(&meta.send(0, &joins, polls_max)), count);
        assert_eq!(meta.map.nodes.len(), 3 + count);
        assert!(meta.batches <= 3, "{} epochs", meta.batches);
    }
}

#[test]
fn mixed_commands_all_succeed_and_a_new_leader_repeats_none() {
    let command = |number: u32| match number % 4 {
        0 => create(&format!("k{number}"), None, None),
        1 => Command::Join(profile(4 + number, 1)),
        2 => create(&format!("k{number}"), Some(2), Some(2)),
        _ => pause(true),
    };
    for (count, polls_max) in [(8, 1), (100, 1), (100, 7), (300, 1)] {
        let mut meta = Meta::new(found(3, 1, 4));
        let commands = Vec::from_iter((0..).take(count).map(command));
        assert_eq!(done(&meta.send(0, &commands, polls_max)), count);
        assert!(meta.batches <= count / 4, "{} epochs", meta.batches);
        let mut successor = Meta::new(ClusterMap::clone(&meta.map));
        assert_eq!(done(&successor.send(0, &commands, 1)), count);
        assert_eq!((successor.batches, successor.map.keyspaces.len()), (0, 1 + count / 2));
    }
}

#[test]
fn conflict_within_a_batch_is_refused_only_if_the_batch_commits() {
    let mut meta = Meta::new(found(3, 1, 4));
    let twins = [create("twin", None, None), create("twin", None, None)];
    meta.rejections = 1;
    assert_eq!(meta.send(0, &twins, 1), []);
    let replies = meta.send(1, &twins, 1);
    assert!(matches!(replies[..], [AdminReply::Done { .. }, AdminReply::Refused(_)]), "{replies:?}");
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn full_map_refuses_more_shards_but_takes_nodes_and_shrinks() {
    let mut map = found(96, 64, 65_536);
    let default_pool = map.pools[1];
    let shards = map.shards[1..].to_vec();
    for id in [2, 3] {
        let copy = |shard: &ShardInfo| ShardInfo { id: ShardId::new(id, shard.id.range_index()), ..shard.clone() };
        map.pools.push(PoolInfo { id, replicas: 2, ..default_pool });
        map.shards.extend(shards.iter().map(copy));
    }
    let mut meta = Meta::new(map);
    let growing = [create("wide", Some(1), Some(16)), alter("default", 4, true), Command::Split(shards[0].id)];
    let replies = meta.send(0, &growing, 1);
    let names_cause = |it: &&AdminReply| matches!(it, AdminReply::Refused(why) if why.contains("would be too large"));
    assert_eq!(replies.iter().filter(names_cause).count(), 3, "{replies:?}");
    assert_eq!((meta.batches, meta.map.pools.len(), meta.map.pools[1]), (0, 4, default_pool));

    let others = [Command::Join(profile(97, 64)), Command::Drain(NodeId(2)), alter("default", 2, true)];
    assert_eq!(done(&meta.send(10, &others, 1)), 3);
}

#[test]
fn plan_cannot_assume_more_passes_over_the_shards_than_a_batch() {
    let mut meta = Meta::new(found(3, 32, 4_096));
    let splits = (0..256).map(|range| Command::Split(ShardId::new(1, range)));
    let replies = meta.send(0, &[Command::Plan(splits.collect())], 1);
    assert!(matches!(&replies[..], [AdminReply::Refused(why)] if why.contains("at most 127 splits")), "{replies:?}");
}
