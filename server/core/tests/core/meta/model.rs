//! A controller with idealized stores. Each group switches its voters in one step, and reports one step later.
//! An eventual replica does its part of a move in one step, if all replicas from which it must pull are live.

use ringkv_core::meta::{self, Controller};
use ringkv_wire::ids::{ClusterId, MemberId, NodeId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions, PlanReport, SettingsChange};
use ringkv_wire::msg::meta::{SpaceReport, StoreReport};
use ringkv_wire::msg::recovery::{Description, Replica};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeProfile, ReplicaInfo, ReplicaRole, ShardInfo, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub const REPLACE_AFTER_S: u64 = 20;
/// The reserve of each node in [`Model::disk_bytes`].
pub const RESERVE_BYTES: u64 = 10_000;
const STEPS_PER_S: u64 = 4;

pub fn profile(number: u32, stores: u16) -> NodeProfile {
    NodeInfo::new(NodeId(number), format!("kv-{number}:7400").parse().expect("a valid address"), stores).profile()
}

pub struct Model {
    pub map: Arc<ClusterMap>,
    pub controller: Controller,
    now: Now,
    /// The nodes that send no reports and whose replicas do not vote.
    pub stopped: BTreeSet<NodeId>,
    /// The nodes that gossip calls down.
    pub gossip_down: BTreeSet<NodeId>,
    /// The stores that ask for a reset, each with its token.
    pub corrupt: BTreeMap<StoreId, u64>,
    /// The eventual replicas that report damage.
    pub damaged: BTreeSet<(ShardId, MemberId)>,
    /// The nodes whose eventual replicas complete no pull.
    pub stalled: BTreeSet<NodeId>,
    /// The nodes that report undelivered writes.
    pub undelivered: BTreeSet<NodeId>,
    /// The nodes that lack the space for writes.
    pub full: BTreeSet<NodeId>,
    /// The profiles with which nodes have restarted.
    pub profiles: BTreeMap<NodeId, NodeProfile>,
    /// The size of each shard, and the free space of each store, bytes.
    pub sizes: BTreeMap<ShardId, u64>,
    pub free_bytes: Option<u64>,
    /// The part of each size that change logs take, bytes.
    pub change_log_sizes: Vec<(ShardId, u64)>,
    /// The disk size of the nodes whose free space follows from their replicas. A copy takes its space at once.
    pub disk_bytes: BTreeMap<NodeId, u64>,
    /// The shards whose replicas have inherited tables.
    pub rewriting: Vec<ShardId>,
    /// Revisions that stores report as settled without a reason.
    pub extra_settled: Vec<(StoreId, ShardId, u64)>,
    /// The last log index of each node's replicas. The default is 1.
    pub last_indexes: BTreeMap<NodeId, u64>,
    /// The nodes that do not describe their replicas.
    pub mute: BTreeSet<NodeId>,
    /// The shards whose replicas describe themselves as leaders.
    pub leading: Vec<ShardId>,
    /// Whether new and recovered groups wait before they elect their first leader.
    pub holds_founders: bool,
    /// Whether the groups keep their voters, as during a long copy.
    pub holds_moves: bool,
    /// The eventual replicas that have completed a move's pulls.
    pulled: BTreeSet<(ShardId, MemberId)>,
    /// The revision and the voters that each group has committed.
    groups: BTreeMap<ShardId, (u64, Vec<MemberId>)>,
    /// The number of replicas that moves have added to data shards.
    pub copied: usize,
    last_id: u64,
    replies: BTreeMap<u64, AdminReply>,
}

