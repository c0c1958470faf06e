//! No message that decodes can make a replica or the hints panic, whatever its fields say.

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ringkv_core::eventual::{Action, ClientRequest, Effects, Hints, Input, Local, Peers, Replica, Rows, Step};
use ringkv_core::link_health::LinkHealth;
use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
use ringkv_wire::eventual::log::ReplicaState;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::peer::{Body, HINT_HOLDER, Message, Summary};
use ringkv_wire::eventual::request::{OpResult, Operations, Request, Update};
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ids::{ClusterId, KeyspaceId, MemberId, NodeId, Now, Position, ReplicaId, StoreId};
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

const KEYSPACE: KeyspaceId = KeyspaceId(1);

struct AllUp;

impl Peers for AllUp {
    fn health(&self, _: StoreId) -> LinkHealth {
        LinkHealth::Up
    }

    fn is_suspected(&self, _: NodeId) -> bool {
        false
    }
}

fn map() -> ClusterMap {
    let nodes: Vec<_> =
        (1..=4).map(|id| NodeInfo::new(NodeId(id), format!("n{id}:1").parse().expect("a valid address"), 1)).collect();
    let eventual = Some(EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None });
    let keyspace =
        KeyspaceInfo { id: KEYSPACE, name: "k".into(), pool: 1, routing: Routing::Whole, watch: None, eventual };
    let pool =
        PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual: Some(EventualPool { created_epoch: 1, owners: 3 }) };
    ClusterMap::from_members(ClusterId([1; 16]), &nodes, &[keyspace], &[pool])
}

struct Generator(ChaCha8Rng);

impl Generator {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())].clone()
    }

    fn number(&mut self) -> u64 {
        self.pick(&[1, 2, 3, 64, 4095, 1 << 40, u64::MAX])
    }

    fn list<T>(&mut self, lengths: &[usize], item: fn(&mut Generator) -> T) -> Vec<T> {
        (0..self.pick(lengths)).map(|_| item(self)).collect()
    }

    fn clock(&mut self) -> VersionVector {
        self.list(&[0, 1, 2], |it| Dot { actor: Actor(it.number()), counter: it.number() }).into_iter().collect()
    }

    fn object(&mut self) -> (ObjectKey, Object) {
        let clock = self.clock();
        let timestamp = self.number();
        let value = self.pick(&[None, Some(Bytes::new())]);
        let items = clock
            .dots()
            .iter()
            .map(|&dot| Item { dot, timestamp, value: value.clone(), attempt: 0, expiry_ms: None })
            .collect();
        let key = ObjectKey::new(KeyspaceId(self.pick(&[0, 1, 1, 1, 9])), self.pick(&[b"a", b"b"]));
        (key, Object { resolve: Resolve::Lww, clock, items, markers: Vec::new() })
    }

    fn start(&mut self) -> Bytes {
        self.pick(&[vec![1], vec![255; 3], vec![255; 70_000], vec![128; 9]]).into()
    }

    fn body(&mut self, map: &ClusterMap) -> Body {
        let objects = self.list(&[0, 1, 3], Generator::object);
        let flag = self.0.random();
        let seen = self.clock();
        match self.0.random_range(0..14) {
            0 => Body::Replicate(objects),
            1 => Body::Hint { owner: map.shards[0].replicas[1].member(), objects },
            2 => Body::Stored { counts: flag },
            3 => Body::Refused,
            4 => Body::Compare(objects.into_iter().map(|(key, _)| (key, 1)).collect()),
            5 => {
                let objects = self.list(&[0, 2], |it| (it.pick(&[0, 1, u16::MAX]), Some(it.object().1)));
                Body::Differences { compared: self.pick(&[0, 1, u16::MAX]), objects }
            }
            6 => Body::Begin { revision: 1, root: 0, seen, hand_over: flag },
            7 => {
                let timestamp = self.number();
                let wall_ms = self.number();
                let inner = self.list(&[0, 3, 64], Generator::number);
                Body::Summary(Summary { seen, timestamp, wall_ms, is_damaged: flag, inner })
            }
            8 => Body::GetLeaves { revision: 1, inner: self.number() },
            9 => Body::Leaves(self.list(&[0, 64, 4096], Generator::number)),
            10 => Body::Fetch { revision: 1, leaves: vec![0, 4094, 4095], start: self.start(), seen, is_salvage: flag },
            11 => Body::Page { objects, next: flag.then(|| self.start()), read_bytes: self.pick(&[0, u32::MAX]) },
            12 => Body::Offer,
            _ => Body::Pulled,
        }
    }

    fn request(&mut self, map: &ClusterMap) -> Request {
        let shard = map.shards[0].id;
        let generation = map.shards[0].generation;
        let header = RequestHeader { shard, generation, epoch: 1, deadline_ms: self.pick(&[1, u32::MAX]), attempt: 0 };
        let updates = vec![("a".into(), Update::Assign(None)), ("a".into(), Update::Increment(1))];
        let operations = self.pick(&[Operations::Get(vec!["a".into(), "b".into()]), Operations::Update(updates)]);
        Request {
            header,
            keyspace: KEYSPACE,
            quorum: self.pick(&[None, Some(1), Some(255)]),
            is_strict: false,
            operations,
            attempts: None,
        }
    }
}

