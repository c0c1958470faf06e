//! Tests the checkers against a minimal store that has no replication protocol, with optional bugs.

#![expect(clippy::unwrap_used, reason = "the toy store may panic on input that a correct client never sends")]

use bytes::Bytes;
use kvsim::plan::{FaultKind, Feature, Options};
use kvsim::sim::{Outcome, run_with};
use kvsim::world::cluster::StoreRunner;
use kvsim::world::host::VirtualHost;
use ringkv_core::raft::Role;
use ringkv_shard::config::StoreConfig;
use ringkv_shard::handle::{ShardView, StoreHandle, StoreView};
use ringkv_shard::host::{ConnId, Host, HostExt, NetEvent};
use ringkv_wire::entry::{OpKind, Operations};
use ringkv_wire::frame::{Decoder, Kind, Message, encode};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::client::{
    ReadBasis, ReadRequest, ReadResult, StatusHeader, WriteRequest, WriteResult, encode_write_reply, put_read_result,
};
use ringkv_wire::ring::topology::ShardInfo;
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The bug planted in a toy store.
#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    /// 10% of the reads return the previous value.
    StaleReads,
    /// 10% of the writes are acknowledged but not applied.
    DropsWrites,
    /// Every replica claims to be the leader of the same term.
    TwoLeaders,
    /// The store adds real addresses and times to the trace hash.
    Nondeterministic,
}

/// An unreplicated store. The first replica of each shard keeps the data in memory, which is correct only without
/// crashes.
struct ToyStore {
    host: VirtualHost,
    config: StoreConfig,
    flaw: Flaw,
    decoders: BTreeMap<ConnId, Decoder>,
    data: BTreeMap<Bytes, (Bytes, u64)>,
    previous: BTreeMap<Bytes, (Bytes, u64)>,
    results: BTreeMap<(ShardId, [u8; 16], u64), WriteResult>,
    index: u64,
}

impl ToyStore {
    fn led_shard(&self, shard: ShardId) -> Option<&ShardInfo> {
        self.config.map.shard(shard).filter(|info| info.replicas[0].store == self.config.id)
    }

    fn header(&self, shard: ShardId, status: Status) -> StatusHeader {
        let info = self.config.map.shard(shard);
        StatusHeader {
            shard,
            generation: info.map(|i| i.generation).unwrap_or_default(),
            status,
            basis: if status == Status::Ok { ReadBasis::Lease } else { ReadBasis::None },
            leader: info.map(|i| i.replicas[0].store),
            epoch: self.config.map.epoch,
            log_time_ms: self.host.now().wall_ms,
            index: self.index,
            store_us: 0,
        }
    }

    fn reject(&self, shard: ShardId, status: Status, out: &mut Vec<u8>) {
        self.header(shard, status).encode(0, out);
    }

    fn write(&mut self, body: Bytes, out: &mut Vec<u8>) -> Kind {
        WriteRequest::decode_all(body).unwrap().into_iter().for_each(|part| self.write_part(part, out));
        Kind::WriteReply
    }

    fn write_part(&mut self, request: WriteRequest, out: &mut Vec<u8>) {
        let shard = request.header.shard;
        if self.led_shard(shard).is_none() {
            return self.reject(shard, Status::NotLeader, out);
        }
        let ops = Operations::decode(request.body).unwrap();
        self.index += 1;
        let mut results = Vec::new();
        for (op, position) in ops.ops.into_iter().zip(0..) {
            let version = ringkv_wire::version::new(self.index, position);
            let result = WriteResult::new(Status::Ok, version);
            let seen = self.results.entry((shard, ops.client.0, op.seq)).or_insert(result);
            results.push(seen.clone());
            if seen.version != version || (self.flaw == Flaw::DropsWrites && self.host.random().is_multiple_of(10)) {
                continue;
            }
            if let Some(old) = self.data.get(&op.key) {
                self.previous.insert(op.key.clone(), old.clone());
            }
            match op.kind {
                OpKind::Put => self.data.insert(op.key, (op.value, version)),
                OpKind::Delete => self.data.remove(&op.key),
                OpKind::Command | OpKind::Locked | OpKind::OverLimit => panic!("the toy store evaluates no commands"),
            };
        }
        encode_write_reply(&self.header(shard, Status::Ok), &results, out);
    }

    fn read(&mut self, body: Bytes, out: &mut Vec<u8>) -> Kind {
        for part in ReadRequest::decode_all(body).unwrap() {
            let shard = part.header.shard;
            if self.led_shard(shard).is_none() {
                self.reject(shard, Status::NotLeader, out);
                continue;
            }
            self.header(shard, Status::Ok).encode(part.keys.len() as u32, out);
            for (_, key) in part.keys.iter() {
                let stale = self.flaw == Flaw::StaleReads && self.host.random().is_multiple_of(10);
                let found = if stale { self.previous.get(key) } else { self.data.get(key) };
                let found = found.map(|(value, version)| {
                    ReadResult::Found(Value { value: value.clone(), version: *version, ttl: None })
                });
                put_read_result(&found.unwrap_or(ReadResult::Absent), out);
            }
        }
        Kind::ReadReply
    }

    fn on_message(&mut self, conn: ConnId, message: Message) {
        let mut body = Vec::new();
        let kind = match message.kind {
            Kind::Write => self.write(message.body, &mut body),
            Kind::Read => self.read(message.body, &mut body),
            Kind::Map => {
                self.header(ShardId::default(), Status::Ok).encode(0, &mut body);
                self.config.map.encode(&mut body);
                Kind::MapReply
            }
            Kind::Clock | Kind::Refusals => return,
            other => panic!("{other:?}"),
        };
        let mut frame = Vec::new();
        encode(kind, message.id, &body, &mut frame);
        self.host.send(conn, Bytes::from(frame));
    }

