//! The rows of the suite, the ratios between them, and the order in which they run. This module is pure.

use std::fmt;

use clap::ValueEnum;
use kvbench::report::format::distinct;
use kvbench::{KEY_BYTES, PhaseKind, Ycsb};
use serde::{Serialize, Serializer};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// etcd is not measured on more data than this, because its load alone would take several minutes.
const ETCD_BYTES_MAX: u64 = 256 << 20;

/// A store under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum System {
    Ringkv,
    Valkey,
    Kvrocks,
    Etcd,
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            System::Ringkv => "ringkv",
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
    /// YCSB A to F
    Ycsb,
    /// 100 K to 10 M keys
    Keys,
    /// 1 GiB of data with 256 MiB of memory
    Memory,
    /// Values from 100 B to 1 MiB
    Values,
    /// 1 to 128 clients
    Clients,
    /// Keys in memtables and in cached blocks; 16 and 256 shards
    Layout,
    /// Pipelined GETs through kvproxy
    Proxy,
    /// Experiment: server CPU per get and put, against --baseline-kvnode
    Cpu,
    /// Experiment: TLS against plaintext
    Tls,
    /// Experiment: compare-and-set against put, and gets beside scans
    Commands,
    /// Experiment: an eventual keyspace against a strong one
    Eventual,
    /// Experiment: both modes of kvproxy against direct access to Valkey
    Pipelines,
    /// Experiment: a join under load, and the speed of a move
    Moves,
    /// Experiment: anti-entropy after a node has missed changes
    Repair,
}

impl Group {
    pub fn title(self) -> &'static str {
        match self {
            Group::Goals => "Reads and writes",
            Group::Ycsb => "YCSB",
            Group::Keys => "Number of keys",
            Group::Memory => "Data larger than memory",
            Group::Values => "Value size",
            Group::Clients => "Number of clients",
            Group::Layout => "Data layout",
            Group::Proxy => "Redis protocol",
            Group::Cpu => "Two builds",
            Group::Tls => "TLS",
            Group::Commands => "Commands and scans",
            Group::Eventual => "Eventual keyspaces",
            Group::Pipelines => "Redis pipelines",
            Group::Moves => "Replica moves",
            Group::Repair => "Anti-entropy",
        }
    }

    /// Returns the data of an experiment, or `None` for a standard group.
    pub fn experiment_dataset(self, quick: bool) -> Option<Dataset> {
        let dataset = match self {
            Group::Cpu | Group::Tls | Group::Eventual => dataset(100_000, 100),
            Group::Commands => dataset(20_000, 100),
            Group::Pipelines | Group::Repair => BASE,
            Group::Moves => dataset(500_000, 1_000),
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
}

impl Dataset {
    fn scaled(self, quick: bool) -> Dataset {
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
}

/// A closed loop of calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Load {
    #[serde(serialize_with = "serialize_kind")]
    pub kind: PhaseKind,
    pub batch: usize,
    /// Number of callers across all clients.
    pub callers: usize,
    pub clients: usize,
    pub access: Access,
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
        let Load { kind, batch, callers, clients, access } = *self;
        if let Access::Pipeline(threads) = access {
            return write!(f, "GET at depth {batch}, {clients} connections, {threads}-thread proxy");
        }
        f.write_str(&kind_name(kind))?;
        if batch > 1 {
            write!(f, ", batches of {batch}")?;
        }
        match kvbench::thousands((callers / clients) as f64) {
            each if clients > 1 => write!(f, ", {clients} clients x {each} callers"),
            each => write!(f, ", {each} caller{}", if callers == 1 { "" } else { "s" }),
        }?;
        match access {
            Access::Memtable => f.write_str(", from memtables"),
            Access::CachedBlock => f.write_str(", from cached blocks"),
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
            System::Valkey => is_plain && fits_redis && dataset.memory_mib.is_none(),
            System::Kvrocks => is_plain && fits_redis,
            System::Etcd => is_plain && dataset.memory_mib.is_none() && dataset.bytes() <= ETCD_BYTES_MAX,
        }
    }

    /// Returns the case with 1% of its keys if `quick` is set.
    pub fn scaled(self, quick: bool) -> Case {
        Case { dataset: self.dataset.scaled(quick), ..self }
    }
}

const fn dataset(keys: u64, value_bytes: usize) -> Dataset {
    Dataset { keys, value_bytes, memory_mib: None, shards: None }
}

const fn load(kind: PhaseKind, callers: usize) -> Load {
    Load { kind, batch: 1, callers, clients: 1, access: Access::Plain }
}

const fn ycsb(workload: Ycsb) -> Load {
    // Scans are 50 times as large as gets, and the conflicts of F grow with the number of callers.
    load(PhaseKind::Ycsb(workload), if matches!(workload, Ycsb::E | Ycsb::F) { 32 } else { 512 })
}

const fn pipeline(proxy_threads: u8) -> Load {
    Load { batch: 64, callers: 16, clients: 16, access: Access::Pipeline(proxy_threads), ..GET }
}

const BASE: Dataset = dataset(1_000_000, 100);
const LARGE_VALUES: Dataset = dataset(200, MIB);
/// These datasets fit in the memtables. The default for three stores is 16 shards too.
const FEW_SHARDS: Dataset = Dataset { shards: Some(16), ..dataset(200_000, 100) };
const MANY_SHARDS: Dataset = Dataset { shards: Some(256), ..FEW_SHARDS };