impl Model {
    /// Returns a settled cluster. Its shard count does not follow the number of stores.
    pub fn new(nodes: u32, stores: u16, shards: u32) -> Model {
        let settings = SettingsChange {
            replace_after_ms: Some(REPLACE_AFTER_S * 1000),
            auto_split: Some(shards < 16),
            ..SettingsChange::default()
        };
        let options = InitOptions { shards: Some(shards), settings, ..InitOptions::default() };
        let profiles: Vec<_> = (1..=nodes).map(|number| profile(number, stores)).collect();
        let map = Arc::new(meta::found(ClusterId([7; 16]), &profiles, &options).expect("valid options"));
        let (now, stopped, gossip_down, corrupt, groups, replies) = Default::default();
        let controller = Controller::new(map.clone(), 1, now);
        let (damaged, stalled, undelivered, extra_settled, pulled) = Default::default();
        let mut model = Model {
            map,
            controller,
            now,
            stopped,
            gossip_down,
            corrupt,
            damaged,
            stalled,
            undelivered,
            full: BTreeSet::new(),
            profiles: BTreeMap::new(),
            sizes: BTreeMap::new(),
            free_bytes: None,
            change_log_sizes: Vec::new(),
            disk_bytes: BTreeMap::new(),
            rewriting: Vec::new(),
            extra_settled,
            last_indexes: BTreeMap::new(),
            mute: BTreeSet::new(),
            leading: Vec::new(),
            holds_founders: false,
            holds_moves: false,
            pulled,
            groups,
            copied: 0,
            last_id: 0,
            replies,
        };
        model.run(2);
        model
    }

    pub fn kill(&mut self, node: u32) {
        self.stopped.insert(NodeId(node));
        self.gossip_down.insert(NodeId(node));
    }

    pub fn revive(&mut self, node: u32) {
        self.stopped.remove(&NodeId(node));
        self.gossip_down.remove(&NodeId(node));
    }

    pub fn elect_new_leader(&mut self) {
        self.controller = Controller::new(self.map.clone(), self.now.boot_ns, self.now);
    }

    pub fn run(&mut self, seconds: u64) {
        (0..seconds * STEPS_PER_S).for_each(|_| self.step());
    }

    pub fn command(&mut self, command: Command) -> AdminReply {
        self.last_id += 1;
        self.request(self.last_id, command)
    }

    pub fn request(&mut self, id: u64, command: Command) -> AdminReply {
        let request = |ticket| AdminRequest { id, command: command.clone(), ticket };
        // The controller drops the requests of removed nodes.
        let members = self.map.nodes.iter().filter(|node| !self.map.is_expelled(node.id));
        let from = StoreId { node: members.map(|node| node.id).next().expect("a member"), store: 0 };
        self.controller.on_request(from, request(None), None);
        for _ in 0..4 * STEPS_PER_S {
            self.step();
            match self.replies.remove(&id) {
                Some(AdminReply::Renew(it)) => self.controller.on_request(from, request(Some(it)), None),
                Some(reply) => return reply,
                None => {}
            }
        }
        panic!("request {id} got no reply");
    }

    pub fn apply(&mut self, command: Command) {
        let reply = self.command(command);
        std::assert_matches!(reply, AdminReply::Done { .. });
    }

    pub fn plan(&mut self, assumed: Vec<Command>) -> PlanReport {
        match self.command(Command::Plan(assumed)) {
            AdminReply::Plan(report) => report,
            other => panic!("{other:?}"),
        }
    }

    pub fn replicas_on(&self, node: u32) -> usize {
        self.map.shards.iter().flat_map(ShardInfo::stores).filter(|store| store.node.0 == node).count()
    }

    /// Checks that every shard has settled on its wanted number of live replicas, and that the map stays as it is.
    pub fn assert_at_rest(&mut self) {
        for shard in &self.map.shards {
            let wanted = self.map.wanted_replicas(self.map.pool(shard.id.pool()).expect("the shard has a pool"));
            let live = shard.replicas.iter().filter(|replica| self.is_live(replica.member())).count();
            assert_eq!(
                (shard.state, shard.replicas.len(), live),
                (ShardState::Settled, wanted.into(), wanted.into()),
                "{shard:?}"
            );
        }
        let epoch = self.map.epoch;
        self.run(5);
        assert_eq!(self.map.epoch, epoch, "the map still changes");
    }

    fn is_live(&self, MemberId { store, replica }: MemberId) -> bool {
        !self.stopped.contains(&store.node)
            && !self.corrupt.contains_key(&store)
            && replica.0 >= self.map.reset_epoch(store)
    }

