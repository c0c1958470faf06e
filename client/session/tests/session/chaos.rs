//! Randomized fault-injection tests in virtual time.
//!
//! Model stores lose, delay and reject requests, and apply them late. Every reported outcome must be true at the end:
//! an applied write was applied exactly once, a not-applied write never, and an unknown write at most once. One seed
//! runs twice to check that the session is deterministic.

use crate::world::*;
use bytes::Bytes;
use ringkv_session::{CallId, Command, Completion, Outcome, Status, StoreId};
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::ShardId;
use ringkv_wire::limits;
use ringkv_wire::msg::client::*;
use ringkv_wire::splitmix::SplitMix64;
use std::collections::BTreeMap;

/// A shard's replicated state machine, modeled as if consensus were perfect.
#[derive(Default)]
struct ShardModel {
    leader: StoreId,
    /// The offset of the shard's log time from the world's wall clock.
    clock_offset_ms: i64,
    first_open_seq: u64,
    /// The session table: expiry time and result by sequence number.
    outcomes: BTreeMap<u64, (u64, WriteResult)>,
    index: u64,
}

impl ShardModel {
    fn log_time_ms(&self, w: &World) -> u64 {
        w.now.wall_ms.saturating_add_signed(self.clock_offset_ms)
    }

    /// Applies a write with the deduplication rules of `wire/PROTOCOL.md` §8, for a single client.
    fn apply(
        &mut self,
        log_time_ms: u64,
        first_open_seq: u64,
        op: &Operation,
        applied: &mut BTreeMap<Bytes, u32>,
    ) -> WriteResult {
        self.outcomes
            .retain(|&seq, (expiry_ms, _)| seq >= first_open_seq.max(self.first_open_seq) && *expiry_ms > log_time_ms);
        self.first_open_seq = self.first_open_seq.max(first_open_seq);
        let refuse = |status| WriteResult::new(status, 0);
        if op.seq < self.first_open_seq {
            return refuse(Status::StaleSequence);
        }
        if op.expiry_ms <= log_time_ms || op.expiry_ms > log_time_ms + limits::EXPIRY_WINDOW_MS {
            return refuse(Status::ExpiryWindow);
        }
        if let Some((_, known)) = self.outcomes.get(&op.seq) {
            return known.clone();
        }
        self.index += 1;
        *applied.entry(op.value.clone()).or_default() += 1;
        let result = WriteResult::new(Status::Ok, self.index);
        self.outcomes.insert(op.seq, (op.expiry_ms, result.clone()));
        result
    }
}

enum Event {
    /// A request arrives at its store.
    Arrive(SentRequest),
    /// A proposal commits, even if the client has given up. The store replies only if the request is `Some`.
    Commit(ShardId, u64, Vec<Operation>, Option<SentRequest>),
}

struct Chaos {
    w: World,
    rng: SplitMix64,
    groups: BTreeMap<ShardId, ShardModel>,
    /// How often each value was applied. Every write has a unique value.
    applied: BTreeMap<Bytes, u32>,
    events: BTreeMap<(u64, u64), Event>,
    waiting: BTreeMap<CallId, (u64, Vec<Bytes>)>,
    reported: BTreeMap<Bytes, Outcome>,
    trace: u64,
    serial: u64,
}

impl Chaos {
    fn new(seed: u64, window_bytes: usize) -> Chaos {
        let w = World::ready_with(|c| (c.call_timeout_ms, c.window_bytes) = (4_000, window_bytes));
        let mut chaos = Chaos {
            groups: BTreeMap::new(),
            w,
            rng: SplitMix64(seed),
            applied: BTreeMap::new(),
            events: BTreeMap::new(),
            waiting: BTreeMap::new(),
            reported: BTreeMap::new(),
            trace: 0,
            serial: 0,
        };
        let shards = chaos.w.map.shards.to_vec();
        for shard in shards {
            let clock_offset_ms = chaos.random_below(200_000) as i64 - 100_000;
            chaos.groups.insert(
                shard.id,
                ShardModel { leader: shard.replicas[0].store, clock_offset_ms, ..ShardModel::default() },
            );
        }
        chaos
    }

    fn random_below(&mut self, below: u64) -> u64 {
        self.rng.next_u64() % below
    }

    fn schedule(&mut self, ms: u64, event: Event) {
        self.serial += 1;
        self.events.insert((self.w.now.boot_ns + ms * 1_000_000, self.serial), event);
    }

    fn add_to_trace(&mut self, value: u64) {
        self.trace = (self.trace ^ value).wrapping_mul(0x0100_0000_01b3);
    }