/// 91 reads to 9 writes, the nearest whole percentage.
const MIX_10_TO_1: PhaseKind = PhaseKind::Mixed { reads_percent: 91 };
pub const GET: Load = load(PhaseKind::Get, 512);
const PUT: Load = load(PhaseKind::Put, 1_024);
const GET_MANY: Load = Load { batch: 64, callers: 16, ..GET };
const GET_LARGE: Load = Load { callers: 8, ..GET };
pub const MIX_95: Load = load(PhaseKind::Mixed { reads_percent: 95 }, 512);
const FROM_MEMTABLE: Load = Load { access: Access::Memtable, ..GET_MANY };
const FROM_BLOCK: Load = Load { access: Access::CachedBlock, ..GET_MANY };

fn cases(group: Group) -> Vec<Case> {
    let on = |dataset, loads: &[Load]| loads.iter().map(|&load| Case { dataset, load }).collect::<Vec<_>>();
    let get_and_put = |dataset, callers| on(dataset, &[Load { callers, ..GET }, Load { callers, ..PUT }]);
    match group {
        Group::Goals => {
            let (mix, mix_batched) = (load(MIX_10_TO_1, 1_024), Load { batch: 64, ..load(MIX_10_TO_1, 64) });
            on(
                BASE,
                &[GET, GET_MANY, mix, mix_batched, MIX_95, PUT, Load { callers: 1, ..GET }, Load { callers: 1, ..PUT }],
            )
        }
        Group::Ycsb => on(BASE, &[Ycsb::A, Ycsb::B, Ycsb::C, Ycsb::D, Ycsb::E, Ycsb::F].map(ycsb)),
        Group::Keys => [100_000, 1_000_000, 10_000_000].map(|keys| on(dataset(keys, 100), &[GET, PUT])).concat(),
        Group::Memory => {
            let limited = Dataset { memory_mib: Some(256), ..dataset(1 << 20, KIB) };
            on(limited, &[GET, ycsb(Ycsb::B), Load { callers: 512, ..PUT }])
        }
        Group::Values => [
            on(BASE, &[GET, PUT]),
            get_and_put(dataset(100_000, KIB), 512),
            get_and_put(dataset(10_000, 16 * KIB), 128),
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

/// Returns the size of the largest dataset of `groups`, in bytes.
pub fn largest_dataset_bytes(groups: &[Group], quick: bool) -> u64 {
    let of_experiments = groups.iter().filter_map(|group| group.experiment_dataset(quick));
    let of_rows = rows(groups, quick).into_iter().map(|row| row.case.dataset);
    of_rows.chain(of_experiments).map(|dataset| dataset.bytes()).max().unwrap_or_default()
}

/// The cases that run on one system after one load of a dataset.
pub struct Stage {
    pub system: System,
    pub dataset: Dataset,
    pub cases: Vec<Case>,
}

/// Orders the work. Each system loads a dataset once, and the systems take turns per dataset, so that compared rows are
/// close in time. Reads come first, because writes change the layout of the data.
pub fn stages(rows: &[Row], systems: &[System]) -> Vec<Stage> {
    let mut stages = Vec::new();
    for dataset in distinct(rows.iter().map(|row| row.case.dataset)) {
        for &system in systems {
            let all = rows.iter().map(|row| row.case);
            let mut cases = distinct(all.filter(|case| case.dataset == dataset && case.applies_to(system)));
            cases.sort_by_key(|case| (case.load.kind.writes(), case.load != MIX_95));
            stages.push(Stage { system, dataset, cases });
        }
    }
    stages.retain(|stage| !stage.cases.is_empty());
    stages
}

/// The quantity that a ratio compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quantity {
    /// CPU time per key, of all server processes.
    Cpu,
    /// CPU time per key, of the proxy alone where there is one.
    FrontCpu,
    /// Keys per second.
    Rate,
}

/// A case on ringkv, divided by a baseline.
pub struct Ratio {
    pub name: &'static str,
    pub quantity: Quantity,
    pub case: Case,
    pub baseline: (System, Case),
    /// An upper bound for CPU time, and a lower bound for a rate.
    pub target: Option<f64>,
}

/// Returns the ratios that the project tracks.
pub fn ratios() -> Vec<Ratio> {
    let own = |name, case, baseline, target| Ratio {
        name,
        quantity: Quantity::Cpu,
        case,
        baseline: (System::Ringkv, baseline),
        target: Some(target),
    };
    let valkey =
        |name, quantity, case, target| Ratio { name, quantity, case, baseline: (System::Valkey, case), target };
    let on = |dataset, load| Case { dataset, load };
    let base = |load| on(BASE, load);
    vec![
        own("95/5 mix against gets alone", base(MIX_95), base(GET), 2.0),
        own("Puts of 128 clients x 8 callers against 1 x 1,024", base(Load { clients: 128, ..PUT }), base(PUT), 2.5),
        own("Key in a cached block against a memtable", on(FEW_SHARDS, FROM_BLOCK), on(FEW_SHARDS, FROM_MEMTABLE), 2.0),
        own("Puts at 256 shards against 16", on(MANY_SHARDS, PUT), on(FEW_SHARDS, PUT), 3.5),
        valkey("Cached 1 MiB get against Valkey", Quantity::Cpu, on(LARGE_VALUES, GET_LARGE), Some(1.5)),
        valkey("YCSB A against Valkey", Quantity::Rate, base(ycsb(Ycsb::A)), Some(1.5)),
        valkey("YCSB B against Valkey", Quantity::Rate, base(ycsb(Ycsb::B)), Some(3.0)),
        valkey("GET in kvproxy alone, 1 thread, against Valkey", Quantity::FrontCpu, base(pipeline(1)), None),
        valkey("GET in kvproxy alone, 2 threads, against Valkey", Quantity::FrontCpu, base(pipeline(2)), None),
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
                let planned = stages.iter().filter(|stage| stage.system == system).flat_map(|stage| &stage.cases);
                assert_eq!(planned.filter(|planned| **planned == case.scaled(quick)).count(), 1, "{system} {case:?}");
            }
        }
    }
}
