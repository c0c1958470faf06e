//! The rows of the suite, the ratios between them, and the order in which they run. This module is pure.

use std::fmt;

use clap::ValueEnum;
use kvbench::report::format::distinct;
use kvbench::{KEY_BYTES, PhaseKind, Ycsb};
use serde::{Serialize, Serializer};

use super::experiments::memory::Data;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// etcd is not measured on more data than this, because its load alone would take several minutes.
const ETCD_BYTES_MAX: u64 = 256 << 20;

/// A store under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    Ringkv,
    /// Three groups of a primary and two replicas
    ValkeyGroups,
    /// One such group
    Valkey,
    Kvrocks,
    Etcd,
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            System::Ringkv => "ringkv",
            System::ValkeyGroups => "Valkey x3",
            System::Valkey => "Valkey",
            System::Kvrocks => "Kvrocks",
            System::Etcd => "etcd",
        })
    }
}

/// A table of rows that differ in one dimension, or an experiment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Group {
    /// Reads alone, writes alone and mixes, beside the goals
    Goals,
    /// Latency at fixed rates, up to those of the goals
    Rates,
    /// YCSB A to F
    Ycsb,
    /// 100 K to 10 M keys
    Keys,
    /// Values from 100 B to 1 MiB
    Values,
    /// 1 to 128 clients
    Clients,
    /// Keys in memtables and in cached blocks; 16 and 256 shards
    Layout,
    /// Pipelined GETs through kvproxy
    Proxy,
    /// Experiment: the project's targets for speed; see --rows
    Targets,
    /// Experiment: the time between two polls of one node's sockets, with limits that fail the run
    Stalls,
    /// Experiment: instructions, allocations and kernel events per call, and the cost of idle nodes
    Costs,
    /// Experiment: server CPU per get and put, against --baseline-kvnode
    Cpu,
    /// Experiment: batching with 1 to 16 stores per node, against Valkey and --baseline-kvnode
    Stores,
    /// Experiment: TLS against plaintext
    Tls,
    /// Experiment: compare-and-set against put, and gets beside scans
    Commands,
    /// Experiment: transfers between 100 K accounts, against etcd
    Transactions,
    /// Experiment: an eventual keyspace against a strong one
    Eventual,
    /// Experiment: both modes of kvproxy against direct access to Valkey
    Pipelines,
    /// Experiment: goodput at 0.5 to 10 times the capacity, for each kind of call
    Overload,
    /// Experiment: one node with data of 16 and 64 times its memory, against Kvrocks and fio; see --data
    Memory,
}

impl Group {
    pub fn title(self) -> &'static str {
        match self {
            Group::Goals => "Reads and writes",
            Group::Rates => "Fixed rates",
            Group::Targets => "Targets",
            Group::Stalls => "Stalls of one node",
            Group::Costs => "Counted costs",
            Group::Ycsb => "YCSB",
            Group::Keys => "Number of keys",
            Group::Memory => "Data larger than memory",
            Group::Values => "Value size",
            Group::Clients => "Number of clients",
            Group::Layout => "Data layout",
            Group::Proxy => "Redis protocol",
            Group::Cpu => "Two builds",
            Group::Stores => "Stores per node",
            Group::Tls => "TLS",
            Group::Commands => "Commands and scans",
            Group::Transactions => "Transactions",
            Group::Eventual => "Eventual keyspaces",
            Group::Pipelines => "Redis pipelines",
            Group::Overload => "Overload",
        }
    }

    /// Returns the data of an experiment, or `None` for a standard group.
    pub fn experiment_dataset(self, quick: bool) -> Option<Dataset> {
        let dataset = match self {
            Group::Cpu | Group::Tls | Group::Eventual => dataset(100_000, 100),
            Group::Costs => COUNTED,
            Group::Stores => dataset(300_000, 100),
            Group::Commands => dataset(20_000, 100),
            Group::Overload => dataset(20_000, 4 * KIB),
            Group::Memory => Data::Medium.dataset(),
            Group::Transactions => dataset(100_000, 1),
            Group::Pipelines | Group::Targets | Group::Stalls => BASE,
            _ => return None,
        };
        Some(dataset.scaled(quick))
    }
}

/// The contents and settings of a freshly started system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Dataset {
    pub keys: u64,
    pub value_bytes: usize,
    /// Memory budget of each server, if it is not the default.
    pub memory_mib: Option<u32>,
    /// ringkv's shard count, if it is not the default.
    pub shards: Option<u32>,
    /// The stores of each ringkv node, and the groups of [`System::ValkeyGroups`], if they are not the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stores: Option<u16>,
}

impl Dataset {
    /// Returns the dataset with 1% of its keys if `quick` is set.
    pub fn scaled(self, quick: bool) -> Dataset {
        Dataset { keys: self.keys / if quick { 100 } else { 1 }, ..self }
    }