fn context<'a>(now: Now, random: u64, map: &'a ClusterMap, out: &'a mut Effects<()>) -> Step<'a, ()> {
    Step {
        now,
        random,
        map,
        peers: &AllUp,
        commit_time: Default::default(),
        replicas: 1,
        transfers: 0,
        has_room: true,
        peer_time_ms: Some(now.wall_ms),
        disk: ringkv_core::eventual::DiskRoom::UNLIMITED,
        is_confirmed: true,
        out,
    }
}

fn run(seed: u64, map: &ClusterMap) {
    let mut random = Generator(ChaCha8Rng::seed_from_u64(seed));
    let shard = &map.shards[0];
    let out = &mut Effects::default();
    let me = shard.replicas[0].member();
    let mut tree = BTreeMap::<Bytes, Local>::new();
    let mut asked = Vec::new();
    let checkpoint = (Replica::<()>::first_checkpoint(Actor(random.pick(&[1, 7, 7, 7])), !seed.is_multiple_of(4)), 0);
    let mut replica = Replica::recover((shard.id, me), (Position(0), Position(u32::MAX)), checkpoint, seed);
    let mut hints = Hints::recover(me.store.node, ReplicaState::default(), 0, seed);
    for step in 0..200 {
        let now = Now { boot_ns: step * 50_000_000, wall_ms: random.number() };
        let mut cx = context(now, random.0.random(), map, out);
        replica.follow_map(&mut cx);
        replica.tick(&mut cx);
        let (store, id) =
            random.pick(&[&asked[asked.len().saturating_sub(2)..], &[(shard.replicas[1].store, 1)]].concat());
        let message = Message {
            shard: shard.id,
            from: me.replica,
            to: me.replica,
            id,
            body: random.body(map),
            stale_revision: step % 3,
        };
        hints.on_message(&mut Step { out: &mut Effects::<()>::default(), ..cx }, store, message.clone());
        let request = ClientRequest::new((), random.request(map), now, 0, Default::default());
        let input = if step % 8 == 0 { Input::Client(request) } else { Input::Peer(store, message) };
        let keys = (0..).map_while(|position| input.key(position));
        let locals = keys.map(|key| tree.get(key.as_bytes()).cloned().unwrap_or(Local::Absent)).collect();
        replica.step(&mut cx, input, locals);
        replica.journal_mut().seal(cx.out);
        replica.on_durable(&mut cx, replica.journal().last_index());
        for (version, key, value) in cx.out.writes.drain(..) {
            tree.insert(key, value.map_or(Local::Absent, |value| Local::Found(value, version)));
        }
        for action in std::mem::take(&mut cx.out.actions) {
            match action {
                Action::Send(store, message) => asked.push((store, message.id)),
                Action::Scan(scan) => replica.on_scanned(&mut cx, scan.purpose, (step % 4 == 0).then(Rows::default)),
                Action::Reply(..) => {}
            }
        }
    }
}