    pub fn step(&mut self) {
        self.now.boot_ns += 1_000_000_000 / STEPS_PER_S;
        let map = self.map.clone();
        self.corrupt.retain(|&store, token| map.last_reset(store).is_none_or(|reset| reset.token != *token));
        let mut settled: Vec<_> = self.groups.iter().map(|(&shard, group)| (shard, group.0)).collect();
        let size = |shard: &ShardInfo| (shard.id, self.sizes.get(&shard.id).copied().unwrap_or(0));
        let mut sizes: Vec<_> = map.shards.iter().map(size).collect();
        let mut completed = self.extra_settled.clone();
        for shard in &map.shards {
            match map.eventual_pool(shard.id) {
                Some(_) => completed.extend(self.pull(shard).map(|store| (store, shard.id, shard.revision))),
                None => self.advance_group(shard),
            }
        }
        for store in map.nodes.iter().flat_map(NodeInfo::store_ids).filter(|store| !self.stopped.contains(&store.node))
        {
            let reset_token = self.corrupt.get(&store).copied();
            let mut settled = std::mem::take(&mut settled);
            settled.extend(completed.iter().filter(|done| done.0 == store).map(|done| (done.1, done.2)));
            let damaged = self.damaged.iter().filter(|(_, member)| member.store == store);
            let damaged = damaged.map(|&(shard, member)| (shard, member.replica)).collect();
            let epoch = map.epoch;
            let has_undelivered = self.undelivered.contains(&store.node);
            let report = StoreReport { epoch, reset_token, settled, damaged, has_undelivered, ..Default::default() };
            let sizes = std::mem::take(&mut sizes);
            let rewriting = self.rewriting.clone();
            let is_unlisted = |profile: &&NodeProfile| map.node(store.node).is_some_and(|it| it.profile() != **profile);
            let profile = self.profiles.get(&store.node).filter(is_unlisted).cloned();
            let space = self.free_bytes.map(|free_bytes| SpaceReport { free_bytes, ..Default::default() });
            let space = self.limited_space(store.node).or(space);
            let change_log_sizes = self.change_log_sizes.clone();
            let report = StoreReport { profile, sizes, change_log_sizes, rewriting, space, ..report };
            let full = self.full.contains(&store.node).then(|| SpaceReport { is_full: true, ..Default::default() });
            self.controller.on_report(self.now, store, StoreReport { space: full.or(report.space), ..report });
        }
        let out = self.controller.poll(self.now, &|node| self.gossip_down.contains(&node));
        self.replies.extend(out.replies.into_iter().map(|(_, id, reply)| (id, reply)));
        for (store, ticket) in out.describe {
            if !self.stopped.contains(&store.node) && !self.mute.contains(&store.node) {
                let replicas = map.shards_on(store).map(|shard| self.describe(shard, store)).collect();
                let leading = self.leading.clone();
                self.controller.on_description(store, Description { ticket, epoch: map.epoch, replicas, leading });
            }
        }
        if let Some(next) = out.propose {
            self.commit(next);
        }
    }

    fn limited_space(&self, node: NodeId) -> Option<SpaceReport> {
        let disk_bytes = self.disk_bytes.get(&node)?;
        let hosted = self.map.shards.iter().filter(|shard| shard.stores().any(|store| store.node == node));
        let used_bytes = hosted.filter_map(|shard| self.sizes.get(&shard.id)).sum();
        let free_bytes = disk_bytes.saturating_sub(used_bytes);
        Some(SpaceReport { free_bytes, reserve_bytes: RESERVE_BYTES, ..SpaceReport::default() })
    }

    fn describe(&self, shard: &ShardInfo, store: StoreId) -> Replica {
        let id = self.map.replica_on(shard, store).expect("the store has a replica").id;
        let voters = self.groups.get(&shard.id).map(|group| group.1.iter().map(|it| (it.store, it.replica)).collect());
        let last = (1, self.last_indexes.get(&store.node).copied().unwrap_or(1));
        Replica { shard: shard.id, store, id, last, voters: Vec::from_iter(voters), ..Replica::default() }
    }

    fn advance_group(&mut self, shard: &ShardInfo) {
        if self.holds_moves || (self.holds_founders && !self.groups.contains_key(&shard.id)) {
            return;
        }
        let wanted: Vec<_> = shard.wanted().map(ReplicaInfo::member).collect();
        let voters = self.groups.get(&shard.id).map_or(&wanted, |group| &group.1);
        let has_majority =
            |set: &[MemberId]| set.iter().filter(|&&member| self.is_live(member)).count() > set.len() / 2;
        let learners_are_live = wanted.iter().all(|member| voters.contains(member) || self.is_live(*member));
        if has_majority(voters) && has_majority(&wanted) && learners_are_live {
            self.groups.insert(shard.id, (shard.revision, wanted));
        }
    }