    /// Returns the size of one copy of the keys and values.
    pub fn bytes(&self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes) as u64
    }
}

impl fmt::Display for Dataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.keys {
            keys if keys % 1_000_000 == 0 => write!(f, "{} M", keys / 1_000_000),
            keys if keys % 1_000 == 0 => write!(f, "{} K", keys / 1_000),
            keys => f.write_str(&kvbench::thousands(keys as f64)),
        }?;
        match self.value_bytes {
            bytes if bytes >= MIB => write!(f, " x {} MiB", bytes / MIB),
            bytes if bytes >= KIB => write!(f, " x {} KiB", bytes / KIB),
            bytes => write!(f, " x {bytes} B"),
        }?;
        self.memory_mib.map_or(Ok(()), |mib| write!(f, ", {mib} MiB of memory"))?;
        self.shards.map_or(Ok(()), |shards| write!(f, ", {shards} shards"))
    }
}

/// The route of a row's calls, or the place where they find their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// The system's usual client, and the data as the load has left it.
    Plain,
    /// ringkv before its first flush.
    Memtable,
    /// ringkv after a full compaction.
    CachedBlock,
    /// Pipelined GETs, which reach ringkv through a kvproxy with this number of threads.
    Pipeline(u8),
    /// An eventual keyspace of ringkv, with R = 1 and W = 1.
    Eventual,
    /// Puts on Valkey that wait until the primary and one replica have synced them.
    WaitAof,
}

/// The calls of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Load {
    #[serde(serialize_with = "serialize_kind")]
    pub kind: PhaseKind,
    pub batch: usize,
    /// Number of callers across all clients.
    pub callers: usize,
    pub clients: usize,
    pub access: Access,
    /// The offered rate of an open loop, in keys/s. `None` is a closed loop.
    pub rate: Option<u32>,
}

fn serialize_kind<S: Serializer>(kind: &PhaseKind, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&kind_name(*kind))
}

fn kind_name(kind: PhaseKind) -> String {
    match kind {
        MIX_10_TO_1 => "10:1 mix".to_owned(),
        PhaseKind::Mixed { reads_percent } => format!("{reads_percent}/{} mix", 100 - reads_percent),
        PhaseKind::Ycsb(workload) => format!("YCSB {workload:?}"),
        _ => kind.name().to_owned(),
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Load { kind, batch, callers, clients, access, rate } = *self;
        if let Access::Pipeline(threads) = access {
            return write!(f, "GET at depth {batch}, {clients} connections, {threads}-thread proxy");
        }
        f.write_str(&kind_name(kind))?;
        if batch > 1 {
            write!(f, ", batches of {batch}")?;
        }
        if let Some(rate) = rate {
            return write!(f, ", {} keys/s offered", kvbench::thousands(rate.into()));
        }
        let each =
            kvbench::thousands((callers / clients) as f64) + if callers == clients { " caller" } else { " callers" };
        if clients > 1 { write!(f, ", {clients} clients x {each}") } else { write!(f, ", {each}") }?;
        match access {
            Access::Memtable => f.write_str(", from memtables"),
            Access::CachedBlock => f.write_str(", from cached blocks"),
            Access::Eventual => f.write_str(", R = W = 1"),
            Access::WaitAof => f.write_str(", with WAITAOF"),
            Access::Plain | Access::Pipeline(_) => Ok(()),
        }
    }
}

/// A load on a dataset. A case that several groups contain is measured once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Case {
    pub dataset: Dataset,
    pub load: Load,
}

impl Case {
    /// Returns whether `system` can run the case.
    pub fn applies_to(&self, system: System) -> bool {
        let Case { dataset, load } = self;
        let is_plain = load.access == Access::Plain && dataset.shards.is_none();
        // The Redis protocol has no ordered scans and no versions.
        let fits_redis = !matches!(load.kind, PhaseKind::Ycsb(Ycsb::E | Ycsb::F));
        match system {
            System::Ringkv => true,
            System::Valkey | System::Kvrocks if matches!(load.access, Access::Pipeline(_)) => true,
            System::Valkey | System::ValkeyGroups | System::Kvrocks => is_plain && fits_redis,
            System::Etcd => is_plain && dataset.bytes() <= ETCD_BYTES_MAX,
        }
    }

    /// Returns whether the case can run on a cluster that the suite does not control.
    pub fn fits_any_cluster(&self) -> bool {
        self.load.access == Access::Plain && self.dataset.shards.is_none()
    }

    /// Returns the case with 1% of its keys if `quick` is set.
    pub fn scaled(self, quick: bool) -> Case {
        Case { dataset: self.dataset.scaled(quick), ..self }
    }
}

const fn dataset(keys: u64, value_bytes: usize) -> Dataset {
    Dataset { keys, value_bytes, memory_mib: None, shards: None, stores: None }
}