#[test]
fn arbitrary_messages_cause_no_panic() {
    let map = map();
    (0..300).for_each(|seed| run(seed, &map));
}

/// Returns the first owner of the first shard, which is established and empty.
fn first_owner(cx: &mut Step<'_, ()>) -> Replica<()> {
    let shard = &cx.map.shards[0];
    let checkpoint = (Replica::<()>::first_checkpoint(Actor(7), true), 0);
    let member = shard.replicas[0].member();
    let mut replica = Replica::recover((shard.id, member), (Position(0), Position(u32::MAX)), checkpoint, 0);
    replica.follow_map(cx);
    replica
}

#[test]
fn owner_completes_no_quorum_for_a_coordinator_that_was_removed() {
    let mut map = map();
    let removed = map.shards[0].replicas.pop().expect("three replicas").member();
    let listed = map.shards[0].replicas[1].member();
    // The owner's map may lag behind that of a newcomer.
    let newcomer = MemberId { replica: ReplicaId(map.shards[0].revision + 1), ..removed };
    let hint_holder = MemberId { replica: HINT_HOLDER, ..removed };
    for (from, counts) in [(listed, true), (newcomer, true), (hint_holder, true), (removed, false)] {
        let out = &mut Effects::default();
        let mut cx = context(Now { boot_ns: 0, wall_ms: 1 }, 0, &map, out);
        let mut replica = first_owner(&mut cx);
        for body in [Body::Replicate(Vec::new()), Body::Compare(Vec::new())] {
            let message = Message {
                shard: map.shards[0].id,
                from: from.replica,
                to: listed.replica,
                id: 1,
                body,
                stale_revision: 0,
            };
            replica.step(&mut cx, Input::Peer(from.store, message), Vec::new());
        }
        replica.journal_mut().seal(cx.out);
        replica.on_durable(&mut cx, replica.journal().last_index());
        let votes = out.actions.iter().filter(|action| {
            let Action::Send(_, Message { body, .. }) = action else { return false };
            matches!(body, Body::Stored { counts: true } | Body::Differences { .. })
        });
        assert_eq!(votes.count(), if counts { 2 } else { 0 }, "{from:?}");
    }
}

#[test]
fn coordinator_that_is_removed_during_a_write_leaves_it_to_the_other_owners() {
    for (is_removed, expected) in [(false, Ok(Status::Underreplicated)), (true, Err(Status::Unknown))] {
        let mut map = map();
        let now = Now { boot_ns: 0, wall_ms: 1 };
        let out = &mut Effects::default();
        let mut cx = context(now, 0, &map, out);
        let mut replica = first_owner(&mut cx);
        let operations = Operations::Update(vec![("a".into(), Update::Assign(None))]);
        let any = Generator(ChaCha8Rng::seed_from_u64(0)).request(&map);
        let request =
            ClientRequest::new((), Request { quorum: Some(2), operations, ..any }, now, 0, Default::default());
        replica.step(&mut cx, Input::Client(request), vec![Local::Absent]);
        replica.journal_mut().seal(cx.out);
        replica.on_durable(&mut cx, replica.journal().last_index());
        if is_removed {
            map.shards[0].replicas.remove(0);
        }
        let mut cx = context(Now { boot_ns: 60_000_000_000, ..now }, 0, &map, out);
        replica.follow_map(&mut cx);
        replica.tick(&mut cx);
        let status = out.actions.iter().find_map(|action| {
            let Action::Reply((), answer) = action else { return None };
            Some(answer.as_ref().map(|answer| answer.status).map_err(|status| *status))
        });
        assert_eq!(status, Some(expected));
    }
}