    fn step(&mut self, faults: bool) {
        let ms = 1 + self.random_below(15);
        self.w.now.boot_ns += ms * 1_000_000;
        self.w.now.wall_ms += ms;
        while let Some(entry) = self.events.first_entry().filter(|e| e.key().0 <= self.w.now.boot_ns) {
            match entry.remove() {
                Event::Arrive(request) => self.on_request(request, faults),
                Event::Commit(shard, first_open_seq, ops, request) => self.commit(shard, first_open_seq, &ops, request),
            }
        }
        if faults {
            self.submit();
            self.inject_fault();
        }
        self.w.poll();
        for request in std::mem::take(&mut self.w.requests) {
            self.add_to_trace(request.id ^ request.body.len() as u64);
            // Delay some requests by up to 3 s. The store handles them even if their connection has closed by then.
            let ms = if faults && self.random_below(20) == 0 { self.random_below(3_000) } else { self.random_below(5) };
            self.schedule(ms, Event::Arrive(request));
        }
        self.collect_outcomes();
    }

    fn submit(&mut self) {
        for _ in 0..self.random_below(3) {
            let count = if self.random_below(4) == 0 { 1 + self.random_below(30) } else { 1 };
            let pairs: Vec<(Bytes, Bytes)> = (0..count)
                .map(|_| {
                    self.serial += 1;
                    (bytes(&format!("k{}", self.random_below(100))), bytes(&format!("v{}", self.serial)))
                })
                .collect();
            self.put_many(pairs);
        }
    }

    fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>) {
        let values = pairs.iter().map(|(_, v)| v.clone()).collect();
        let id = self.w.submit(Command::PutMany { keyspace: KEYSPACE, pairs });
        self.waiting.insert(id, (self.w.now.boot_ns, values));
    }

    fn inject_fault(&mut self) {
        let store = StoreId::new(1 + self.random_below(3) as u32, self.random_below(2) as u16);
        match self.random_below(400) {
            0..=3 => drop(self.w.down.insert(store)),
            4..=5 => drop(self.w.unresponsive.insert(store)),
            6..=20 => {
                self.w.down.remove(&store);
                self.w.unresponsive.remove(&store);
            }
            21..=26 => self.w.disconnect_where(|open| open == store),
            27..=34 => {
                let shards: Vec<ShardId> = self.groups.keys().copied().collect();
                let shard = shards[self.random_below(shards.len() as u64) as usize];
                let replicas = self.w.map.shard(shard).expect("shard is in the map").replicas.clone();
                let leader = replicas[self.random_below(3) as usize].store;
                self.groups.get_mut(&shard).expect("shard has a model").leader = leader;
            }
            35 => {
                // Simulate a clock step. It only goes forward, because log time is monotonic.
                let jump = self.random_below(90_000) as i64;
                self.groups.values_mut().for_each(|g| g.clock_offset_ms += jump);
            }
            _ => {}
        }
    }

    /// Handles a request at a store, possibly with an injected fault.
    fn on_request(&mut self, request: SentRequest, faults: bool) {
        if request.kind != Kind::Write || (faults && self.w.unresponsive.contains(&request.store)) {
            return;
        }
        let (header, operations) = request.write();
        for op in &operations.ops {
            assert!(op.seq >= operations.first_open_seq && op.kind == OpKind::Put);
        }
        let leader = self.groups[&header.shard].leader;
        if request.store != leader {
            let hint = (self.random_below(3) > 0).then_some(leader);
            return self.reject(&request, header.shard, Status::NotLeader, hint);
        }
        let rejections =
            [Status::Busy, Status::DiskFull, Status::StoreFailed, Status::Starting, Status::Expired, Status::TooLarge];
        let fate = if faults { self.random_below(100) } else { 99 };
        let which = self.random_below(rejections.len() as u64) as usize;
        match fate {
            0..=4 => self.reject(&request, header.shard, rejections[which], None),
            // The proposal is lost (5 to 8), or commits late with no reply or an `Unknown` reply (9 to 14).
            5..=8 => {}
            9..=14 => {
                let ms = self.random_below(3_000);
                self.schedule(ms, Event::Commit(header.shard, operations.first_open_seq, operations.ops, None));
                if self.random_below(2) == 0 {
                    self.reject(&request, header.shard, Status::Unknown, None);
                }
            }
            _ => {
                let ms = self.random_below(8);
                self.schedule(
                    ms,
                    Event::Commit(header.shard, operations.first_open_seq, operations.ops, Some(request)),
                );
            }
        }
    }

    fn commit(&mut self, shard: ShardId, first_open_seq: u64, ops: &[Operation], request: Option<SentRequest>) {
        let group = self.groups.get_mut(&shard).expect("shard has a model");
        let log_time_ms = group.log_time_ms(&self.w);
        let results: Vec<WriteResult> =
            ops.iter().map(|op| group.apply(log_time_ms, first_open_seq, op, &mut self.applied)).collect();
        let Some(request) = request.filter(|a| self.w.open.contains_key(&a.conn)) else { return };
        let mut body = Vec::new();
        let header = StatusHeader { shard, log_time_ms, ..self.w.header(Status::Ok) };
        encode_write_reply(&header, &results, &mut body);
        self.w.reply(&request, Kind::WriteReply, &body);
    }

    fn reject(&mut self, request: &SentRequest, shard: ShardId, status: Status, leader: Option<StoreId>) {
        let log_time_ms = if status == Status::NotLeader { 0 } else { self.groups[&shard].log_time_ms(&self.w) };
        let mut body = Vec::new();
        StatusHeader { shard, leader, log_time_ms, ..self.w.header(status) }.encode(0, &mut body);
        self.w.reply(request, Kind::WriteReply, &body);
    }

    /// Records the outcomes of completed calls, and checks that no call outlives its deadline.
    fn collect_outcomes(&mut self) {
        for (id, completion) in std::mem::take(&mut self.w.done) {
            let Completion::WriteMany(results) = completion else { panic!("only writes were submitted") };
            let (_, values) = self.waiting.remove(&id).expect("a call completes only once");
            assert_eq!(values.len(), results.len());
            for (value, result) in values.into_iter().zip(results) {
                let outcome = result.map_or_else(|e| e.outcome(), |_| Outcome::Applied);
                self.add_to_trace(outcome as u64 + 1);
                self.reported.insert(value, outcome);
            }
        }
        let now_ns = self.w.now.boot_ns;
        assert!(self.waiting.values().all(|(at_ns, _)| now_ns - at_ns < 4_100_000_000), "a call outlived its deadline");
    }
}