const fn load(kind: PhaseKind, callers: usize) -> Load {
    Load { kind, batch: 1, callers, clients: 1, access: Access::Plain, rate: None }
}

const fn at_rate(kind: PhaseKind, batch: usize, keys_per_s: u32) -> Load {
    Load { batch, rate: Some(keys_per_s), ..load(kind, if batch == 1 { 1_024 } else { 128 }) }
}

pub const fn ycsb(workload: Ycsb) -> Load {
    // Scans are 50 times as large as gets, and the conflicts of F grow with the number of callers.
    load(PhaseKind::Ycsb(workload), if matches!(workload, Ycsb::E | Ycsb::F) { 32 } else { 512 })
}

const fn pipeline(proxy_threads: u8) -> Load {
    Load { batch: 64, callers: 16, clients: 16, access: Access::Pipeline(proxy_threads), ..GET }
}

pub const COUNTED: Dataset = dataset(1_000, 100);
pub const BASE: Dataset = dataset(1_000_000, 100);
pub const MEDIUM_VALUES: Dataset = dataset(10_000, 16 * KIB);
/// A strong and an eventual keyspace of this size fit in the memtables together.
pub const BOTH_MODES: Dataset = dataset(50_000, 100);
pub const LARGE_VALUES: Dataset = dataset(200, MIB);
/// These datasets fit in the memtables. The default for three stores is 16 shards too.
const FEW_SHARDS: Dataset = Dataset { shards: Some(16), ..dataset(200_000, 100) };
const MANY_SHARDS: Dataset = Dataset { shards: Some(256), ..FEW_SHARDS };

/// 91 reads to 9 writes, the nearest whole percentage.
const MIX_10_TO_1: PhaseKind = PhaseKind::Mixed { reads_percent: 91 };
pub const GET: Load = load(PhaseKind::Get, 512);
pub const PUT: Load = load(PhaseKind::Put, 1_024);
const GET_MANY: Load = Load { batch: 64, callers: 16, ..GET };
pub const MIX: Load = load(MIX_10_TO_1, 1_024);
const MIX_BATCHED: Load = Load { batch: 256, callers: 32, ..MIX };
const MIX_AT_55_K: Load = at_rate(MIX_10_TO_1, 1, 55_000);
pub const GET_MEDIUM: Load = Load { callers: 128, ..GET };
pub const GET_LARGE: Load = Load { callers: 8, ..GET };
const MIX_95: Load = load(PhaseKind::Mixed { reads_percent: 95 }, 512);
const FROM_MEMTABLE: Load = Load { access: Access::Memtable, ..GET_MANY };
const FROM_BLOCK: Load = Load { access: Access::CachedBlock, ..GET_MANY };

fn cases(group: Group) -> Vec<Case> {
    let on = |dataset, loads: &[Load]| loads.iter().map(|&load| Case { dataset, load }).collect::<Vec<_>>();
    let get_and_put = |dataset, callers| on(dataset, &[Load { callers, ..GET }, Load { callers, ..PUT }]);
    match group {
        Group::Goals => on(
            BASE,
            &[GET, GET_MANY, MIX, MIX_BATCHED, MIX_95, PUT, Load { callers: 1, ..GET }, Load { callers: 1, ..PUT }],
        ),
        Group::Rates => {
            // These rates are a little above the goals, because a measured rate never quite reaches the offered one.
            let gets = at_rate(GET.kind, 64, 1_050_000);
            let puts = at_rate(PUT.kind, 1, 105_000);
            on(BASE, &[at_rate(MIX.kind, 1, 11_000), MIX_AT_55_K, gets, puts, at_rate(MIX.kind, 256, 1_200_000)])
        }
        Group::Ycsb => on(BASE, &[Ycsb::A, Ycsb::B, Ycsb::C, Ycsb::D, Ycsb::E, Ycsb::F].map(ycsb)),
        Group::Keys => [100_000, 1_000_000, 10_000_000].map(|keys| on(dataset(keys, 100), &[GET, PUT])).concat(),
        Group::Values => [
            on(BASE, &[GET, PUT]),
            get_and_put(dataset(100_000, KIB), 512),
            get_and_put(MEDIUM_VALUES, GET_MEDIUM.callers),
            get_and_put(LARGE_VALUES, GET_LARGE.callers),
        ]
        .concat(),
        Group::Clients => {
            [GET, PUT].map(|load| on(BASE, &[1, 8, 128].map(|clients| Load { clients, ..load }))).concat()
        }
        Group::Layout => [on(FEW_SHARDS, &[FROM_MEMTABLE, FROM_BLOCK, PUT]), on(MANY_SHARDS, &[PUT])].concat(),
        Group::Proxy => on(BASE, &[pipeline(1), pipeline(2)]),
        _experiment => Vec::new(),
    }
}