#[test]
fn owner_with_newer_owners_completes_no_read_and_no_strict_write() {
    let map = &map();
    let shard = &map.shards[0];
    let other = shard.replicas[1];
    let get = (Operations::Get(vec!["a".into()]), Body::Differences { compared: 1, objects: Vec::new() });
    let put = (Operations::Update(vec![("a".into(), Update::Assign(None))]), Body::Stored { counts: true });
    for (call, is_strict, needs_overlap) in [(&get, false, true), (&put, true, true), (&put, false, false)] {
        for stale_revision in [0, shard.revision] {
            let (operations, body) = call.clone();
            let now = Now { boot_ns: 0, wall_ms: 1 };
            let out = &mut Effects::default();
            let mut cx = context(now, 0, map, out);
            let mut replica = first_owner(&mut cx);
            let any = Generator(ChaCha8Rng::seed_from_u64(0)).request(map);
            let request = Request { quorum: Some(2), is_strict, operations, ..any };
            let request = ClientRequest::new((), request, now, 0, Default::default());
            replica.step(&mut cx, Input::Client(request), vec![Local::Absent]);
            replica.journal_mut().seal(cx.out);
            replica.on_durable(&mut cx, replica.journal().last_index());

            let reply = Message { shard: shard.id, from: other.id, to: other.id, id: 1, body, stale_revision };
            replica.step(&mut cx, Input::Peer(other.store, reply), Vec::new());
            let has_succeeded = out.actions.iter().any(|action| matches!(action, Action::Reply((), Ok(_))));
            assert_eq!(has_succeeded, stale_revision == 0 || !needs_overlap, "{call:?}");
        }
    }
}

#[test]
fn stored_clock_with_a_raised_counter_does_not_block_the_coordinator() {
    let map = &map();
    let now = Now { boot_ns: 0, wall_ms: 1 };
    let out = &mut Effects::default();
    let mut cx = context(now, 8, map, out);
    let mut replica = first_owner(&mut cx);
    let clock = VersionVector::from_iter([Dot { actor: Actor(7), counter: u64::MAX }]);
    let stored = Object { clock, ..Object::new(Resolve::Lww) };

    let operations = Operations::Update(vec![("a".into(), Update::Assign(Some("value".into())))]);
    let any = Generator(ChaCha8Rng::seed_from_u64(0)).request(map);
    let request = ClientRequest::new((), Request { quorum: Some(1), operations, ..any }, now, 0, Default::default());
    replica.step(&mut cx, Input::Client(request), vec![Local::Found(stored.to_bytes(), 0)]);

    let written = Object::decode(out.writes.pop().and_then(|write| write.2).expect("a write")).unwrap();
    let at_other_owner = ringkv_core::eventual::merge(Some(&stored), &written, &VersionVector::EMPTY).0.unwrap();
    assert_eq!(at_other_owner.values(), ["value"]);
}

#[test]
fn refused_updates_of_a_large_object_count_toward_the_work_of_a_request() {
    let map = &map();
    let now = Now { boot_ns: 0, wall_ms: 1 };
    let out = &mut Effects::default();
    let mut cx = context(now, 0, map, out);
    let mut replica = first_owner(&mut cx);

    // Each of the refused updates copies the object that the first one has written.
    let mut updates = vec![("a".into(), Update::Increment(1)); 1_024];
    updates[0].1 = Update::Assign(Some(vec![0; 1 << 20].into()));
    let any = Generator(ChaCha8Rng::seed_from_u64(0)).request(map);
    let request = Request { quorum: Some(1), operations: Operations::Update(updates), ..any };
    let request = ClientRequest::new((), request, now, 0, Default::default());
    replica.step(&mut cx, Input::Client(request), vec![Local::Absent; 1_024]);
    replica.journal_mut().seal(cx.out);
    replica.on_durable(&mut cx, replica.journal().last_index());

    let mut actions = out.actions.iter();
    let answer = actions.find_map(|action| if let Action::Reply((), answer) = action { Some(answer) } else { None });
    let results = &answer.expect("a reply").as_ref().expect("an answer").results;
    let count = |status| results.iter().filter(|result| **result == OpResult::Failed(status)).count();
    assert_eq!([Status::WrongMode, Status::Busy].map(count), [3, 1_020]);
}