    /// Returns the stores whose replicas have done their part in the move of an eventual shard.
    fn pull(&mut self, shard: &ShardInfo) -> impl Iterator<Item = StoreId> + use<> {
        let with = |role| shard.replicas.iter().filter(|r| r.role == role).map(ReplicaInfo::member).collect::<Vec<_>>();
        let [staying, joining, leaving] = [ReplicaRole::Staying, ReplicaRole::Joining, ReplicaRole::Leaving].map(with);
        let sources = if leaving.is_empty() { &staying } else { &leaving };
        let can_pull = shard.state == ShardState::Moving && sources.iter().all(|&source| self.is_live(source));
        let joining = [joining, with(ReplicaRole::Survivor)].concat();
        let mut done = if joining.is_empty() { staying } else { joining };
        done.retain(|&member| can_pull && self.is_live(member) && !self.stalled.contains(&member.store.node));
        self.pulled.extend(done.iter().map(|&member| (shard.id, member)));
        done.into_iter().map(|member| member.store)
    }

    /// Checks the next entry of an eventual shard.
    fn check_eventual(&self, next: &ClusterMap, shard: &ShardInfo, created_epoch: u64) {
        let is_first = |r: &ReplicaInfo| r.id.0 == created_epoch || r.role == ReplicaRole::Survivor;
        let has_data = |r: &ReplicaInfo| is_first(r) || self.pulled.contains(&(shard.id, r.member()));
        assert!(shard.previous().all(has_data), "a replica counts without a copy: {shard:?}");
        // The reset of its store loses a sole replica. No unlisting may leave only lost ones.
        let was_sole = self.map.shard(shard.id).is_some_and(|old| old.replicas.len() == 1);
        assert!(
            was_sole || shard.previous().any(|replica| !next.is_lost(replica)),
            "no established replica is left: {shard:?}"
        );
        assert!(shard.wanted().count() > 0, "{shard:?}");
        let wanted = |shard: &ShardInfo| shard.wanted().map(ReplicaInfo::member).collect::<BTreeSet<_>>();
        let is_changed = self.map.shard(shard.id).is_none_or(|old| wanted(old) != wanted(shard));
        assert!(!is_changed || shard.revision == next.epoch, "the owners changed within a revision: {shard:?}");
    }

    fn commit(&mut self, next: ClusterMap) {
        let mut bytes = Vec::new();
        next.encode(&mut bytes);
        assert_eq!(ClusterMap::decode(bytes.into()).as_ref(), Ok(&next));
        assert_eq!(next.epoch, self.map.epoch + 1);
        let restarts = |it: &ShardInfo| it.state == ShardState::New || it.replicas[0].role == ReplicaRole::Survivor;
        let is_replaced = |shard: &ShardInfo| restarts(shard) && shard.revision == next.epoch;
        self.groups.retain(|&shard, _| next.shard(shard).is_some_and(|shard| !is_replaced(shard)));
        self.damaged.retain(|&(id, member)| {
            next.shard(id).is_some_and(|shard| shard.replicas.iter().any(|replica| replica.member() == member))
        });
        for shard in &next.shards {
            next.eventual_pool(shard.id).inspect(|pool| self.check_eventual(&next, shard, pool.created_epoch));
            let is_listed = |voter: &MemberId| shard.replicas.iter().any(|replica| replica.member() == *voter);
            let voters = self.groups.get(&shard.id).map(|group| &group.1);
            assert!(voters.into_iter().flatten().all(is_listed), "a voter was unlisted: {voters:?}, {shard:?}");
            let is_copy = |replica: &&ReplicaInfo| replica.id.0 == next.epoch && shard.state == ShardState::Moving;
            self.copied += shard.replicas.iter().filter(is_copy).filter(|_| shard.id != ShardId::META).count();
        }
        self.map = Arc::new(next);
        self.controller.on_committed(self.now, self.map.clone());
    }
}