    fn on_event(&mut self, event: NetEvent) {
        match event {
            NetEvent::Opened { conn, .. } => {
                let hello = Hello {
                    status: HandshakeStatus::Accepted,
                    cluster: self.config.map.cluster,
                    from: self.config.id,
                    ..Hello::client(Default::default(), self.config.id)
                };
                self.host.send(conn, Bytes::copy_from_slice(&hello.encode()));
                self.decoders.insert(conn, Decoder::new(64 << 20));
            }
            NetEvent::Received { conn, bytes } => {
                let Some(decoder) = self.decoders.get_mut(&conn) else { return };
                decoder.feed(&bytes);
                let mut messages = Vec::new();
                while let Some(message) = decoder.next().unwrap() {
                    messages.push(message);
                }
                messages.into_iter().for_each(|message| self.on_message(conn, message));
            }
            NetEvent::Closed { conn } => drop(self.decoders.remove(&conn)),
        }
    }
}

fn view(config: &StoreConfig, flaw: Flaw, term: u64) -> StoreView {
    let here = config.map.shards.iter().filter(|s| s.stores().any(|store| store == config.id));
    let shards = here.map(|s| ShardView {
        shard: s.id,
        generation: s.generation,
        replica: s.replicas[0].id,
        role: if s.replicas[0].store == config.id || flaw == Flaw::TwoLeaders { Role::Leader } else { Role::Follower },
        term,
        leader: Some(s.replicas[0].store),
        commit: 0,
        applied: 0,
        state_index: 0,
        last_index: 0,
        log_time_ms: 0,
        session_bytes: 0,
        raft_bytes: 0,
        prepared_parts: 0,
        commit_records: 0,
        is_discarded: false,
        lacks_space: false,
        is_corrupt: false,
    });
    StoreView {
        has_diverged: false,
        eventual: Default::default(),
        id: config.id,
        map: config.map.clone(),
        wall_ms: 0,
        awaiting_reset: false,
        failed: false,
        memtable_bytes: 0,
        queues: Default::default(),
        shards: shards.collect(),
    }
}

fn toy_runner(flaw: Flaw) -> StoreRunner {
    Rc::new(move |host: VirtualHost, config: StoreConfig, handle: StoreHandle| {
        let seen = config.clone();
        // Use a new term after each restart, so that data loss is the only violation.
        let term = if flaw == Flaw::TwoLeaders { 1 } else { host.exec().now_ns() + 1 };
        handle.attach(Rc::new(|| {}), Rc::new(move || view(&seen, flaw, term)));
        let (decoders, data, previous, results) = Default::default();
        let mut toy = ToyStore { host: host.clone(), config, flaw, decoders, data, previous, results, index: 0 };
        Box::pin(async move {
            let mut events = Vec::new();
            loop {
                host.wait(u64::MAX).await;
                host.take_events(&mut events);
                if flaw == Flaw::Nondeterministic {
                    let here = &events as *const Vec<NetEvent> as u64 ^ std::process::id() as u64;
                    host.exec().add_to_trace(here ^ u64::from(std::time::Instant::now().elapsed().subsec_nanos()));
                }
                events.drain(..).for_each(|event| toy.on_event(event));
            }
        })
    })
}

fn toy_options(has_faults: bool) -> Options {
    // The toy store has no log to feed the model with.
    let ignored_violations = &[kvsim::model::VIOLATION];
    Options {
        nodes: Some(3),
        seconds: Some(10),
        static_map: true,
        ignored_violations,
        ..Options::only(has_faults.then_some(Feature::Faults))
    }
}

fn run_toy(seed: u64, flaw: Flaw, no_faults: bool) -> Outcome {
    run_with(seed, &toy_options(!no_faults), toy_runner(flaw))
}

#[test]
#[ignore = "run by .ci/slow"]
fn correct_store_passes_without_faults() {
    for seed in 0..10 {
        let outcome = run_toy(seed, Flaw::None, true);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        assert!(outcome.operations.1 > 20, "seed {seed}: {:?}", outcome.operations);
        assert_eq!(outcome.trace, run_toy(seed, Flaw::None, true).trace, "seed {seed}");
    }
}

/// Returns how many of 10 seeds report a violation that contains `expected`.
fn count_detections(flaw: Flaw, no_faults: bool, expected: &str) -> usize {
    (0..10)
        .filter(|&seed| run_toy(seed, flaw, no_faults).violations.iter().any(|violation| violation.contains(expected)))
        .count()
}

#[test]
#[ignore = "run by .ci/slow"]
fn data_loss_on_restart_is_caught() {
    let options = Options { faults: Some(vec![FaultKind::KillProcess]), ..toy_options(true) };
    let loses_data = |&seed: &u64| {
        run_with(seed, &options, toy_runner(Flaw::None)).violations.iter().any(|w| w.contains("not linearizable"))
    };
    assert!((0..10).filter(loses_data).count() >= 3);
}

#[test]
fn stale_reads_are_caught() {
    assert!(count_detections(Flaw::StaleReads, true, "not linearizable") >= 8);
}

#[test]
fn dropped_writes_are_caught() {
    assert!(count_detections(Flaw::DropsWrites, true, "not linearizable") >= 8);
}

#[test]
fn two_leaders_are_caught() {
    assert_eq!(count_detections(Flaw::TwoLeaders, true, "two leaders"), 10);
}

#[test]
fn nondeterminism_is_caught() {
    assert!(
        (0..10).any(|seed| run_toy(seed, Flaw::Nondeterministic, true).trace
            != run_toy(seed, Flaw::Nondeterministic, true).trace)
    );
}