/// A row of a table.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    pub group: Group,
    pub case: Case,
}

/// Returns the rows of `groups`, in the order of the tables.
pub fn rows(groups: &[Group], quick: bool) -> Vec<Row> {
    let of = |&group: &Group| cases(group).into_iter().map(move |case| Row { group, case: case.scaled(quick) });
    groups.iter().flat_map(of).collect()
}

/// Returns the size of the largest dataset of `groups`, in bytes. The `data` of the group `memory` counts a third,
/// because it has one replica instead of three.
pub fn largest_dataset_bytes(groups: &[Group], data: &[Data], quick: bool) -> u64 {
    let replicated = groups.iter().filter(|&&group| group != Group::Memory);
    let of_experiments = replicated.filter_map(|group| group.experiment_dataset(quick));
    let unreplicated = data.iter().filter(|_| groups.contains(&Group::Memory));
    let of_memory = unreplicated.map(|data| data.dataset().scaled(quick).bytes() / 3);
    let of_rows = rows(groups, quick).into_iter().map(|row| row.case.dataset);
    of_rows.chain(of_experiments).map(|dataset| dataset.bytes()).chain(of_memory).max().unwrap_or_default()
}

/// The cases that run after one load of a dataset, and the systems that can run any of them.
pub struct Stage {
    pub dataset: Dataset,
    pub systems: Vec<System>,
    pub cases: Vec<Case>,
}

/// Orders the work, so that each dataset is loaded once. Reads come first, because writes change the data's layout.
pub fn stages(rows: &[Row], systems: &[System]) -> Vec<Stage> {
    let all = rows.iter().map(|row| row.case).filter(|case| systems.iter().any(|system| case.applies_to(*system)));
    let stage = |dataset| {
        let mut cases = distinct(all.clone().filter(|case| case.dataset == dataset));
        cases.sort_by_key(|case| (case.load.kind.writes(), case.load != MIX_95));
        let systems = systems.iter().copied().filter(|system| cases.iter().any(|case| case.applies_to(*system)));
        Stage { dataset, systems: systems.collect(), cases }
    };
    distinct(all.clone().map(|case| case.dataset)).into_iter().map(stage).collect()
}

/// The quantity that a ratio compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quantity {
    /// CPU time per key, of all server processes.
    Cpu,
    /// CPU time per key, of the proxy alone where there is one.
    FrontCpu,
}

/// A case on ringkv, divided by a baseline.
pub struct Ratio {
    pub name: &'static str,
    pub quantity: Quantity,
    pub case: Case,
    pub baseline: (System, Case),
    /// An upper bound.
    pub target: Option<f64>,
}

/// Returns the ratio between two loads on ringkv.
fn own(name: &'static str, quantity: Quantity, dataset: Dataset, loads: [Load; 2], target: f64) -> Ratio {
    let [case, baseline] = loads.map(|load| Case { dataset, load });
    Ratio { name, quantity, case, baseline: (System::Ringkv, baseline), target: Some(target) }
}

fn proxy_against_valkey(name: &'static str, threads: u8) -> Ratio {
    let case = Case { dataset: BASE, load: pipeline(threads) };
    Ratio { name, quantity: Quantity::FrontCpu, case, baseline: (System::Valkey, case), target: None }
}

/// Returns the ratios between the rows of the standard groups.
pub fn ratios() -> Vec<Ratio> {
    use Quantity::Cpu;
    let many_shards = Case { dataset: MANY_SHARDS, load: PUT };
    vec![
        own("95/5 mix against gets alone", Cpu, BASE, [MIX_95, GET], 2.0),
        own("Puts of 128 clients x 8 callers against 1 x 1,024", Cpu, BASE, [Load { clients: 128, ..PUT }, PUT], 2.5),
        own("Key in a cached block against a memtable", Cpu, FEW_SHARDS, [FROM_BLOCK, FROM_MEMTABLE], 2.0),
        Ratio { case: many_shards, ..own("Puts at 256 shards against 16", Cpu, FEW_SHARDS, [PUT; 2], 3.5) },
        proxy_against_valkey("GET in kvproxy alone, 1 thread, against Valkey", 1),
        proxy_against_valkey("GET in kvproxy alone, 2 threads, against Valkey", 2),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_of_every_ratio_are_measured_once() {
        for quick in [false, true] {
            let stages = stages(&rows(Group::value_variants(), quick), System::value_variants());
            for (system, case) in ratios().iter().flat_map(|ratio| [(System::Ringkv, ratio.case), ratio.baseline]) {
                assert!(case.applies_to(system));
                let planned =
                    stages.iter().filter(|stage| stage.systems.contains(&system)).flat_map(|stage| &stage.cases);
                assert_eq!(planned.filter(|planned| **planned == case.scaled(quick)).count(), 1, "{system} {case:?}");
            }
        }
    }
}
