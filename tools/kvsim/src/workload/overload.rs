//! A client that offers several times what the network carries, and the checks of what the cluster then serves.

use crate::workload::client::Client;
use crate::world::cluster::{Cluster, KEYSPACE};
use crate::world::net::EventSink;
use crate::world::rng::SimRng;
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv_session::{CallKind, ClientId, Command, Outcome, SessionConfig};
use ringkv_shard::host::Host;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const MS: u64 = 1_000_000;
const KEYS: u64 = 32;
/// The calls per second for which the narrow links have room, roughly.
const CALLS_PER_S: u64 = 100;
/// The least goodput from the fifth second on, as a share of the capacity.
const GOODPUT_MIN: f64 = 0.6;
/// The most writes with an unknown outcome in that time, as a share of those offered. Where the stores share a
/// bottleneck, the queue of one can starve for a second.
const UNKNOWN_MAX: f64 = 0.1;

/// One episode of overload.
#[derive(Clone, Copy, Debug)]
pub struct Overload {
    /// Whether the calls are gets. Otherwise they are puts.
    pub is_read: bool,
    /// The size of each value.
    pub value_bytes: usize,
    /// Whether the links of the nodes are narrow. Otherwise that of the client is.
    pub narrows_nodes: bool,
    /// The offered rate, as a multiple of the capacity.
    pub factor: u64,
    /// The timeout of each call.
    pub timeout_ms: u64,
    /// The canary: the client refuses no call.
    pub is_patient: bool,
}

/// The calls that have ended within some time.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    succeeded: u64,
    failed: u64,
    unknown: u64,
}

/// The client of an episode.
struct Source {
    overload: Overload,
    client: Client,
    value: Bytes,
    next_key: Cell<u64>,
    counts: RefCell<Counts>,
}

impl Source {
    async fn call(&self, is_read: bool, timeout_ms: u64) {
        let key = Bytes::from(format!("overload{}", self.next_key.replace((self.next_key.get() + 1) % KEYS)));
        let (kind, command) = match is_read {
            true => (CallKind::Get, Command::Get { keyspace: KEYSPACE, key }),
            false => (CallKind::Put, Command::Put { keyspace: KEYSPACE, key, value: self.value.clone() }),
        };
        let error = kind.error_of(&self.client.call(command, timeout_ms, None).await);
        let mut counts = self.counts.borrow_mut();
        counts.succeeded += u64::from(error.is_none());
        counts.failed += u64::from(error.is_some());
        counts.unknown += u64::from(error.is_some_and(|error| error.outcome() == Outcome::Unknown));
    }

    /// Returns the calls per second of a closed loop.
    async fn measure_capacity(&self) -> f64 {
        let exec = self.client.host().exec();
        let start_ns = exec.now_ns();
        let call_in_a_loop = async |_| {
            while exec.now_ns() < start_ns + 2_000 * MS {
                self.call(self.overload.is_read, 60_000).await;
            }
        };
        self.counts.take();
        join_all((0..KEYS).map(call_in_a_loop)).await;
        1e9 * self.counts.take().succeeded as f64 / (exec.now_ns() - start_ns) as f64
    }

    /// Starts `per_s` calls per second for `seconds`, and returns those that have ended meanwhile.
    async fn offer(self: &Rc<Self>, per_s: f64, seconds: u64) -> Counts {
        let host = self.client.host();
        for _ in 0..(per_s * seconds as f64) as u64 {
            let source = self.clone();
            let call = async move { source.call(source.overload.is_read, source.overload.timeout_ms).await };
            host.exec().spawn(host.group(), call);
            host.exec().sleep((1e9 / per_s) as u64).await;
        }
        self.counts.take()
    }
}

impl Overload {
    /// Draws an episode that suits the small stores of a seed.
    pub fn draw(rng: &SimRng) -> Overload {
        Overload {
            is_read: rng.ratio(1, 2),
            value_bytes: rng.between(500, 2_000) as usize,
            narrows_nodes: false,
            factor: rng.between(2, 10),
            timeout_ms: rng.between(1_000, 2_000),
            is_patient: false,
        }
    }

    /// Runs the episode on a sound `cluster`, and reports a violation if the cluster collapses or does not recover.
    pub async fn run(self, cluster: Rc<Cluster>) {
        let machine = cluster.net.add_machine();
        let group = cluster.exec.new_group();
        let host = cluster.tool_host(machine, group);
        let id = ClientId((u128::from(host.random()) << 64 | u128::from(host.random())).to_le_bytes());
        let config = SessionConfig { is_patient: self.is_patient, ..SessionConfig::new(cluster.seeds(), id) };
        let source = Rc::new(Source {
            overload: self,
            client: Client::with_config(host, config),
            value: vec![b'o'; self.value_bytes].into(),
            next_key: Cell::new(0),
            counts: RefCell::default(),
        });
        join_all((0..KEYS).map(|_| source.call(false, 60_000))).await;

        let nodes = cluster.nodes.iter().map(|node| node.machine);
        let narrow = if self.narrows_nodes { nodes.collect() } else { vec![machine] };
        let set_narrow = |bytes_per_s| narrow.iter().for_each(|&machine| cluster.net.set_narrow(machine, bytes_per_s));
        set_narrow(Some(CALLS_PER_S * self.value_bytes as u64));
        if let Err(problem) = self.check(&source).await {
            cluster.checker.report_violation(format!("Overload: {problem}; {self:?}"));
        }
        set_narrow(None);
        cluster.exec.kill(group);
        cluster.net.process_died(group, false);
    }

    async fn check(self, source: &Rc<Source>) -> Result<(), String> {
        let capacity = source.measure_capacity().await;
        let offered = self.factor as f64 * capacity;
        source.offer(offered, 4).await;
        let lasting = source.offer(offered, 4).await;
        let goodput = lasting.succeeded as f64 / 4.0;
        if goodput < GOODPUT_MIN * capacity {
            return Err(format!("the goodput is {goodput:.0} calls per second, and the capacity {capacity:.0}"));
        }
        if lasting.unknown as f64 > UNKNOWN_MAX * 4.0 * offered {
            return Err(format!("{} writes have an unknown outcome", lasting.unknown));
        }
        source.offer(capacity / 2.0, 3).await;
        match source.offer(capacity / 2.0, 1).await.failed {
            0 => Ok(()),
            failed => Err(format!("{failed} calls fail at half of the capacity, 3 s after the overload")),
        }
    }
}