/// Runs one seed. Returns the trace hash, the numbers of applied, not-applied and unknown writes, and the number of
/// extra connects.
fn run(seed: u64, window_bytes: usize) -> (u64, [usize; 3], u64) {
    let mut chaos = Chaos::new(seed, window_bytes);
    for _ in 0..2_500 {
        chaos.step(true);
    }
    chaos.w.down.clear();
    chaos.w.unresponsive.clear();
    for _ in 0..1_000 {
        chaos.step(false);
    }
    assert!(chaos.waiting.is_empty(), "every call must complete");
    let mut counts = [0; 3];
    for (value, outcome) in &chaos.reported {
        let applied = chaos.applied.get(value).copied().unwrap_or(0);
        counts[*outcome as usize] += 1;
        match outcome {
            Outcome::Applied => assert_eq!(applied, 1, "seed {seed}: {value:?} was reported as applied"),
            Outcome::NotApplied => assert_eq!(applied, 0, "seed {seed}: {value:?} was reported as not applied"),
            Outcome::Unknown => assert!(applied <= 1, "seed {seed}: {value:?} applied {applied} times"),
        }
    }
    // Once the faults have stopped, a new call must succeed promptly.
    chaos.put_many(vec![(bytes("after"), bytes("all"))]);
    (0..100).for_each(|_| chaos.step(false));
    assert_eq!(chaos.reported.get(&bytes("all")), Some(&Outcome::Applied), "seed {seed}: no recovery after the faults");
    (chaos.trace, counts, chaos.w.session.stats().extra_connects)
}

#[test]
fn reported_outcomes_match_applied_writes() {
    let mut all = [0; 3];
    for seed in 0..8 {
        let (trace, counts, extra) = run(seed, 16 << 20);
        if seed == 0 {
            assert_eq!(run(seed, 16 << 20), (trace, counts, extra), "seed {seed}: the run is not deterministic");
        }
        all.iter_mut().zip(counts).for_each(|(a, c)| *a += c);
    }
    println!("applied, not applied, unknown: {all:?}");
    // The ratio is about 12 on average, but a few long outages dominate it in a sample of 8 seeds.
    assert!(all[0] > 6 * (all[1] + all[2]), "most writes must succeed: {all:?}");
    assert!(all[1] > 0 && all[2] > 0, "the faults must cause both kinds of failure: {all:?}");
}

#[test]
fn reported_outcomes_hold_with_extra_connections() {
    for seed in 0..8 {
        let (_, [applied, not_applied, unknown], extra) = run(seed, 2 << 10);
        assert!(extra > 6 * 3, "seed {seed}: {extra} extra connects; none of the 6 pools was reopened");
        assert!(applied > not_applied + unknown, "seed {seed}: most writes must succeed");
    }
}
